//! Reads from the stream of a zvol which of its blocks were written or freed (`dmu_replay_record_t` in `sys/zfs_ioctl.h`).
//!
//! Only the headers are parsed, and those are never encrypted. The stream must come from [`super::Zfs::send`] on this machine, because
//! it is read in the native byte order, and its checksums are not verified.

use std::io::{self, BufRead, ErrorKind};

/// The object of a zvol that has its data.
pub const ZVOL_DATA: u64 = 1;

const HEADER_BYTES: usize = 312;
const MAGIC: u64 = 0x2_f5ba_cbac;

// The types of records.
const BEGIN: u32 = 0;
const OBJECT: u32 = 1;
const FREE_OBJECTS: u32 = 2;
const WRITE: u32 = 3;
const FREE: u32 = 4;
const END: u32 = 5;
const OBJECT_RANGE: u32 = 9;

/// What a stream says about the data of a zvol. Offsets are in bytes. Writes and frees ascend, and do not overlap each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// The first record.
    Begin {
        /// The GUID of the snapshot.
        to: u64,
        /// The GUID of the base, or 0 if there is none.
        from: u64,
    },
    /// Everything from this offset on is a hole. It comes before the writes and frees, and no free need repeat it.
    Tail(u64),
    /// The start and the end of a block that was written.
    Write(u64, u64),
    /// The start and the end of a hole. It may have been a hole in the base too.
    Free(u64, u64),
    /// The last record.
    End,
}

struct Header([u8; HEADER_BYTES]);

impl Header {
    fn bytes<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut field = [0; N];
        field.copy_from_slice(&self.0[at..at + N]);
        field
    }

    fn u32(&self, at: usize) -> u32 {
        u32::from_ne_bytes(self.bytes(at))
    }

    fn u64(&self, at: usize) -> u64 {
        u64::from_ne_bytes(self.bytes(at))
    }

    /// How many bytes follow the header.
    fn payload(&self) -> io::Result<u64> {
        Ok(match self.u32(0) {
            BEGIN if self.u64(8) == MAGIC => self.u32(4).into(),
            // A raw stream has its own field for the length of the bonus buffer.
            OBJECT if self.u32(36) != 0 => self.u32(36).into(),
            OBJECT => u64::from(self.u32(28)).next_multiple_of(8),
            // A block that names its compression has a compressed size.
            WRITE if self.0[50] != 0 => self.u64(96),
            WRITE => self.u64(32),
            FREE | FREE_OBJECTS | OBJECT_RANGE | END => 0,
            kind => return Err(invalid(format!("an unexpected record of type {kind}"))),
        })
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("the stream of ZFS has {what}"),
    )
}

/// The records of a stream.
#[derive(Debug)]
pub struct Records<R> {
    stream: R,
    expects_tail: bool,
    tail: u64,
    /// The end of the last write or free.
    reached: u64,
}

impl<R: BufRead> Records<R> {
    /// Reads a stream from its beginning.
    pub fn new(stream: R) -> Self {
        Self {
            stream,
            expects_tail: false,
            tail: u64::MAX,
            reached: 0,
        }
    }

    /// The next record. Fails with `UnexpectedEof` if the stream ends, and with `InvalidData` for a record that is unknown or out of order.
    pub fn read(&mut self) -> io::Result<Record> {
        let mut header = Header([0; HEADER_BYTES]);
        loop {
            self.stream.read_exact(&mut header.0)?;
            self.skip(header.payload()?)?;
            match (header.u32(0), header.u64(8)) {
                (BEGIN, _) => {
                    return Ok(Record::Begin {
                        to: header.u64(40),
                        from: header.u64(48),
                    });
                }
                (END, _) => return Ok(Record::End),
                (OBJECT, ZVOL_DATA) => self.expects_tail = self.reached == 0,
                (FREE, ZVOL_DATA) if self.expects_tail && header.u64(24) == u64::MAX => {
                    (self.expects_tail, self.tail) = (false, header.u64(16));
                    return Ok(Record::Tail(self.tail));
                }
                (FREE, ZVOL_DATA) => {
                    let (start, end) = self.advance(header.u64(16), header.u64(24), u64::MAX)?;
                    return Ok(Record::Free(start, end));
                }
                (WRITE, ZVOL_DATA) => {
                    let (start, end) = self.advance(header.u64(24), header.u64(32), self.tail)?;
                    return Ok(Record::Write(start, end));
                }
                _ => {}
            }
        }
    }

    fn advance(&mut self, start: u64, length: u64, limit: u64) -> io::Result<(u64, u64)> {
        let end = start.saturating_add(length);
        if start < self.reached || start == end || end > limit {
            return Err(invalid(format!("a record out of order at offset {start}")));
        }
        (self.expects_tail, self.reached) = (false, end);
        Ok((start, end))
    }

    fn skip(&mut self, mut bytes: u64) -> io::Result<()> {
        while bytes > 0 {
            let part = bytes.min(self.stream.fill_buf()?.len() as u64);
            if part == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.stream.consume(part as usize);
            bytes -= part;
        }
        Ok(())
    }
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    /// A record with these fields, each at its offset, and with so many bytes after it.
    fn record(kind: u32, fields: &[(usize, u64)], payload: usize) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&kind.to_le_bytes());
        for &(at, value) in fields {
            bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
        }
        bytes.resize(HEADER_BYTES + payload, 0xff);
        bytes
    }

    fn read_all(stream: &[u8]) -> Result<Vec<Record>, ErrorKind> {
        let mut records = Records::new(io::BufReader::with_capacity(100, stream));
        let mut all = Vec::new();
        while all.last() != Some(&Record::End) {
            all.push(records.read().map_err(|error| error.kind())?);
        }
        Ok(all)
    }

    #[test]
    fn changed_blocks_are_read_only_from_a_whole_and_ordered_stream() {
        let write = |object, offset| record(WRITE, &[(8, object), (24, offset), (32, 512)], 512);
        let free =
            |object, offset, length| record(FREE, &[(8, object), (16, offset), (24, length)], 0);
        let mut parts = [
            record(BEGIN, &[(4, 20), (8, MAGIC), (40, 7), (48, 6)], 20),
            record(OBJECT_RANGE, &[], 0),
            record(OBJECT, &[(8, 1), (28, 3)], 8),
            free(1, 2048, u64::MAX),
            write(1, 0),
            free(1, 512, 1024),
            record(
                WRITE,
                &[(8, 1), (24, 1536), (32, 512), (50, 15), (96, 33)],
                33,
            ),
            free(1, 2048, u64::MAX),
            record(OBJECT, &[(8, 2), (28, 3), (36, 320)], 320),
            free(2, 512, u64::MAX),
            write(2, 0),
            record(FREE_OBJECTS, &[(8, 3)], 0),
            record(END, &[], 0),
        ];
        let stream = parts.concat();
        let expected = vec![
            Record::Begin { to: 7, from: 6 },
            Record::Tail(2048),
            Record::Write(0, 512),
            Record::Free(512, 1536),
            Record::Write(1536, 2048),
            Record::Free(2048, u64::MAX),
            Record::End,
        ];
        assert_eq!(read_all(&stream), Ok(expected));
        for length in 0..stream.len() {
            assert_eq!(read_all(&stream[..length]), Err(ErrorKind::UnexpectedEof));
        }
        for wrong in [
            write(1, 0),
            write(1, 2048),
            record(8, &[], 0),
            record(BEGIN, &[], 0),
        ] {
            parts[7] = wrong;
            assert_eq!(read_all(&parts.concat()), Err(ErrorKind::InvalidData));
        }
    }
}

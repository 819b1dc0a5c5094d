//! Encodes and parses the NVMe/TCP messages (PDUs) for discovery (NVMe/TCP transport specification 3.6; `include/linux/nvme-tcp.h`), and
//! the commands in them (NVMe base specification 3.3.3, 5 and 6; `include/linux/nvme.h`). Does no I/O.

/// The size of the common header, which every message begins with.
const HEADER_BYTES: usize = 8;
const COMMAND_BYTES: usize = 64;
/// Larger than any message that answers a command of ours.
const MAX_BYTES: usize = 1 << 20;

/// Types of messages.
const INITIALIZE_REQUEST: u8 = 0x00;
const INITIALIZE_RESPONSE: u8 = 0x01;
const COMMAND: u8 = 0x04;
const RESPONSE: u8 = 0x05;
const DATA: u8 = 0x07;

/// An NVMe command, without its command identifier, which `message` adds.
#[derive(Debug, Clone)]
pub(super) struct Command {
    entry: [u8; COMMAND_BYTES],
    /// The in-capsule data, which is sent with the command.
    data: Vec<u8>,
    /// How many bytes the controller returns.
    pub(super) expected: usize,
}

impl Command {
    /// A command with this opcode, without data.
    pub(super) fn new(opcode: u8) -> Self {
        let mut entry = [0; COMMAND_BYTES];
        entry[0] = opcode;
        entry[1] = 0x40; // the data is described by an SGL
        entry[39] = 0x5a; // the transport moves the data
        Self {
            entry,
            data: Vec::new(),
            expected: 0,
        }
    }

    /// A command of NVMe over Fabrics, of this type.
    pub(super) fn fabrics(kind: u8) -> Self {
        Self::new(0x7f).with(4, &[kind])
    }

    /// Sets the field at this byte offset of the command.
    pub(super) fn with(mut self, offset: usize, field: &[u8]) -> Self {
        self.entry[offset..offset + field.len()].copy_from_slice(field);
        self
    }

    /// Attaches in-capsule data, which is sent in the same message as the command.
    pub(super) fn sending(mut self, data: Vec<u8>) -> Self {
        self.entry[39] = 0x01; // the data follows at an offset of 0
        self = self.with_length(data.len());
        self.data = data;
        self
    }

    /// Sets how many bytes the controller should return.
    pub(super) fn returning(mut self, bytes: usize) -> Self {
        self.expected = bytes;
        self.with_length(bytes)
    }

    fn with_length(self, bytes: usize) -> Self {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.with(32, &bytes.to_le_bytes())
    }

    /// Encodes the command as a message, with `number` as its command identifier.
    pub(super) fn message(&self, number: u16) -> Vec<u8> {
        let mut body = self.entry.to_vec();
        body[2..4].copy_from_slice(&number.to_le_bytes());
        body.extend(&self.data);
        let at = match self.data.is_empty() {
            true => 0,
            false => HEADER_BYTES + COMMAND_BYTES,
        };
        message(COMMAND, HEADER_BYTES + COMMAND_BYTES, at, &body)
    }
}

/// The first message of a connection: version 1.0 of the protocol, no digests, data without padding.
pub(super) fn initialize_request() -> Vec<u8> {
    message(INITIALIZE_REQUEST, 128, 0, &[0; 120])
}

/// Puts the common header in front of `body`. `header` is the length of the message's full header. `data_offset` is 0 if there is no data.
fn message(kind: u8, header: usize, data_offset: usize, body: &[u8]) -> Vec<u8> {
    let byte = |value: usize| u8::try_from(value).unwrap_or_default();
    let length = u32::try_from(HEADER_BYTES + body.len()).unwrap_or_default();
    let mut message = vec![kind, 0, byte(header), byte(data_offset)];
    message.extend(length.to_le_bytes());
    message.extend(body);
    message
}

/// A message from the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Received {
    /// The connection may be used.
    Initialized,
    /// A chunk of the data that the command with this identifier returns.
    Data {
        number: u16,
        offset: usize,
        bytes: Vec<u8>,
    },
    /// The command with this identifier has completed with an NVMe status.
    Response { number: u16, status: u16 },
}

/// Removes the first message from the receive buffer, and parses it; `None` if it is not complete yet.
pub(super) fn take(arrived: &mut Vec<u8>) -> Result<Option<Received>, String> {
    if arrived.len() < HEADER_BYTES {
        return Ok(None);
    }
    let length = size(arrived, 4);
    if !(HEADER_BYTES..=MAX_BYTES).contains(&length) {
        return Err(format!("a message of {length} bytes"));
    }
    if arrived.len() < length {
        return Ok(None);
    }
    let message: Vec<u8> = arrived.drain(..length).collect();
    parse(&message).map(Some)
}

fn parse(message: &[u8]) -> Result<Received, String> {
    let (kind, length) = (message[0], message.len());
    let number = |offset| u16::from_le_bytes(field(message, offset));
    match kind {
        INITIALIZE_RESPONSE if length >= 12 => match (number(8), message[11]) {
            (0, 0) => Ok(Received::Initialized),
            (version, digests) => Err(format!("version {version} with digests {digests}")),
        },
        DATA if length >= 24 => {
            let begin = usize::from(message[3]);
            let bytes = message.get(begin..begin.saturating_add(size(message, 16)));
            Ok(Received::Data {
                number: number(8),
                offset: size(message, 12),
                bytes: bytes.ok_or("data that is not in its message")?.to_vec(),
            })
        }
        RESPONSE if length >= 24 => Ok(Received::Response {
            number: number(20),
            status: number(22) >> 1, // the lowest bit is the phase tag, which NVMe/TCP does not use
        }),
        _ => Err(format!("a message of type {kind:#x} and {length} bytes")),
    }
}

/// The little-endian 32-bit number at `offset`.
pub(super) fn size(bytes: &[u8], offset: usize) -> usize {
    usize::try_from(u32::from_le_bytes(field(bytes, offset))).unwrap_or(usize::MAX)
}

/// The field at `offset`; zeros if `bytes` is too short.
fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let rest = bytes.get(offset..);
    rest.and_then(<[u8]>::first_chunk)
        .copied()
        .unwrap_or([0; N])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_has_its_data_in_the_same_message() {
        let command = Command::fabrics(1).sending(vec![7; 1024]);
        let message = command.message(0x0102);
        assert_eq!(message[..8], [4, 0, 72, 72, 0x48, 4, 0, 0]);
        assert_eq!(message[8..13], [0x7f, 0x40, 2, 1, 1]);
        assert_eq!((size(&message, 8 + 32), message[8 + 39]), (1024, 1));
        assert_eq!(message[72..], [7; 1024]);
        let reading = Command::new(2).returning(4096).message(0);
        assert_eq!((reading.len(), reading[3]), (72, 0));
        assert_eq!((size(&reading, 8 + 32), reading[8 + 39]), (4096, 0x5a));
        assert_eq!(initialize_request().len(), 128);
    }

    #[test]
    fn messages_are_taken_one_by_one_as_they_arrive() {
        let mut response = message(RESPONSE, 24, 0, &[0; 16]);
        response[20..24].copy_from_slice(&[3, 0, 5, 0]);
        let mut data = message(DATA, 24, 24, &[0; 20]);
        data[8] = 9;
        data[12] = 16;
        data[16] = 4;
        data[24..].copy_from_slice(&[1, 2, 3, 4]);
        let all: Vec<u8> = response.iter().chain(&data).copied().collect();
        let (mut arrived, mut taken) = (Vec::new(), Vec::new());
        for byte in all {
            arrived.push(byte);
            taken.extend(take(&mut arrived).unwrap());
        }
        let expected = [
            Received::Response {
                number: 3,
                status: 2,
            },
            Received::Data {
                number: 9,
                offset: 16,
                bytes: vec![1, 2, 3, 4],
            },
        ];
        assert_eq!((taken, arrived), (expected.to_vec(), Vec::new()));
    }

    #[test]
    fn malformed_and_unexpected_messages_are_rejected() {
        let refused = |message: &[u8]| take(&mut message.to_vec()).unwrap_err();
        refused(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        refused(&message(DATA, 24, 0, &[]));
        refused(&message(0x03, 24, 0, &[0; 16])); // the controller ends the connection
        let mut data = message(DATA, 24, 255, &[0; 20]);
        data[16..20].fill(0xff);
        assert!(refused(&data).contains("not in its message"));
    }
}

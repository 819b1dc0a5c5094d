//! Reads the upcalls of the kernel's NFS server, and writes the answers (`net/sunrpc/svcauth_unix.c`, `fs/nfsd/export.c`).

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::words;
use crate::attr;
use crate::error::SysError;

/// The kernel returns an upcall in one read, of at most this many bytes.
const UPCALL_BYTES: usize = 8192;
/// The most that the caches' clock can lag behind the system clock.
const CLOCK_TICK: Duration = Duration::from_millis(20);

/// A query from the server. A domain (the kernel's `auth_domain`) is the name that an earlier answer assigned to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Upcall {
    /// In which domain is the client with this address?
    Client(String),
    /// How may a domain use this path?
    Path {
        /// The domain.
        domain: String,
        /// The path.
        path: PathBuf,
    },
    /// Which exported path does this file handle belong to?
    Handle(Handle),
}

/// The part of a file handle that names its export, and the domain that uses it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Handle {
    /// The domain.
    pub domain: String,
    /// The fsid type (`FSID_…`, `fs/nfsd/nfsfh.h`).
    pub kind: u32,
    /// The fsid, which identifies the export.
    pub name: Vec<u8>,
}

impl Handle {
    /// `FSID_NUM`: a numeric fsid. We use it only for the NFSv4 root.
    const NUMBER: u32 = 1;
    /// `FSID_UUID16`: the UUID of a filesystem whose root is exported.
    const UUID: u32 = 6;

    /// The handle by which a domain uses the export with this UUID.
    pub fn with_uuid(domain: &str, uuid: [u8; 16]) -> Self {
        Self {
            domain: domain.to_owned(),
            kind: Self::UUID,
            name: uuid.to_vec(),
        }
    }

    /// Whether the handle is in the NFSv4 root export (fsid 0), where all paths start.
    pub fn is_in_root(&self) -> bool {
        self.kind == Self::NUMBER && self.name == [0; 4]
    }

    /// The UUID of its export, if that has one.
    pub fn uuid(&self) -> Option<[u8; 16]> {
        let name = (self.kind == Self::UUID).then_some(&self.name)?;
        name.as_slice().try_into().ok()
    }
}

/// A file handle that the kernel has in its cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownHandle {
    /// The handle.
    pub handle: Handle,
    /// Whether it resolves to a path. False if it was denied, or if its answer has expired or is still pending.
    pub is_granted: bool,
}

/// Whether a client may write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rights {
    /// It may read and write.
    ReadWrite,
    /// It may only read.
    ReadOnly,
}

/// Who a client's root user is on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootMapping {
    /// User 0 becomes this user, and group 0 this group (`root_squash` with `anonuid` and `anongid`).
    Squashed {
        /// The user ID.
        uid: u32,
        /// The group ID.
        gid: u32,
    },
    /// It stays root (`no_root_squash`).
    Root,
}

impl RootMapping {
    /// Root becomes the user and the group `nobody`.
    pub const NOBODY: Self = Self::Squashed {
        uid: NOBODY,
        gid: NOBODY,
    };
}

/// How a path is exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Export {
    /// As the NFSv4 root, in which a client sees only the paths that are exported to it.
    Root,
    /// As a filesystem, whose file handles have this UUID.
    Filesystem {
        /// The UUID.
        uuid: [u8; 16],
        /// What the client may do.
        rights: Rights,
        /// Who the client's root user is.
        root: RootMapping,
        /// Whether the client must use TLS with a client certificate.
        needs_tls: bool,
    },
}

/// Flags of an export (`linux/nfsd/export.h`). We never set `NFSEXP_ASYNC`, because the server would then acknowledge a commit without
/// writing anything.
mod flag {
    pub(super) const READ_ONLY: u32 = 0x1;
    pub(super) const INSECURE_PORT: u32 = 0x2;
    pub(super) const ROOT_SQUASH: u32 = 0x4;
    pub(super) const NO_SUBTREE_CHECK: u32 = 0x400;
    pub(super) const FSID: u32 = 0x2000;
    pub(super) const CROSS_MOUNT: u32 = 0x4000;
    pub(super) const V4_ROOT: u32 = 0x1_0000;
}

/// The user and the group `nobody`.
pub const NOBODY: u32 = 65534;

/// The server's three caches: clients, exported paths and file handles. Each answer stays valid for the `ttl` that it is given.
#[derive(Debug)]
pub struct Upcalls {
    clients: Cache,
    paths: Cache,
    handles: Cache,
}

#[derive(Debug)]
struct Cache {
    folder: PathBuf,
    channel: File,
}

impl Cache {
    fn open(rpc: &Path, name: &str) -> Result<Self, SysError> {
        let folder = rpc.join(name);
        let path = folder.join("channel");
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let channel = options.custom_flags(libc::O_NONBLOCK).open(&path);
        Ok(Self {
            channel: channel.map_err(|e| SysError::io("open", &path, &e))?,
            folder,
        })
    }

    /// The next upcall as a line; `None` when there is none.
    fn next(&self) -> Result<Option<Vec<u8>>, SysError> {
        let mut line = vec![0; UPCALL_BYTES];
        match (&self.channel).read(&mut line) {
            Ok(0) => Ok(None),
            Ok(length) => {
                line.truncate(length);
                Ok(Some(line))
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(SysError::io("read", &self.folder.join("channel"), &error)),
        }
    }

    fn answer(&self, mut line: String) -> Result<(), SysError> {
        line.push('\n');
        let written = (&self.channel).write_all(line.as_bytes());
        written.map_err(|error| {
            SysError::io("write", &self.folder.join("channel"), &error)
                .with_detail(format!("wrote {line:?}"))
        })
    }

    fn content(&self) -> Result<String, SysError> {
        let path = self.folder.join("content");
        fs::read_to_string(&path).map_err(|e| SysError::io("read", &path, &e))
    }
}

impl Upcalls {
    /// Opens the caches below `<proc>/net/rpc`, which exist once the module `nfsd` is loaded.
    pub fn open(proc: &Path) -> Result<Self, SysError> {
        let rpc = proc.join("net/rpc");
        Ok(Self {
            clients: Cache::open(&rpc, "auth.unix.ip")?,
            paths: Cache::open(&rpc, "nfsd.export")?,
            handles: Cache::open(&rpc, "nfsd.fh")?,
        })
    }

    /// Waits for upcalls, and returns them. A line that cannot be parsed is skipped, and the kernel asks again later.
    pub fn next(&self) -> Result<Vec<Upcall>, SysError> {
        let caches = [&self.clients, &self.paths, &self.handles];
        let mut waiting = caches.map(|c| PollFd::new(c.channel.as_fd(), PollFlags::POLLIN));
        match poll(&mut waiting, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(SysError::new("poll", "/proc/net/rpc", errno)),
        }
        let mut upcalls = Vec::new();
        for (cache, parse) in [
            (&self.clients, parse_client as fn(&[u8]) -> Option<Upcall>),
            (&self.paths, parse_path),
            (&self.handles, parse_handle),
        ] {
            while let Some(line) = cache.next()? {
                upcalls.extend(parse(&line));
            }
        }
        Ok(upcalls)
    }

    /// Puts the client with this address into a domain.
    pub fn admit_client(&self, address: &str, domain: &str, ttl: Duration) -> Result<(), SysError> {
        let mut line = String::from("nfsd ");
        words::push(&mut line, address);
        line.push_str(&format!("{} ", expiry_time(ttl)));
        words::push(&mut line, domain);
        self.clients.answer(line)
    }

    /// Tells the kernel how a domain may use a path. `None` denies access.
    pub fn export(
        &self,
        domain: &str,
        path: &Path,
        export: Option<Export>,
        ttl: Duration,
    ) -> Result<(), SysError> {
        let mut line = String::new();
        words::push(&mut line, domain);
        words::push(&mut line, &path.to_string_lossy());
        line.push_str(&format!("{} ", expiry_time(ttl)));
        match export {
            None => {}
            Some(Export::Root) => {
                let root = flag::V4_ROOT | flag::FSID | flag::CROSS_MOUNT;
                let access = flag::ROOT_SQUASH | flag::READ_ONLY | flag::INSECURE_PORT;
                let flags = root | access | flag::NO_SUBTREE_CHECK;
                line.push_str(&format!("{flags} {NOBODY} {NOBODY} 0 "));
            }
            Some(Export::Filesystem {
                uuid,
                rights,
                root,
                needs_tls,
            }) => {
                let read_only = match rights {
                    Rights::ReadWrite => 0,
                    Rights::ReadOnly => flag::READ_ONLY,
                };
                let (squash, uid, gid) = match root {
                    RootMapping::Squashed { uid, gid } => (flag::ROOT_SQUASH, uid, gid),
                    RootMapping::Root => (0, NOBODY, NOBODY),
                };
                let flags = read_only | squash | flag::NO_SUBTREE_CHECK;
                // The kernel parses the IDs as signed numbers (`get_int`).
                let (uid, gid) = (uid.cast_signed(), gid.cast_signed());
                line.push_str(&format!("{flags} {uid} {gid} 0 uuid "));
                words::push_bytes(&mut line, &uuid);
                if needs_tls {
                    // A list with one allowed transport: mutual TLS (`NFSEXP_XPRTSEC_MTLS`, which is 4).
                    line.push_str("xprtsec 1 4 ");
                }
            }
        }
        self.paths.answer(line)
    }

    /// Denies a path to the requests that are waiting for it now. The next request makes a new upcall.
    ///
    /// The answer has already expired. The kernel checks that when it looks an answer up, but not when it has waited for one (`cache_check`).
    pub fn refuse_once(&self, domain: &str, path: &Path) -> Result<(), SysError> {
        let mut line = String::new();
        words::push(&mut line, domain);
        words::push(&mut line, &path.to_string_lossy());
        // One second would not do, because the caches' clock lags.
        let past = expiry_time(Duration::ZERO).saturating_sub(2);
        line.push_str(&format!("{past} "));
        self.paths.answer(line)
    }

    /// Tells the kernel which path a file handle belongs to. `None` rejects the handle.
    pub fn locate(
        &self,
        handle: &Handle,
        path: Option<&Path>,
        ttl: Duration,
    ) -> Result<(), SysError> {
        let mut line = String::new();
        words::push(&mut line, &handle.domain);
        line.push_str(&format!("{} ", handle.kind));
        words::push_bytes(&mut line, &handle.name);
        line.push_str(&format!("{} ", expiry_time(ttl)));
        if let Some(path) = path {
            words::push(&mut line, &path.to_string_lossy());
        }
        self.handles.answer(line)
    }

    /// The file handles in the kernel's cache, including those that were denied.
    pub fn handles(&self) -> Result<Vec<KnownHandle>, SysError> {
        let content = self.handles.content()?;
        Ok(content.lines().filter_map(parse_known_handle).collect())
    }

    /// The domains of the clients in the kernel's cache.
    pub fn domains(&self) -> Result<Vec<String>, SysError> {
        let content = self.clients.content()?;
        let domain = |line: &str| line.rsplit_once(' ').map(|(_, domain)| domain.to_owned());
        Ok(content
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(domain)
            .collect())
    }

    /// Flushes the caches of paths and file handles. The kernel then drops its references to their filesystems, and makes new upcalls.
    pub fn forget_paths(&self) -> Result<(), SysError> {
        flush(&self.handles.folder)?;
        flush(&self.paths.folder)
    }

    /// How long to wait before [`Self::forget_paths`] can release filesystems immediately. The kernel dates each flush at least one second
    /// after the previous flush, and frees nothing before that time (`write_flush`).
    pub fn time_until_release(&self) -> Result<Duration, SysError> {
        let last = |cache: &Cache| {
            let path = cache.folder.join("flush");
            let text = attr::read(&path)?;
            let seconds = text.parse::<u32>();
            seconds.map_err(|_| attr::unexpected_value(&path, &text))
        };
        let last = last(&self.handles)?.max(last(&self.paths)?);
        let next = UNIX_EPOCH + Duration::from_secs(u64::from(last) + 1) + CLOCK_TICK;
        Ok(next.duration_since(SystemTime::now()).unwrap_or_default())
    }

    /// Flushes the cache that maps clients to domains. The kernel then makes new upcalls.
    pub fn forget_clients(&self) -> Result<(), SysError> {
        flush(&self.clients.folder)
    }
}

/// Expires all entries of the cache in this folder.
fn flush(cache: &Path) -> Result<(), SysError> {
    attr::write(
        &cache.join("flush"),
        &format!("{}\n", expiry_time(Duration::ZERO)),
    )
}

/// The time that is `ttl` from now, in Unix seconds.
fn expiry_time(ttl: Duration) -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    (now.unwrap_or_default() + ttl).as_secs()
}

fn text(word: Option<Option<Vec<u8>>>) -> Option<String> {
    // Reject empty words. An answer must repeat the upcall's words, and the kernel would skip an empty one and read the next instead.
    String::from_utf8(word??)
        .ok()
        .filter(|text| !text.is_empty())
}

fn parse_client(line: &[u8]) -> Option<Upcall> {
    let mut words = words::split(line);
    let _class = words.next()?;
    text(words.next()).map(Upcall::Client)
}

fn parse_path(line: &[u8]) -> Option<Upcall> {
    let mut words = words::split(line);
    Some(Upcall::Path {
        domain: text(words.next())?,
        path: text(words.next())?.into(),
    })
}

fn parse_handle(line: &[u8]) -> Option<Upcall> {
    let mut words = words::split(line);
    Some(Upcall::Handle(Handle {
        domain: text(words.next())?,
        kind: text(words.next())?.parse().ok()?,
        name: words.next()??,
    }))
}

/// Parses a line of the cache's `content` file: domain, fsid type, fsid and path. The fsid is printed as 32-bit hexadecimal numbers. Every
/// line begins with `# `, except for valid entries with a path.
fn parse_known_handle(line: &str) -> Option<KnownHandle> {
    let is_granted = !line.starts_with("# ");
    let line = line.strip_prefix("# ").unwrap_or(line);
    let mut all = words::split(line.as_bytes());
    let domain = text(all.next())?;
    let kind = text(all.next())?.parse().ok()?;
    let digits = text(all.next())?;
    let digits = digits.strip_prefix("0x")?.as_bytes();
    let number = |digits: &[u8]| u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let numbers: Option<Vec<u32>> = digits.chunks(8).map(number).collect();
    let name = numbers?.into_iter().flat_map(u32::to_ne_bytes).collect();
    let handle = Handle { domain, kind, name };
    Some(KnownHandle { handle, is_granted })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upcalls_are_read_as_the_kernel_writes_them() {
        let client = parse_client(b"nfsd 10.77.0.20\n");
        assert_eq!(client, Some(Upcall::Client("10.77.0.20".into())));
        let path = parse_path(b"zvolt/10.77.0.20 /run/a\\040b\n");
        assert_eq!(
            path,
            Some(Upcall::Path {
                domain: "zvolt/10.77.0.20".into(),
                path: "/run/a b".into(),
            })
        );
        let Some(Upcall::Handle(root)) = parse_handle(b"d 1 \\x00000000\n") else {
            panic!("a handle");
        };
        assert!(root.is_in_root() && root.uuid().is_none());
        let Some(Upcall::Handle(handle)) =
            parse_handle(b"d 6 \\x000102030405060708090a0b0c0d0e0f\n")
        else {
            panic!("a handle");
        };
        assert_eq!(handle.uuid(), Some(std::array::from_fn(|n| n as u8)));
        for bad in ["", "nfsd", "d 6", "d x \\x00", "d 6 \\x0", "\\x 6 \\x00"] {
            assert_eq!(parse_handle(bad.as_bytes()), None, "{bad:?}");
        }
    }

    #[test]
    fn a_known_handle_has_the_bytes_of_the_upcall() {
        let name: Vec<u8> = (0..16).collect();
        let shown: String = name
            .chunks(4)
            .map(|part| format!("{:08x}", u32::from_ne_bytes(part.try_into().unwrap())))
            .collect();
        for (line, is_granted) in [
            (format!("d 6 0x{shown} /run/a"), true),
            (format!("# d 6 0x{shown} /run/a"), false),
            (format!("# d 6 0x{shown}"), false),
        ] {
            let known = parse_known_handle(&line).unwrap();
            assert_eq!((&known.handle.name, known.is_granted), (&name, is_granted));
        }
        assert_eq!(parse_known_handle("#domain fsidtype fsid [path]"), None);
    }

    #[test]
    fn no_export_lets_the_server_confirm_a_commit_early() {
        const ASYNC: u32 = 0x10;
        let proc = tempfile::tempdir().unwrap();
        let channel = |cache: &str| proc.path().join("net/rpc").join(cache).join("channel");
        for cache in ["auth.unix.ip", "nfsd.export", "nfsd.fh"] {
            fs::create_dir_all(channel(cache).parent().unwrap()).unwrap();
            fs::write(channel(cache), "").unwrap();
        }
        let upcalls = Upcalls::open(proc.path()).unwrap();
        for needs_tls in [false, true] {
            let export = Export::Filesystem {
                uuid: [0; 16],
                rights: Rights::ReadWrite,
                root: RootMapping::NOBODY,
                needs_tls,
            };
            let written = upcalls.export("d", "/a".as_ref(), Some(export), Duration::ZERO);
            written.unwrap();
        }
        let answers = fs::read_to_string(channel("nfsd.export")).unwrap();
        let flags = |line: &str| line.split(' ').nth(3).unwrap().parse::<u32>().unwrap();
        let early: Vec<u32> = answers.lines().map(|line| flags(line) & ASYNC).collect();
        assert_eq!(early, [0, 0]);
    }
}

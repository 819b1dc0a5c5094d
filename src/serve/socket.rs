//! The driver's unix socket and its file.

use std::fmt;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tonic::transport::{self, Channel, Uri};

/// Longest path of a socket in bytes (unix(7): `sun_path` without its NUL).
const PATH_MAX: usize = 107;
/// Connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 128;

/// A CSI endpoint: a unix socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(PathBuf);

impl Endpoint {
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Connects to the server there; each call on the connection ends within `timeout`.
    pub async fn connect(&self, timeout: Duration) -> Result<Channel, transport::Error> {
        let path = self.0.clone();
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move {
                tokio::net::UnixStream::connect(path)
                    .await
                    .map(TokioIo::new)
            }
        });
        // The URI is required but not used: the connector has the path.
        Channel::from_static("http://zvolt")
            .timeout(timeout)
            .connect_with_connector(connector)
            .await
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unix://{}", self.0.display())
    }
}

impl FromStr for Endpoint {
    type Err = String;

    /// Parses `unix:///path`, `unix:/path` or `/path`.
    fn from_str(text: &str) -> Result<Self, String> {
        let path = text
            .strip_prefix("unix://")
            .or_else(|| text.strip_prefix("unix:"))
            .unwrap_or(text);
        if !path.starts_with('/') || path.ends_with('/') || path.chars().any(char::is_control) {
            return Err(format!(
                "{text:?} is not a unix socket: give an absolute path, unix:///run/zvolt/csi.sock"
            ));
        }
        if path.len() > PATH_MAX {
            return Err(format!(
                "a socket's path has at most {PATH_MAX} bytes, this one has {}",
                path.len()
            ));
        }
        Ok(Self(path.into()))
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("another process listens on {0}: stop it, or choose another path")]
    AlreadyInUse(PathBuf),
    #[error("{0} exists and is not a socket: remove it, or choose another path")]
    NotASocket(PathBuf),
    #[error("{call} {path}: {source}")]
    Sys {
        call: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

fn sys<E: Into<io::Error>>(call: &'static str, path: &Path) -> impl FnOnce(E) -> Error {
    move |source| Error::Sys {
        call,
        path: path.to_owned(),
        source: source.into(),
    }
}

/// A listening unix socket. Dropping it removes its file, unless another process has replaced the file.
#[derive(Debug)]
pub struct ListeningSocket {
    listener: UnixListener,
    path: PathBuf,
    inode: (u64, u64),
}

impl ListeningSocket {
    /// Listens at `endpoint` with mode 0600. Replaces a socket on which nobody listens.
    pub fn bind(endpoint: &Endpoint) -> Result<Self, Error> {
        let path = endpoint.path();
        let dir = path.parent().unwrap_or(Path::new("/"));
        let mut builder = std::fs::DirBuilder::new();
        builder.recursive(true).mode(0o755);
        builder.create(dir).map_err(sys("mkdir", dir))?;
        // Lock the directory in case two processes start at once. If both found a stale socket, the second would remove the new socket of
        // the first.
        let lock = rustix::fs::open(
            dir,
            OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )
        .map_err(sys("open", dir))?;
        rustix::fs::flock(&lock, FlockOperation::LockExclusive).map_err(sys("flock", dir))?;
        remove_stale(path)?;
        let socket = rustix::net::socket_with(
            AddressFamily::UNIX,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )
        .map_err(sys("socket", path))?;
        // Set the mode before bind(2), which copies it to the file. That way, other users can never connect, not even briefly.
        rustix::fs::fchmod(&socket, Mode::RUSR | Mode::WUSR).map_err(sys("fchmod", path))?;
        let address = SocketAddrUnix::new(path).map_err(sys("bind", path))?;
        rustix::net::bind(&socket, &address).map_err(sys("bind", path))?;
        let file = std::fs::symlink_metadata(path).map_err(sys("lstat", path))?;
        rustix::net::listen(&socket, BACKLOG).map_err(sys("listen", path))?;
        Ok(Self {
            listener: socket.into(),
            path: path.to_owned(),
            inode: (file.dev(), file.ino()),
        })
    }

    /// The listener for tokio.
    pub fn listener(&self) -> Result<tokio::net::UnixListener, Error> {
        let listener = self.listener.try_clone().map_err(sys("dup", &self.path))?;
        listener
            .set_nonblocking(true)
            .map_err(sys("fcntl", &self.path))?;
        tokio::net::UnixListener::from_std(listener).map_err(sys("epoll_ctl", &self.path))
    }

    /// Whether clients still reach this socket by its path.
    pub(super) fn is_in_place(&self) -> bool {
        std::fs::symlink_metadata(&self.path)
            .is_ok_and(|file| (file.dev(), file.ino()) == self.inode)
    }
}

impl Drop for ListeningSocket {
    fn drop(&mut self) {
        if self.is_in_place() {
            // A file that stays behind does no harm: the next start replaces it.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Removes a socket on which nobody listens.
fn remove_stale(path: &Path) -> Result<(), Error> {
    match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(sys("lstat", path)(error)),
        Ok(file) if !file.file_type().is_socket() => {
            return Err(Error::NotASocket(path.to_owned()));
        }
        Ok(_) => {}
    }
    match UnixStream::connect(path) {
        Ok(_) => Err(Error::AlreadyInUse(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).map_err(sys("unlink", path))
        }
        Err(error) => Err(sys("connect", path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn only_unix_sockets_are_endpoints() {
        for text in ["unix:///run/x.sock", "unix:/run/x.sock", "/run/x.sock"] {
            assert_eq!(
                text.parse::<Endpoint>().unwrap().path(),
                Path::new("/run/x.sock")
            );
        }
        for bad in [
            "",
            "tcp://0.0.0.0:1",
            "x.sock",
            "unix://x.sock",
            "unix:///run/",
            "/a\nb",
            &format!("/{}", "x".repeat(107)),
        ] {
            assert!(bad.parse::<Endpoint>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn only_the_owner_may_connect_and_a_drop_removes_the_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/csi.sock");
        let endpoint: Endpoint = path.to_str().unwrap().parse().unwrap();
        let listening = ListeningSocket::bind(&endpoint).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert!(matches!(
            ListeningSocket::bind(&endpoint),
            Err(Error::AlreadyInUse(_))
        ));
        assert!(
            UnixStream::connect(&path).is_ok(),
            "the first socket still listens"
        );
        drop(listening);
        assert!(!path.exists());
    }

    #[test]
    fn a_stale_socket_is_replaced_and_any_other_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("csi.sock");
        let endpoint: Endpoint = path.to_str().unwrap().parse().unwrap();
        drop(UnixListener::bind(&path).unwrap());
        assert!(path.exists(), "std does not remove the file");
        let listening = ListeningSocket::bind(&endpoint).unwrap();
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, "precious").unwrap();
        assert!(matches!(
            ListeningSocket::bind(&endpoint),
            Err(Error::NotASocket(_))
        ));
        drop(listening);
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            "precious",
            "another file is not removed"
        );
    }
}

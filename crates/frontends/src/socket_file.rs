//! Creates and removes the file of a listening Unix socket.
//!
//! The file has its permissions before any client can connect, and is removed when the port closes.
//! The only other file that is ever removed is a socket that no process has open.

use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tollkeeper_platform::logging;

/// The size of `sun_path`, less the terminating NUL.
const PATH_BYTES_MAX: usize = if cfg!(target_os = "macos") { 103 } else { 107 };

/// The listen backlog, subject to the kernel's limit. It is large because a connection beyond it
/// fails at once, whereas TCP would retry.
const BACKLOG_MAX: u32 = 65_535;

const GROUPS_FILE: &str = "/etc/group";

/// The reason why a Unix socket could not be created. The operator must act.
#[derive(Debug, thiserror::Error)]
pub enum SocketFileError {
    #[error("the path is too long: it may have at most {PATH_BYTES_MAX} bytes, but has {0}")]
    TooLong(usize),
    #[error("the socket's directory does not exist: create it first")]
    NoDirectory,
    #[error("this user must be able to write to the socket's directory: {0}")]
    Directory(io::Error),
    #[error("the path exists and is not a socket: remove it, or choose another path")]
    NotASocket,
    #[error("the socket is in use: stop the server that is using it, or choose another path")]
    InUse,
    #[error("a socket exists that this user may not open: remove it if no server is using it")]
    Foreign,
    #[error("`socket-group` is `{0}`, which is not in {GROUPS_FILE}: use the numeric group id")]
    UnknownGroup(String),
    #[error("cannot change the socket's group to {0} (`socket-group`); is this user a member? {1}")]
    Group(u32, io::Error),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// A listening Unix socket whose file is removed on drop.
pub struct SocketFile {
    /// Must be dropped first: while the socket is open, no other file can reuse its inode number.
    _file: FileGuard,
    listener: UnixListener,
}

impl SocketFile {
    /// Listens at `path`, replacing a stale socket. `group` is a name or a number. Must be called
    /// within a runtime.
    ///
    /// # Errors
    ///
    /// See [`SocketFileError`].
    pub fn open(path: &Path, mode: u32, group: Option<&str>) -> Result<Self, SocketFileError> {
        let path_bytes = path.as_os_str().len();
        if path_bytes > PATH_BYTES_MAX {
            return Err(SocketFileError::TooLong(path_bytes));
        }
        let group = group.map(resolve_gid).transpose()?;
        remove_stale(path)?;

        let socket = UnixSocket::new_stream()?;
        socket.bind(path).map_err(explain)?;
        let file = FileGuard { path: path.to_owned(), created: fs::symlink_metadata(path)? };

        // No client can connect before `listen`, whatever permissions the umask gave the file.
        if let Some(group) = group.filter(|group| *group != file.created.gid()) {
            lchown(path, None, Some(group))
                .map_err(|reason| SocketFileError::Group(group, reason))?;
        }
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(Self { listener: socket.listen(BACKLOG_MAX)?, _file: file })
    }

    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

/// A guard that removes the socket file on drop, unless another file has replaced it.
struct FileGuard {
    path: PathBuf,
    created: Metadata,
}

impl Drop for FileGuard {
    fn drop(&mut self) {
        let Ok(found) = fs::symlink_metadata(&self.path) else { return };
        let is_ours = found.dev() == self.created.dev() && found.ino() == self.created.ino();
        if is_ours && let Err(error) = fs::remove_file(&self.path) {
            logging::warn!("cannot remove the socket {}: {error}", self.path.display());
        }
    }
}

/// Removes a socket that a crashed process left at `path`. Any other file there is an error.
fn remove_stale(path: &Path) -> Result<(), SocketFileError> {
    // If the path is inaccessible, `bind` reports why.
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
    if !found.file_type().is_socket() {
        return Err(SocketFileError::NotASocket);
    }

    // A datagram socket is refused only if no process has the file open. A stream socket would also
    // be refused by a server that is about to listen, and would block on one with a full backlog.
    match UnixDatagram::unbound()?.connect(path).map_err(|error| error.kind()) {
        Err(ErrorKind::ConnectionRefused) => fs::remove_file(path).map_err(explain),
        Err(ErrorKind::NotFound) => Ok(()),
        Err(ErrorKind::PermissionDenied) => Err(SocketFileError::Foreign),
        _ => Err(SocketFileError::InUse),
    }
}

fn explain(error: io::Error) -> SocketFileError {
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => SocketFileError::NoDirectory,
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            SocketFileError::Directory(error)
        }
        ErrorKind::AddrInUse => SocketFileError::InUse,
        _ => SocketFileError::System(error),
    }
}

/// Parses a group id, or looks up a group name in `GROUPS_FILE`.
fn resolve_gid(group: &str) -> Result<u32, SocketFileError> {
    // `chown` treats `u32::MAX` as "leave unchanged".
    if let Ok(number) = group.parse::<u32>()
        && number != u32::MAX
    {
        return Ok(number);
    }

    let groups = fs::read(GROUPS_FILE).unwrap_or_default();
    let groups = String::from_utf8_lossy(&groups);
    let line = groups.lines().find(|line| line.split(':').next() == Some(group));
    let number = line.and_then(|line| line.split(':').nth(2)?.parse().ok());
    number.ok_or_else(|| SocketFileError::UnknownGroup(group.to_owned()))
}

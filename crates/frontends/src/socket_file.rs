//! The life of a Unix socket's file. It is created with its permissions before anybody can connect,
//! and removed when its port closes. The only file of others that is ever removed is a socket that
//! no process has open.

use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tollkeeper_platform::logging;

/// The system's `sun_path`, without its final zero.
const PATH_BYTES_MAX: usize = if cfg!(target_os = "macos") { 103 } else { 107 };

/// The most clients that wait to be accepted, if the system allows as many. One more fails at once,
/// where TCP would try again.
const BACKLOG_MAX: u32 = 65_535;

const GROUPS_FILE: &str = "/etc/group";

/// Operator: why a Unix socket cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SocketFileError {
    #[error("the path is too long: it may have at most {PATH_BYTES_MAX} bytes, but has {0}")]
    TooLong(usize),
    #[error("its directory does not exist: create it first")]
    NoDirectory,
    #[error("this user must be able to write to its directory: {0}")]
    Directory(io::Error),
    #[error("a file that is not a socket is there: remove it, or choose another path")]
    NotASocket,
    #[error("the socket is in use: stop the server that has it, or choose another path")]
    InUse,
    #[error("a socket is there that this user may not open: remove it if no server has it")]
    Foreign,
    #[error("`socket-group` is `{0}`, which is not in {GROUPS_FILE}: give the group's number")]
    UnknownGroup(String),
    #[error("cannot give it to the group {0} of `socket-group`; is this user a member? {1}")]
    Group(u32, io::Error),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// A Unix socket that listens. Its file is removed when this is dropped.
pub struct SocketFile {
    /// Dropped first: while the socket is open, no other file can get the number of its inode.
    _file: FileGuard,
    listener: UnixListener,
}

impl SocketFile {
    /// Listens at `path`, within a runtime. `group` is a name or a number.
    ///
    /// # Errors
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

        // Nobody can connect before `listen`, whatever permissions the umask has left.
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

/// Removes a file, unless another one has taken its path.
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

/// Removes the socket of a process that has crashed. Any other file at `path` is an error.
fn remove_stale(path: &Path) -> Result<(), SocketFileError> {
    // If the path cannot be reached, `bind` says why.
    let Ok(found) = fs::symlink_metadata(path) else { return Ok(()) };
    if !found.file_type().is_socket() {
        return Err(SocketFileError::NotASocket);
    }

    // A datagram socket is only refused if no process has the file open. A stream would also be
    // refused by a server that is about to listen, and would wait for one whose backlog is full.
    match UnixDatagram::unbound()?.connect(path).map_err(|error| error.kind()) {
        Err(ErrorKind::ConnectionRefused) => fs::remove_file(path).map_err(explain),
        Err(ErrorKind::NotFound) => Ok(()),
        Err(ErrorKind::PermissionDenied) => Err(SocketFileError::Foreign),
        _ => Err(SocketFileError::InUse),
    }
}

/// Says why the socket's directory cannot be changed.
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

fn resolve_gid(group: &str) -> Result<u32, SocketFileError> {
    // The highest number tells `chown` to change nothing.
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

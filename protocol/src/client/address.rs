//! Distinguishes Unix socket addresses from TCP addresses.

use std::io::{Error, ErrorKind};
use std::path::Path;

/// Returns the path in a `unix:/PATH` or `unix:///PATH` address, or `None` for a TCP address.
///
/// # Errors
///
/// Fails if the path is relative or lacks the `unix:` prefix.
pub fn socket_path(addr: &str) -> Result<Option<&Path>, Error> {
    match addr.strip_prefix("unix://").or_else(|| addr.strip_prefix("unix:")) {
        Some(path) if path.starts_with('/') => Ok(Some(Path::new(path))),
        // A host that is named `unix`.
        Some(port) if port.parse::<u16>().is_ok() => Ok(None),
        None if !addr.starts_with(['/', '.']) => Ok(None),
        _ => {
            let form = "write a Unix socket as unix:/PATH, with an absolute path";
            Err(Error::new(ErrorKind::InvalidInput, form))
        }
    }
}

//! What takes the place of `/proc` on macOS, where the server runs for development.

use std::io;
use std::process::Command;

/// What a node says when it starts.
pub const DEVELOPMENT_ONLY_WARNING: &str = "macOS is for development, so run production on Linux: here \
    the node keeps to --max-memory only by its own count, the `process_*` metrics are zero, and \
    snapshots, exports and slow scripts get no lower priority than checks";

/// Asks the kernel for a value, such as `hw.memsize`.
pub fn sysctl(name: &str) -> io::Result<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("sysctl {name}: {}", reason.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Like [`sysctl`], for a number. `None` on other systems.
pub fn sysctl_u64(name: &str) -> Option<u64> {
    cfg!(target_os = "macos").then(|| sysctl(name).ok()?.parse().ok())?
}

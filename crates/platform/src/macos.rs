//! Support for macOS, which is a development platform only and has no `/proc`.

use std::io;
use std::process::Command;

/// The warning that a node logs when it starts on macOS.
pub const DEVELOPMENT_ONLY_WARNING: &str = "macOS is supported for development only; use Linux in \
                                            production. On macOS, --max-memory is enforced only by \
                                            the node's own accounting, the `process_*` metrics are \
                                            zero, and snapshots, exports and slow scripts run at \
                                            the same priority as checks";

/// Queries a kernel value, such as `hw.memsize`.
pub fn sysctl(name: &str) -> io::Result<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("sysctl {name}: {}", reason.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns a numeric sysctl value. `None` on failure, and on other systems.
pub fn sysctl_u64(name: &str) -> Option<u64> {
    cfg!(target_os = "macos").then(|| sysctl(name).ok()?.parse().ok())?
}

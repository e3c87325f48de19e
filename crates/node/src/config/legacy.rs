//! Settings and spellings from the release that used data format 2. They are still accepted, but
//! error messages never suggest them.

use std::borrow::Cow;

/// Obsolete keys of the configuration file. Each also exists as a flag and an environment variable.
pub const IGNORED_KEYS: [&str; 2] = ["advertise", "advertise_clients"];

/// Rewrites `5m` to `5min`. The duration parser rejects `m` because it could mean months, but
/// snapshots are never months apart.
pub(super) fn snapshot_interval(text: &str) -> Cow<'_, str> {
    match text.as_bytes() {
        [.., b'0'..=b'9', b'm'] => format!("{text}in").into(),
        _ => text.into(),
    }
}

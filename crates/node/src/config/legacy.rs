//! The settings of the release of format 2 that are gone, and its spellings that policies do not
//! have. A node still starts with them, but no error message offers them.

use std::borrow::Cow;

/// Keys of the config file that have no effect. Each also is a flag and a variable.
pub const IGNORED_KEYS: [&str; 2] = ["advertise", "advertise_clients"];

/// Writes `5m` as `5min`. A policy refuses `m`, since it could mean months, but snapshots are never
/// months apart.
pub(super) fn snapshot_interval(text: &str) -> Cow<'_, str> {
    match text.as_bytes() {
        [.., b'0'..=b'9', b'm'] => format!("{text}in").into(),
        _ => text.into(),
    }
}

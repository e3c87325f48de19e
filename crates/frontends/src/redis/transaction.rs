//! What a connection has queued since `MULTI`, and which keys it watches.

use tollkeeper_policy::Permissions;
use tollkeeper_redis::watches::WATCH_BYTES;

use super::WATCHED_MAX;
use super::last_script::LastScript;

/// The commands for transactions and scripts, with their arities as Redis counts them.
#[rustfmt::skip]
pub(super) const COMMANDS: [(&str, i64); 9] = [
    ("evalsha", -3), ("eval", -3), ("multi", 1), ("exec", 1), ("discard", 1), ("watch", -2),
    ("script", -2), ("eval_ro", -3), ("evalsha_ro", -3),
];

/// Stands for a watched key whose version is not known. `EXEC` then aborts.
const UNKNOWN_VERSION: [u8; WATCH_BYTES] = [0; WATCH_BYTES];

/// A connection keeps a buffer of up to so many bytes.
const RETAINED_BYTES_MAX: usize = 1024;

/// What a connection has queued and watches.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether the client has sent `MULTI`.
    pub(super) is_open: bool,
    /// Whether a command could not be queued. `EXEC` then performs none.
    pub(super) has_failed: bool,
    /// The encoded commands.
    pub(super) commands: Vec<u8>,
    pub(super) count: usize,
    /// What the commands need.
    pub(super) required_permissions: Permissions,
    /// The database of the last `SELECT` among them.
    pub(super) selected: Option<u8>,
    /// The version of each watched key, in [`WATCH_BYTES`] bytes each.
    pub(super) watched: Vec<u8>,
    pub(super) last_script: LastScript,
}

impl Transaction {
    /// The memory that it keeps between reads.
    pub(super) fn bytes(&self) -> usize {
        self.commands.capacity() + self.watched.capacity() + self.last_script.bytes()
    }

    /// Forgets the commands. After `MULTI` it also ends the transaction, and forgets the watched
    /// keys.
    pub(super) fn discard(&mut self) {
        if core::mem::take(&mut self.is_open) {
            self.unwatch();
        }
        self.commands.clear();
        self.commands.shrink_to(RETAINED_BYTES_MAX);
        self.has_failed = false;
        self.count = 0;
        self.required_permissions = Permissions::NONE;
        self.selected = None;
    }

    pub(super) fn unwatch(&mut self) {
        self.watched = Vec::new();
    }

    /// Notes a `WATCH` whose versions are yet to come. If they never do, `EXEC` aborts.
    pub(super) fn begin_watch(&mut self) {
        self.watched.truncate(WATCHED_MAX * WATCH_BYTES);
        self.watched.extend(UNKNOWN_VERSION);
    }

    /// Replaces the placeholder of [`Self::begin_watch`] by the versions that `WATCH` has got. If
    /// more than [`WATCHED_MAX`] keys would then be watched, the placeholder stays, so `EXEC`
    /// aborts.
    pub(super) fn record_watched(&mut self, versions: &[u8]) {
        if self.watched.len() + versions.len() <= (WATCHED_MAX + 1) * WATCH_BYTES {
            self.watched.truncate(self.watched.len().saturating_sub(WATCH_BYTES));
            self.watched.extend_from_slice(versions);
        }
    }
}

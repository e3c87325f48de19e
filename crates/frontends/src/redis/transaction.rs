//! A connection's `MULTI` and `WATCH` state.

use tollkeeper_policy::Permissions;
use tollkeeper_redis::watches::WATCH_BYTES;

use super::WATCHED_MAX;
use super::last_script::LastScript;

/// The transaction and script commands, with their arities. `-n` means at least `n` words.
#[rustfmt::skip]
pub(super) const COMMANDS: [(&str, i64); 9] = [
    ("evalsha", -3), ("eval", -3), ("multi", 1), ("exec", 1), ("discard", 1), ("watch", -2),
    ("script", -2), ("eval_ro", -3), ("evalsha_ro", -3),
];

/// A watch entry that matches no key's version, and so aborts `EXEC`.
const UNKNOWN_VERSION: [u8; WATCH_BYTES] = [0; WATCH_BYTES];

/// The capacity that the command buffer keeps between uses.
const RETAINED_BYTES_MAX: usize = 1024;

/// The store commands that will form the next atomic unit.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether the connection is between `MULTI` and `EXEC`.
    pub(super) is_open: bool,
    /// Whether a command was rejected, so that `EXEC` must fail.
    pub(super) has_failed: bool,
    /// Encoded with `put_command`.
    pub(super) commands: Vec<u8>,
    pub(super) count: usize,
    pub(super) required_permissions: Permissions,
    /// The database of the transaction's last valid `SELECT`.
    pub(super) selected: Option<u8>,
    /// The versions of the watched keys, `WATCH_BYTES` each.
    pub(super) watched: Vec<u8>,
    pub(super) last_script: LastScript,
}

impl Transaction {
    /// Returns the heap memory in use.
    pub(super) fn bytes(&self) -> usize {
        self.commands.capacity() + self.watched.capacity() + self.last_script.bytes()
    }

    /// Drops the commands. If a transaction was open, also ends it and drops the watches.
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

    /// Appends a placeholder for a submitted `WATCH`. If the `WATCH` fails, the placeholder remains
    /// and aborts `EXEC`.
    pub(super) fn begin_watch(&mut self) {
        self.watched.truncate(WATCHED_MAX * WATCH_BYTES);
        self.watched.extend(UNKNOWN_VERSION);
    }

    /// Replaces the placeholder with `versions`. If that would exceed [`WATCHED_MAX`], the
    /// placeholder remains and aborts `EXEC`.
    pub(super) fn record_watched(&mut self, versions: &[u8]) {
        if self.watched.len() + versions.len() <= (WATCHED_MAX + 1) * WATCH_BYTES {
            self.watched.truncate(self.watched.len().saturating_sub(WATCH_BYTES));
            self.watched.extend_from_slice(versions);
        }
    }
}

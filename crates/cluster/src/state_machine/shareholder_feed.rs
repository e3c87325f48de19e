//! Tells this node's shareholder of applied entries, without ever blocking Raft's thread.
//!
//! The [`LocalShareholder`] lets this node answer from memory. If it cannot take note of an entry
//! at once, the feed remembers that it is behind, and later waits for it on another thread.

use std::io;
use std::sync::Arc;

use tollkeeper_engine::time::Now;

use crate::runtime::blocking::run_blocking;
use crate::shareholder::LocalShareholder;

/// The shareholder that follows a state machine. The default has none, as in a replay.
#[derive(Default)]
pub(super) struct ShareholderFeed {
    shareholder: Option<Arc<LocalShareholder>>,
    is_behind: bool,
}

impl ShareholderFeed {
    pub(super) fn to(shareholder: Arc<LocalShareholder>) -> Self {
        Self { shareholder: Some(shareholder), is_behind: false }
    }

    pub(super) fn is_absent(&self) -> bool {
        self.shareholder.is_none()
    }

    /// Whether the shareholder could not take note of the last entry without waiting.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Tells it of the last entry. If that would block, [`Self::catch_up`] does it later.
    pub(super) fn tell(&mut self, now: Now) {
        if let Some(shareholder) = &self.shareholder {
            self.is_behind = !shareholder.try_note_applied(now);
        }
    }

    /// Waits until it has taken note of the last entry. Raft goes on meanwhile.
    pub(super) async fn catch_up(&mut self, now: Now) -> io::Result<()> {
        if core::mem::take(&mut self.is_behind)
            && let Some(shareholder) = self.shareholder.clone()
        {
            run_blocking(move || shareholder.note_applied(now)).await?;
        }
        Ok(())
    }
}

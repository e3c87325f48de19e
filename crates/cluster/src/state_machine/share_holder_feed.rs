//! Tells this node's shareholder of applied entries, without ever blocking Raft's thread.
//!
//! The [`LocalShareHolder`] lets this node answer from memory. If it cannot take note of an entry
//! at once, the feed remembers that it is behind, and later waits for it on another thread.

use std::io;
use std::sync::Arc;

use tollkeeper_engine::time::Now;

use crate::runtime::blocking::run_blocking;
use crate::share_holder::LocalShareHolder;

/// The shareholder that follows a state machine. The default has none, as in a replay.
#[derive(Default)]
pub(super) struct ShareHolderFeed {
    share_holder: Option<Arc<LocalShareHolder>>,
    is_behind: bool,
}

impl ShareHolderFeed {
    pub(super) fn new(share_holder: Arc<LocalShareHolder>) -> Self {
        Self { share_holder: Some(share_holder), is_behind: false }
    }

    pub(super) fn is_absent(&self) -> bool {
        self.share_holder.is_none()
    }

    /// Whether the shareholder could not take note of the last entry without waiting.
    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Tells it of the last entry. If that would block, [`Self::catch_up`] does it later.
    pub(super) fn notify(&mut self, now: Now) {
        if let Some(share_holder) = &self.share_holder {
            self.is_behind = !share_holder.try_record_applied(now);
        }
    }

    /// Waits until it has taken note of the last entry. Raft goes on meanwhile.
    pub(super) async fn catch_up(&mut self, now: Now) -> io::Result<()> {
        if core::mem::take(&mut self.is_behind)
            && let Some(share_holder) = self.share_holder.clone()
        {
            run_blocking(move || share_holder.record_applied(now)).await?;
        }
        Ok(())
    }
}

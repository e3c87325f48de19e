//! Notifies the [`LocalShareHolder`] of applied entries without blocking Raft's thread.
//!
//! If a notification would block, the feed records that the share holder is behind, and repeats the
//! notification on another thread before the next entry is applied.

use std::io;
use std::sync::Arc;

use tollkeeper_engine::time::Now;

use crate::runtime::blocking::run_blocking;
use crate::share_holder::LocalShareHolder;

/// The state machine's handle to the share holder. The default has no share holder, as in a replay.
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

    pub(super) fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Notifies the share holder of the last applied entry, or leaves that to [`Self::catch_up`] if
    /// it would block.
    pub(super) fn notify(&mut self, now: Now) {
        if let Some(share_holder) = &self.share_holder {
            self.is_behind = !share_holder.try_record_applied(now);
        }
    }

    /// Waits until the share holder has seen the last applied entry. Raft keeps running meanwhile.
    pub(super) async fn catch_up(&mut self, now: Now) -> io::Result<()> {
        if core::mem::take(&mut self.is_behind)
            && let Some(share_holder) = self.share_holder.clone()
        {
            run_blocking(move || share_holder.record_applied(now)).await?;
        }
        Ok(())
    }
}

//! The parts of [`Cluster`] that serve a check while it waits for a permit.

use core::sync::atomic::Ordering::Relaxed;
use core::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Cluster;
use crate::client::{
    Answer, AttemptAnswer, CheckArgs, Client, ClientError, DecisionRequest, Handle, decode_answer,
};
use crate::request::RequestId;

/// An attempt that may have been charged, although its retry got a provisional denial. All later
/// attempts must use its id, which stays pinned until this value is dropped.
pub(in crate::client) struct Doubt {
    cluster: Cluster,
    pub(in crate::client) id: RequestId,
    /// If dropped unused, releases the permit in a late response to the attempt. That must not
    /// happen during the wait, because a later attempt would get the same permit.
    pub(in crate::client) keep_permit: Option<oneshot::Sender<()>>,
}

impl Doubt {
    pub(super) fn new(cluster: Cluster, id: RequestId) -> Self {
        cluster.0.ids.pin(id);
        Self { cluster, id, keep_permit: None }
    }
}

impl Drop for Doubt {
    fn drop(&mut self) {
        self.cluster.0.ids.unpin(self.id);
    }
}

impl Cluster {
    /// Returns the time after which a call with `deadline` moves on to the next node.
    pub(in crate::client) fn attempt_timeout(&self, deadline: Duration) -> Duration {
        self.attempts(Instant::now() + deadline).begin().1
    }

    /// Prefers the node after `node`, unless the client has already left `node`.
    pub(in crate::client) fn fail_over_from(&self, node: &Client) {
        let (nodes, from) = (&self.0.nodes, self.0.preferred.load(Relaxed));
        if nodes[from].is_same_node(node) {
            let to = (from + 1) % nodes.len();
            let _ = self.0.preferred.compare_exchange(from, to, Relaxed, Relaxed);
        }
    }

    /// Sends a waiting check again. Releases a permit that arrives after this future has ended or
    /// has been dropped, unless a retry with the caller's idempotency key would get that permit.
    pub(super) async fn resume_check(
        &self,
        handle: &Handle,
        mut args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<AttemptAnswer, ClientError> {
        let (keep_permit, is_kept) = oneshot::channel();
        if !args.has_caller_key() {
            let (sender, copies) = mpsc::channel(1);
            args.copies = Some(sender);
            tokio::spawn(self.clone().release_unless_kept(is_kept, copies));
        }

        let mut attempt = self.request_decision(handle, &args, decision_request).await?;
        if attempt.answer.permit.is_some() {
            let _ = keep_permit.send(());
        } else if let Some(doubt) = attempt.doubt_mut() {
            doubt.keep_permit = Some(keep_permit);
        }
        Ok(attempt)
    }

    async fn release_unless_kept(
        self,
        is_kept: oneshot::Receiver<()>,
        mut copies: mpsc::Receiver<Bytes>,
    ) {
        if is_kept.await.is_ok() {
            return;
        }
        while let Some(frame) = copies.recv().await {
            if let Ok(Answer { permit: Some(permit), .. }) = decode_answer(&frame, None) {
                let _ = self.release(permit.id).await;
            }
        }
    }
}

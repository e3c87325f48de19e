//! The parts of [`Cluster`] that serve a check while it waits for a permit.

use core::sync::atomic::Ordering::Relaxed;
use core::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Cluster;
use crate::client::permit_wait::Failover;
use crate::client::{
    Answer, AttemptAnswer, CheckArgs, Client, ClientError, DecisionRequest, Handle, LateResponses,
    decode_answer,
};

impl Failover for Cluster {
    fn preferred_node(&self) -> &Client {
        self.preferred()
    }

    fn attempt_timeout(&self, deadline: Duration) -> Duration {
        self.attempts(Instant::now() + deadline).begin().1
    }

    fn fail_over_from(&self, node: &Client) {
        let (nodes, from) = (&self.0.nodes, self.0.preferred.load(Relaxed));
        if nodes[from].is_same_node(node) {
            let to = (from + 1) % nodes.len();
            let _ = self.0.preferred.compare_exchange(from, to, Relaxed, Relaxed);
        }
    }
}

impl Cluster {
    /// Makes one attempt of a check that can wait. Releases a permit that arrives after the check
    /// has ended, unless a retry with the caller's idempotency key would get that permit.
    pub(super) async fn attempt_waiting_check(
        &self,
        handle: &Handle,
        mut args: CheckArgs,
        decision_request: DecisionRequest,
    ) -> Result<AttemptAnswer, ClientError> {
        let (sender, copies) = mpsc::channel(1);
        args.copies = Some(sender);
        let mut late = LateResponses::new(copies);
        if !args.has_caller_key() {
            tokio::spawn(self.clone().release_abandoned(late.on_abandon()));
        }

        let mut attempt = self.request_decision(handle, &args, decision_request).await?;
        if attempt.answer.permit.is_some() {
            late.keep();
        } else {
            attempt.pass_to_waiter(late, &args);
        }
        Ok(attempt)
    }

    async fn release_abandoned(self, abandoned: oneshot::Receiver<mpsc::Receiver<Bytes>>) {
        let Ok(mut copies) = abandoned.await else { return };
        while let Some(frame) = copies.recv().await {
            if let Ok(Answer { permit: Some(permit), .. }) = decode_answer(&frame, None) {
                let _ = self.release(permit.id).await;
            }
        }
    }
}

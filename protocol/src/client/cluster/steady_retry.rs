//! The parts of [`Cluster`] that only the tower middleware uses, such as starting before any server
//! is reachable.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use tokio::sync::{Mutex, oneshot};
use tokio::time::timeout;

use super::{Cluster, SteadyRetry};
use crate::client::connection::Command;
use crate::client::node_state::NodeState;
use crate::client::permit_wait::Failover;
use crate::client::{
    CheckArgs, Client, ClientError, DecisionRequest, Handle, Options, SecretFiles, decode_response,
};
use crate::header::{Envelope, Flags};
use crate::permit::PermitId;
use crate::request::{Intent, Release, Reply};
use crate::response::{Response, SetAnswer};

/// The deadline is divided among at most this many attempts that time out.
const UNANSWERED_ATTEMPTS_MAX: usize = 3;

impl Cluster {
    /// Creates a client that connects in the background. `addrs` must not be empty.
    ///
    /// Never call [`Cluster::server`] on the result: it panics if there has been no handshake.
    pub(in crate::client) fn start(
        addrs: &[String],
        options: &Options,
        files: &SecretFiles,
    ) -> Self {
        let hello = Flags::RETRIES.union(Flags::SUBJECTS).union(Flags::MAY_REORDER);
        let mut nodes = Vec::with_capacity(addrs.len());
        for addr in addrs {
            let state = NodeState::new(addr.clone(), options.clone(), files.clone(), hello);
            nodes.push(Client::with_driver(Arc::new(state), None));
        }

        let steady = SteadyRetry {
            attempt_timeout: options.deadline / addrs.len().min(UNANSWERED_ATTEMPTS_MAX) as u32,
            backoff_max: options.backoff_max,
            session_open_lock: Mutex::new(()),
        };
        Self::new(nodes, 0, Some(steady))
    }

    /// Tests whether `node` can decide requests, exactly or by local fallback. If so, further
    /// requests go to that node.
    pub(in crate::client) async fn probe(&self, node: usize) -> Result<(), ClientError> {
        match self.probe_exact(node).await {
            Err(error) if self.record_failure(node, &error) => self.begin_outage(node),
            outcome => outcome?,
        }
        Ok(())
    }

    /// Like [`Client::report`], with failover. Retries do not apply the report twice.
    pub(in crate::client) async fn report<'c>(
        &'c self,
        handle: &Handle,
        args: &CheckArgs,
    ) -> Result<SetAnswer, ClientError> {
        let _tracked = self.0.drain.track();
        let call = |node: &'c Client, args: CheckArgs, _| async move {
            node.report(handle, &args, args.id).await
        };
        self.exact_or_fallback(args, DecisionRequest::Check(Intent::Charge), call, |_, _| ()).await
    }

    /// Queues a release before returning, so that later checks find the permit free. The future
    /// returns whether the node confirmed the release within one attempt's timeout.
    pub(in crate::client) fn release_now(
        &self,
        permit: PermitId,
    ) -> impl Future<Output = bool> + use<> {
        let tracked = self.0.drain.track();
        let (reply, answered) = oneshot::channel();
        let mut frame = Vec::new();
        let release = Release { permit, reply: Reply::Wanted };
        if release.encode(Envelope::UNNUMBERED, &mut frame).is_ok() {
            let command = Command { frame: frame.into(), reply: Some(reply), copies: None };
            // If the queue is full, the command is dropped, which ends the wait below.
            let _ = self.preferred().commands.try_send(command);
        }

        let within = self.attempt_timeout(self.0.deadline);
        async move {
            let _tracked = tracked;
            let Ok(Ok(Ok(frame))) = timeout(within, answered).await else { return false };
            matches!(decode_response(&frame), Ok(Response::Release(_)))
        }
    }
}

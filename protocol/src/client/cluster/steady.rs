//! What the tower layer needs of a [`Cluster`] beyond its public calls: a start without a server,
//! and several calls within one deadline.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::Ordering;

use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::{Cluster, Steady};
use crate::client::connection::{self, Command, Shared};
use crate::client::{
    Answer, CheckArgs, Client, ClientError, Handle, Options, QUEUE_MAX, Question, response,
};
use crate::header::Envelope;
use crate::permit::PermitId;
use crate::request::{Intent, Release, Reply};
use crate::response::{Response, SetAnswer};

/// The deadline is divided between at most this many tries that get no answer.
const SILENT_TRIES_MAX: usize = 3;

impl Cluster {
    /// Connects in the background. `addrs` must not be empty. Never call [`Cluster::server`] on the
    /// result, because there may have been no handshake.
    pub(in crate::client) fn start(addrs: &[String], options: &Options) -> Self {
        let start = |addr: &String| {
            let shared = Arc::new(Shared::new(addr.clone(), options.clone()));
            let (commands, queue) = mpsc::channel(QUEUE_MAX);
            tokio::spawn(connection::drive(shared.clone(), None, queue));
            Client { commands, shared }
        };
        let steady = Steady {
            try_within: options.deadline / addrs.len().min(SILENT_TRIES_MAX) as u32,
            pause_max: options.backoff_max,
            opening: Mutex::new(()),
        };
        Self::new(addrs.iter().map(start).collect(), 0, Some(steady))
    }

    /// Opens a session at one node. If that grants it, requests go there from now on.
    pub(in crate::client) async fn probe(&self, node: usize) -> Result<(), ClientError> {
        self.0.nodes[node].session().await?;
        self.0.preferred.store(node, Ordering::Relaxed);
        Ok(())
    }

    /// Makes a check, a peek or a reservation. It never makes an answer itself.
    pub(in crate::client) async fn ask(
        &self,
        handle: &Handle,
        args: &CheckArgs,
        question: Question,
    ) -> Result<Answer, ClientError> {
        match question {
            Question::Check(Intent::Peek) => self.peek(handle, args).await,
            Question::FirstTry => {
                self.charge_or_fail(handle, args, question, Question::Check(Intent::Charge)).await
            }
            _ => self.charge_or_fail(handle, args, question, question).await,
        }
    }

    /// Like [`Client::report`]. It is performed once, however often it is sent.
    pub(in crate::client) async fn report(
        &self,
        handle: &Handle,
        args: &CheckArgs,
    ) -> Result<SetAnswer, ClientError> {
        once!(self, self.until(None), |node, _within, taken| {
            node.report(handle, args, Some(taken.id()))
        })
    }

    /// Queues a RELEASE before it returns, so that later checks find the permit free. The future
    /// says whether the node has confirmed it within the time of one try.
    pub(in crate::client) fn release_now(
        &self,
        permit: PermitId,
    ) -> impl Future<Output = bool> + use<> {
        let (reply, answered) = oneshot::channel();
        let mut frame = Vec::new();
        if (Release { permit, reply: Reply::Wanted }).encode(Envelope::Call(0), &mut frame).is_ok()
        {
            let command = Command { frame: frame.into(), reply: Some(reply), grants: None };
            // A command that finds no room is dropped, which ends the wait below.
            let _ = self.preferred().commands.try_send(command);
        }
        let (_, within) = self.tries(Instant::now() + self.0.deadline).begin();
        async move {
            let Ok(Ok(Ok(frame))) = timeout(within, answered).await else { return false };
            matches!(response(&frame), Ok(Response::Release(_)))
        }
    }
}

//! The I/O of a [`Batch`]: passes its submissions to the log, and runs its timer.

use core::ops::{Deref, DerefMut};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::future::poll_fn;
use std::sync::Arc;

use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;

use crate::{BatchReply, Service};

use super::batch::{Batch, Next, Submission};
use super::decide::Decider;
use super::decision_path::CommandBuilder;
use super::denial_shortcut::EarlierReads;
use super::relay::RelayPoller;

/// A [`Batch`] and its wait for the log. Dereferences to the batch.
///
/// A frontend ends or drops the driver if the client disconnects. That releases the permits that the
/// client's checks have acquired, or acquire later. Requests other than checks still take effect, even
/// if their commands go stale.
#[derive(Default)]
pub struct BatchDriver {
    batch: Batch,
    /// `None` unless the batch is in the log.
    wait: Option<LogWait>,
    /// Kept because resetting a timer is cheaper than creating one.
    timer: Option<Pin<Box<Sleep>>>,
}

struct LogWait {
    service: Arc<Service>,
    reply: BatchReply,
    relay: RelayPoller,
    has_timeout: bool,
}

impl Deref for BatchDriver {
    type Target = Batch;

    #[inline]
    fn deref(&self) -> &Batch {
        &self.batch
    }
}

impl DerefMut for BatchDriver {
    #[inline]
    fn deref_mut(&mut self) -> &mut Batch {
        &mut self.batch
    }
}

impl BatchDriver {
    /// Submits the requests that need the log. If there are any, the caller must [poll](Self::poll).
    #[inline(always)]
    pub(super) fn submit<F: FnMut() -> Now>(
        &mut self,
        decider: &mut Decider,
        earlier_reads: EarlierReads<'_>,
        clock: &mut DecisionClock<F>,
    ) {
        if let Some(submission) = self.batch.submit(decider, earlier_reads, clock) {
            self.send(&submission, RelayPoller::default());
        }
    }

    fn send(&mut self, submission: &Submission<'_>, relay: RelayPoller) {
        let Submission { service, commands, policy_version, deadline_nanos, .. } = *submission;
        let reply = match service.log() {
            Some(log) => {
                log.submit(commands, policy_version, deadline_nanos, submission.flush_wait)
            }
            None => oneshot::channel().1,
        };
        match (&mut self.timer, submission.timeout) {
            (_, None) => {}
            (Some(timer), Some(timeout)) => timer.as_mut().reset(sleep(timeout).deadline()),
            (timer, Some(timeout)) => *timer = Some(Box::pin(sleep(timeout))),
        }
        let has_timeout = submission.timeout.is_some();
        self.wait = Some(LogWait { service: Arc::clone(service), reply, relay, has_timeout });
    }

    /// Polls until the batch has left the log, and can be [finished](Batch::finish).
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(wait) = &mut self.wait else { return Poll::Ready(()) };
        let Some(waker) = wait.relay.begin_poll(context) else { return Poll::Pending };
        let context = &mut Context::from_waker(&waker);

        while let Some(wait) = &mut self.wait {
            let result = match (Pin::new(&mut wait.reply).poll(context), &mut self.timer) {
                // The sender is dropped without a reply when the node shuts down.
                (Poll::Ready(result), _) => {
                    Some(result.unwrap_or(Err(SubmitError::UnknownOutcome)))
                }
                (Poll::Pending, Some(timer)) if wait.has_timeout => {
                    ready!(timer.as_mut().poll(context));
                    None
                }
                (Poll::Pending, _) => return Poll::Pending,
            };

            let Some(LogWait { service, reply, relay, .. }) = self.wait.take() else { break };
            let Some(result) = result else {
                if let Some(fallbacks) = self.batch.handle_timeout(&service) {
                    tokio::spawn(fallbacks.track(reply));
                }
                break;
            };
            match self.batch.handle_result(&service, result, &mut CommandBuilder::default()) {
                Next::Submit(submission) => self.send(&submission, relay),
                Next::Reconcile(fallbacks) => {
                    _ = tokio::spawn(fallbacks.track(oneshot::channel().1))
                }
                Next::Finish => {}
            }
        }
        Poll::Ready(())
    }

    /// Makes the batch idle. If the batch is still in the log, its client has disconnected.
    #[inline]
    pub fn end(&mut self) {
        if self.wait.is_some() {
            self.detach();
        }
        self.batch.end();
    }

    /// Moves the batch to a task of its own, if the log's result matters without the client.
    fn detach(&mut self) {
        let Some(wait) = self.wait.take().filter(|_| self.batch.handle_disconnect()) else {
            return;
        };
        let service = Arc::clone(&wait.service);
        let wait = Some(LogWait { relay: RelayPoller::default(), has_timeout: false, ..wait });
        let mut detached = Self { batch: core::mem::take(&mut self.batch), wait, timer: None };

        // Without a runtime the thread is exiting. The permits then expire with their leases.
        let Ok(runtime) = runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            poll_fn(|context| detached.poll(context)).await;
            let releases: Vec<_> = detached.releases().collect();
            if !releases.is_empty() {
                service.execute_without_reply(releases, &mut service.clock.decision_clock());
            }
        });
    }
}

impl Drop for BatchDriver {
    fn drop(&mut self) {
        self.end();
    }
}

//! The I/O of a [`Batch`]: passes its submissions to the log, and runs its timer. A binary
//! connection drives one batch per read, in [`PendingReads`].
//!
//! A read that enters the log behind an earlier one is normally applied after it. But the earlier
//! read may have to be submitted again, for example after a policy change, and is then overtaken. So
//! by default a connection has one read in the log at a time, and a check can take two commits.
//!
//! | [`Reordering`] | Read | [`ReadOrdering`] |
//! | --- | --- | --- |
//! | any | the first under a new policy | `Blocking`, or `Deferred` behind another read |
//! | `Never` | any | `Blocking`, or `Deferred` behind another read |
//! | `SharesOnly` | only checks of limits with `answer = "memory"` | `Concurrent` |
//! | `SharesOnly` | any other | `Blocking`, or `Deferred` behind another read |
//! | `Requests` or `Responses` | changes a counter that has quota shares | `Blocking` |
//! | `Requests`, or `Responses` with a peek | any other | `Sequenced` |
//! | `Responses` | any other | `Concurrent` |

use core::ops::{Deref, DerefMut};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;

use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::DecisionClock;
use tollkeeper_engine::time::Now;

use crate::{BatchReply, Service};

use super::batch::{Batch, Next, Submission};
use super::decide::Decider;
use super::decision_path::CommandBuilder;
use super::denial_shortcut::{EarlierReads, RecentDenials};
use super::relay::RelayPoller;
use super::request::Requests;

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

/// What the protocol lets a read reorder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reordering {
    Never,
    /// Checks that quota shares may decide, and their responses.
    SharesOnly,
    /// All requests, but the read is finished only after the earlier reads.
    Requests,
    /// All requests and their responses.
    Responses,
}

/// How a pending read is ordered relative to the other reads of its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadOrdering {
    /// Submitted. Later reads may be submitted, and may get their responses first.
    Concurrent,
    /// Like `Concurrent`, but finished only after all earlier reads.
    Sequenced,
    /// Submitted. The connection reads nothing more until this read is decided.
    Blocking,
    /// Not submitted until all earlier reads are decided. It then becomes `Blocking`.
    Deferred,
}

/// A read whose responses must wait. The caller passes the read on to [`PendingReads::push`].
#[must_use]
pub struct MustWait(ReadOrdering);

impl MustWait {
    /// Returns whether the connection must read nothing more until this read has its responses.
    pub fn is_blocking(&self) -> bool {
        matches!(self.0, ReadOrdering::Blocking | ReadOrdering::Deferred)
    }

    /// Returns whether the checks of `batch` that quota shares have decided get their responses now.
    pub fn has_early_responses(&self, batch: &Batch) -> bool {
        self.0 != ReadOrdering::Blocking && batch.is_in_log() && batch.has_share_decisions()
    }
}

/// The reads of one connection that have no responses yet. `R` is a batch together with what the
/// frontend needs to respond. The frontend bounds the number of reads.
pub struct PendingReads<R> {
    /// Oldest first.
    reads: VecDeque<(R, ReadOrdering)>,
    recent_denials: RecentDenials,
}

impl<R> Default for PendingReads<R> {
    fn default() -> Self {
        Self { reads: VecDeque::new(), recent_denials: RecentDenials::default() }
    }
}

impl<R: AsRef<BatchDriver> + AsMut<BatchDriver>> PendingReads<R> {
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Returns the reads, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &R> {
        self.reads.iter().map(|(read, _)| read)
    }

    /// Returns whether the connection must read nothing more until the last read has its responses.
    pub fn is_blocked(&self) -> bool {
        self.reads.back().is_some_and(|(_, ordering)| MustWait(*ordering).is_blocking())
    }

    /// Returns whether any read is waiting for the decision of a check.
    pub fn awaits_decision(&self) -> bool {
        self.batches().any(Batch::awaits_decision)
    }

    fn batches(&self) -> impl DoubleEndedIterator<Item = &Batch> {
        self.iter().map(|read| &**read.as_ref())
    }

    /// Submits a new read, unless it must wait for the earlier ones. Returns `None` if the caller can
    /// [finish](Batch::finish) the batch now.
    #[inline]
    pub fn submit<F: FnMut() -> Now>(
        &self,
        batch: &mut BatchDriver,
        reordering: Reordering,
        decider: &mut Decider,
        clock: &mut DecisionClock<F>,
    ) -> Option<MustWait> {
        if !decider.service.is_in_cluster() {
            batch.submit(decider, EarlierReads::NONE, clock);
            return None;
        }

        batch.resolve(decider);
        let ordering = self.ordering(batch, reordering, &decider.service.state);
        if ordering != ReadOrdering::Deferred {
            let in_log = || self.batches().filter(|batch| batch.is_in_log());
            let for_each_read =
                |visit: &mut dyn FnMut(&Requests)| in_log().for_each(|batch| visit(batch));
            let earlier_reads = EarlierReads {
                pending: in_log().next().map(|_| &for_each_read as _),
                has_only_checks: !in_log().any(Batch::has_other_commands),
                had_denials: !self.recent_denials.is_empty(),
            };
            batch.submit(decider, earlier_reads, clock);
        }
        let is_behind = matches!(ordering, ReadOrdering::Sequenced | ReadOrdering::Deferred);
        (batch.is_in_log() || is_behind && !self.is_empty()).then_some(MustWait(ordering))
    }

    fn ordering(&self, batch: &Batch, reordering: Reordering, state: &State) -> ReadOrdering {
        let version = |batch: &Batch| batch.loaded().policy.log_version();
        // A read that was resolved under another policy will probably be submitted again.
        let is_new_policy =
            self.batches().next_back().is_some_and(|last| version(last) != version(batch));
        match if is_new_policy { Reordering::Never } else { reordering } {
            Reordering::Requests | Reordering::Responses if batch.may_wait_for_shares(state) => {
                ReadOrdering::Blocking
            }
            // A peek reads the table when its response is written, and must see the earlier charges.
            Reordering::Responses if !batch.has_peeks() => ReadOrdering::Concurrent,
            Reordering::Requests | Reordering::Responses => ReadOrdering::Sequenced,
            Reordering::SharesOnly if batch.may_reorder(state) => ReadOrdering::Concurrent,
            _ if self.is_empty() => ReadOrdering::Blocking,
            _ => ReadOrdering::Deferred,
        }
    }

    pub fn push(&mut self, read: R, MustWait(ordering): MustWait) {
        if self.reads.is_empty() {
            // Most connections never have a second read.
            self.reads.reserve_exact(1);
        }
        self.reads.push_back((read, ordering));
    }

    /// Removes and returns the oldest read that the caller can finish. The caller must do so before it
    /// polls again.
    pub fn poll_decided(&mut self, decider: &mut Decider, context: &mut Context<'_>) -> Option<R> {
        if let Some((read, ordering @ ReadOrdering::Deferred)) = self.reads.front_mut() {
            *ordering = ReadOrdering::Blocking;
            let earlier_reads = EarlierReads::after(self.recent_denials);
            let clock = Arc::clone(&decider.service.clock);
            read.as_mut().submit(decider, earlier_reads, &mut clock.decision_clock());
        }

        let decided = self.reads.iter_mut().enumerate().position(|(index, (read, ordering))| {
            // A read that must wait is not polled. It thus stays in the log, and its permits are
            // released if the connection closes.
            (index == 0 || *ordering == ReadOrdering::Concurrent)
                && read.as_mut().poll(context).is_ready()
        })?;
        let (read, _) = self.reads.remove(decided)?;
        if self.reads.is_empty() {
            // Keep idle connections small.
            self.reads = VecDeque::new();
        }
        Some(read)
    }

    /// Learns from a finished read whether looking for denials in this node's table pays.
    #[inline]
    pub fn record_finished(&mut self, batch: &Batch, decider: &Decider) {
        self.recent_denials.record(batch, &decider.service);
    }
}

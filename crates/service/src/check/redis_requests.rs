//! Executes Redis commands and scripts against the [store](tollkeeper_engine::store).
//!
//! A standalone node evaluates them on the calling thread, and moves slow ones to a separate
//! thread. In a cluster the leader evaluates them and the log carries their effects. With early
//! replies, a leader evaluates its own clients' commands on the calling thread.
//!
//! A request is a sequence of [`AtomicUnit`]s, each of which gets one reply. The response is a
//! sequence of [`ResponsePart`]s: the replies, plus data for metrics and logs. A *clear* deletes
//! all keys, or all keys with one prefix. Their memory is freed in steps afterwards.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::sleep;
use tollkeeper_engine::batch::{ANY_POLICY, Command, CommandBatch, Outcome, Outcomes, SubmitError};
use tollkeeper_engine::store::{ClearId, StoreReply};
use tollkeeper_engine::time::Now;
use tollkeeper_redis::early::{CommitStatus, ReplyTiming};
use tollkeeper_redis::evaluator::EvaluationMode;
use tollkeeper_redis::request::{AtomicUnit, ResponsePart};
use tollkeeper_redis::{known, slow_thread, unit};

use crate::{Consensus, Service, lock};

use super::early_replies::{UnconfirmedReplies, confirm};
use super::relay::RelayPoller;

/// How many times in a row the cluster may ignore a request before it fails as overloaded. A
/// request is ignored if earlier effects were lost, or if long scripts keep the leader busy.
const ATTEMPTS_MAX: u32 = 6;

/// The pause between steps of freeing cleared keys. Without it, other threads that wait for the
/// store could starve.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The capacity that each buffer keeps between requests.
const RETAINED_BYTES_MAX: usize = 2048;

/// The store commands of one socket read, and the response to them.
#[derive(Default)]
pub struct StoreRequest {
    /// Encoded [`AtomicUnit`]s, in order.
    pub units: Vec<u8>,
    /// Encoded [`ResponsePart`]s from the last call of [`Self::execute`].
    pub response: Vec<u8>,
    /// The connection's early replies whose writes are not yet known to be committed.
    pub unconfirmed: UnconfirmedReplies,
    /// How many bytes of `units` have been replied to.
    replied_offset: usize,
}

impl StoreRequest {
    /// Returns whether every unit has been replied to.
    pub fn is_complete(&self) -> bool {
        self.replied_offset >= self.units.len()
    }

    /// Discards the response, and also the units if all have been replied to.
    pub fn clear_response(&mut self) {
        if self.is_complete() {
            self.units.clear();
            self.units.shrink_to(RETAINED_BYTES_MAX);
            self.replied_offset = 0;
        }
        self.response.clear();
        self.response.shrink_to(RETAINED_BYTES_MAX);
    }

    fn remaining(&self) -> &[u8] {
        &self.units[self.replied_offset..]
    }

    /// Executes at least one of the remaining units, and fills `response`, which must be empty.
    ///
    /// The caller consumes the response, calls [`Self::clear_response`], and repeats until
    /// [`Self::is_complete`]. If the cluster is unavailable, every remaining unit gets an error
    /// reply.
    pub async fn execute(&mut self, service: &Arc<Service>, now: &dyn Fn() -> Now) {
        let result = match service.log() {
            Some(consensus) => self.execute_in_cluster(service, consensus).await,
            None => self.execute_standalone(service, now).await,
        };

        let Self { units, response, replied_offset, .. } = self;
        let mut rest = &units[*replied_offset..];
        let clear = match result {
            Ok(clear) => clear,
            Err(cause) => {
                // Redis sends this error when its cluster has no majority, so clients can handle
                // it.
                let message = format!("CLUSTERDOWN {}", cause.describe());
                let may_be_applied = cause == SubmitError::UnknownOutcome;
                for unit in AtomicUnit::decode_all(rest) {
                    unit::refuse(&unit, &message, may_be_applied, response);
                }
                *replied_offset = units.len();
                return;
            }
        };

        let mut awaited = None;
        for part in ResponsePart::decode_all(response) {
            match part {
                ResponsePart::Reply(_) => _ = AtomicUnit::decode(&mut rest),
                ResponsePart::ClearCount => {
                    _ = AtomicUnit::decode(&mut rest);
                    awaited = Some(clear);
                }
                // Wait for the previous clear, so that a client cannot pile up clears.
                ResponsePart::Deleted { is_clear: true, .. } | ResponsePart::ScriptsFlushed => {
                    awaited = Some(clear.previous())
                }
                _ => {}
            }
        }
        *replied_offset = units.len() - rest.len();

        // Cleared keys are freed in steps. A reply with a count waits for the last step of its own
        // clear, which yields the count. Any other clear waits only for the previous one.
        let Some(awaited) = awaited else { return };
        let deleted = loop {
            if let Poll::Ready(deleted) = service.state.store().deleted_by(awaited) {
                break deleted;
            }
            sleep(STEP_PAUSE).await;
            service.state.free_cleared();
        };
        if awaited == clear {
            let reply = known::reply_from_result(Ok(
                deleted.map_or(StoreReply::Clearing(clear), Into::into)
            ));
            ResponsePart::encode_reply(response, |out| reply.write(Default::default(), out));
        }
    }

    /// Evaluates the units on this thread, or else on the slow thread. Returns the id of the
    /// store's latest clear.
    async fn execute_standalone(
        &mut self,
        service: &Arc<Service>,
        now: &dyn Fn() -> Now,
    ) -> Result<ClearId, SubmitError> {
        let guard = match service.redis.evaluator_lock.try_read() {
            Ok(guard) => guard,
            Err(_) => service.redis.evaluator_lock.read().await,
        };
        if let Some(clear) = self.evaluate(service, now, EvaluationMode::Fast) {
            return Ok(clear);
        }
        drop(guard);

        // Other connections wait on this asynchronous lock, so they do not block their threads on
        // the evaluator's mutex.
        let guard = Arc::clone(&service.redis.evaluator_lock).write_owned().await;
        let mut moved = Self { units: self.remaining().to_vec(), ..Self::default() };
        let (sender, receiver) = oneshot::channel();
        let service = Arc::clone(service);
        slow_thread::spawn(move || {
            let clear = moved.evaluate(&service, &|| service.now(), EvaluationMode::Slow);
            drop(guard);
            // Sending fails only if the caller has stopped waiting.
            let _ = sender.send(clear.map(|clear| (clear, moved.response)));
        });

        let (clear, response) = receiver.await.ok().flatten().ok_or(SubmitError::UnknownOutcome)?;
        self.response = response;
        Ok(clear)
    }

    /// Evaluates the remaining units against this node's store. Returns `None` if they are too slow
    /// for `evaluation_mode`.
    fn evaluate(
        &mut self,
        service: &Service,
        now: &dyn Fn() -> Now,
        evaluation_mode: EvaluationMode,
    ) -> Option<ClearId> {
        let units = &self.units[self.replied_offset..];
        let bytes_max = &|| service.memory().refresh_redis_bytes_max();
        let mut evaluator = lock(&service.redis.evaluator);
        evaluator.evaluate(
            &service.state,
            units,
            bytes_max,
            now,
            evaluation_mode,
            &mut self.response,
        )?;
        Some(service.state.store().last_clear())
    }

    /// Evaluates the units here if this node can reply early, and otherwise submits them to the
    /// log.
    async fn execute_in_cluster(
        &mut self,
        service: &Service,
        consensus: &dyn Consensus,
    ) -> Result<ClearId, SubmitError> {
        if let Some(store) = consensus.early_store() {
            let units = &self.units[self.replied_offset..];
            let bytes_max = &|| service.memory().refresh_redis_bytes_max();
            match store.evaluate(units, bytes_max, &mut self.response) {
                Some(ReplyTiming::Now(ticket)) => self.unconfirmed.add(ticket, store),
                Some(ReplyTiming::AfterCommit(ticket)) => {
                    if confirm(store, ticket, consensus.proposal_timeout()).await
                        != Some(CommitStatus::Committed)
                    {
                        self.response.clear();
                        return Err(SubmitError::UnknownOutcome);
                    }
                }
                None => self.response.clear(),
            }
            if !self.response.is_empty() {
                return Ok(service.state.store().last_clear());
            }
        }
        self.execute_via_log(service, consensus).await
    }

    /// Submits the units to the leader, and retries if nothing was evaluated.
    async fn execute_via_log(
        &mut self,
        service: &Service,
        consensus: &dyn Consensus,
    ) -> Result<ClearId, SubmitError> {
        let rest = &self.units[self.replied_offset..];
        let bytes_max = service.memory().refresh_redis_bytes_max();
        for _ in 0..ATTEMPTS_MAX {
            let command = Command::Evaluate { bytes: rest.len() as u32, bytes_max };
            match submit(consensus, command, rest.to_vec()).await {
                Ok((clear, Outcomes { reply, .. })) if !reply.is_empty() => {
                    self.response = reply;
                    return Ok(clear);
                }
                Ok(_) | Err(SubmitError::StalePolicy) => {}
                Err(cause) => return Err(cause),
            }
        }
        Err(SubmitError::Overloaded)
    }
}

/// Submits one store command. Returns the id of the store's latest clear, and the outcomes.
async fn submit(
    consensus: &dyn Consensus,
    command: Command,
    bytes: Vec<u8>,
) -> Result<(ClearId, Outcomes), SubmitError> {
    let mut reply =
        consensus.submit(&CommandBatch::for_store(command, bytes), ANY_POLICY, None, None);
    let mut relay_poller = RelayPoller::default();
    let reply = poll_fn(|context| relay_poller.poll(&mut reply, context));

    // The sender is dropped without a reply when the node stops.
    let outcomes = reply.await.unwrap_or(Err(SubmitError::UnknownOutcome))?.outcomes;
    match outcomes.list[..] {
        [Outcome::StoreApplied(clear)] => Ok((clear, outcomes)),
        _ => Err(SubmitError::StalePolicy),
    }
}

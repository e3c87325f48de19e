//! Gets the answers to requests for the [store] of Redis clients: from this node's evaluator, or
//! through the cluster's log.
//!
//! A *unit* is a piece of a request that gets one reply, and the *evaluator* runs it. The answer is
//! a list of *notes*: replies, and facts for metrics and logs. A *clear* deletes all keys, or all
//! with one prefix, and their memory is freed in steps afterwards.
//!
//! [store]: tollkeeper_engine::store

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
use tollkeeper_redis::legacy::format_3_calls::Format3Calls;
use tollkeeper_redis::request::{AtomicUnit, ResponsePart};
use tollkeeper_redis::{known, slow_thread, unit};

use crate::{Consensus, Service, lock};

use super::early_replies::{UnconfirmedReplies, confirm};
use super::relay::RelayPoller;

/// How many times in a row a cluster may ignore a request. It does so if the effects before it were
/// lost, or if long scripts keep the leader busy.
const ATTEMPTS_MAX: u32 = 6;

/// The pause between two steps of freeing cleared keys. Without it, a thread that waits for the
/// store might not get it.
const STEP_PAUSE: Duration = Duration::from_millis(1);

/// The most bytes that each buffer of a request keeps for the next one.
const RETAINED_BYTES_MAX: usize = 2048;

/// The commands of one read that use the store, and what came of them.
#[derive(Default)]
pub struct StoreRequest {
    /// The encoded [units](AtomicUnit).
    pub units: Vec<u8>,
    /// The [notes](ResponsePart) about them.
    pub response: Vec<u8>,
    /// The early replies that its connection has had.
    pub unconfirmed: UnconfirmedReplies,
    /// Where the units begin that have no reply yet.
    replied_offset: usize,
}

impl StoreRequest {
    /// Whether each unit has its reply.
    pub fn is_complete(&self) -> bool {
        self.replied_offset >= self.units.len()
    }

    /// Forgets the units that are answered, if all are, and the answer.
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

    /// Answers at least one more unit of a request. The caller must have cleared the last answer.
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
                // Like Redis when its cluster has no majority. Clients know how to react to that.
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
                // One client must not pile up clears.
                ResponsePart::Deleted { is_clear: true, .. } | ResponsePart::ScriptsFlushed => {
                    awaited = Some(clear.previous())
                }
                _ => {}
            }
        }
        *replied_offset = units.len() - rest.len();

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

    /// Evaluates a request on a single node: at once if that is quick, and else on another thread.
    /// Returns the store's last clear.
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

        let guard = Arc::clone(&service.redis.evaluator_lock).write_owned().await;
        let mut moved = Self { units: self.remaining().to_vec(), ..Self::default() };
        let (sender, receiver) = oneshot::channel();
        let service = Arc::clone(service);
        slow_thread::spawn(move || {
            let clear = moved.evaluate(&service, &|| service.now(), EvaluationMode::Slow);
            drop(guard);
            // Sending fails only if the caller no longer waits.
            let _ = sender.send(clear.map(|clear| (clear, moved.response)));
        });

        let (clear, answer) = receiver.await.ok().flatten().ok_or(SubmitError::UnknownOutcome)?;
        self.response = answer;
        Ok(clear)
    }

    fn evaluate(
        &mut self,
        service: &Service,
        now: &dyn Fn() -> Now,
        evaluation_mode: EvaluationMode,
    ) -> Option<ClearId> {
        let units = &self.units[self.replied_offset..];
        let bytes_max = &|| service.memory().redis_bytes_max();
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

    async fn execute_in_cluster(
        &mut self,
        service: &Service,
        consensus: &dyn Consensus,
    ) -> Result<ClearId, SubmitError> {
        if let Some(store) = consensus.early_store() {
            let units = &self.units[self.replied_offset..];
            match store.evaluate(units, &|| service.memory().redis_bytes_max(), &mut self.response)
            {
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

    async fn execute_via_log(
        &mut self,
        service: &Service,
        consensus: &dyn Consensus,
    ) -> Result<ClearId, SubmitError> {
        let rest = &self.units[self.replied_offset..];
        let bytes_max = service.memory().redis_bytes_max();
        let mut has_older_node =
            !service.state.table().keeps_units() && consensus.outdated_member().is_some();
        for _ in 0..ATTEMPTS_MAX {
            let applied = if has_older_node && service.state.store().serials().applied == 0 {
                let calls = Format3Calls::new(rest);
                let command = Command::Call { bytes: calls.bytes.len() as u32, bytes_max };
                let policy = service.policy.load().policy.log_version();
                let applied = submit(consensus, command, calls.bytes.clone(), policy).await;
                applied.map(|(clear, Outcomes { call_outcomes, mut reply, .. })| {
                    calls.write_response(&call_outcomes, &mut reply);
                    (clear, reply)
                })
            } else {
                let command = Command::Evaluate { bytes: rest.len() as u32, bytes_max };
                let applied = submit(consensus, command, rest.to_vec(), ANY_POLICY).await;
                applied.map(|(clear, outcomes)| (clear, outcomes.reply))
            };

            match applied {
                Ok((clear, reply)) if !reply.is_empty() => {
                    self.response = reply;
                    return Ok(clear);
                }
                Err(SubmitError::UnsupportedByMember) if !has_older_node => has_older_node = true,
                Ok(_) | Err(SubmitError::StalePolicy) => {}
                Err(cause) => return Err(cause),
            }
        }
        Err(SubmitError::Overloaded)
    }
}

/// Sends one command for the store through the log. Also returns the store's last clear.
async fn submit(
    consensus: &dyn Consensus,
    command: Command,
    bytes: Vec<u8>,
    policy: u64,
) -> Result<(ClearId, Outcomes), SubmitError> {
    let mut reply = consensus.submit(&CommandBatch::for_store(command, bytes), policy, None, None);
    let mut relay_poller = RelayPoller::default();
    let reply = poll_fn(|context| relay_poller.poll(&mut reply, context));

    // The sender is dropped without a reply when the node stops.
    let outcomes = reply.await.unwrap_or(Err(SubmitError::UnknownOutcome))?.outcomes;
    match outcomes.list[..] {
        [Outcome::StoreApplied(clear)] => Ok((clear, outcomes)),
        _ => Err(SubmitError::StalePolicy),
    }
}

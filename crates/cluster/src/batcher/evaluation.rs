//! Evaluates Redis commands and scripts on the leader.
//!
//! Client code never runs during apply. The leader runs requests against the Redis store in one
//! order, and replaces each with an [`EffectsRecord`] of its writes and its reply. Only that record
//! goes into the log. The work of an evaluation is measured in *steps*. A request that is too slow
//! for the batcher's thread takes the evaluator to another thread. Later Redis requests wait for
//! it, but other proposals do not.
//!
//! With early replies, frontend threads (*workers*) share the evaluator with the batcher.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;
use tollkeeper_engine::batch::{ANY_POLICY, Command, CommandBatch};
use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::EffectsRecord;
use tollkeeper_engine::time::{Now, Timestamp};
use tollkeeper_redis::Thresholds;
use tollkeeper_redis::evaluator::{EvaluationMode, Evaluator, RESPONSE_STEPS};

use crate::early::{EarlyReplies, SharedEvaluator};
use crate::formats::entry::{ProposedBatch, TOO_NEW, decode_batch, encode_batch};
use crate::host::Host;
use crate::proposals::Proposals;
use crate::runtime::blocking::spawn_slow;
use crate::types::NodeId;

use super::QUEUE_MAX;
use super::forwarding::Proposal;

/// Evaluation pauses while the leader's queue holds this many bytes.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// The Redis requests that the leader has accepted but not yet evaluated.
pub(super) struct EvaluationQueue {
    /// The requests in order, each with the time at which `advance` first saw it.
    waiting: VecDeque<(ProposedBatch, Option<Timestamp>)>,
    pub(super) shared: Arc<SharedEvaluator>,
    early_replies: Option<Arc<EarlyReplies>>,
    /// Returns the evaluator from the thread that runs a slow request. `None` if there is no such
    /// request.
    slow_result: Option<oneshot::Receiver<(Box<Evaluator>, EvaluatedRequest)>>,
}

struct EvaluatedRequest {
    batch: ProposedBatch,
    /// The encoded [`EffectsRecord`].
    record: Vec<u8>,
}

impl EvaluationQueue {
    pub(super) fn new(
        term: u64,
        thresholds: Thresholds,
        early_replies: Option<Arc<EarlyReplies>>,
    ) -> Self {
        let evaluator = Some(Box::new(Evaluator::for_leader(term).with_thresholds(thresholds)));
        let shared = Arc::new(SharedEvaluator {
            evaluator: evaluator.into(),
            is_batcher_waiting: false.into(),
        });
        Self { waiting: VecDeque::new(), shared, early_replies, slow_result: None }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.slow_result.is_none()
    }

    pub(super) fn push(&mut self, batch: ProposedBatch) {
        self.waiting.push_back((batch, None));
    }

    /// Removes and returns the waiting requests that came from `node`.
    pub(super) fn remove_from_node(
        &mut self,
        node: NodeId,
    ) -> impl Iterator<Item = Proposal> + use<> {
        let (matching, others): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|(batch, _)| batch.id.node == node);
        self.waiting = others;
        self.shared.is_batcher_waiting.store(false, Ordering::Relaxed);
        matching.into_iter().map(|(batch, _)| Proposal::Batch(batch))
    }

    fn collect_slow_result(
        &mut self,
        idle_evaluator: &mut Option<Box<Evaluator>>,
        queue: &mut VecDeque<Proposal>,
    ) {
        if let Some((evaluator, request)) =
            self.slow_result.as_mut().and_then(|slow_result| slow_result.try_recv().ok())
        {
            *idle_evaluator = Some(evaluator);
            self.slow_result = None;
            queue.push_back(self.finish(request));
        }
        debug_assert!(
            idle_evaluator.is_some() != self.slow_result.is_some(),
            "the evaluator is either here or on the other thread"
        );
    }

    /// Replaces the request with its effects record, if evaluation produced one.
    fn finish(&self, EvaluatedRequest { mut batch, record }: EvaluatedRequest) -> Proposal {
        if let Some(decoded) = EffectsRecord::decode(&record) {
            if let Some(early_replies) = &self.early_replies {
                early_replies.track(&decoded);
            }
            set_command(&mut batch, Command::Effects { bytes: record.len() as u32 }, record);
        }
        Proposal::Batch(batch)
    }

    /// Returns the workers' buffered records as proposals. The caller must queue them behind all
    /// records that are already queued.
    pub(super) fn drain_buffered(&self, proposals: &Proposals) -> Vec<Proposal> {
        let buffered_record =
            self.early_replies.iter().flat_map(|early_replies| early_replies.drain_buffered());
        let batches = buffered_record.map(|buffered_record| {
            let mut record = Vec::new();
            buffered_record.record().encode(&mut record);
            let id = proposals.new_id();
            let mut batch = ProposedBatch {
                id,
                policy: ANY_POLICY,
                refused: Vec::new(),
                body: Default::default(),
                callers: 1,
                submitted_at: None,
            };
            set_command(&mut batch, Command::Effects { bytes: record.len() as u32 }, record);
            Proposal::Batch(batch)
        });
        batches.collect()
    }

    /// Evaluates waiting requests and appends the results to `queue`. Returns true if it used up
    /// its step budget and should be called again.
    pub(super) fn advance(
        &mut self,
        host: &Arc<dyn Host>,
        proposals: &Arc<Proposals>,
        clock: impl Fn() -> Now + Clone + Send + 'static,
        queue: &mut VecDeque<Proposal>,
    ) -> bool {
        let shared = Arc::clone(&self.shared);
        shared.is_batcher_waiting.store(true, Ordering::SeqCst);
        // A worker that holds the lock will see `is_batcher_waiting`, and wake the batcher.
        let Ok(mut idle_evaluator) = shared.evaluator.try_lock() else { return false };
        shared.is_batcher_waiting.store(false, Ordering::Relaxed);
        queue.extend(self.drain_buffered(proposals));
        self.collect_slow_result(&mut idle_evaluator, queue);

        // Refuse a late request while its caller is still waiting, so that no request takes effect
        // after its caller has timed out.
        let now = clock();
        let wait_nanos_max = proposals.timing().proposal_timeout().as_nanos() as u64 / 2;
        for (_, since) in self.waiting.iter_mut().rev().take_while(|(_, since)| since.is_none()) {
            *since = Some(now.time);
        }

        let mut steps = 0;
        let mut bytes = queue.iter().map(Proposal::bytes).sum::<usize>();
        while let Some((mut batch, since)) = self.waiting.pop_front() {
            let is_late = since.is_some_and(|since| now.time.since(since).get() > wait_nanos_max);
            let is_overloaded = self.waiting.len() >= QUEUE_MAX;
            if is_late || is_overloaded {
                set_command(&mut batch, Command::Evaluate { bytes: 0, bytes_max: 0 }, Vec::new());
                queue.push_back(Proposal::Batch(batch));
                continue;
            }

            let may_begin = steps < RESPONSE_STEPS && bytes < QUEUED_BYTES_MAX;
            let Some(mut evaluator) = idle_evaluator.take_if(|_| may_begin) else {
                self.waiting.push_front((batch, since));
                break;
            };

            let mut request = EvaluatedRequest { batch, record: Vec::new() };
            if let Some(steps_taken) =
                evaluate(&mut evaluator, host.state(), &mut request, &clock, EvaluationMode::Fast)
            {
                steps += steps_taken;
                let proposal = self.finish(request);
                bytes += proposal.bytes();
                queue.push_back(proposal);
                *idle_evaluator = Some(evaluator);
                continue;
            }

            let (sender, slow_result) = oneshot::channel();
            let host = Arc::clone(host);
            let proposals = Arc::clone(proposals);
            self.slow_result = Some(slow_result);
            let clock = clock.clone();
            spawn_slow(move || {
                evaluate(&mut evaluator, host.state(), &mut request, &clock, EvaluationMode::Slow);
                // The receiver is gone if the term has ended.
                let _ = sender.send((evaluator, request));
                proposals.wake.notify_one();
            });
        }

        steps >= RESPONSE_STEPS && !self.waiting.is_empty()
    }
}

/// Evaluates one request into its `record`. Returns the steps taken, or `None` if the request needs
/// more work than `evaluation_mode` allows.
fn evaluate(
    evaluator: &mut Evaluator,
    state: &State,
    EvaluatedRequest { batch: proposed, record }: &mut EvaluatedRequest,
    now: &dyn Fn() -> Now,
    evaluation_mode: EvaluationMode,
) -> Option<u64> {
    let mut batch = CommandBatch::default();
    let bytes_max = match (decode_batch(proposed.body.clone(), &mut batch), &batch.commands[..]) {
        (Ok(()), [Command::Evaluate { bytes_max, .. }]) => *bytes_max,
        // The only other batch that nodes send with `ANY_POLICY` is the empty probe. Make all nodes
        // skip the batch, which would otherwise be applied under any policy.
        _ => {
            proposed.policy = TOO_NEW;
            return Some(0);
        }
    };

    evaluator.evaluate(state, &batch.payload, &|| bytes_max, now, evaluation_mode, record)
}

fn set_command(proposed: &mut ProposedBatch, command: Command, bytes: Vec<u8>) {
    proposed.body = encode_batch(&CommandBatch::for_store(command, bytes));
}

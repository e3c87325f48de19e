//! The requests of Redis clients at the leader. Each is evaluated, and its effects take its place
//! in the queue. A long one runs on another thread. Later requests wait for it, and nothing else
//! does.
//!
//! To *evaluate* a request is to run it against the *store*, which has the keys of Redis clients.
//! Its *effects* are the writes and the answer that result, and only they go into the log. *Steps*
//! measure the work of an evaluation.
//!
//! A [`EffectsRecord`] has the effects of a request. With [early replies](crate::early), the frontends'
//! threads evaluate requests too. They are called workers here.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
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

/// No request is evaluated while the leader's queue has at least this many bytes.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// The requests of Redis clients that a leader has taken, and whose effects it does not know yet.
pub(super) struct EvaluationQueue {
    /// The requests in order, each with the time at which [`EvaluationQueue::advance`] first saw it.
    waiting: VecDeque<(ProposedBatch, Option<Timestamp>)>,
    pub(super) shared: Arc<SharedEvaluator>,
    early_replies: Option<Arc<EarlyReplies>>,
    /// Brings the evaluator back from the thread for long requests.
    slow_result: Option<oneshot::Receiver<(Box<Evaluator>, EvaluatedRequest)>>,
}

/// A request, and its encoded record.
struct EvaluatedRequest {
    batch: ProposedBatch,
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

    /// Removes the waiting requests of a node.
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

    /// Queues the effects of the long request, if the other thread has finished it.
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

    /// Replaces a request by its record.
    fn finish(&self, EvaluatedRequest { mut batch, record }: EvaluatedRequest) -> Proposal {
        if let Some(decoded) = EffectsRecord::decode(&record) {
            if let Some(early_replies) = &self.early_replies {
                early_replies.track(&decoded);
            }
            set_command(&mut batch, Command::Effects { bytes: record.len() as u32 }, record);
        }
        Proposal::Batch(batch)
    }

    /// The records of workers. They must follow all records in the queue.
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
            };
            set_command(&mut batch, Command::Effects { bytes: record.len() as u32 }, record);
            Proposal::Batch(batch)
        });
        batches.collect()
    }

    /// Evaluates some requests, and appends them to the queue. Returns whether it should go on
    /// soon.
    pub(super) fn advance(
        &mut self,
        host: &Arc<dyn Host>,
        proposals: &Arc<Proposals>,
        clock: impl Fn() -> Now + Clone + Send + 'static,
        are_all_upgraded: bool,
        queue: &mut VecDeque<Proposal>,
    ) -> bool {
        let shared = Arc::clone(&self.shared);
        shared.is_batcher_waiting.store(true, Ordering::SeqCst);
        // If a worker has locked the evaluator, it sees `is_wanted` and wakes the batcher later.
        let Ok(mut idle_evaluator) = shared.evaluator.try_lock() else { return false };
        shared.is_batcher_waiting.store(false, Ordering::Relaxed);
        queue.extend(self.drain_buffered(proposals));
        self.collect_slow_result(&mut idle_evaluator, queue);

        // A late request is refused while its caller still waits. So no request takes effect after
        // its caller has given up.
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
            if !are_all_upgraded || is_late || is_overloaded {
                if !are_all_upgraded {
                    batch.policy = TOO_NEW;
                }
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
                // Nobody listens if the term is over.
                let _ = sender.send((evaluator, request));
                proposals.wake.notify_one();
            });
        }

        steps >= RESPONSE_STEPS && !self.waiting.is_empty()
    }
}

/// Gives a request its record, and returns how many steps that took. Returns `None` if the
/// request needs more than this effort.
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
        // No node sends anything else, and it must not be applied under any policy.
        _ => {
            proposed.policy = TOO_NEW;
            return Some(0);
        }
    };

    evaluator.evaluate(state, &batch.payload, &|| bytes_max, now, evaluation_mode, record)
}

/// Replaces the body of a group by a single command for the Redis store.
fn set_command(proposed: &mut ProposedBatch, command: Command, bytes: Vec<u8>) {
    let mut body = BytesMut::new();
    encode_batch(&CommandBatch::for_store(command, bytes), &mut body);
    proposed.body = body.freeze();
}

//! The requests of Redis clients at the leader. Each is evaluated, and its effects take its place
//! in the queue. A long one runs on another thread. Later requests wait for it, and nothing else
//! does.
//!
//! To *evaluate* a request is to run it against the *store*, which has the keys of Redis clients.
//! Its *effects* are the writes and the answer that result, and only they go into the log. *Steps*
//! measure the work of an evaluation.
//!
//! A [`Record`] has the effects of a request. With [early replies](crate::early), the frontends'
//! threads evaluate requests too. They are called workers here.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use tokio::sync::oneshot;
use tollkeeper_engine::group::{ANY_POLICY, Command, Group};
use tollkeeper_engine::state::State;
use tollkeeper_engine::store::effects::Record;
use tollkeeper_engine::time::{Now, Timestamp};
use tollkeeper_redis::Sizes;
use tollkeeper_redis::evaluator::{ANSWER_STEPS, Effort, Evaluator};

use crate::early::{EarlyReplies, SharedEvaluator};
use crate::formats::entry::{ProposedGroup, TOO_NEW, decode_group, encode_group};
use crate::host::Host;
use crate::proposals::Proposals;
use crate::runtime::blocking::start_slow;
use crate::types::NodeId;

use super::QUEUE_MAX;
use super::forwarding::Proposal;

/// No request is evaluated while the leader's queue has at least this many bytes.
const QUEUED_BYTES_MAX: usize = 4 << 20;

/// The requests of Redis clients that a leader has taken, and whose effects it does not know yet.
pub(super) struct Evaluation {
    /// The requests in order, each with the time at which [`Evaluation::go_on`] first saw it.
    waiting: VecDeque<(ProposedGroup, Option<Timestamp>)>,
    pub(super) shared: Arc<SharedEvaluator>,
    early: Option<Arc<EarlyReplies>>,
    /// Brings the evaluator back from the thread for long requests.
    slow_result: Option<oneshot::Receiver<(Box<Evaluator>, Evaluated)>>,
}

/// A request, and its encoded record.
struct Evaluated {
    group: ProposedGroup,
    record: Vec<u8>,
}

impl Evaluation {
    pub(super) fn new(term: u64, sizes: Sizes, early: Option<Arc<EarlyReplies>>) -> Self {
        let evaluator = Some(Box::new(Evaluator::leading(term).with_sizes(sizes)));
        let shared =
            Arc::new(SharedEvaluator { evaluator: evaluator.into(), is_wanted: false.into() });
        Self { waiting: VecDeque::new(), shared, early, slow_result: None }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.slow_result.is_none()
    }

    pub(super) fn push(&mut self, group: ProposedGroup) {
        self.waiting.push_back((group, None));
    }

    /// Removes the waiting requests of a node.
    pub(super) fn take_of(&mut self, node: NodeId) -> impl Iterator<Item = Proposal> + use<> {
        let (taken, others): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|(group, _)| group.id.node == node);
        self.waiting = others;
        self.shared.is_wanted.store(false, Ordering::Relaxed);
        taken.into_iter().map(|(group, _)| Proposal::Group(group))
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
    fn finish(&self, Evaluated { mut group, record }: Evaluated) -> Proposal {
        if let Some(decoded) = Record::decode(&record) {
            if let Some(early) = &self.early {
                early.note(&decoded);
            }
            set_command(&mut group, Command::Effects { bytes: record.len() as u32 }, record);
        }
        Proposal::Group(group)
    }

    /// The records of workers. They must follow all records in the queue.
    pub(super) fn take_gathered(&self, proposals: &Proposals) -> Vec<Proposal> {
        let gathered = self.early.iter().flat_map(|early| early.take_gathered());
        let groups = gathered.map(|gathered| {
            let mut record = Vec::new();
            gathered.record().encode(&mut record);
            let id = proposals.new_id();
            let mut group = ProposedGroup {
                id,
                policy: ANY_POLICY,
                refused: Vec::new(),
                body: Default::default(),
                callers: 1,
            };
            set_command(&mut group, Command::Effects { bytes: record.len() as u32 }, record);
            Proposal::Group(group)
        });
        groups.collect()
    }

    /// Evaluates some requests, and appends them to the queue. Returns whether it should go on
    /// soon.
    pub(super) fn go_on(
        &mut self,
        host: &Arc<dyn Host>,
        proposals: &Arc<Proposals>,
        clock: impl Fn() -> Now + Clone + Send + 'static,
        are_all_upgraded: bool,
        queue: &mut VecDeque<Proposal>,
    ) -> bool {
        let shared = Arc::clone(&self.shared);
        shared.is_wanted.store(true, Ordering::SeqCst);
        // If a worker has locked the evaluator, it sees `is_wanted` and wakes the batcher later.
        let Ok(mut idle_evaluator) = shared.evaluator.try_lock() else { return false };
        shared.is_wanted.store(false, Ordering::Relaxed);
        queue.extend(self.take_gathered(proposals));
        self.collect_slow_result(&mut idle_evaluator, queue);

        // A late request is refused while its caller still waits. So no request takes effect after
        // its caller has given up.
        let now = clock();
        let wait_nanos_max = proposals.timing().forwarded().as_nanos() as u64 / 2;
        for (_, since) in self.waiting.iter_mut().rev().take_while(|(_, since)| since.is_none()) {
            *since = Some(now.time);
        }

        let mut steps = 0;
        let mut bytes = queue.iter().map(Proposal::bytes).sum::<usize>();
        while let Some((mut group, since)) = self.waiting.pop_front() {
            let is_late = since.is_some_and(|since| now.time.since(since).get() > wait_nanos_max);
            let is_overloaded = self.waiting.len() >= QUEUE_MAX;
            if !are_all_upgraded || is_late || is_overloaded {
                if !are_all_upgraded {
                    group.policy = TOO_NEW;
                }
                set_command(&mut group, Command::Evaluate { bytes: 0, bytes_max: 0 }, Vec::new());
                queue.push_back(Proposal::Group(group));
                continue;
            }

            let may_begin = steps < ANSWER_STEPS && bytes < QUEUED_BYTES_MAX;
            let Some(mut evaluator) = idle_evaluator.take_if(|_| may_begin) else {
                self.waiting.push_front((group, since));
                break;
            };

            let mut request = Evaluated { group, record: Vec::new() };
            if let Some(steps_taken) =
                evaluate(&mut evaluator, host.state(), &mut request, &clock, Effort::Quick)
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
            start_slow(move || {
                evaluate(&mut evaluator, host.state(), &mut request, &clock, Effort::Slow);
                // Nobody listens if the term is over.
                let _ = sender.send((evaluator, request));
                proposals.wake.notify_one();
            });
        }

        steps >= ANSWER_STEPS && !self.waiting.is_empty()
    }
}

/// Gives a request its record, and returns how many steps that took. Returns `None` if the
/// request needs more than this effort.
fn evaluate(
    evaluator: &mut Evaluator,
    state: &State,
    Evaluated { group: proposed, record }: &mut Evaluated,
    now: &dyn Fn() -> Now,
    effort: Effort,
) -> Option<u64> {
    let mut group = Group::default();
    let bytes_max = match (decode_group(proposed.body.clone(), &mut group), &group.commands[..]) {
        (Ok(()), [Command::Evaluate { bytes_max, .. }]) => *bytes_max,
        // No node sends anything else, and it must not be applied under any policy.
        _ => {
            proposed.policy = TOO_NEW;
            return Some(0);
        }
    };

    evaluator.evaluate(state, &group.calls, &|| bytes_max, now, effort, record)
}

/// Replaces the body of a group by a single command for the Redis store.
fn set_command(proposed: &mut ProposedGroup, command: Command, bytes: Vec<u8>) {
    let mut body = BytesMut::new();
    encode_group(&Group::for_store(command, bytes), &mut body);
    proposed.body = body.freeze();
}

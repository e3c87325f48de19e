//! The requests of Redis clients at the leader. Each is evaluated, and its effects take its place in
//! the queue. A long one runs on another thread. Later requests wait for it, and nothing else does.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;
use tokio::sync::oneshot;
use tollkeeper_engine::group::{Command, Group};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, Timestamp};
use tollkeeper_redis::Sizes;
use tollkeeper_redis::evaluator::{ANSWER_STEPS, Effort, Evaluator};

use crate::blocking::start_slow;
use crate::entry::{ProposedGroup, TOO_NEW, decode_group, encode_group};
use crate::host::Host;
use crate::proposals::Proposals;
use crate::types::NodeId;

use super::QUEUE_MAX;
use super::forwarding::Proposal;

/// No request is evaluated while the queue has so many bytes.
const QUEUED_BYTES_MAX: usize = 4 << 20;

pub(super) struct Evaluation {
    /// Each with the time when it was first seen here.
    waiting: VecDeque<(ProposedGroup, Option<Timestamp>)>,
    /// `None` while it is on the other thread.
    evaluator: Option<Box<Evaluator>>,
    /// By this it comes back, with what it has made of the request.
    back: Option<oneshot::Receiver<(Box<Evaluator>, ProposedGroup)>>,
}

impl Evaluation {
    pub(super) fn new(term: u64, sizes: Sizes) -> Self {
        let evaluator = Some(Box::new(Evaluator::leading(term).with_sizes(sizes)));
        Self { waiting: VecDeque::new(), evaluator, back: None }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.back.is_none()
    }

    pub(super) fn push(&mut self, group: ProposedGroup) {
        self.waiting.push_back((group, None));
    }

    /// Removes the waiting requests of a node.
    pub(super) fn take_of(&mut self, node: NodeId) -> impl Iterator<Item = Proposal> + use<> {
        let (taken, others): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|(group, _)| group.id.node == node);
        self.waiting = others;
        taken.into_iter().map(|(group, _)| Proposal::Group(group))
    }

    /// Evaluates some requests, and appends them to the queue. Returns whether it should go on soon.
    pub(super) fn go_on(
        &mut self,
        (host, proposals): (&Arc<dyn Host>, &Arc<Proposals>),
        clock: impl Fn() -> Now + Clone + Send + 'static,
        are_all_new: bool,
        queue: &mut VecDeque<Proposal>,
    ) -> bool {
        if let Some((evaluator, group)) = self.back.as_mut().and_then(|back| back.try_recv().ok()) {
            self.evaluator = Some(evaluator);
            self.back = None;
            queue.push_back(Proposal::Group(group));
        }
        // Their callers must hear of it before they stop waiting. Then nothing is done behind their backs.
        let now = clock();
        let max_delay = proposals.timing().forwarded().as_nanos() as u64 / 2;
        let new = self.waiting.iter_mut().rev().take_while(|(_, since)| since.is_none());
        new.for_each(|(_, since)| *since = Some(now.time));
        let mut steps = 0;
        let mut bytes = queue.iter().map(Proposal::bytes).sum::<usize>();
        while let Some((mut group, since)) = self.waiting.pop_front() {
            let is_late = since.is_some_and(|since| now.time.since(since).get() > max_delay);
            if !are_all_new || is_late || self.waiting.len() >= QUEUE_MAX {
                group.policy = if are_all_new { group.policy } else { TOO_NEW };
                set_command(&mut group, Command::Evaluate { bytes: 0, bytes_max: 0 }, Vec::new());
                queue.push_back(Proposal::Group(group));
                continue;
            }
            let may_begin = steps < ANSWER_STEPS && bytes < QUEUED_BYTES_MAX;
            let Some(mut evaluator) = self.evaluator.take_if(|_| may_begin) else {
                self.waiting.push_front((group, since));
                break;
            };
            if let Some(more) =
                evaluate(&mut evaluator, host.state(), &mut group, &clock, Effort::Quick)
            {
                steps += more;
                bytes += group.bytes();
                queue.push_back(Proposal::Group(group));
                self.evaluator = Some(evaluator);
                continue;
            }
            let (sender, back) = oneshot::channel();
            let host = Arc::clone(host);
            let proposals = Arc::clone(proposals);
            self.back = Some(back);
            let clock = clock.clone();
            start_slow(move || {
                evaluate(&mut evaluator, host.state(), &mut group, &clock, Effort::Full);
                // Nobody listens if the term is over.
                let _ = sender.send((evaluator, group));
                proposals.wake.notify_one();
            });
        }
        steps >= ANSWER_STEPS && !self.waiting.is_empty()
    }
}

/// Replaces a request by its effects, as [`Evaluator::evaluate`] does it.
fn evaluate(
    evaluator: &mut Evaluator,
    state: &State,
    proposed: &mut ProposedGroup,
    now: &dyn Fn() -> Now,
    effort: Effort,
) -> Option<u64> {
    let mut group = Group::default();
    let mut record = Vec::new();
    let bytes_max = match (decode_group(proposed.body.clone(), &mut group), &group.commands[..]) {
        (Ok(()), [Command::Evaluate { bytes_max, .. }]) => *bytes_max,
        // No node sends anything else, and it must not be applied under any policy.
        _ => {
            proposed.policy = TOO_NEW;
            return Some(0);
        }
    };
    let steps = evaluator.evaluate(state, &group.calls, bytes_max, now, effort, &mut record)?;
    set_command(proposed, Command::Effects { bytes: record.len() as u32 }, record);
    Some(steps)
}

fn set_command(proposed: &mut ProposedGroup, command: Command, bytes: Vec<u8>) {
    let mut body = BytesMut::new();
    encode_group(&Group::for_store(command, bytes), &mut body);
    proposed.body = body.freeze();
}

//! Merges append requests to a follower, where doing so delays no client's response.
//!
//! openraft produces one request for each entry and another for each commit. Every request wakes
//! the follower, and every request with entries costs it an fsync. A later request can carry the
//! same information, so some requests are held back:
//!
//! | request | is held back |
//! | --- | --- |
//! | a commit that is *deferrable* | until the next request, for at most `DELAY` |
//! | any other commit | until the leader is idle, in case it produces an entry first |
//! | small deferrable entries, to a follower *outside the quorum* | for at most `DELAY` |
//!
//! Requests are deferrable while entries arrive in quick succession, and the follower's unapplied
//! entries hold only checks that other nodes respond to. The follower's table then lacks only
//! charges, so it denies nothing that the leader would allow.
//!
//! A follower is outside the quorum if its last entry was committed before the follower
//! acknowledged it. Held entries are sent together with a new entry, so a follower that is faster
//! than the others acknowledges that entry first and rejoins the quorum. If the other followers
//! fail, one entry takes `DELAY` longer. No follower counts as outside the quorum while the
//! leader's own disk keeps stalling.
//!
//! For example, leader 1 serves a check every millisecond, and node 2 writes each entry first,
//! completing a quorum of the three nodes. Node 3 then receives about five entries per request. An
//! entry with a check that node 3 must respond to is sent immediately, along with all held entries.

use core::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use tokio::time::{Sleep, sleep};

use crate::formats::entry::has_only_remote_checks;
use crate::formats::wire::last_log_id;
use crate::timing::tick::{TickInstant, after};
use crate::types::{EncodedEntry, LogId, NodeId, TypeConfig};

/// The maximum time that a request is held back.
const DELAY: Duration = Duration::from_millis(5);

/// The maximum size of the entries that are held back.
const BUFFERED_BYTES_MAX: usize = 8 << 10;

type Request = AppendEntriesRequest<TypeConfig>;

/// A stream adapter that delays and merges the append requests for one follower.
pub(super) struct Outbox<S> {
    /// The requests from openraft, or `None` once that stream has ended.
    input: Option<S>,
    follower: NodeId,
    /// The held requests, merged into one. Merging is valid because each request in a stream
    /// continues the previous one.
    buffered: Option<Request>,
    buffered_bytes: usize,
    /// Fires at `due_at`. Allocated on first use.
    timer: Option<Pin<Box<Sleep>>>,
    /// When `buffered` must be sent.
    due_at: TickInstant,
    /// The leader's commit index, according to the latest request.
    committed: u64,
    /// The last commit index sent. `None` before the first request, which is never held back.
    commit_sent: Option<u64>,
    /// The index of the last entry that the follower must apply promptly.
    last_relevant_index: u64,
    /// An entry that arrives before this time sets `is_busy`.
    busy_until: TickInstant,
    /// Whether the last two entries arrived within `DELAY` of each other.
    is_busy: bool,
    /// Whether the follower's last entry was committed before the follower acknowledged it.
    is_outside_quorum: bool,
}

impl<S> Outbox<S> {
    pub(super) fn new(input: S, follower: NodeId) -> Self {
        let now = after(Duration::ZERO);
        Self {
            input: Some(input),
            follower,
            buffered: None,
            buffered_bytes: 0,
            timer: None,
            due_at: now,
            committed: 0,
            commit_sent: None,
            last_relevant_index: 0,
            busy_until: now,
            is_busy: false,
            is_outside_quorum: false,
        }
    }

    /// Records that the follower has written the entries up to `last`.
    pub(super) fn record_written(&mut self, last: LogId) {
        self.is_outside_quorum = last.index <= self.committed;
    }

    /// Stops holding back entries, because the leader's own disk may be too slow to count towards
    /// the quorum.
    pub(super) fn mark_needed_for_quorum(&mut self) {
        self.is_outside_quorum = false;
    }

    fn can_defer(&self) -> bool {
        self.is_busy && self.commit_sent >= Some(self.last_relevant_index)
    }

    /// Merges `request` into the buffered request. Returns `true` if the result may be held back,
    /// and `false` if it must be sent now.
    fn buffer(&mut self, mut request: Request) -> bool {
        debug_assert!(
            self.buffered.is_some() || self.buffered_bytes == 0,
            "only buffered entries count"
        );

        let now = after(Duration::ZERO);
        self.committed = request.leader_commit.map_or(0, |log_id| log_id.index);
        if self.commit_sent.is_none() {
            // An earlier stream may have sent relevant entries.
            self.last_relevant_index = request.prev_log_id.map_or(0, |log_id| log_id.index);
        }

        for entry in &request.entries {
            let bytes = match &entry.payload {
                EntryPayload::Normal(EncodedEntry(bytes)) => Some(bytes),
                _ => None,
            };
            if !bytes.is_some_and(|bytes| has_only_remote_checks(bytes, self.follower)) {
                self.last_relevant_index = entry.log_id.index;
            }
            self.buffered_bytes += bytes.map_or(0, |bytes| bytes.len());
        }

        let has_entries = !request.entries.is_empty();
        if has_entries {
            self.is_busy = now < self.busy_until;
            self.busy_until = now + DELAY;
        }

        match &mut self.buffered {
            Some(buffered) => {
                debug_assert_eq!(
                    last_log_id(buffered.prev_log_id, &buffered.entries),
                    request.prev_log_id
                );
                buffered.entries.append(&mut request.entries);
                buffered.leader_commit = request.leader_commit;
            }
            None => {
                self.buffered = Some(request);
                self.due_at = now + DELAY;
            }
        }

        // In the last fifth of the delay, a new entry flushes the buffer immediately.
        let entries_may_wait = self.is_outside_quorum
            && self.can_defer()
            && self.buffered_bytes <= BUFFERED_BYTES_MAX
            && now + DELAY / 5 < self.due_at;
        self.commit_sent.is_some() && (!has_entries || entries_may_wait)
    }

    fn flush(&mut self) -> Option<Request> {
        let request = self.buffered.take()?;
        self.commit_sent = Some(request.leader_commit.map_or(0, |log_id| log_id.index));
        self.buffered_bytes = 0;
        Some(request)
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for Outbox<S> {
    type Item = Request;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Request>> {
        let this = self.get_mut();
        let has_waited = this.buffered.is_some();

        while let Some(input) = &mut this.input {
            match Pin::new(input).poll_next(cx) {
                Poll::Ready(Some(request)) => {
                    if this.buffer(request) {
                        continue;
                    }
                }
                Poll::Ready(None) => this.input = None,
                Poll::Pending if this.buffered.is_none() => return Poll::Pending,
                Poll::Pending if this.can_defer() => {
                    let timer = this.timer.get_or_insert_with(|| Box::pin(sleep(DELAY)));
                    timer.as_mut().reset(this.due_at);
                    ready!(timer.as_mut().poll(cx));
                }
                // The task is woken again once no other task is ready to run.
                Poll::Pending if !has_waited => ready!(pin!(tokio::task::yield_now()).poll(cx)),
                Poll::Pending => {}
            }
            break;
        }
        Poll::Ready(this.flush())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use proptest::prelude::*;
    use tokio::sync::mpsc;
    use tollkeeper_engine::batch::{Command, CommandBatch};
    use tollkeeper_engine::time::Now;

    use super::*;
    use crate::formats::entry::{Action, EntryData, ProposalId, ProposedBatch, encode_batch};
    use crate::types::{LeaderId, LogEntry, Vote};

    const FOLLOWER: NodeId = 2;
    const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

    fn id(index: u64) -> LogId {
        LogId { leader_id: LEADER, index }
    }

    fn entry(index: u64, node: NodeId, is_check: bool) -> LogEntry {
        let command = match is_check {
            true => Command::Check { charges: 0, id: None },
            false => Command::OpenSession { owner: 1 },
        };
        let body =
            encode_batch(&CommandBatch { commands: vec![command], ..CommandBatch::default() });
        let proposal = ProposalId { node, incarnation: 1, sequence: index };
        let batch = ProposedBatch {
            id: proposal,
            policy: 1,
            refused: Vec::new(),
            body,
            callers: 1,
            submitted_at: None,
        };
        let data = EntryData {
            now: Now::default(),
            apply_version: 1,
            action: Action::Batches(vec![batch]),
        };
        LogEntry { log_id: id(index), payload: EntryPayload::Normal(EncodedEntry(data.encode())) }
    }

    /// One entry: the pause before it in milliseconds, who proposes it, whether it is a check, and
    /// whether the follower writes it before the others.
    type Step = (u64, NodeId, bool, bool);

    /// Commits each entry a millisecond after it was made. Returns the number of requests, and for
    /// each entry how long it and its commit waited.
    fn run(steps: &[Step]) -> (usize, Vec<[Duration; 2]>) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(async {
            let (input, mut requests) = mpsc::unbounded_channel();
            let requests = futures_util::stream::poll_fn(move |cx| requests.poll_recv(cx));
            let mut outbox = Outbox::new(requests, FOLLOWER);
            let producer = async {
                let (vote, mut sent) = (Vote { leader_id: LEADER, committed: true }, Vec::new());
                for (index, &(pause, node, is_check, _)) in (1..).zip(steps) {
                    let send = |last, entries| {
                        let (prev_log_id, leader_commit) = (Some(id(last)), Some(id(last)));
                        input.send(Request { vote, prev_log_id, leader_commit, entries }).unwrap();
                        after(Duration::ZERO)
                    };
                    sleep(Duration::from_millis(pause)).await;
                    let proposed_at = send(index - 1, vec![entry(index, node, is_check)]);
                    sleep(Duration::from_millis(1)).await;
                    sent.push([proposed_at, send(index, Vec::new())]);
                }
                sleep(10 * DELAY).await;
                drop(input);
                sent
            };
            let consumer = async {
                let (mut count, mut got, mut notified) = (0, Vec::new(), Vec::new());
                while let Some(request) = outbox.next().await {
                    let now = after(Duration::ZERO);
                    count += 1;
                    assert_eq!(request.prev_log_id, Some(id(got.len() as u64)));
                    for entry in &request.entries {
                        got.push(now);
                        assert_eq!(entry.log_id, id(got.len() as u64));
                    }
                    let committed = request.leader_commit.unwrap().index as usize;
                    assert!((notified.len()..=got.len()).contains(&committed));
                    notified.resize(committed, now);
                    if let Some(last) = request.entries.last().map(|entry| entry.log_id) {
                        let is_first = steps[last.index as usize - 1].3;
                        outbox.record_written(if is_first { last } else { id(0) });
                    }
                }
                (count, got, notified)
            };
            let (sent, (count, got, notified)) = tokio::join!(producer, consumer);
            assert_eq!((got.len(), notified.len()), (steps.len(), steps.len()));
            let waits = |at: usize| [got[at] - sent[at][0], notified[at] - sent[at][1]];
            (count, (0..steps.len()).map(waits).collect())
        })
    }

    proptest! {
        #[test]
        fn all_arrives_in_order_and_nothing_that_concerns_the_follower_waits(
            steps in prop::collection::vec((
                prop_oneof![6 => 0..3_u64, 1 => 0..12_u64],
                prop_oneof![6 => Just(1), 1 => Just(FOLLOWER)],
                prop::bool::weighted(0.9),
                prop::bool::weighted(0.3),
            ), 1..60),
        ) {
            for (&(pause, node, is_check, _), waits) in steps.iter().zip(run(&steps).1) {
                let longest = if node != FOLLOWER && is_check { DELAY } else { Duration::ZERO };
                prop_assert!(pause < 5 || waits[0].is_zero(), "an entry after a pause waited");
                prop_assert!(waits.iter().all(|wait| *wait <= longest), "{waits:?}");
            }
        }
    }

    #[test]
    fn a_follower_that_is_needed_gets_each_entry_at_once_and_a_spare_one_gets_few_requests() {
        let (requests, waits) = run(&[(0, 1, true, true); 100]);
        assert!(requests <= 102 && waits.iter().all(|[entry, _]| entry.is_zero()), "{requests}");
        let (requests, _) = run(&[(0, 1, true, false); 100]);
        assert!(requests <= 30, "{requests}");
    }
}

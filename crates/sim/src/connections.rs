//! Tests connections that have several reads in the log at once, and the leader's scheduling of
//! entries between distant nodes and during bursts of changes.
//!
//! Each node has one connection, which checks and resets a small counter of its own. Nothing here
//! makes the service submit a request twice. So despite failovers and shortcut denials, each response
//! must equal that of a model that decides the requests one by one, in the order sent. Only the reads
//! that allow it may get their responses before earlier reads.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tollkeeper_cluster::Host;
use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::key::KeySpace;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::test_effort::tiered;
use tollkeeper_engine::time::Nanos;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::observe::tail::Caller;
use tollkeeper_service::{BatchDriver, Decider, Intent, ItemOutcome, PendingReads, Reordering};

use super::clients::policy_change;
use super::limits::{FIRST_POLICY, Limit};
use super::node::RunningNode;
use super::random::Random;
use super::rogue_peer::TestCluster;

/// The quota of the counter that a connection exhausts.
const SMALL_QUOTA: u64 = 3;

const READS_MAX: usize = 32;

/// Long enough for the nodes to measure a new round trip, which must be steady for five seconds.
const SETTLE_TICKS: u64 = 7000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    /// A check of the small counter.
    Attack,
    /// A check of a counter that is never exhausted.
    Legitimate,
    /// Sets the small counter to 0.
    Reset,
    /// Reads the counter that is never exhausted.
    Peek,
}

struct Read {
    batch: BatchDriver,
    sent: Vec<Request>,
    reordering: Reordering,
    /// The position among the connection's reads.
    number: u64,
    generation: u64,
    /// Whether earlier reads had no responses when this read arrived.
    is_behind_others: bool,
}

impl AsRef<BatchDriver> for Read {
    fn as_ref(&self) -> &BatchDriver {
        &self.batch
    }
}

impl AsMut<BatchDriver> for Read {
    fn as_mut(&mut self) -> &mut BatchDriver {
        &mut self.batch
    }
}

#[derive(Debug, Default)]
struct Coverage {
    /// Responses that were compared with the model.
    judged: u64,
    /// Denials without the log that followed a read in the log.
    overtaking_denials: u64,
    reads_in_flight_max: usize,
}

struct Connection {
    node: usize,
    decider: Decider,
    pending: PendingReads<Read>,
    /// The reads that have responses, until all earlier reads have theirs.
    finished: BTreeMap<u64, Read>,
    sent_reads: u64,
    judged_reads: u64,
    /// After an error the counters are in doubt, so the connection continues with new ones.
    generation: u64,
    small_used: u64,
    large_used: u64,
}

impl Connection {
    fn new(node: usize, up: &RunningNode, generation: u64) -> Self {
        Self {
            node,
            decider: Decider::new(Protocol::Binary, Arc::clone(up.host.service())),
            pending: PendingReads::default(),
            finished: BTreeMap::new(),
            sent_reads: 0,
            judged_reads: 0,
            generation,
            small_used: 0,
            large_used: 0,
        }
    }

    fn next_generation(&mut self) {
        self.generation += 1;
        self.small_used = 0;
        self.large_used = 0;
    }

    fn charge(&self, up: &RunningNode, units: u64) -> Charge {
        let name = format!("{} {} {units}", self.node, self.generation);
        let key = KeySpace::derive(up.host.state().seed(), []).key_of_one(name.as_bytes());
        // No unit refills within a run.
        let quota = Quota::bucket(units, Nanos::from_secs(30 * 86_400), units).unwrap();
        Charge::new(key, quota, 1, LimitId::INLINE)
    }

    fn send(&mut self, up: &RunningNode, sent: Vec<Request>, reordering: Reordering) {
        let (service, mut batch) = (up.host.service(), BatchDriver::default());
        batch.begin(service.loaded_arc());
        let (small, large) = (self.charge(up, SMALL_QUOTA), self.charge(up, 10_000));
        for request in &sent {
            match request {
                Request::Attack => batch.inline(&[small], Intent::Charge),
                Request::Legitimate => batch.inline(&[large], Intent::Charge),
                Request::Reset => batch.amend_inline(small, Amend::Set(0), None),
                Request::Peek => batch.inline(&[large], Intent::Peek),
            };
        }

        up.install_clock();
        let must_wait = up.in_runtime(|_| {
            let clock = &mut service.clock().decision_clock();
            self.pending.submit(&mut batch, reordering, &mut self.decider, clock)
        });
        let (number, generation) = (self.sent_reads, self.generation);
        let is_behind_others = !self.pending.is_empty();
        let read = Read { batch, sent, reordering, number, generation, is_behind_others };
        self.sent_reads += 1;
        match must_wait {
            Some(must_wait) => self.pending.push(read, must_wait),
            None => self.finish(up, read),
        }
    }

    fn finish(&mut self, up: &RunningNode, mut read: Read) {
        let service = up.host.service();
        up.in_runtime(|_| {
            let (table, clock) = (service.state().table(), &mut service.clock().decision_clock());
            let caller = || Caller::internal(Protocol::Binary);
            read.batch.finish(&mut self.decider, &table.pin(), clock, caller);
        });
        self.pending.record_finished(&read.batch, &self.decider);

        let Read { number, reordering, ref sent, .. } = read;
        let may_overtake = reordering == Reordering::Responses && !sent.contains(&Request::Peek);
        let is_oldest = (self.judged_reads..number).all(|other| self.finished.contains_key(&other));
        assert!(
            may_overtake || is_oldest,
            "{sent:?} is out of order or charged twice: {reordering:?}"
        );
        self.finished.insert(number, read);
    }

    /// Finishes the decided reads, and compares the responses of the oldest ones with the model.
    fn receive(&mut self, up: &RunningNode, coverage: &mut Coverage) {
        coverage.reads_in_flight_max = coverage.reads_in_flight_max.max(self.pending.len());
        while let Poll::Ready(Some(read)) = {
            let Self { pending, decider, .. } = self;
            up.poll(pin!(poll_fn(|context| Poll::Ready(pending.poll_decided(decider, context)))))
        } {
            self.finish(up, read);
        }

        while let Some(read) = self.finished.remove(&self.judged_reads) {
            self.judged_reads += 1;
            for (item, request) in read.batch.items().zip(&read.sent) {
                if read.generation == self.generation && self.judge(*request, item.outcome()) {
                    let is_shortcut = *request == Request::Attack && item.log_position().is_none();
                    coverage.judged += 1;
                    coverage.overtaking_denials += u64::from(is_shortcut && read.is_behind_others);
                }
            }
        }
    }

    /// Advances the model, and panics if `outcome` differs from it. Returns false for an error.
    fn judge(&mut self, request: Request, outcome: ItemOutcome<'_>) -> bool {
        let (verdict, used) = match outcome {
            ItemOutcome::Decided { decision, readings, .. } => {
                (decision.verdict, readings[0].used())
            }
            ItemOutcome::Amended(..) => {
                self.small_used = 0;
                return true;
            }
            _ => {
                self.next_generation();
                return false;
            }
        };

        let expected = match request {
            // A peek may also see later requests.
            Request::Peek => (Verdict::Allow, used.max(self.large_used)),
            Request::Attack if self.small_used == SMALL_QUOTA => (Verdict::Deny, SMALL_QUOTA),
            Request::Attack => {
                self.small_used += 1;
                (Verdict::Allow, self.small_used)
            }
            _ => {
                self.large_used += 1;
                (Verdict::Allow, self.large_used)
            }
        };
        assert_eq!((verdict, used), expected, "{request:?} is out of order or charged twice");
        true
    }
}

fn random_read(random: &mut Random) -> Vec<Request> {
    let count = random.between(1, 5);
    let request = |_| match random.below(100) {
        0 => Request::Reset,
        1..25 => Request::Legitimate,
        25..28 => Request::Peek,
        _ => Request::Attack,
    };
    (0..count).map(request).collect()
}

fn random_reordering(random: &mut Random) -> Reordering {
    match random.below(100) {
        0 => Reordering::Never,
        1 => Reordering::SharesOnly,
        2..10 => Reordering::Requests,
        _ => Reordering::Responses,
    }
}

/// Injects a random fault. Returns the node that has restarted, if any.
fn inject_fault(cluster: &mut TestCluster, random: &mut Random) -> Option<usize> {
    let node = random.below(3) as usize;
    cluster.network.heal();
    let latency = random.between(1, 12);
    cluster.network.set_latency(latency, latency + random.below(5));
    match random.below(5) {
        0 => cluster.network.reset(node, (node + 1) % 3),
        1 => {
            for other in (0..3).filter(|other| *other != node) {
                cluster.network.partition(node, other);
                cluster.network.partition(other, node);
            }
        }
        2 => {
            cluster.nodes[node].crash(&cluster.network);
            cluster.start_node(node);
            return Some(node);
        }
        3 => {
            let raft = cluster.running_node(node).cluster_node.raft.clone();
            cluster.running_node(node).spawn(async move { _ = raft.trigger().elect(false).await });
        }
        _ => {
            // These changes are refused, because that policy is already in force.
            let proposals = &cluster.running_node(node).cluster_node.proposals;
            (0..40).for_each(|_| drop(proposals.submit_change(policy_change(FIRST_POLICY))));
        }
    }
    None
}

fn run_seed(seed: u64) -> Coverage {
    let mut cluster = TestCluster::start_all(seed);
    let mut random = Random::new(seed);
    let mut connections =
        [0, 1, 2].map(|node| Connection::new(node, cluster.running_node(node), 0));
    let mut coverage = Coverage::default();

    for tick in 0..5000_u64 {
        if tick.is_multiple_of(500)
            && let Some(node) = inject_fault(&mut cluster, &mut random)
        {
            let generation = connections[node].generation + 1;
            connections[node] = Connection::new(node, cluster.running_node(node), generation);
        }

        for connection in &mut connections {
            let up = cluster.running_node(connection.node);
            // A node opens its ports once it has applied an entry.
            if up.now().is_some()
                && connection.pending.len() < READS_MAX
                && !connection.pending.is_blocked()
                && random.chance_per_mille(200)
            {
                connection.send(up, random_read(&mut random), random_reordering(&mut random));
            }
            connection.receive(up, &mut coverage);
        }
        cluster.run(1);
    }

    cluster.network.heal();
    cluster.require_decisions();
    coverage
}

pub(super) fn run_seeds(seeds: Range<u64>) {
    for seed in seeds {
        let coverage = std::thread::spawn(move || run_seed(seed)).join();
        let coverage = coverage.unwrap_or_else(|_| panic!("seed {seed} failed"));
        assert!(
            coverage.judged > 1000
                && coverage.overtaking_denials > 0
                && coverage.reads_in_flight_max > 4,
            "seed {seed} is void: {coverage:?}"
        );
    }
}

#[test]
fn reads_in_flight_are_decided_in_order_and_once() {
    let from = std::env::var("TOLLKEEPER_SIM_SEED").map_or(1, |seed| seed.parse().unwrap());
    run_seeds(from..from + tiered(1, 3, 30));
}

/// Starts a cluster with this round trip in milliseconds, and returns it with its leader.
fn distant_cluster(round_trip: u64) -> (TestCluster, usize) {
    let mut cluster = TestCluster::start_configured(1, 3, |node| node.timing.election *= 4);
    cluster.network.set_latency(round_trip / 2, round_trip / 2);
    cluster.run(SETTLE_TICKS);
    let leader = (0..3).find(|node| cluster.running_node(*node).cluster_node.raft.is_leader());
    (cluster, leader.unwrap())
}

/// Submits a check at `node` every `interval` ticks, and returns the sorted latencies.
fn latencies(cluster: &mut TestCluster, node: usize, interval: u64, count: usize) -> Vec<u64> {
    let commands = vec![Command::Check { charges: 1, id: None }];
    let charges = vec![Limit::Total.charge(1)];
    let batch = CommandBatch { commands, charges, ..CommandBatch::default() };
    let mut pending = Vec::new();
    let mut latencies = Vec::new();

    for tick in 0_u64.. {
        let up = cluster.running_node(node);
        if tick.is_multiple_of(interval) && pending.len() + latencies.len() < count {
            pending.push((tick, up.cluster_node.proposals.submit(&batch, FIRST_POLICY, None)));
        }
        pending.retain_mut(|(sent_at, reply)| {
            let Poll::Ready(result) = up.poll(pin!(reply)) else { return true };
            assert_eq!(result.unwrap().err(), None);
            latencies.push(tick - *sent_at);
            false
        });
        if latencies.len() == count {
            break;
        }
        cluster.run(1);
    }
    latencies.sort_unstable();
    latencies
}

/// Regression: with three entries in flight, a check waited for up to a second round trip.
#[test]
fn between_distant_nodes_a_check_does_not_wait_for_the_previous_commit() {
    let (mut cluster, leader) = distant_cluster(70);
    let lone = latencies(&mut cluster, leader, 100, 5)[2];
    for interval in [10, 1] {
        let loaded = latencies(&mut cluster, leader, interval, 101);
        assert!(loaded[90] <= lone + lone / 4, "{loaded:?} against {lone}");
    }
}

/// Regression: each change took one of three entries in flight, in order of arrival. So checks
/// waited for the whole burst.
#[test]
fn a_burst_of_changes_does_not_delay_checks() {
    let (mut cluster, leader) = distant_cluster(10);
    let follower = (leader + 1) % 3;
    let lone = latencies(&mut cluster, follower, 100, 5)[4];

    let proposals = &cluster.running_node(leader).cluster_node.proposals;
    let mut changes: Vec<_> =
        (0..300).map(|_| proposals.submit_change(policy_change(FIRST_POLICY))).collect();
    let during = latencies(&mut cluster, follower, 10, 60);
    // The simulated disks sometimes stall for up to 80 ms.
    assert!(during[45] <= lone + lone / 4 && during[59] <= lone + 100, "{during:?} against {lone}");
    assert!(changes.iter_mut().all(|change| matches!(change.try_recv(), Ok(Ok(_)))));
}

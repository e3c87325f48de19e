//! Injects faults into a cluster under load, and checks that no limit is exceeded and no
//! acknowledged charge is lost.
//!
//! While clients call all nodes, the leader is killed, paused and partitioned, clocks jump, and
//! disks fill up. All times come from the test's own clock.
//!
//! The tests take minutes, and require libfaketime and mount namespaces. To inject twenty faults of
//! each kind, run:
//!
//! ```sh
//! TOLLKEEPER_TEST_EFFORT=full cargo test --test it cluster::chaos:: -- --ignored --nocapture
//! ```

mod memory;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;
use tollkeeper_protocol::client::{CheckArgs, Client, Handle};
use tollkeeper_protocol::request::Form;
use tollkeeper_testkit::{FAKETIME, Fleet, command, connect, error_code, eventually, run};

use crate::billing::ledger::{self, Callers, Clock, Totals, Work};
use crate::support::link_proxies::{NODES, Wire, Wires};
use crate::test_effort::test_effort;

const CLIENTS: usize = 50;

/// Pause of a client after each answer.
const REST: Duration = Duration::from_millis(15);

/// Longest wait for an answer, a little longer than that of a node for the leader.
const DEADLINE: Duration = Duration::from_secs(4);

const HOT_RATE: u64 = 200;
const HOT_BURST: u64 = 100;
const TRI_RATE: u64 = 300;
const TRI_BURST: u64 = 50;
const TRI_WINDOW: u64 = 250;
const TRI_DAY: u64 = 100_000_000;

fn policy() -> String {
    format!(
        r#"
schema = 1
[api.shop]
[api.shop.limit]
hot    = {{ on = "/hot", per = ["user"], bucket = "{HOT_RATE}/s burst {HOT_BURST}", when_unavailable = "deny" }}
bucket = {{ on = "/tri", per = ["user"], bucket = "{TRI_RATE}/s burst {TRI_BURST}", when_unavailable = "deny" }}
window = {{ on = "/tri", per = ["team"], sliding = "{TRI_WINDOW}/s", when_unavailable = "deny" }}
day    = {{ on = "/tri", per = ["region"], fixed = "{TRI_DAY}/day", align = "first", when_unavailable = "deny" }}
"#
    )
}

/// An allowed request. Times are nanoseconds since the start of the test.
#[derive(Clone, Copy)]
struct Admitted {
    called: u64,
    replied: u64,
    node: usize,
    /// Log index and position of the decision.
    place: (u64, u64),
}

/// The answers to one kind of request.
#[derive(Default)]
struct Answers {
    admitted: Mutex<Vec<Admitted>>,
    denied: AtomicU64,
    /// Requests without an answer that may have been charged.
    unknown: AtomicU64,
    errors: Mutex<HashMap<String, u64>>,
    slowest: AtomicU64,
}

/// Examines all intervals, and the admissions whose call and reply lie within each. Returns the
/// largest number by which they exceed `rate` per second. For a bucket, this must not be above its
/// burst.
fn max_excess(admitted: &[Admitted], rate: u64) -> i64 {
    // All numbers are scaled by 10^12. The refill is nanoseconds × units per second × 1000, plus a
    // tolerance of 0.2 %.
    const UNIT: i64 = 1_000_000_000_000;
    let refill = |nanos: u64| nanos as i64 * rate as i64 * 1002;
    let mut starts: Vec<u64> = admitted.iter().map(|admission| admission.called).collect();
    starts.sort_unstable();
    let mut by_reply = admitted.to_vec();
    by_reply.sort_unstable_by_key(|admission| admission.replied);
    // For each start of an interval: the admissions since then, plus the refill before it.
    let mut tree = MaxTree::new(starts.iter().map(|&start| refill(start)).collect());
    let mut worst = i64::MIN;
    for admission in by_reply {
        // This admission counts in all intervals that begin no later than its call.
        tree.add_before(starts.partition_point(|&start| start <= admission.called), UNIT);
        let begun = starts.partition_point(|&start| start <= admission.replied);
        worst = worst.max(tree.before(begun) - refill(admission.replied));
    }
    worst.div_euclid(UNIT) + i64::from(worst.rem_euclid(UNIT) > 0)
}

/// A segment tree. It adds to the first `end` numbers, and finds the largest of the first `end`.
struct MaxTree {
    size: usize,
    max: Vec<i64>,
    added: Vec<i64>,
}

impl MaxTree {
    const NONE: i64 = i64::MIN / 2;

    fn new(values: Vec<i64>) -> Self {
        let size = values.len().next_power_of_two().max(1);
        let mut max = vec![Self::NONE; 2 * size];
        max[size..size + values.len()].copy_from_slice(&values);
        for at in (1..size).rev() {
            max[at] = max[2 * at].max(max[2 * at + 1]);
        }
        Self { size, max, added: vec![0; 2 * size] }
    }

    fn add_before(&mut self, end: usize, by: i64) {
        self.add(1, 0, self.size, end, by);
    }

    fn add(&mut self, at: usize, from: usize, to: usize, end: usize, by: i64) {
        if end <= from {
            return;
        }
        if end >= to {
            self.max[at] += by;
            self.added[at] += by;
            return;
        }
        let middle = (from + to) / 2;
        self.add(2 * at, from, middle, end, by);
        self.add(2 * at + 1, middle, to, end, by);
        self.max[at] = self.max[2 * at].max(self.max[2 * at + 1]) + self.added[at];
    }

    fn before(&self, end: usize) -> i64 {
        self.find(1, 0, self.size, end)
    }

    fn find(&self, at: usize, from: usize, to: usize, end: usize) -> i64 {
        if end <= from {
            return Self::NONE;
        }
        if end >= to {
            return self.max[at];
        }
        let middle = (from + to) / 2;
        let left = self.find(2 * at, from, middle, end);
        left.max(self.find(2 * at + 1, middle, to, end)) + self.added[at]
    }
}

/// The maximum number of admissions whose call and reply lie within an interval shorter than
/// `window`.
fn max_within(admitted: &[Admitted], window: u64) -> usize {
    let mut by_reply = admitted.to_vec();
    by_reply.sort_unstable_by_key(|admission| admission.replied);
    let mut starts: Vec<u64> = admitted.iter().map(|admission| admission.called).collect();
    starts.sort_unstable();
    let mut counts = vec![0_usize; starts.len() + 1];
    let mut all = 0;
    let mut worst = 0;
    for admission in by_reply {
        // A Fenwick tree counts the admissions with a reply so far, by call time.
        let mut at = starts.partition_point(|&start| start < admission.called) + 1;
        while at < counts.len() {
            counts[at] += 1;
            at += at.isolate_lowest_one();
        }
        all += 1;
        let begin = (admission.replied + 1).saturating_sub(window);
        let (mut at, mut earlier) = (starts.partition_point(|&start| start < begin), 0);
        while at > 0 {
            earlier += counts[at];
            at -= at.isolate_lowest_one();
        }
        worst = worst.max(all - earlier);
    }
    worst
}

/// Compares the two functions above with a direct implementation of their definitions.
#[test]
fn the_fast_checker_agrees_with_the_definition() {
    let mut random = Random(7);
    for round in 0..200 {
        let count = 1 + round % 30;
        let all: Vec<Admitted> = (0..count)
            .map(|_| {
                let called = random.below(2_000_000_000);
                let replied = called + random.below(300_000_000);
                Admitted { called, replied, node: 0, place: (0, 0) }
            })
            .collect();
        let (mut over, mut within) = (i64::MIN, 0);
        for first in &all {
            for last in &all {
                let (start, end) = (first.called, last.replied);
                let inside = all
                    .iter()
                    .filter(|admission| admission.called >= start && admission.replied <= end);
                let count = inside.count();
                if start <= end {
                    let refill = (end - start) as f64 * 5.0 * 1.002 / 1e9;
                    over = over.max((count as f64 - refill).ceil() as i64);
                    within = within.max(if end - start < 500_000_000 { count } else { 0 });
                }
            }
        }
        assert_eq!((max_excess(&all, 5), max_within(&all, 500_000_000)), (over, within));
    }
}

/// Pseudorandom numbers from a seed.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.below(to - from))
    }
}

fn request(path: &'static str) -> CheckArgs {
    let args = CheckArgs::new().value("method", "POST").value("path", path);
    args.value("user", "u").value("team", "t").value("region", "r")
}

async fn prepare(client: &Client) -> Handle {
    loop {
        if let Ok(handle) = client.prepare("shop", None).await {
            return handle;
        }
        tokio::time::sleep(REST).await;
    }
}

async fn send_checks_until_stopped(
    node: usize,
    address: SocketAddr,
    path: &'static str,
    answers: Arc<Answers>,
    stop: Arc<AtomicBool>,
    began: Instant,
) {
    let client = connect(address, DEADLINE).await;
    let handle = prepare(&client).await;
    let args = request(path);
    while !stop.load(Ordering::Relaxed) {
        let called = began.elapsed().as_nanos() as u64;
        let outcome = client.check(&handle, &args).await;
        let replied = began.elapsed().as_nanos() as u64;
        answers.slowest.fetch_max(replied - called, Ordering::Relaxed);
        match outcome {
            Ok(answer) if answer.failed_open => panic!("no limit fails open: {answer:?}"),
            Ok(answer) if answer.is_allowed() => {
                let place = (answer.provenance.log_index, answer.provenance.position.into());
                answers.admitted.lock().unwrap().push(Admitted { called, replied, node, place });
            }
            Ok(_) => _ = answers.denied.fetch_add(1, Ordering::Relaxed),
            Err(error) => {
                if !error.charged_nothing() {
                    answers.unknown.fetch_add(1, Ordering::Relaxed);
                }
                let name = error_code(&error).map_or_else(
                    || format!("{error:?}").split([' ', '{', '(']).next().unwrap().to_owned(),
                    |code| format!("{code}"),
                );
                *answers.errors.lock().unwrap().entry(name).or_default() += 1;
            }
        }
        tokio::time::sleep(REST).await;
    }
}

/// Summarizes times in one line: count, p50, p90 and maximum.
fn spread(name: &str, mut millis: Vec<u64>) -> String {
    millis.sort_unstable();
    let at = |part: usize| millis.get((millis.len() * part / 100).min(millis.len().max(1) - 1));
    format!(
        "{name}: n {} · p50 {:?} ms · p90 {:?} ms · max {:?} ms",
        millis.len(),
        at(50),
        at(90),
        millis.last()
    )
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Fault {
    Kill,
    Pause,
    Cut,
    Stall,
    /// Nobody can connect to the leader, but it can connect to the others.
    Close,
    /// The leader can connect to nobody, but the others can connect to it.
    OneWay,
    /// The leader is killed while all clocks are 25 hours ahead or behind.
    Clocks,
    /// The leader's disk is full.
    Disk,
}

const FAULTS: [Fault; 8] = [
    Fault::Kill,
    Fault::Pause,
    Fault::Cut,
    Fault::Stall,
    Fault::Close,
    Fault::OneWay,
    Fault::Clocks,
    Fault::Disk,
];

#[test]
#[ignore = "takes minutes; .ci/long runs it"]
#[allow(clippy::print_stdout, reason = "its figures are what it is run for")]
fn faults_neither_break_limits_nor_lose_charges() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.unwrap();
    let mut fleet = Fleet::plan("chaos", &(policy() + &memory::limits() + ledger::POLICY), NODES);
    let wires = Wires::in_front_of(&mut fleet, &runtime);
    fleet.flags = vec!["--keep-log".to_owned(), "--answer-within=300ms".to_owned()];
    assert!(fleet.fake_clocks() && fleet.mount_small_disks(256));
    fleet.init(NODES);

    let began = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let (hot, tri): (Arc<Answers>, Arc<Answers>) = Default::default();
    let tasks: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let node = number % NODES;
            let (path, answers) =
                if (number / NODES).is_multiple_of(2) { ("/hot", &hot) } else { ("/tri", &tri) };
            let (answers, stop) = (Arc::clone(answers), Arc::clone(&stop));
            runtime.spawn(send_checks_until_stopped(
                node,
                fleet.node_addresses[node].clients,
                path,
                answers,
                stop,
                began,
            ))
        })
        .collect();
    let share_tasks = memory::KINDS.map(|kind| {
        let spawn_client = |node: usize| {
            let target = (node, fleet.node_addresses[node].clients);
            runtime.spawn(memory::send_checks_until_stopped(target, kind, Arc::clone(&stop), began))
        };
        (0..NODES).map(spawn_client).collect::<Vec<_>>()
    });
    let admins: Vec<SocketAddr> = fleet.node_addresses.iter().map(|target| target.admin).collect();
    let billed =
        Callers::start(&admins, Clock::default(), &["closed", "local", "open"].map(Work::Check));
    let mut random = Random(std::process::id().into());
    let mut faults: Vec<Fault> = FAULTS.repeat(test_effort(2, 20));
    for at in (1..faults.len()).rev() {
        faults.swap(at, random.below(at as u64 + 1) as usize);
    }
    let mut injected: Vec<(Fault, usize, u64, u64)> = Vec::new();
    let mut hashes: HashMap<u64, String> = HashMap::new();
    let mut compared = 0;
    let mut record_hashes = |fleet: &Fleet| {
        for node in fleet.running() {
            let Some(status) = fleet.status(node) else { continue };
            assert_eq!(status["diverged"], false, "{status}");
            for entry in status["nodes"].as_array().into_iter().flatten() {
                if let (Some(at), Some(hash)) =
                    (entry["state_hash_at"].as_u64(), entry["state_hash"].as_str())
                {
                    let known = hashes.entry(at).or_insert_with(|| hash.to_owned());
                    assert_eq!(known, hash, "tables differ at {at}: {status}");
                    compared += 1;
                }
            }
        }
    };
    std::thread::sleep(Duration::from_secs(1));
    for fault in faults {
        if fault == Fault::Clocks {
            let error = [90_000, -90_000][random.below(2) as usize];
            (0..NODES).for_each(|node| _ = fleet.set_clock(node, error));
            (0..NODES).for_each(|node| _ = fleet.await_alarm(node, "clock"));
        }
        let leader = fleet.leader();
        let at = began.elapsed().as_nanos() as u64;
        let held = match fault {
            Fault::OneWay => {
                (0..NODES).for_each(|other| wires.set(leader, other, Wire::Stalled));
                random.millis(100, 4000)
            }
            Fault::Disk => {
                fleet.fill_disk(leader);
                random.millis(1000, 6000)
            }
            Fault::Kill | Fault::Clocks => {
                fleet.kill(leader);
                random.millis(700, 1500)
            }
            Fault::Pause => {
                fleet.node(leader).pause();
                random.millis(100, 5000)
            }
            Fault::Cut | Fault::Stall => {
                let wire = if fault == Fault::Cut { Wire::Cut } else { Wire::Stalled };
                wires.around(leader, wire);
                random.millis(100, 4000)
            }
            Fault::Close => {
                wires.towards(leader, Wire::Stalled);
                random.millis(100, 4000)
            }
        };
        std::thread::sleep(held);
        match fault {
            Fault::Kill => fleet.restart(&[leader]),
            Fault::Pause => fleet.node(leader).signal("CONT"),
            Fault::Clocks => {
                fleet.restart(&[leader]);
                (0..NODES).for_each(|node| _ = fleet.set_clock(node, 0));
            }
            Fault::Disk => fleet.clear_disk(leader),
            Fault::Cut | Fault::Stall | Fault::Close | Fault::OneWay => {
                wires.around(leader, Wire::Whole)
            }
        }
        injected.push((fault, leader, at, held.as_nanos() as u64));
        std::thread::sleep(random.millis(300, 1500));
        fleet.await_ready();
        // So that a killed node restarts from a snapshot and the log after it.
        fleet.admin_command(leader, &["cluster", "snapshot"]);
        record_hashes(&fleet);
    }
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        runtime.block_on(task).unwrap();
    }
    let ledger = billed.finish();
    eventually(|| {
        let differences = ledger.differences(&Totals::read(admins[0]));
        if differences.is_empty() { Ok(()) } else { Err(differences) }
    });
    for (kind, tasks) in memory::KINDS.into_iter().zip(share_tasks) {
        let answers = tasks.into_iter().flat_map(|task| runtime.block_on(task).unwrap());
        memory::judge(kind, &answers.collect::<Vec<_>>());
    }
    fleet.await_ready();

    println!(
        "{} s, {:?}",
        began.elapsed().as_secs(),
        injected.iter().map(|item| item.0).fold(
            HashMap::new(),
            |mut all: HashMap<Fault, u32>, fault| {
                *all.entry(fault).or_default() += 1;
                all
            }
        )
    );
    for (name, answers) in [("hot", &hot), ("tri", &tri)] {
        println!(
            "{name}: admitted {} · denied {} · may be charged {} · errors {:?} · slowest {} ms",
            answers.admitted.lock().unwrap().len(),
            answers.denied.load(Ordering::Relaxed),
            answers.unknown.load(Ordering::Relaxed),
            answers.errors.lock().unwrap(),
            answers.slowest.load(Ordering::Relaxed) / 1_000_000,
        );
    }
    let (hot_admitted, tri_admitted) = (hot.admitted.lock().unwrap(), tri.admitted.lock().unwrap());
    for kind in FAULTS {
        // After a short fault, the old leader may still lead.
        let entry =
            injected.iter().filter(|(fault, _, _, held)| *fault == kind && *held > 600_000_000);
        let times = entry.filter_map(|&(_, leader, at, held)| {
            let all = hot_admitted.iter().chain(&*tri_admitted);
            let after = all
                .filter(|item| item.node != leader && item.called >= at)
                .map(|item| item.replied);
            after.min().map(|first| (first - at).min(held.max(first - at)) / 1_000_000)
        });
        println!("{}", spread(&format!("{kind:?} to next answer"), times.collect()));
    }

    let hot_over = max_excess(&hot_admitted, HOT_RATE);
    let tri_over = max_excess(&tri_admitted, TRI_RATE);
    let tri_window = max_within(&tri_admitted, 1_000_000_000);
    println!(
        "over the rate in the worst interval: hot {hot_over} of {HOT_BURST}, tri {tri_over} of \
         {TRI_BURST}; in the worst second {tri_window} of {TRI_WINDOW}"
    );
    assert!(!hot_admitted.is_empty() && !tri_admitted.is_empty());
    assert!(hot_over <= HOT_BURST as i64, "{hot_over}");
    assert!(tri_over <= TRI_BURST as i64, "{tri_over}");
    assert!(tri_window <= TRI_WINDOW as usize, "{tri_window}");

    let clock_offset = fleet.wait_for("the cluster has the right time", |fleet| {
        fleet.status(0)?["clock_lead_seconds"]
            .as_f64()
            .filter(|clock_offset| clock_offset.abs() < 1.0)
    });
    println!("the cluster's time is {clock_offset:.3} s ahead of the clocks");

    // All nodes must have the same count. It includes all answered charges, and at most those
    // without an answer in addition.
    let (min_used, unknown) = (tri_admitted.len() as u64, tri.unknown.load(Ordering::Relaxed));
    // The log keeps growing, because share holders continue to report.
    let leader = fleet.leader();
    (0..NODES).for_each(|node| fleet.await_caught_up(node, leader));
    let used: Vec<u64> = (0..NODES)
        .map(|node| {
            runtime.block_on(async {
                let client = fleet.client(node).await;
                let handle = prepare(&client).await;
                let args = request("/tri").form(Form::NUMBERS);
                let numbers = client.peek(&handle, &args).await.unwrap().numbers.unwrap();
                let day = numbers.limits.iter().find(|item| item.limit == TRI_DAY).unwrap();
                TRI_DAY - day.remaining
            })
        })
        .collect();
    println!("charged {used:?}, acknowledged {min_used}, may be charged besides {unknown}");
    assert!(used.iter().all(|used| (min_used..=min_used + unknown).contains(used)));
    assert_eq!((used[0], used[0]), (used[1], used[2]));
    fleet.request_hash();
    fleet.wait_for("all nodes have a state hash at the same index", |fleet| {
        record_hashes(fleet);
        let hashed = |node: usize| fleet.status(node)?["nodes"][node]["state_hash_at"].as_u64();
        (hashed(0).is_some() && hashed(0) == hashed(1) && hashed(1) == hashed(2)).then_some(())
    });
    println!("{} hashes at {} indexes, all equal", compared, hashes.len());

    for node in (0..NODES).rev() {
        fleet.stop(node);
    }
    for (node, used) in used.iter().enumerate() {
        let replayed = Replay::for_node(&fleet, node);
        for (name, admitted) in [("shop.hot", &hot_admitted), ("shop.day.day", &tri_admitted)] {
            let lost = admitted.iter().find(|item| !replayed.admits(item.place, name));
            assert!(
                lost.is_none(),
                "{name} at node {node}: {:?} is lost",
                lost.map(|item| item.place)
            );
        }
        let (hot_units, tri_units) = (replayed.units("shop.hot"), replayed.units("shop.day.day"));
        assert_eq!(tri_units, *used);
        let max_units = hot_admitted.len() as u64 + hot.unknown.load(Ordering::Relaxed);
        assert!((hot_admitted.len() as u64..=max_units).contains(&hot_units), "{hot_units}");
        let same = hashes
            .iter()
            .filter(|(at, hash)| replayed.hash_at(**at) == Some(hash.as_str()))
            .count();
        assert_eq!(same, hashes.len(), "{hashes:?}, {}", replayed.report);
        println!(
            "node {node}: its log has all that was acknowledged ({} hot, {} tri) and admits {hot_units} \
             and {tri_units}; {} entries replayed from the first one on, {same} hashes as the nodes had",
            hot_admitted.len(),
            tri_admitted.len(),
            replayed.report["replayed_to"],
        );
    }
}

/// The replayed log of a node.
struct Replay {
    /// The limits that each allowed check was charged to, by log index and position.
    allowed: HashMap<(u64, u64), Vec<String>>,
    report: Value,
}

impl Replay {
    fn for_node(fleet: &Fleet, node: usize) -> Self {
        let inspect =
            command(["log", "inspect", "--data", &fleet.data_directory(node), "--commands"]);
        let output = run(&mut fleet.namespaces[node].as_ref().unwrap().wrap_command(&inspect));
        assert_eq!(output.code, 0, "{}", output.stderr);
        let mut lines = output.json();
        let report = lines.pop().unwrap();
        // The replay covers the whole log, since nothing was deleted.
        assert_eq!(report["log"]["purged"], Value::Null, "{report}");
        assert_eq!(report["from_snapshot"], Value::Null, "{report}");
        let allowed = lines.iter().filter(|line| line["outcome"] == "allow").map(|line| {
            let place = (line["index"].as_u64().unwrap(), line["position"].as_u64().unwrap());
            (place, line["limits"].as_object().unwrap().keys().cloned().collect())
        });
        Self { allowed: allowed.collect(), report }
    }

    fn admits(&self, place: (u64, u64), limit: &str) -> bool {
        self.allowed.get(&place).is_some_and(|limits| limits.iter().any(|name| name == limit))
    }

    /// All admitted units of a limit.
    fn units(&self, limit: &str) -> u64 {
        let limits = self.report["limits"].as_array().unwrap();
        limits.iter().find(|row| row["limit"] == limit).unwrap()["units"].as_u64().unwrap()
    }

    fn hash_at(&self, index: u64) -> Option<&str> {
        let hashes = self.report["hashes"].as_array().unwrap();
        hashes.iter().find(|row| row["index"] == index)?["state_hash"].as_str()
    }
}

/// Environment variables that give a process a faked clock.
fn faked(how: &[(&str, &str)]) -> Vec<(String, String)> {
    assert!(std::path::Path::new(FAKETIME).exists(), "there is no {FAKETIME}");
    let preload = ("LD_PRELOAD", FAKETIME);
    [&[preload], how].concat().iter().map(|&(name, is)| (name.into(), is.into())).collect()
}

/// If the leader's clock runs 5 % fast, all limits refill too fast. Within two minutes, another
/// node must become leader, and the cluster must continue to decide.
#[test]
#[ignore = "needs Debian's package faketime, and a minute; .ci/long runs it"]
#[allow(clippy::print_stdout, reason = "a figure")]
fn a_leader_whose_clock_runs_fast_is_replaced() {
    let mut fleet = Fleet::plan("chaos-fast", &policy(), NODES);
    fleet.environment[0] = faked(&[("FAKETIME", "+0 x1.05")]);
    fleet.init(NODES);
    fleet.wait_for("the first leads", |fleet| {
        let leader = fleet.leader();
        if leader != 0 {
            // The leader may have changed in the meantime.
            fleet.admin_command(leader, &["cluster", "transfer", "1"]);
        }
        (leader == 0).then_some(())
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let began = Instant::now();
    let lost = runtime.block_on(async {
        let client = fleet.client(1).await;
        let handle = prepare(&client).await;
        loop {
            let answer = client.check(&handle, &request("/tri")).await;
            let status = fleet.status(1).unwrap();
            if answer.is_ok() && status["leader"].as_u64().is_some_and(|leader| leader != 1) {
                break began.elapsed();
            }
            assert!(began.elapsed() < Duration::from_secs(120), "{status}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    println!("lost the lead after {lost:?}");
    assert!(lost > Duration::from_secs(20), "the leader changed for another reason");
    let url = format!("http://{}/metrics", fleet.node_addresses[0].admin);
    let page = ureq::get(&url).call().unwrap().body_mut().read_to_string().unwrap();
    assert!(page.contains("tollkeeper_cluster_clock_handovers_total 1"), "{page}");
}

/// Sets the leader's wall clock an hour ahead and then an hour back. No client may wait longer, no
/// additional request may pass, and no window may start again.
#[test]
#[ignore = "needs Debian's package faketime; .ci/long runs it"]
fn wall_clock_steps_do_not_change_decisions() {
    const POLICY: &str = r#"
schema = 1
[api.shop]
[api.shop.limit]
bucket = { on = "/bucket", per = ["user"], bucket = "1/min burst 20", when_unavailable = "deny" }
fixed  = { on = "/fixed", per = ["user"], fixed = "20/day", align = "first", when_unavailable = "deny" }
window = { on = "/window", per = ["user"], sliding = "20/hour", when_unavailable = "deny" }
"#;
    let mut fleet = Fleet::plan("chaos-clock", POLICY, NODES);
    assert!(fleet.fake_clocks());
    fleet.init(NODES);
    let leader = fleet.leader();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut admitted = [0; 3];
    let mut send_checks = |fleet: &Fleet, each: usize| {
        for node in 0..NODES {
            runtime.block_on(async {
                let client = fleet.client(node).await;
                let handle = prepare(&client).await;
                for (path, admitted) in
                    ["/bucket", "/fixed", "/window"].into_iter().zip(&mut admitted)
                {
                    let args = CheckArgs::new().value("method", "POST").value("path", path);
                    let args = args.value("user", "u");
                    for _ in 0..each {
                        let sent_at = Instant::now();
                        let answer = client.check(&handle, &args).await.unwrap();
                        *admitted += u32::from(answer.is_allowed());
                        assert!(
                            sent_at.elapsed() < Duration::from_secs(1),
                            "{:?}",
                            sent_at.elapsed()
                        );
                    }
                }
            });
        }
        admitted
    };
    assert_eq!(send_checks(&fleet, 4), [12; 3]);
    for (by, ahead_ms) in [(3600, 3_600_000.0), (-3600, -3_600_000.0)] {
        fleet.set_clock(leader, by);
        // Wait until the other nodes report the step, so that it has really happened.
        fleet.wait_for("the others see the step", |fleet| {
            let other = (leader + 1) % NODES;
            let seen = fleet.status(other)?["nodes"][leader]["clock_offset_ms"].as_f64()?;
            ((seen - ahead_ms).abs() < 60_000.0).then_some(())
        });
        assert_eq!(send_checks(&fleet, 4), [20; 3]);
    }
}

//! Runs each scenario, with a few seeds in ordinary tests and many in campaigns. Also runs fixed
//! fault plans as regression tests.

#![allow(clippy::print_stdout, reason = "what a campaign came to is for people to read")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tollkeeper_disk::faulty;
use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::billing::credits::Breakdown;
use tollkeeper_engine::test_effort::tiered;

use super::clock::TrueTime;
use super::faults::{
    BASIC_FAULTS, EARLY_REPLY_FAULTS, Fault, OUTAGE_FAULTS, PlannedFault, SHARE_HOLDER_FAULTS,
};
use super::history::{Oracle, SharedOracle};
use super::invariants::waits::WaitTally;
use super::limits::FIRST_POLICY;
use super::network::Network;
use super::node::{Node, id, member};
use super::random::Random;
use super::world::{Report, Scenario, Verdict, run};

/// How many seeds a campaign runs by default.
const CAMPAIGN_SEEDS: u64 = 1000;

/// At most one in this many runs may be void.
const RUNS_PER_VOID: u64 = 5;

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// Runs a seed on a new thread, so that no thread-local state remains from another run.
fn run_on_own_thread(seed: u64, scenario: Scenario, is_verbose: bool) -> Report {
    let thread = std::thread::spawn(move || run(seed, scenario, is_verbose));
    thread.join().unwrap_or_else(|_| panic!("seed {seed}: the simulation panicked"))
}

fn summary(report: &Report) -> String {
    let Report { seed, nodes, trace, events, entries, restores, tally, verdict, .. } = report;
    format!(
        "seed {seed}: {nodes} nodes, {events} events, {entries} entries, {restores} snapshots taken \
         over, {tally:?}, trace {trace:016x}: {verdict:?}"
    )
}

/// The results of many seeds.
#[derive(Default)]
struct Campaign {
    passed: u64,
    void: BTreeMap<String, u64>,
    violations: Vec<String>,
    fired: BTreeMap<Fault, u64>,
    restores: u64,
    /// For each run, how many milliseconds after the last fault every node decided again.
    recovered_after: Vec<u64>,
    replayed: u64,
    delayed: u64,
    unknown: u64,
    stale: u64,
    allowed: u64,
    from_share: u64,
    waited: u64,
    written_off: u64,
    shortages: u64,
    local: u64,
    charged_late: u64,
    dropped: u64,
    finals: u64,
    with_gaps: u64,
    fallbacks: u64,
    early: u64,
    lost: u64,
    breakdown: Breakdown,
    judged: u64,
    overdrawn: u64,
    overtaken_corrections: u64,
    overtaken_late_charges: u64,
    priority_transfers: u64,
    waits: WaitTally,
}

impl Campaign {
    /// Runs seeds on this many threads.
    fn run(scenario: &Scenario, from: u64, count: u64, threads: usize) -> Self {
        let (next, campaign) = (AtomicU64::new(from), Mutex::new(Self::default()));
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    loop {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= from + count {
                            return;
                        }
                        let report = run_on_own_thread(seed, scenario.clone(), false);
                        campaign.lock().unwrap().add(&report);
                    }
                });
            }
        });
        let mut campaign = campaign.into_inner().unwrap();
        campaign.recovered_after.sort_unstable();
        campaign
    }

    fn add(&mut self, report: &Report) {
        match &report.verdict {
            Verdict::Passed => self.passed += 1,
            Verdict::Void(why) => *self.void.entry(why.clone()).or_default() += 1,
            Verdict::Violated(_) => {
                println!("{}", summary(report));
                self.violations.push(summary(report));
            }
        }
        self.restores += report.restores;
        self.recovered_after.extend(report.recovered_after);
        self.replayed += report.tally.replayed;
        self.delayed += report.tally.delayed;
        self.unknown += report.tally.unknown;
        self.stale += report.tally.stale;
        self.allowed += report.tally.allowed;
        self.from_share += report.tally.from_share;
        self.waited += report.tally.flush_waits;
        self.written_off += report.tally.written_off;
        self.shortages += u64::from(report.tally.had_shortage);
        self.local += report.tally.local_fallbacks;
        self.charged_late += report.tally.charged_late;
        self.dropped += report.tally.evicted;
        self.finals += report.tally.final_totals;
        self.with_gaps += report.tally.with_gaps;
        self.fallbacks += report.tally.chain_fallbacks;
        self.early += report.tally.early_replies;
        self.lost += report.tally.lost_writes;
        self.judged += report.tally.bills_checked;
        self.overdrawn += report.tally.overdrawn;
        self.overtaken_corrections += report.tally.overtaken_corrections;
        self.overtaken_late_charges += report.tally.overtaken_late_charges;
        self.priority_transfers += report.tally.priority_transfers;
        self.waits.add(&report.tally.waits);
        self.breakdown = self.breakdown + report.tally.breakdown;
        for (fault, times) in &report.fired {
            *self.fired.entry(*fault).or_default() += times;
        }
    }

    /// Requires that no invariant was violated, that few runs are void, and that every kind of
    /// fault happened.
    fn assert_passed(&self, scenario: &Scenario, count: u64) {
        let has_shares = matches!(scenario, Scenario::Shares);
        let Self { passed, void, violations, fired, restores, replayed, unknown, stale, .. } = self;
        let recovered = &self.recovered_after;
        println!(
            "{passed} passed, {} broken, void: {void:?}; {restores} snapshots taken over; requests: \
             {replayed} repeated, {unknown} with unknown outcome, {stale} of another policy; every \
             node decided {:?} ms after the faults ended in half of the runs, {:?} at the latest; \
             faults: {fired:?}",
            violations.len(),
            recovered.get(recovered.len() / 2),
            recovered.last()
        );
        let Self { allowed, from_share, waited, written_off, shortages, .. } = self;
        if has_shares {
            println!(
                "{from_share} of {allowed} allowed from memory, {waited} waits for shareholders, {written_off} write-offs, {shortages} runs at their bound"
            );
        }
        if matches!(scenario, Scenario::Bills | Scenario::Plans) {
            let Self { overtaken_corrections, overtaken_late_charges, .. } = *self;
            println!(
                "refunds overtook {overtaken_corrections} corrections and {overtaken_late_charges} late charges"
            );
        }
        if matches!(scenario, Scenario::Waits) {
            println!("parked and binary checks: {:?}", self.waits);
        }
        if let Some(first) = violations.first() {
            let test = match scenario {
                Scenario::Shares => "shares_seeds",
                Scenario::Outages => "outages_seeds",
                Scenario::Totals => "totals_seeds",
                Scenario::Bills => "bills_seeds",
                Scenario::FullMemory => "full_memory_seeds",
                Scenario::Departures => "departures_seeds",
                Scenario::Plans => "plans_seeds",
                Scenario::EarlyReplies => "early_seeds",
                Scenario::Priorities => "priorities_seeds",
                Scenario::Waits => "waits_seeds",
                _ => "seeds",
            };
            let seed = first.split(':').next().unwrap_or_default().trim_start_matches("seed ");
            panic!(
                "{} of {count} broke, the first one found: {first}\n\
                 TOLLKEEPER_SIM_SEED={seed} cargo test --profile campaign -p tollkeeper-sim -- \
                 --exact tests::{test} --nocapture",
                violations.len()
            );
        }
        let void: u64 = void.values().sum();
        assert_eq!(passed + void, count);
        if count < RUNS_PER_VOID {
            // Too few runs to cover every kind of fault.
            return assert!(*passed > 0, "all runs are void");
        }
        assert!(void * RUNS_PER_VOID <= count, "{void} of {count} runs are void");
        if matches!(scenario, Scenario::Bills | Scenario::Plans) {
            assert!(self.overtaken_corrections > 0 && self.overtaken_late_charges > 0);
        }
        self.assert_coverage(scenario);
    }

    /// Asserts that the runs exercised everything that the scenario is meant to test.
    fn assert_coverage(&self, scenario: &Scenario) {
        let Self { fired, restores, replayed, unknown, stale, .. } = self;
        let Self { allowed, from_share, waited, written_off, local, charged_late, dropped, .. } =
            self;
        if matches!(scenario, Scenario::Waits) {
            return assert_eq!(self.waits.missing(), [], "these situations never occurred");
        }
        if matches!(scenario, Scenario::Priorities) {
            let Self { priority_transfers, early, passed, .. } = *self;
            println!("{priority_transfers} transfers by priority, {early} early replies");
            return assert!(4 * priority_transfers > passed && early > 0);
        }
        if matches!(scenario, Scenario::EarlyReplies) {
            println!("{} early replies, {} lost writes", self.early, self.lost);
            return assert!(
                self.lost > 0 && EARLY_REPLY_FAULTS.iter().all(|it| fired.contains_key(it))
            );
        }
        if matches!(scenario, Scenario::Plans) {
            let Self { breakdown, judged, overdrawn, .. } = *self;
            println!("{allowed} calls were allowed; all balances together have {breakdown:?}");
            println!("{judged} bills were judged; {overdrawn} units fitted no link");
            println!("{charged_late} calls were settled for an earlier day");
            assert!(judged > *allowed && overdrawn > 0 && *charged_late > 0);
            return assert!(
                breakdown.used > 0
                    && breakdown.expired > 0
                    && breakdown.revoked > 0
                    && *unknown > 0
            );
        }
        if matches!(scenario, Scenario::FullMemory) {
            let Self { finals, with_gaps, .. } = *self;
            println!("{unknown} tries got no decision; {with_gaps} of {finals} totals have a gap");
            return assert!(with_gaps > 0 && *allowed > 0 && *unknown > 0);
        }
        if matches!(scenario, Scenario::Departures) {
            return assert!(self.with_gaps > 0 && self.with_gaps < self.finals);
        }
        if matches!(scenario, Scenario::Bills) {
            let Self { finals, with_gaps, .. } = *self;
            println!("{allowed} tries were allowed; {with_gaps} of {finals} totals have a gap");
            return assert!(with_gaps > 0 && 2 * with_gaps <= finals && *unknown > 0);
        }
        if matches!(scenario, Scenario::Totals) {
            let Self { finals, fallbacks, .. } = *self;
            println!("{fallbacks} requests were paid by a later link");
            assert!(fallbacks > 0);
            println!(
                "{charged_late} charges for an earlier day, {finals} final totals, {written_off} write-offs"
            );
            return assert!(*charged_late > 0 && finals > 0 && *written_off > 0 && *unknown > 0);
        }
        if matches!(scenario, Scenario::Outages) {
            println!(
                "{local} local answers, {charged_late} of their units charged, {dropped} counters dropped"
            );
            assert!(*local > allowed / 10 && *charged_late > 0 && *dropped > 0 && *from_share > 0);
            assert!(OUTAGE_FAULTS.iter().all(|fault| fired.contains_key(fault)));
            return;
        }
        if matches!(scenario, Scenario::Shares) {
            assert!(*from_share > allowed / 10 && *waited > 0 && *written_off > 0 && *restores > 0);
            assert!(SHARE_HOLDER_FAULTS.iter().all(|fault| fired.contains_key(fault)));
            return;
        }
        for fault in BASIC_FAULTS {
            assert!(fired.contains_key(&fault), "{fault:?} never happened");
        }
        for (what, times) in [
            ("snapshot taken over", restores),
            ("request repeated", replayed),
            ("request delayed", &self.delayed),
            ("outcome unknown", unknown),
            ("group of another policy", stale),
        ] {
            assert!(*times > 0, "no {what}");
        }
    }
}

/// Runs the first `count` seeds. If `TOLLKEEPER_SIM_SEED` is set, runs only that seed and prints
/// its trace.
fn run_seeds(scenario: Scenario, count: u64) {
    if let Some(seed) = env_number("TOLLKEEPER_SIM_SEED") {
        let report = run_on_own_thread(seed, scenario, true);
        println!("{}\n{:?}", summary(&report), report.fired);
        assert!(!matches!(report.verdict, Verdict::Violated(_)), "{}", summary(&report));
        return;
    }
    let campaign = Campaign::run(&scenario, 1, count, 1);
    if count == 1 && !campaign.void.is_empty() {
        // A void run proves nothing. Falling back to seed 2 lets the quick tier pass whenever the
        // tier with two seeds does.
        return Campaign::run(&scenario, 2, 1, 1).assert_passed(&scenario, 1);
    }
    campaign.assert_passed(&scenario, count);
}

fn run_campaign(scenario: Scenario) {
    let count = env_number("TOLLKEEPER_SIM_SEEDS").unwrap_or(CAMPAIGN_SEEDS);
    let from = env_number("TOLLKEEPER_SIM_FROM").unwrap_or(1);
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Campaign::run(&scenario, from, count, cpus).assert_passed(&scenario, count);
}

/// Whatever goes wrong, the invariants hold, and all nodes decide again afterwards.
#[test]
fn seeds() {
    run_seeds(Scenario::Log, tiered(1, 2, 300));
}

/// The invariants also hold for limits with quota shares.
#[test]
fn shares_seeds() {
    run_seeds(Scenario::Shares, tiered(1, 2, 300));
}

/// Early replies lose only the last writes of a leader that fails.
#[test]
fn early_seeds() {
    run_seeds(Scenario::EarlyReplies, tiered(1, 3, 300));
}

#[test]
#[ignore = "a campaign: see .ci/long"]
fn early_campaign() {
    run_campaign(Scenario::EarlyReplies);
}

/// The invariants also hold while priorities move leadership.
#[test]
fn priorities_seeds() {
    run_seeds(Scenario::Priorities, tiered(1, 2, 300));
}

#[test]
#[ignore = "a campaign: see .ci/long"]
fn priorities_campaign() {
    run_campaign(Scenario::Priorities);
}

/// Waiting for permits exceeds no limit, strands no permit or waiter, and charges a check once.
#[test]
fn waits_seeds() {
    run_seeds(Scenario::Waits, tiered(1, 4, 300));
}

/// Regression test: a client took a new sequence after an attempt in doubt, and was charged twice.
#[test]
fn a_resumed_check_is_charged_once_after_an_attempt_in_doubt() {
    let report = run_on_own_thread(10, Scenario::Waits, false);
    assert_eq!(report.verdict, Verdict::Passed, "{}", summary(&report));
}

#[test]
#[ignore = "a campaign: see .ci/long"]
fn waits_campaign() {
    run_campaign(Scenario::Waits);
}

/// Leadership does not flap if the preferred node has a bad clock, disk or link.
#[test]
#[ignore = "a campaign: see .ci/long"]
fn faulty_preferred_node_campaign() {
    let from = env_number("TOLLKEEPER_SIM_FROM").unwrap_or(1);
    for seed in from..from + env_number("TOLLKEEPER_SIM_SEEDS").unwrap_or(CAMPAIGN_SEEDS) {
        let run = std::thread::spawn(move || super::leader_placement::run_faulty_preferred(seed));
        println!("seed {seed}: {}", run.join().unwrap_or_else(|_| panic!("seed {seed} failed")));
    }
}

/// Local fallback stays within its bound, and the log charges each of its units at most once.
#[test]
fn outages_seeds() {
    run_seeds(Scenario::Outages, tiered(1, 2, 300));
}

/// Each total matches the callers' ledger, or has a gap that explains the difference.
#[test]
fn bills_seeds() {
    run_seeds(Scenario::Bills, tiered(1, 2, 300));
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn bills_campaign() {
    run_campaign(Scenario::Bills);
}

/// Regression test: a deferred charge opened the next day's counters before midnight in the log, so
/// the current day's overage exceeded its ceiling.
#[test]
fn bills_keep_their_ceiling_while_the_log_is_behind_a_node() {
    let report = run_on_own_thread(56, Scenario::Bills, false);
    assert!(!matches!(report.verdict, Verdict::Violated(_)), "{}", summary(&report));
}

/// Totals also match the ledger when memory is full, and a fail-closed limit loses no units.
#[test]
fn full_memory_seeds() {
    run_seeds(Scenario::FullMemory, tiered(1, 2, 300));
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn full_memory_campaign() {
    run_campaign(Scenario::FullMemory);
}

/// A removed node's units are billed or covered by a gap. A planned removal leaves no gap.
#[test]
fn departures_seeds() {
    run_seeds(Scenario::Departures, tiered(1, 1, 100));
}

/// In this run, a node denies a request just before its last shutdown, and so stops with a deferred
/// write.
#[test]
fn removing_a_node_that_stopped_with_a_request_in_doubt_leaves_a_gap() {
    let report = run_on_own_thread(178, Scenario::Departures, false);
    assert!(!matches!(report.verdict, Verdict::Violated(_)), "{}", summary(&report));
    assert!(report.tally.with_gaps > 0, "{}", summary(&report));
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn departures_campaign() {
    run_campaign(Scenario::Departures);
}

/// Estimates do not affect bills, debt stays bounded, and the credit ledger balances.
#[test]
fn plans_seeds() {
    run_seeds(Scenario::Plans, tiered(1, 2, 300));
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn plans_campaign() {
    run_campaign(Scenario::Plans);
}

/// Each total matches the log, a final total never changes, and the right links pay.
#[test]
fn totals_seeds() {
    run_seeds(Scenario::Totals, tiered(1, 2, 300));
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn totals_campaign() {
    run_campaign(Scenario::Totals);
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn outages_campaign() {
    run_campaign(Scenario::Outages);
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn campaign() {
    run_campaign(Scenario::Log);
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn shares_campaign() {
    run_campaign(Scenario::Shares);
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn self_replacement_campaign() {
    let from = env_number("TOLLKEEPER_SIM_FROM").unwrap_or(1);
    super::self_replacement::run_seeds(
        from..from + env_number("TOLLKEEPER_SIM_SEEDS").unwrap_or(CAMPAIGN_SEEDS),
    );
}

#[test]
#[ignore = "takes long; .ci/long runs it"]
fn connections_campaign() {
    let from = env_number("TOLLKEEPER_SIM_FROM").unwrap_or(1);
    super::connections::run_seeds(
        from..from + env_number("TOLLKEEPER_SIM_SEEDS").unwrap_or(CAMPAIGN_SEEDS),
    );
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let runs = [
        (1, Scenario::Log),
        (2, Scenario::Log),
        (3, Scenario::Shares),
        (4, Scenario::Outages),
        (6, Scenario::Waits),
    ];
    for (seed, scenario) in runs.into_iter().take(tiered(1, 5, 5)) {
        let [one, other] = [(); 2].map(|()| run_on_own_thread(seed, scenario.clone(), false));
        assert_eq!((one.trace, one.events), (other.trace, other.events), "{}", summary(&one));
        assert!(one.events > 1000);
    }
}

/// Regression test: a failed snapshot write stopped Raft, and the node stayed up without deciding
/// anything.
#[test]
fn a_failed_snapshot_does_not_stop_the_node() {
    let fails = |at| PlannedFault::new(at, Fault::SnapshotFails);
    for seed in 1..=tiered(1, 3, 3) {
        let plan = vec![fails(700), fails(1500), fails(2300)];
        let report = run_on_own_thread(seed, Scenario::Faults(plan), false);
        assert_eq!(report.verdict, Verdict::Passed, "{}", summary(&report));
        assert_eq!(report.fired[&Fault::SnapshotFails], 3);
    }
}

/// Regression test: a leader that accepted no connections stayed the leader, because its outbound
/// connections worked. The followers could not forward requests, and so decided nothing.
#[test]
fn a_leader_that_nobody_can_connect_to_gets_requests() {
    for seed in 1..=2 {
        let plan = vec![PlannedFault::new(700, Fault::BlockInbound)];
        let report = run_on_own_thread(seed, Scenario::Faults(plan), false);
        assert_eq!(report.verdict, Verdict::Passed, "{}", summary(&report));
    }
}

/// Regression test: Raft stops at the first log error, and the node stayed up without reporting it
/// or deciding anything.
#[test]
fn a_node_reports_that_its_raft_has_stopped() {
    super::random::seed_thread(1);
    let mut random = Random::new(1);
    let network = Network::new(1, random.fork());
    let (now, oracle): (TrueTime, SharedOracle) =
        (Arc::default(), Arc::new(Mutex::new(Oracle::new(1, false))));
    let mut node = Node::new(0, random.fork(), 0);
    node.start(&network, &now, &oracle).unwrap();
    let process = node.process.as_ref().unwrap();
    let why: Arc<Mutex<Option<String>>> = Arc::default();
    let (cluster_node, reason_slot) = (Arc::clone(&process.cluster_node), Arc::clone(&why));
    process.spawn(async move {
        let _ = cluster_node.initialize([(id(0), member(0))].into()).await;
        *reason_slot.lock().unwrap() = Some(cluster_node.wait_stopped().await);
    });
    (0..1000).for_each(|_| process.run(0));
    assert!(process.cluster_node.raft.is_leader());
    assert_eq!(*why.lock().unwrap(), None);
    node.log_disk.set_fault(faulty::Fault::Fail { at: node.log_disk.operations() });
    let mut batch = CommandBatch::default();
    batch.commands.push(Command::OpenSession { owner: 7 });
    let mut answer = process.cluster_node.proposals.submit(&batch, FIRST_POLICY, None);
    (0..1000).for_each(|_| process.run(0));
    let why = why.lock().unwrap().clone().unwrap();
    assert!(why.contains("Write Log") && why.contains("Input/output error"), "{why}");
    assert!(answer.try_recv().is_err(), "nobody knows what came of it");
}

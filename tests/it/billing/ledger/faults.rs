//! Tests that totals match the ledger, or report a gap, when a fault coincides with a window
//! boundary.
//!
//! Each round steps wall time to a few seconds before midnight, and crosses midnight under load
//! with one fault. No two rounds share a day, so each gap must be explained by exactly one fault.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tollkeeper_testkit::{eventually, until};

use super::callers::{Callers, OVERAGE_MAX, Work};
use super::model::{CallerOutcome, Ledger, Span};
use super::site::{Site, back_up, restore};
use super::totals::{Gap, Row, Totals};
use crate::support::link_proxies::{NODES, Wire};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

/// How long before midnight a round sets the clocks. The cluster takes a second or two to follow.
const EVENING: Duration = Duration::from_secs(3);

const CHECKED: [&str; 5] = ["closed", "open", "local", "memory", "plan"];

/// With this election timeout, a machine that stalls causes no write-off.
const PATIENT: Duration = Duration::from_millis(500);

/// The default election timeout. With it, the lease of a holder is a second.
const USUAL: Duration = Duration::from_millis(150);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Election,
    Restart,
    Pause,
    /// The other two nodes pause.
    PauseOthers,
    Kill,
    Cut,
    Stall,
    HungDisk,
    /// The node is partitioned, decides locally, and is killed.
    KillInDebt,
    /// The node is partitioned, decides locally, and is shut down gracefully.
    StopInDebt,
    /// The same, and the node returns only when the rows are final.
    Absence,
    Restore,
}

impl Fault {
    /// The causes of the gaps that it may leave, apart from `uncounted`.
    fn causes(self) -> &'static [&'static str] {
        match self {
            Self::Election | Self::Restart | Self::Pause | Self::PauseOthers => &[],
            Self::Cut | Self::Stall | Self::HungDisk | Self::StopInDebt | Self::Absence => {
                &["write_off", "in_doubt"]
            }
            Self::Kill | Self::KillInDebt => &["write_off", "in_doubt", "node_lost"],
            Self::Restore => &["write_off", "in_doubt", "node_lost", "restore"],
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Victim {
    Leader,
    Follower,
}

/// Regression: denials were billed, a stop lost local answers, and the rows said `complete`.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn gateways_without_ids_are_billed_what_was_acknowledged() {
    let Some(site) = Site::start("ledger-gateways", PATIENT) else { return };
    let mut trial = Trial::new(site, CHECKED.map(Work::Check).to_vec());
    trial.round(Fault::PauseOthers, Victim::Leader);
    trial.round(Fault::StopInDebt, Victim::Follower);
    trial.judge();
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn callers_who_retry_are_billed_what_was_acknowledged() {
    let Some(site) = Site::start("ledger-retries", PATIENT) else { return };
    let mut trial = Trial::new(site, all_work());
    trial.round(Fault::Restart, Victim::Leader);
    trial.round(Fault::PauseOthers, Victim::Leader);
    trial.round(Fault::KillInDebt, Victim::Follower);
    trial.judge();
}

#[test]
#[ignore = "takes minutes; .ci/long runs it"]
fn long_runs_under_all_faults_bill_what_was_acknowledged_or_list_a_gap() {
    use Fault::*;

    let Some(site) = Site::start("ledger-long", USUAL) else { return };
    let mut trial = Trial::new(site, all_work());
    let faults = [
        Election,
        Kill,
        Restart,
        Cut,
        Pause,
        HungDisk,
        PauseOthers,
        KillInDebt,
        Restart,
        Stall,
        StopInDebt,
        Absence,
        PauseOthers,
    ];
    for fault in faults {
        trial.round(fault, Victim::Leader);
    }
    trial.round(Restore, Victim::Leader);
    for fault in faults {
        trial.round(fault, Victim::Follower);
    }
    // A slow machine can miss the evening of a round.
    while trial.windows() <= 50 {
        trial.round(Kill, Victim::Leader);
    }
    trial.judge();

    let rows = &trial.totals.rows;
    assert!(2 * trial.rows_without_gap() >= rows.len(), "most rows have gaps");
    assert!(rows.iter().any(|row| row.carried > 0), "no debt came late");
    assert!(rows.iter().any(|row| row.limit == "overage.day" && row.units == OVERAGE_MAX));
    assert!(trial.rounds.iter().any(|round| round.has_used_memory), "no answer came from memory");
}

fn all_work() -> Vec<Work> {
    let mut work = vec![Work::Report, Work::Reserve, Work::Adjust, Work::Refund];
    work.extend(CHECKED.map(Work::Check));
    work.extend(CHECKED.map(Work::CheckWithId));
    work
}

struct Round {
    fault: Fault,
    days: Span,
    has_used_memory: bool,
}

struct Trial {
    site: Site,
    work: Vec<Work>,
    ledger: Ledger,
    rounds: Vec<Round>,
    /// The rows as they were last read.
    totals: Totals,
    began: Instant,
}

#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
impl Trial {
    fn new(site: Site, work: Vec<Work>) -> Self {
        Self {
            site,
            work,
            ledger: Ledger::default(),
            rounds: Vec::new(),
            totals: Totals::default(),
            began: Instant::now(),
        }
    }

    fn end_of_today(&self) -> Timestamp {
        let days = self.site.clock.now().as_second() as u64 / DAY.as_secs();
        Timestamp::UNIX_EPOCH + DAY * (days as u32 + 1)
    }

    fn round(&mut self, fault: Fault, victim: Victim) {
        let midnight = self.end_of_today() + DAY;
        // A share holder may have unreported units from the previous round's day until it flushes
        // one lease after the wall time step. An idle holder flushes every 0.75 leases.
        let flushed_after =
            SECOND.mul_f64(1.75 * self.site.election_timeout.div_duration_f64(USUAL));
        self.site.step_wall_time_to(midnight - EVENING - flushed_after);
        sleep(flushed_after);

        let mut work = self.work.clone();
        if fault == Fault::Restore {
            // A restore reopens reservations, and their rows would not be final for 20 minutes.
            // It may also lose the row that a refund names.
            work.retain(|work| !matches!(work, Work::Reserve | Work::Refund));
        }

        let callers = Callers::start(&self.site.http, self.site.clock, &work);
        sleep(SECOND / 2);
        let node = match victim {
            Victim::Leader => self.site.fleet.leader(),
            Victim::Follower => (self.site.fleet.leader() + 1) % NODES,
        };
        let has_used_memory =
            self.site.fleet.node(node).metric_sum("tollkeeper_checks_from_memory_total") > 0;
        until("midnight is near", || self.site.clock.now() > midnight - SECOND);
        let injected_at = self.site.clock.now();
        self.strike(fault, node);
        let outage = Span { from: injected_at, to: self.site.clock.now() };
        println!("{fault:?} of {victim:?} {}: {:.1} to {:.1}", node + 1, outage.from, outage.to);

        self.site.fleet.await_ready();
        sleep(SECOND / 2);
        until("midnight has passed", || self.site.clock.now() > midnight + SECOND);
        let mut entries = callers.finish().entries;
        self.site.await_no_deferred_writes();

        if fault == Fault::Absence {
            self.return_late(node);
            for entry in entries.iter_mut().filter(|entry| entry.sent.overlaps(outage)) {
                entry.is_late = true;
                entry.posted.to = self.site.clock.now();
            }
        }
        if !fault.causes().is_empty() {
            // Too many write-offs would end the answers from memory. There may be none to forgive.
            self.site.fleet.leader_command(&["cluster", "forgive", "bill.memory"]);
        }
        self.ledger.entries.extend(entries);
        let days = Span { from: midnight - DAY, to: self.end_of_today() };
        self.rounds.push(Round { fault, days, has_used_memory });
        self.read_totals();
    }

    /// Causes a fault, and ends it.
    fn strike(&mut self, fault: Fault, node: usize) {
        let site = &mut self.site;
        let others = [(node + 1) % NODES, (node + 2) % NODES];
        match fault {
            Fault::Election => site.fleet.make_leader(others[0]),
            Fault::Restart => _ = site.fleet.stop(node),
            Fault::Pause => pause(site, &[node]),
            Fault::PauseOthers => pause(site, &others),
            Fault::Kill => {
                site.fleet.kill(node);
                sleep(SECOND);
            }
            Fault::Cut => isolate(site, node, Wire::Cut),
            Fault::Stall => isolate(site, node, Wire::Stalled),
            Fault::HungDisk => {
                site.hang_disk(node);
                sleep(4 * SECOND);
                site.free_disk(node);
            }
            Fault::KillInDebt => {
                isolate(site, node, Wire::Stalled);
                site.fleet.kill(node);
            }
            Fault::StopInDebt | Fault::Absence => {
                isolate(site, node, Wire::Cut);
                site.fleet.stop(node);
            }
            Fault::Restore => {
                let backup = back_up(&site.fleet);
                sleep(2 * SECOND);
                restore(&mut site.fleet, &backup);
            }
        }

        site.wires.around(node, Wire::Whole);
        if site.fleet.nodes[node].is_none() && fault != Fault::Absence {
            site.fleet.restart(&[node]);
        }
    }

    fn return_late(&mut self, node: usize) {
        self.close();
        self.site.fleet.restart(&[node]);
        self.site.fleet.await_ready();
        self.site.await_no_deferred_writes();
    }

    /// Steps wall time to tomorrow evening, and waits until all rows up to today are final.
    fn close(&mut self) {
        let end = self.end_of_today();
        self.site.step_wall_time_to(end + DAY * 3 / 4);
        eventually(|| {
            self.read_totals();
            let open = self.totals.rows.iter().find(|row| row.window.to <= end && !row.is_final);
            open.cloned().map_or(Ok(()), |row| Err(Box::new(row)))
        });
    }

    fn read_totals(&mut self) {
        let fleet = &self.site.fleet;
        let totals = Totals::read(fleet.node_addresses[fleet.leader()].admin);
        totals.assert_keeps(&self.totals);
        self.totals = totals;
    }

    fn judge(&mut self) {
        self.close();
        self.print_stats();

        let mut violations = self.ledger.differences(&self.totals);
        for row in &self.totals.rows {
            for gap in row.gaps.iter().filter(|gap| !self.explains(row, gap)) {
                violations.push(format!("{} {} has a needless {gap:?}", row.customer(), row.limit));
            }
        }
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        self.totals.assert_well_formed(OVERAGE_MAX);

        for addresses in &self.site.fleet.node_addresses {
            until("all nodes have the same rows", || {
                Totals::read(addresses.admin).rows == self.totals.rows
            });
        }
    }

    fn explains(&self, row: &Row, gap: &Gap) -> bool {
        if gap.cause == "uncounted" {
            let passes = self.ledger.count(|entry| {
                let is_uncounted = entry.limit == "open" && entry.failed_open;
                is_uncounted && entry.customer == row.customer() && entry.sent.overlaps(gap.span)
            });
            return row.chain() == "open" && passes > 0;
        }
        let round = self.rounds.iter().find(|round| round.days.contains(row.window));
        round.is_some_and(|round| round.fault.causes().contains(&gap.cause.as_str()))
    }

    fn windows(&self) -> usize {
        self.totals.rows.iter().map(|row| row.window.from).collect::<BTreeSet<_>>().len()
    }

    fn rows_without_gap(&self) -> usize {
        self.totals.rows.iter().filter(|row| row.gaps.is_empty()).count()
    }

    fn print_stats(&self) {
        println!(
            "{} s · {} requests: {} denied, {} passed without the log, {} unanswered",
            self.began.elapsed().as_secs(),
            self.ledger.entries.len(),
            self.ledger.count(|entry| entry.outcome == CallerOutcome::No),
            self.ledger.count(|entry| entry.failed_open),
            self.ledger.count(|entry| entry.outcome == CallerOutcome::Nothing),
        );
        let rows = &self.totals.rows;
        println!(
            "{} windows · {} rows, {} without a gap · {} units, {} carried",
            self.windows(),
            rows.len(),
            self.rows_without_gap(),
            rows.iter().map(|row| row.units).sum::<i64>(),
            rows.iter().map(|row| row.carried).sum::<i64>(),
        );
        for round in &self.rounds {
            let mut causes: BTreeMap<&str, usize> = BTreeMap::new();
            let rows = rows.iter().filter(|row| round.days.contains(row.window));
            for gap in rows.flat_map(|row| &row.gaps) {
                *causes.entry(&gap.cause).or_default() += 1;
            }
            println!("gaps after {:?}: {causes:?}", round.fault);
        }
    }
}

fn pause(site: &Site, nodes: &[usize]) {
    for &node in nodes {
        site.fleet.node(node).pause();
    }
    sleep(SECOND * 3 / 2);
    for &node in nodes {
        site.fleet.node(node).signal("CONT");
    }
}

fn isolate(site: &Site, node: usize, wire: Wire) {
    site.wires.around(node, wire);
    sleep(3 * SECOND);
}

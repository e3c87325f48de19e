//! The kinds of fault, and the random plans that schedule them.
//!
//! `world/fault_injection.rs` carries out the plans. A fault that cannot be injected at its tick is
//! postponed, and the run is void if the fault never fires.

use super::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Fault {
    Latency,
    PacketLoss,
    /// Splits the nodes into two random groups.
    Partition,
    IsolateLeader,
    OneWayPartition,
    ResetConnections,
    /// A node loses power, and with it any unsynced writes.
    Crash,
    CrashLeader,
    CrashAll,
    /// Crashes the leader, and then the next node that votes for another node.
    CrashVoter,
    /// Suspends a node's process while its clocks keep running.
    Pause,
    PauseLeader,
    /// Steps a node's wall clock by up to ten years, in either direction.
    StepClock,
    StepAllClocks,
    /// One of the next operations on a node's log disk fails, which stops the node.
    DiskFails,
    /// A node loses power while it writes its log.
    CrashWriting,
    Snapshot,
    /// A node's disk fails while it writes a snapshot.
    SnapshotFails,
    /// A node loses power while it writes a snapshot.
    CrashSnapshot,
    /// Switches to a new policy.
    Policy,
    /// A node stays down while the others purge their logs, so that it needs a snapshot.
    DownUntilPurged,
    /// A firewall blocks inbound connections to the leader for the rest of the run.
    BlockInbound,
    /// Crashes the next node that admits a request from its share of a bucket.
    CrashShareHolder,
    PauseUntilWriteOff,
    IsolateUntilWriteOff,
    /// A share holder receives nothing until the others have purged its last reports from their
    /// logs.
    BlockReceiveUntilPurged,
    /// A node releases its shares, shuts down and restarts.
    Restart,
    /// Isolates one node repeatedly.
    Flap,
    /// A node's log writes stall for a while.
    DiskHangs,
    /// A node crashes, and restarts while it is partitioned.
    RestartIsolated,
    /// Pauses the leader for less time than its followers wait before an election.
    BriefLeaderPause,
    TransferLeader,
    /// The leader shuts down gracefully and restarts.
    StopLeader,
    /// Fills the leader's disk.
    LogFull,
}

/// How severe the faults of a run with quota shares are. Milder runs allow stricter checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultLevel {
    /// No node fails or lags, so no request may be denied wrongly and no refund may be lost.
    NoFailures,
    /// Restarts, pauses, lag and elections, none of which may cause a write-off.
    Mild,
    Severe,
}

impl FaultLevel {
    pub(super) fn from_seed(seed: u64) -> Self {
        match seed % 8 {
            2 => Self::NoFailures,
            4 => Self::Mild,
            _ => Self::Severe,
        }
    }

    /// Returns a random plan for the ticks from `from` to `to`.
    pub(super) fn plan(self, random: &mut Random, from: u64, to: u64) -> Vec<PlannedFault> {
        let (mut plan, more): (_, &[Fault]) = match self {
            Self::NoFailures => {
                (Vec::new(), &[Fault::Policy, Fault::Policy, Fault::Policy, Fault::Snapshot])
            }
            Self::Mild if random.chance_per_mille(500) => {
                (Vec::new(), &[Fault::BlockReceiveUntilPurged])
            }
            Self::Mild => (
                Vec::new(),
                &[
                    Fault::Policy,
                    Fault::Restart,
                    Fault::Restart,
                    Fault::PauseLeader,
                    Fault::ResetConnections,
                ],
            ),
            Self::Severe => (plan(random, from, to), &SHARE_HOLDER_FAULTS),
        };
        // With the full plan, nodes would seldom hold a lease.
        let kept = random.between(200, 1000);
        plan.retain(|_| random.chance_per_mille(kept));
        for &fault in more {
            let at = random.between(
                from,
                if matches!(fault, Fault::PauseUntilWriteOff | Fault::IsolateUntilWriteOff) {
                    to / 3
                } else {
                    to * 2 / 3
                },
            );
            if self != Self::Severe
                || random.chance_per_mille(if fault == Fault::CrashShareHolder { 700 } else { 200 })
            {
                plan.push(PlannedFault::new(at, fault));
            }
        }
        plan
    }
}

pub(super) const SHARE_HOLDER_FAULTS: [Fault; 5] = [
    Fault::CrashShareHolder,
    Fault::BlockReceiveUntilPurged,
    Fault::PauseUntilWriteOff,
    Fault::IsolateUntilWriteOff,
    Fault::Restart,
];

/// The faults specific to early replies. None of them may lose a write while the leader's lease
/// holds.
pub(super) const EARLY_REPLY_FAULTS: [Fault; 4] =
    [Fault::BriefLeaderPause, Fault::TransferLeader, Fault::StopLeader, Fault::LogFull];

pub(super) const OUTAGE_FAULTS: [Fault; 3] =
    [Fault::Flap, Fault::DiskHangs, Fault::RestartIsolated];

/// Returns a random plan with at least one of [`OUTAGE_FAULTS`].
pub(super) fn outage_plan(random: &mut Random, from: u64, to: u64) -> Vec<PlannedFault> {
    let mut plan = FaultLevel::Severe.plan(random, from, to);
    // Only the clients of the quota share scenario trigger this fault.
    plan.retain(|planned| planned.fault != Fault::CrashShareHolder);
    // With the full plan, few incarnations would live to reconcile their local decisions.
    let kept = random.between(100, 1000);
    plan.retain(|_| random.chance_per_mille(kept));
    let guaranteed = random.pick(&OUTAGE_FAULTS);
    for fault in OUTAGE_FAULTS {
        let at = random.between(from, to / 2);
        plan.extend(
            (Some(fault) == guaranteed || random.chance_per_mille(300))
                .then_some(PlannedFault::new(at, fault)),
        );
    }
    plan
}

/// The faults of the basic scenario, from which [`plan`] chooses.
pub(super) const BASIC_FAULTS: [Fault; 22] = [
    Fault::Latency,
    Fault::PacketLoss,
    Fault::Partition,
    Fault::IsolateLeader,
    Fault::OneWayPartition,
    Fault::ResetConnections,
    Fault::Crash,
    Fault::CrashLeader,
    Fault::CrashAll,
    Fault::CrashVoter,
    Fault::Pause,
    Fault::PauseLeader,
    Fault::StepClock,
    Fault::StepAllClocks,
    Fault::DiskFails,
    Fault::CrashWriting,
    Fault::Snapshot,
    Fault::SnapshotFails,
    Fault::CrashSnapshot,
    Fault::Policy,
    Fault::DownUntilPurged,
    Fault::BlockInbound,
];

#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedFault {
    /// The earliest tick at which to inject the fault.
    pub(super) at: u64,
    pub(super) fault: Fault,
    pub(super) has_fired: bool,
    /// For a fault with a delayed effect: the tick at which it was injected, and how often the
    /// effect had occurred before.
    pub(super) armed: Option<(u64, u64)>,
}

impl PlannedFault {
    pub(super) const fn new(at: u64, fault: Fault) -> Self {
        Self { at, fault, has_fired: false, armed: None }
    }
}

/// Returns a non-empty plan with a random subset of [`BASIC_FAULTS`], sorted by tick.
pub(super) fn plan(random: &mut Random, from: u64, to: u64) -> Vec<PlannedFault> {
    let mut plan = Vec::new();
    for fault in BASIC_FAULTS {
        if !random.chance_per_mille(400) {
            continue;
        }
        for _ in 0..random.between(1, 3) {
            // Leave the last quarter free, because some faults must wait for an opportunity.
            let at = random.between(from, from + (to - from) * 3 / 4);
            plan.push(PlannedFault::new(at, fault));
        }
    }
    if plan.is_empty() {
        plan.push(PlannedFault::new(from, Fault::CrashLeader));
    }
    plan.sort_by_key(|planned| (planned.at, planned.fault));
    plan
}

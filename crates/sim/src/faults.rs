//! The faults of a run. The seed decides which kinds happen, and when. A fault that cannot happen
//! yet waits until it can. If one never can, the run is void.

use super::random::Random;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Fault {
    /// The network is slow, each time by a different amount.
    Latency,
    /// The network loses much.
    PacketLoss,
    /// The nodes fall into two groups that cannot reach each other.
    Partition,
    /// The leader is cut off from all others.
    IsolateLeader,
    /// One node cannot reach another one, but hears from it.
    OneWayPartition,
    /// All connections between two nodes break.
    ResetConnections,
    /// A node loses power.
    Crash,
    /// The leader loses power.
    CrashLeader,
    /// All nodes lose power.
    CrashAll,
    /// The leader loses power, and so does the next node that has voted.
    CrashVoter,
    /// A node stands still for a while.
    Pause,
    /// The leader stands still for a while.
    PauseLeader,
    /// The wall clock of one node is set wrong, by up to ten years.
    StepClock,
    /// The wall clocks of all nodes are set wrong.
    StepAllClocks,
    /// The disk of a node's log fails at one of its next operations, and the node stops.
    DiskFails,
    /// A node loses power at one of the next operations of its log, in the middle of a write.
    CrashWriting,
    /// A node takes a snapshot.
    Snapshot,
    /// A node takes a snapshot, and its disk fails meanwhile.
    SnapshotFails,
    /// A node takes a snapshot, and loses power meanwhile.
    CrashSnapshot,
    /// Another policy is put in force.
    Policy,
    /// A node is away until the others have purged the entries that it needs.
    DownUntilPurged,
    /// From now on nobody can connect to the leader, but it can connect to the others. This fault
    /// never ends.
    BlockInbound,
    /// The next node that answers from memory for a bucket loses power at once.
    CrashShareHolder,
    /// A node stands still until it is written off.
    PauseUntilWriteOff,
    /// A node runs on, but is cut off until it is written off.
    IsolateUntilWriteOff,
    /// A shareholder hears nothing until the others have purged its last reports from their logs.
    BlockReceiveUntilPurged,
    /// A node gives up its shares, stops and starts again.
    Restart,
    /// A node is cut off and connected again, several times.
    Flap,
    /// The log of a node is not written for a while.
    DiskHangs,
    /// A node loses power, and is cut off when it starts again.
    RestartIsolated,
    /// The leader stands still, for less time than its followers wait.
    BriefLeaderPause,
    /// The leader transfers its leadership.
    TransferLeader,
    /// The leader stops in order, and starts again.
    StopLeader,
    /// The leader's disk has no room, and its log is full.
    LogFull,
}

/// How bad a run with shares gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultLevel {
    /// No node fails or is late. So no request may be denied falsely, and no refund be lost.
    NoFailures,
    /// Nodes restart, pause, fall behind and hold elections. So nothing may be written off.
    Mild,
    /// Anything may happen.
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

    /// Draws the faults between two ticks.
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
        // With all the faults of other runs, nodes would seldom have a lease.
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

/// The faults that only runs with shares have.
pub(super) const SHARE_HOLDER_FAULTS: [Fault; 5] = [
    Fault::CrashShareHolder,
    Fault::BlockReceiveUntilPurged,
    Fault::PauseUntilWriteOff,
    Fault::IsolateUntilWriteOff,
    Fault::Restart,
];

/// The faults that only runs with early replies have. None may lose a write while the lease holds.
pub(super) const EARLY_REPLY_FAULTS: [Fault; 4] =
    [Fault::BriefLeaderPause, Fault::TransferLeader, Fault::StopLeader, Fault::LogFull];

/// The faults that only runs with outages have.
pub(super) const OUTAGE_FAULTS: [Fault; 3] =
    [Fault::Flap, Fault::DiskHangs, Fault::RestartIsolated];

/// Draws the faults of a run with outages.
pub(super) fn outage_plan(random: &mut Random, from: u64, to: u64) -> Vec<PlannedFault> {
    let mut plan = FaultLevel::Severe.plan(random, from, to);
    // Its callers are no customers, whose answers from memory this fault waits for.
    plan.retain(|planned| planned.fault != Fault::CrashShareHolder);
    // With all faults at once, few runs of a node would last until their answers are corrected.
    let kept = random.between(100, 1000);
    plan.retain(|_| random.chance_per_mille(kept));
    let sure = random.pick(&OUTAGE_FAULTS);
    for fault in OUTAGE_FAULTS {
        let at = random.between(from, to / 2);
        plan.extend(
            (Some(fault) == sure || random.chance_per_mille(300))
                .then_some(PlannedFault::new(at, fault)),
        );
    }
    plan
}

pub(super) const ALL: [Fault; 22] = [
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

/// A planned fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedFault {
    pub(super) at: u64,
    pub(super) fault: Fault,
    pub(super) has_fired: bool,
    /// When it was last triggered, and how often such a fault had happened by then.
    pub(super) armed: Option<(u64, u64)>,
}

impl PlannedFault {
    pub(super) const fn new(at: u64, fault: Fault) -> Self {
        Self { at, fault, has_fired: false, armed: None }
    }
}

/// Draws the faults between two ticks, in order of time.
pub(super) fn plan(random: &mut Random, from: u64, to: u64) -> Vec<PlannedFault> {
    let mut plan = Vec::new();
    for fault in ALL {
        if !random.chance_per_mille(400) {
            continue;
        }
        for _ in 0..random.between(1, 3) {
            // Some faults wait for an opportunity, so none is planned for the last quarter.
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

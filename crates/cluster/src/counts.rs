//! What a node counts about its cluster, for metrics and status. Also holds what its tasks tell
//! each other about clocks and checksums.
//!
//! A *proposal* is a group of commands, or an operator's change, on its way into the log
//! (`proposals.rs`). A *checksum* is an entry at which all nodes hash their tables. A *raw* time is
//! a reading of this node's monotonic clock, in nanoseconds.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::sync::watch;
use tollkeeper_disk::Totals;
use tollkeeper_engine::time::SECOND;
use tollkeeper_platform::clock::{MajorityClock, SystemClock};

use super::entry::{Action, EntryData};
use super::host::Clocks;
use super::late_log::{Average, LateLog};
use super::pace::Pace;
use super::reach::Reach;
use super::slow_commits::SlowCommits;
use super::tuning::Tuning;
use super::types::{Flaw, NodeId};

/// Longer durations count as this one, a minute.
const DURATION_MAX_NANOS: u64 = 60_000_000_000;

/// Counts since the start, and flags between the tasks of a node. A task may see what another one
/// wrote a moment late, which is harmless.
#[derive(Default)]
pub struct NodeCounts {
    /// Proposals that this node forwarded to a leader.
    pub forwarded: AtomicU64,
    /// Entries that Raft did not append, so that the leader proposed them again.
    pub resubmitted: AtomicU64,
    /// Denials that this node's own table decided, without a log entry.
    pub shortcut_denials: AtomicU64,
    /// Entries that this node proposed.
    pub entries: AtomicU64,
    /// Groups in these entries.
    pub groups: AtomicU64,
    /// Bytes of these entries.
    pub bytes: AtomicU64,
    /// Commands that this node applied.
    pub commands: AtomicU64,
    /// The time from proposing an entry to applying it, in nanoseconds.
    commits: Durations,
    /// How quick this node's entries have been.
    pace: Mutex<Pace>,
    /// Whether this node's entries or proposals have lately been slow.
    slow_commits: Mutex<SlowCommits>,
    /// Whether the log has lately been later than this node's callers.
    late_log: Mutex<LateLog>,
    reach: Mutex<Reach>,
    /// How long the callers could wait that were answered without the log.
    pub(super) missed_waits: Average,
    /// How long the other nodes took to tell their status, in this round.
    round_trips: Mutex<BTreeMap<NodeId, Duration>>,
    /// What the nodes reported about their wall clocks.
    majority_clock: Mutex<MajorityClock>,
    /// Whether an operator waits for this node to set the cluster's clock.
    pub(super) clock_repair_due: AtomicBool,
    /// The log index at which the table was last hashed, and the hash.
    checksum: Mutex<Option<(u64, u64)>>,
    checksum_due: AtomicBool,
    /// Whether the leader should write an entry only so that time goes on.
    pub(super) fence_due: AtomicBool,
    /// Whether the state has more to expire, which takes further entries of any kind.
    pub(super) expiry_due: AtomicBool,
    /// The term of the leader whose clock runs fast, as this node finds; 0 if it finds none.
    fast_clock: AtomicU64,
    /// Whether this node could serve as the leader.
    pub(super) can_lead: AtomicBool,
    /// Whether it gives early replies while it leads.
    pub(super) replies_early: AtomicBool,
    /// Whether this node hears from a leader, but cannot send it requests.
    pub(super) cannot_forward: AtomicBool,
    /// Whether this node ever found that another node's table differs from its own.
    pub diverged: AtomicBool,
    /// How often this node transferred the leadership because a majority found that its clock runs
    /// fast.
    pub clock_handovers: AtomicU64,
    /// The last snapshot that this node has written, or why it could not.
    pub(super) own_snapshot: watch::Sender<Option<Result<OwnSnapshot, Arc<io::Error>>>>,
    /// The index of a committed entry that this node has on disk.
    pub(super) kept: AtomicU64,
    /// The peer that knows that this node must not go on, and why.
    pub(super) flaw: watch::Sender<Option<(NodeId, Flaw)>>,
    /// The last file of this node that was found damaged.
    pub(super) damage: watch::Sender<Option<DamagedFile>>,
    /// Limits the log lines about proposals that cannot be performed.
    pub(super) malformed: OncePerSecond,
}

/// A file that was damaged after it had been written.
#[derive(Clone, Debug)]
pub(super) struct DamagedFile {
    /// Its number if it is a snapshot. Otherwise it is part of the log.
    pub(super) snapshot: Option<u64>,
    /// Its path, and what is wrong.
    pub(super) what: String,
    /// When that was found, by the raw clock.
    pub(super) found_at: u64,
}

/// A snapshot that this node has written.
#[derive(Clone, Copy, Debug)]
pub struct OwnSnapshot {
    /// Its number in the data directory.
    pub number: u64,
    /// The index of the last log entry in it.
    pub index: u64,
    /// What is in it.
    pub totals: Totals,
}

/// Lets one log line through each second, so that whoever causes such lines cannot fill the disk.
#[derive(Debug, Default)]
pub(super) struct OncePerSecond(AtomicU64);

impl OncePerSecond {
    /// Whether to write a line now.
    pub(super) fn is_due(&self) -> bool {
        let now = SystemClock::raw();
        let last = self.0.load(Ordering::Relaxed);
        let is_due = last == 0 || now.saturating_sub(last) >= SECOND;
        // Only one thread wins the exchange, and writes.
        is_due && self.0.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

/// A histogram of durations, exact to 1 %.
pub struct Durations(Mutex<Histogram<u64>>);

impl Default for Durations {
    fn default() -> Self {
        // The library accepts two digits over this range.
        Self(Mutex::new(
            Histogram::new_with_bounds(1000, DURATION_MAX_NANOS, 2)
                .unwrap_or_else(|_| unreachable!("the bounds are in order")),
        ))
    }
}

impl Durations {
    /// Adds a duration, clamped to between a microsecond and a minute.
    pub fn note(&self, nanos: u64) {
        let nanos = nanos.clamp(1000, DURATION_MAX_NANOS);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).saturating_record(nanos);
    }

    /// The durations at some quantiles, and how many durations there are.
    pub fn at(&self, quantiles: &[f64]) -> (Vec<u64>, u64) {
        let histogram = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let values = quantiles.iter().map(|quantile| histogram.value_at_quantile(*quantile));
        (values.collect(), histogram.len())
    }
}

/// For how long a leader tries again to read a damaged entry. Then Raft gets the error, and the
/// node ends.
const DAMAGE_NANOS_MAX: u64 = 60 * SECOND;

/// Raises the alarm about a damaged entry that a leader reads for a follower.
#[derive(Clone)]
pub(super) struct DamageReporter {
    counts: Arc<NodeCounts>,
    clocks: Arc<dyn Clocks>,
    /// The index from which reads fail, and the raw time of the first failure.
    failing: Option<(u64, u64)>,
}

impl DamageReporter {
    pub(super) fn new(counts: Arc<NodeCounts>, clocks: Arc<dyn Clocks>) -> Self {
        Self { counts, clocks, failing: None }
    }

    /// Reports that a read from `index` on has found damage. Returns whether the node may still
    /// mend it.
    pub(super) fn report(&mut self, index: u64, what: String) -> bool {
        let found_at = self.clocks.raw();
        self.counts.damage.send_replace(Some(DamagedFile { snapshot: None, what, found_at }));
        self.failing.take_if(|(failing, _)| *failing != index);
        let (_, since) = *self.failing.get_or_insert((index, found_at));
        found_at.saturating_sub(since) < DAMAGE_NANOS_MAX
    }
}

impl NodeCounts {
    pub(super) fn new(tuning: &Tuning) -> Self {
        Self { pace: Mutex::new(Pace::new(tuning)), ..Self::default() }
    }

    pub(super) fn majority_clock(&self) -> MutexGuard<'_, MajorityClock> {
        self.majority_clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts an entry that this node proposes.
    pub(super) fn proposed(&self, data: &EntryData, bytes: usize) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if let Action::Groups(groups) = &data.action {
            self.groups.fetch_add(groups.len() as u64, Ordering::Relaxed);
        }
    }

    /// Counts an entry of this node that was applied this many nanoseconds after it was proposed.
    pub(super) fn committed(&self, nanos: u64) {
        self.commits.note(nanos);
        self.pace().note(nanos);
    }

    pub(super) fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn late_log(&self) -> MutexGuard<'_, LateLog> {
        self.late_log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn reach(&self) -> MutexGuard<'_, Reach> {
        self.reach.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn round_trips(&self) -> MutexGuard<'_, BTreeMap<NodeId, Duration>> {
        self.round_trips.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn slow_commits(&self) -> MutexGuard<'_, SlowCommits> {
        self.slow_commits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The time from proposing to applying, at some quantiles, and the number of entries.
    pub fn commits_at(&self, quantiles: &[f64]) -> (Vec<u64>, u64) {
        self.commits.at(quantiles)
    }

    pub(super) fn applied_commands(&self, commands: u64) {
        self.commands.fetch_add(commands, Ordering::Relaxed);
    }

    /// Notes the term of a leader whose clock runs fast, or that there is none.
    pub(super) fn note_fast_clock(&self, term: Option<u64>) {
        self.fast_clock.store(term.unwrap_or_default(), Ordering::Relaxed);
    }

    pub(super) fn fast_clock(&self) -> u64 {
        self.fast_clock.load(Ordering::Relaxed)
    }

    /// Makes the next entry a checksum, if this node leads.
    pub fn request_checksum(&self) {
        self.checksum_due.store(true, Ordering::Release);
    }

    /// Whether a checksum was requested since the last call.
    pub(super) fn take_checksum_request(&self) -> bool {
        self.checksum_due.swap(false, Ordering::AcqRel)
    }

    pub(super) fn note_checksum(&self, index: u64, hash: u64) {
        *self.checksum.lock().unwrap_or_else(PoisonError::into_inner) = Some((index, hash));
    }

    /// The log index at which the table was last hashed, and the hash.
    pub fn checksum(&self) -> Option<(u64, u64)> {
        *self.checksum.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

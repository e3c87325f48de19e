//! What a node restores when it starts: counters, time and sessions from a snapshot, and the
//! operator changes made since. It also continues the numbers of permits and sessions, so that none
//! is used twice.

use std::collections::BTreeSet;

use tollkeeper_cluster::saved_lead;
use tollkeeper_disk::{ChangeRecord, DataDirectory, LimitName, Restore};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::group::{Command, Details, Operands, Outcome};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::{Contents, State};
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_platform::logging;
use tollkeeper_policy::{LimitInfo, OperatorChange, OperatorRecords, Policy, SetCounters};
use tollkeeper_service::check_balances;

use super::StartError;
use super::snapshotter::series_of;

/// A restart skips this many numbers, because permits and sessions that were created after the
/// snapshot may have them. No node creates so many between two snapshots, and there are enough
/// numbers for a million restarts.
const SKIPPED_NUMBERS: u64 = 1 << 36;

/// Without a snapshot, numbers continue from the wall clock, at this many for each second.
const NUMBERS_PER_SECOND: u64 = 1 << 24;

/// A new instance with the state of another one skips this many numbers: the other one may have
/// used them since, and may even go on. No instance uses so many before an operator notices.
const SKIPPED_BY_SUCCESSORS: u64 = 1 << 40;

/// What was restored besides the state.
#[derive(Default)]
pub(super) struct Restored {
    /// Cluster time now: that of the snapshot or of the last change, plus the time since.
    pub(super) time: Timestamp,
    /// When the snapshot was taken.
    pub(super) taken_at: UtcTime,
    /// Number of the last operator change.
    pub(super) last: u64,
    /// Changes that set counters or order credits, and that may not be in every snapshot.
    pub(super) sets: Vec<ChangeRecord>,
    /// What operators have recorded.
    pub(super) records: OperatorRecords,
    /// The series of totals in the snapshot.
    pub(super) series: BTreeSet<SeriesId>,
    /// The time in the snapshot.
    saved: Now,
}

impl Restored {
    /// The time from which the clock goes on: cluster time now, and windows as far as they had
    /// come.
    pub(super) fn now(&self) -> Now {
        Now { time: self.time.max(Timestamp::from_nanos(1)), ..self.saved }
    }
}

/// Restores the state from a data directory, which may be new.
pub(super) fn restore(
    home: &mut DataDirectory,
    which: Restore,
    policy: &Policy,
    state: &State,
    wall: UtcTime,
) -> Result<Restored, StartError> {
    let loaded = load_snapshot(home, which, policy, state, wall)?;
    let (mut contents, mut restored) =
        loaded.unwrap_or_else(|| (state.empty(), Restored::default()));
    for number in [&mut contents.saved.next_permit, &mut contents.saved.sessions_opened] {
        *number = number.saturating_add(SKIPPED_NUMBERS).max(number_at(wall));
    }

    state.restore(contents);
    restored.series = series_of(state);
    state.note_time(restored.saved);
    if which == Restore::Previous {
        state.totals().note_restore(wall);
    }

    state.credits().watch(policy.low_levels());
    restore_changes(home, &mut restored, policy, state, wall)?;
    check_balances(state, policy).map_err(|error| StartError::Refused(error.to_string()))?;

    state.table().reach(restored.now());
    state.table().recognize_buckets(&policy.buckets(), restored.now());
    Ok(restored)
}

/// Returns `None` if there is no snapshot yet.
fn load_snapshot(
    home: &mut DataDirectory,
    which: Restore,
    policy: &Policy,
    state: &State,
    wall: UtcTime,
) -> Result<Option<(Contents, Restored)>, StartError> {
    let Some(verified) = home.restore(which)? else { return Ok(None) };
    let header = verified.outline().header;
    let saved = Now { time: header.time, utc: header.utc, lead: saved_lead(verified.cluster()) };

    let loaded = verified.load(state, |old: &LimitName| current_id(policy, old));
    let (contents, loaded) = loaded.map_err(|damage| home.damaged(header.number, damage))?;

    let down = downtime(saved, header.wall, wall);
    let time = header.time.after(down);
    let path = home.path_of(header.number);
    logging::info!(
        file = path,
        counters = loaded.counters,
        of_unknown_limits = loaded.of_unknown_limits,
        down_seconds = down.get() as f64 / 1e9,
        "snapshot restored"
    );

    let taken_at = header.utc;
    let last = header.applied.index;
    Ok(Some((contents, Restored { time, taken_at, last, saved, ..Restored::default() })))
}

/// The id that a limit of the snapshot has in this policy, if it is still there.
fn current_id(policy: &Policy, old: &LimitName) -> Option<LimitId> {
    let is_same = |new: &&LimitInfo| {
        (new.kind, &*new.api, &*new.name, &*new.window)
            == (old.kind, &*old.api, &*old.name, &*old.window)
    };
    policy.limits().iter().find(is_same).map(|new| new.id)
}

/// How long the node was down, if it stopped when the system's wall clock showed `then`.
///
/// A clock that was set back says nothing about that until it has caught up with the `saved`
/// calendar. Otherwise limits would refill each time that it is set forward again.
fn downtime(saved: Now, then: UtcTime, wall: UtcTime) -> Nanos {
    wall - Now { utc: then, ..saved }.calendar()
}

/// Reads the file of operator changes, and sets the counters again that were set after the
/// snapshot.
fn restore_changes(
    home: &DataDirectory,
    restored: &mut Restored,
    policy: &Policy,
    state: &State,
    wall: UtcTime,
) -> Result<(), StartError> {
    let last_in_snapshot = restored.last;
    let Some(read) = home.read_changes()? else { return Ok(()) };
    if read.torn() > 0 {
        logging::info!(
            bytes = read.torn(),
            "ignoring an operator change that was not written completely"
        );
    }

    let last = read.last();
    restored.last = last.number.max(last_in_snapshot);
    // The downtime counts from the later of the snapshot and the last change. Otherwise a step of
    // the wall clock between the two would be taken for downtime.
    if last.time > restored.saved.time {
        restored.time = last.time.after(downtime(restored.saved, last.wall, wall));
    }

    let mut set = 0;
    let mut refused = 0;
    let seed = Seed::new(home.identity().seed);
    for mut record in read.records() {
        if home.is_format_2() {
            record.change = record.change.with_hashed_identity(&seed);
        }
        match record.change {
            OperatorChange::SetCounters(ref counters) => {
                if record.number > last_in_snapshot {
                    let is_set = set_again(counters, policy, state);
                    set += usize::from(is_set);
                    refused += usize::from(!is_set);
                }
                restored.sets.push(record);
            }
            OperatorChange::Credits(ref credits) => {
                if record.number > last_in_snapshot {
                    for order in &credits.orders {
                        state.credits().replay(order, credits.at);
                    }
                }
                restored.sets.push(record);
            }
            change => restored.records.replay(change),
        }
    }

    if refused > 0 {
        logging::warn!(
            refused,
            "counters that operators had set were not restored: the table is full"
        );
    }
    logging::info!(
        overrides = restored.records.overrides.count(),
        identities = restored.records.identities.count(),
        principals = restored.records.principals.iter().len(),
        set_again = set,
        "operator changes restored"
    );
    Ok(())
}

/// Sets counters again as an operator had set them, as of the original time. Returns false if the
/// table is full.
fn set_again(set: &SetCounters, policy: &Policy, state: &State) -> bool {
    let apply = |charges: &[Charge], id| {
        let command =
            Command::Amend { charges: charges.len() as u16, amend: Amend::Set(set.used), id };
        let operands = Operands { charges, ..Operands::default() };
        state.apply_at(command, operands, set.now, &mut Details::default())
    };
    // The request is marked as done by itself, because a session that was opened after the snapshot
    // is lost, and its counters must be set all the same.
    apply(&[], set.id);
    let charges: Vec<Charge> = set.counters.iter().map(|counter| counter.charge(policy)).collect();
    matches!(apply(&charges, None), Outcome::Amended(_))
}

/// The number from which numbers continue by the wall clock.
fn number_at(wall: UtcTime) -> u64 {
    (wall.as_nanos() / Nanos::from_secs(1).get()).saturating_mul(NUMBERS_PER_SECOND)
}

/// A number for a new instance, which no other instance with the same past has used. `next` is the
/// next number of their common state. The time tells apart two instances that begin with it.
pub(super) fn unused_number(next: u64, wall: UtcTime) -> u64 {
    next.max(number_at(wall)).saturating_add(SKIPPED_BY_SUCCESSORS)
}

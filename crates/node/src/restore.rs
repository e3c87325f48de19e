//! What a node restores when it starts: counters, time and sessions from a snapshot, and the
//! operator changes made since. It also continues the numbers of permits and sessions, so that none
//! is used twice.

use std::collections::BTreeSet;

use tollkeeper_cluster::saved_window_offset;
use tollkeeper_disk::{ChangeRecord, DataDirectory, LimitName, RestoreFrom};
use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::billing::totals::SeriesId;
use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::{State, StateContents};
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_platform::logging;
use tollkeeper_policy::{LimitInfo, OperatorChange, OperatorRecords, Policy, SetCounters};
use tollkeeper_service::check_balances;

use super::StartError;
use super::snapshotter::series_ids;

/// A restart skips this many numbers, because permits and sessions that were created after the
/// snapshot may have them. No node creates so many between two snapshots, and there are enough
/// numbers for a million restarts.
const RESTART_SERIAL_SKIP: u64 = 1 << 36;

/// Without a snapshot, numbers continue from the wall clock, at this many for each second.
const SERIALS_PER_SECOND: u64 = 1 << 24;

/// A new instance with the state of another one skips this many numbers: the other one may have
/// used them since, and may even go on. No instance uses so many before an operator notices.
const NEW_INSTANCE_SERIAL_SKIP: u64 = 1 << 40;

/// What was restored besides the state.
#[derive(Default)]
pub(super) struct RestoreOutcome {
    /// Cluster time now: that of the snapshot or of the last change, plus the time since.
    pub(super) time: Timestamp,
    /// When the snapshot was taken.
    pub(super) taken_at: UtcTime,
    /// Number of the last operator change.
    pub(super) last_change: u64,
    /// Changes that set counters or order credits, and that may not be in every snapshot.
    pub(super) counter_changes: Vec<ChangeRecord>,
    /// What operators have recorded.
    pub(super) records: OperatorRecords,
    /// The series of totals in the snapshot.
    pub(super) series: BTreeSet<SeriesId>,
    /// The time in the snapshot.
    snapshot_time: Now,
}

impl RestoreOutcome {
    /// The time from which the clock goes on: cluster time now, and windows as far as they had
    /// come.
    pub(super) fn now(&self) -> Now {
        Now { time: self.time.max(Timestamp::from_nanos(1)), ..self.snapshot_time }
    }
}

/// Restores the state from a data directory, which may be new.
pub(super) fn restore(
    data_directory: &mut DataDirectory,
    source: RestoreFrom,
    policy: &Policy,
    state: &State,
    wall: UtcTime,
) -> Result<RestoreOutcome, StartError> {
    let loaded = load_snapshot(data_directory, source, policy, state, wall)?;
    let (mut contents, mut restore_outcome) =
        loaded.unwrap_or_else(|| (state.empty_contents(), RestoreOutcome::default()));
    for number in [&mut contents.saved.next_permit, &mut contents.saved.sessions_opened] {
        *number = number.saturating_add(RESTART_SERIAL_SKIP).max(serial_at(wall));
    }

    state.restore(contents);
    restore_outcome.series = series_ids(state);
    state.observe_time(restore_outcome.snapshot_time);
    if source == RestoreFrom::Previous {
        state.totals().record_restore(wall);
    }

    state.credits().set_low_thresholds(policy.low_balance_thresholds());
    restore_changes(data_directory, &mut restore_outcome, policy, state, wall)?;
    check_balances(state, policy).map_err(|error| StartError::Refused(error.to_string()))?;

    state.table().advance_to(restore_outcome.now());
    state.table().upgrade_buckets(&policy.buckets(), restore_outcome.now());
    Ok(restore_outcome)
}

/// Returns `None` if there is no snapshot yet.
fn load_snapshot(
    data_directory: &mut DataDirectory,
    source: RestoreFrom,
    policy: &Policy,
    state: &State,
    wall: UtcTime,
) -> Result<Option<(StateContents, RestoreOutcome)>, StartError> {
    let Some(verified) = data_directory.restore(source)? else { return Ok(None) };
    let header = verified.outline().header;
    let snapshot_time = Now {
        time: header.time,
        utc: header.utc,
        window_offset: saved_window_offset(verified.cluster_section()),
    };

    let loaded = verified.load(state, |old: &LimitName| current_id(policy, old));
    let (contents, loaded) =
        loaded.map_err(|damage| data_directory.damage_error(header.number, damage))?;

    let down = downtime(snapshot_time, header.wall, wall);
    let time = header.time.after(down);
    let path = data_directory.snapshot_path(header.number);
    logging::info!(
        file = path,
        counters = loaded.counters,
        of_unknown_limits = loaded.orphaned,
        down_seconds = down.get() as f64 / 1e9,
        "snapshot restored"
    );

    let taken_at = header.utc;
    let last_change = header.applied.index;
    Ok(Some((
        contents,
        RestoreOutcome { time, taken_at, last_change, snapshot_time, ..RestoreOutcome::default() },
    )))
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
    data_directory: &DataDirectory,
    restore_outcome: &mut RestoreOutcome,
    policy: &Policy,
    state: &State,
    wall: UtcTime,
) -> Result<(), StartError> {
    let last_in_snapshot = restore_outcome.last_change;
    let Some(read) = data_directory.read_changes()? else { return Ok(()) };
    if read.torn_bytes() > 0 {
        logging::info!(
            bytes = read.torn_bytes(),
            "ignoring an operator change that was not written completely"
        );
    }

    let last = read.last();
    restore_outcome.last_change = last.number.max(last_in_snapshot);
    // The downtime counts from the later of the snapshot and the last change. Otherwise a step of
    // the wall clock between the two would be taken for downtime.
    if last.time > restore_outcome.snapshot_time.time {
        restore_outcome.time =
            last.time.after(downtime(restore_outcome.snapshot_time, last.wall, wall));
    }

    let mut set = 0;
    let mut refused = 0;
    let seed = Seed::new(data_directory.identity().seed);
    for mut record in read.records() {
        if data_directory.is_format_2() {
            record.change = record.change.with_hashed_identity(&seed);
        }
        match record.change {
            OperatorChange::SetCounters(ref counters) => {
                if record.number > last_in_snapshot {
                    let is_set = reapply_counters(counters, policy, state);
                    set += usize::from(is_set);
                    refused += usize::from(!is_set);
                }
                restore_outcome.counter_changes.push(record);
            }
            OperatorChange::Credits(ref credits) => {
                if record.number > last_in_snapshot {
                    for order in &credits.changes {
                        state.credits().replay(order, credits.at);
                    }
                }
                restore_outcome.counter_changes.push(record);
            }
            change => restore_outcome.records.replay(change),
        }
    }

    if refused > 0 {
        logging::warn!(
            refused,
            "counters that operators had set were not restored: the table is full"
        );
    }
    logging::info!(
        overrides = restore_outcome.records.overrides.count(),
        identities = restore_outcome.records.identities.count(),
        principals = restore_outcome.records.principals.iter().len(),
        set_again = set,
        "operator changes restored"
    );
    Ok(())
}

/// Sets counters again as an operator had set them, as of the original time. Returns false if the
/// table is full.
fn reapply_counters(set: &SetCounters, policy: &Policy, state: &State) -> bool {
    let apply = |charges: &[Charge], id| {
        let command =
            Command::Amend { charges: charges.len() as u16, amend: Amend::Set(set.used), id };
        let operands = Operands { charges, ..Operands::default() };
        state.apply_at(command, operands, set.now, &mut CommandDetails::default())
    };
    // The request is marked as done by itself, because a session that was opened after the snapshot
    // is lost, and its counters must be set all the same.
    apply(&[], set.id);
    let charges: Vec<Charge> =
        set.counters.iter().map(|counter| counter.to_charge(policy)).collect();
    matches!(apply(&charges, None), Outcome::Amended(_))
}

/// The number from which numbers continue by the wall clock.
fn serial_at(wall: UtcTime) -> u64 {
    (wall.as_nanos() / Nanos::from_secs(1).get()).saturating_mul(SERIALS_PER_SECOND)
}

/// A number for a new instance, which no other instance with the same past has used. `next` is the
/// next number of their common state. The time tells apart two instances that begin with it.
pub(super) fn unused_serial(next: u64, wall: UtcTime) -> u64 {
    next.max(serial_at(wall)).saturating_add(NEW_INSTANCE_SERIAL_SKIP)
}

//! Restores a standalone node's state at startup, from its snapshot and its file of operator
//! changes.
//!
//! The policy may have been edited while the node was down, so counters are matched to limits by
//! name. Time advances by the downtime. Permit and session serial numbers skip ahead, so that an id
//! issued after the snapshot never names something new.

use tollkeeper_cluster::saved_window_offset;
use tollkeeper_disk::{ChangeRecord, DataDirectory, LimitName, RestoreFrom};
use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::{State, StateContents};
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};
use tollkeeper_platform::logging;
use tollkeeper_policy::{LimitInfo, OperatorChange, OperatorRecords, Policy, SetCounters};
use tollkeeper_service::check_balances;

use super::StartError;
use super::snapshotter::{SeriesRetentions, series_retentions};

/// How many serial numbers a restart skips, because permits and sessions created after the snapshot
/// may have used them. No node uses this many between two snapshots, and the range suffices for a
/// million restarts.
const RESTART_SERIAL_SKIP: u64 = 1 << 36;

/// Converts wall time to a minimum serial number, so that numbers are not reused even without a
/// snapshot.
const SERIALS_PER_SECOND: u64 = 1 << 24;

/// How many serial numbers a new instance skips when it takes over another instance's state. The
/// old instance may have used further numbers, and may even still be running. It cannot use this
/// many before an operator notices.
const NEW_INSTANCE_SERIAL_SKIP: u64 = 1 << 40;

/// What a restore yields besides the contents of `State`. The default describes a first start.
#[derive(Default)]
pub(super) struct RestoreOutcome {
    /// The cluster time at which to resume: that of the snapshot or the last change, plus the
    /// downtime.
    pub(super) time: Timestamp,
    pub(super) taken_at: UtcTime,
    /// The sequence number of the last operator change.
    pub(super) last_change: u64,
    /// Changes to counters and credits that may be missing from a retained snapshot.
    pub(super) counter_changes: Vec<ChangeRecord>,
    pub(super) records: OperatorRecords,
    /// The series of totals that the snapshot contains.
    pub(super) series: SeriesRetentions,
    snapshot_time: Now,
}

impl RestoreOutcome {
    /// Returns the time from which the clock resumes. Cluster time includes the downtime, and
    /// windows are as in the snapshot.
    pub(super) fn now(&self) -> Now {
        Now { time: self.time.max(Timestamp::from_nanos(1)), ..self.snapshot_time }
    }
}

/// Loads the snapshot into `state`, and replays the operator changes on top of it. The directory
/// may be new.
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
    restore_outcome.series = series_retentions(state);
    state.observe_time(restore_outcome.snapshot_time);
    if source == RestoreFrom::Previous {
        state.apply_billing(BillingCommand::RecordRestore(wall));
    }

    state.apply_billing(BillingCommand::SetLowThresholds(policy.low_balance_thresholds()));
    restore_changes(data_directory, &mut restore_outcome, policy, state, wall)?;
    check_balances(state, policy).map_err(|error| StartError::Refused(error.to_string()))?;

    state.table().advance_to(restore_outcome.now());
    state.table().upgrade_buckets(&policy.buckets(), restore_outcome.now());
    Ok(restore_outcome)
}

/// Returns `None` if the directory has no snapshot.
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

/// Returns the id that `policy` gives to a limit from the snapshot, or `None` if the limit no
/// longer exists.
fn current_id(policy: &Policy, old: &LimitName) -> Option<LimitId> {
    let is_same = |new: &&LimitInfo| {
        (new.kind, &*new.api, &*new.name, &*new.window)
            == (old.kind, &*old.api, &*old.name, &*old.window)
    };
    policy.limits().iter().find(is_same).map(|new| new.id)
}

/// Returns how long the node was down, if it stopped when the system clock read `then`.
///
/// If the clock was set back, no time counts until it has caught up with the calendar in `saved`.
/// Otherwise limits would refill each time the clock was set forward again.
fn downtime(saved: Now, then: UtcTime, wall: UtcTime) -> Nanos {
    wall - Now { utc: then, ..saved }.calendar()
}

/// Replays the file of operator changes. Changes to counters and credits are applied only if they
/// are newer than the snapshot.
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
    // Count the downtime from the later of the snapshot and the last change. Otherwise a step of
    // the system clock between the two would be mistaken for downtime.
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
                        state.credits_mut().replay(order, credits.at);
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

/// Replays an operator's change to counters, as of its original time. Returns `false` if the table
/// is full.
fn reapply_counters(set: &SetCounters, policy: &Policy, state: &State) -> bool {
    let apply = |charges: &[Charge], id| {
        let command =
            Command::Amend { charges: charges.len() as u16, amend: Amend::Set(set.used), id };
        let operands = Operands { charges, ..Operands::default() };
        state.apply_at(command, operands, set.now, &mut CommandDetails::default())
    };
    // Record the idempotency key separately. If its session was opened after the snapshot, the
    // session is lost, but the counters must still be set.
    apply(&[], set.id);
    let charges: Vec<Charge> =
        set.counters.iter().map(|counter| counter.to_charge(policy)).collect();
    matches!(apply(&charges, None), Outcome::Amended(_))
}

/// Returns the minimum serial number at this wall time.
fn serial_at(wall: UtcTime) -> u64 {
    (wall.as_nanos() / Nanos::from_secs(1).get()).saturating_mul(SERIALS_PER_SECOND)
}

/// Returns a serial number for a new instance that no other instance with the same history has
/// used.
///
/// `next` is the next number in their common state. The wall time separates two instances that both
/// start from that state.
pub(super) fn unused_serial(next: u64, wall: UtcTime) -> u64 {
    next.max(serial_at(wall)).saturating_add(NEW_INSTANCE_SERIAL_SKIP)
}

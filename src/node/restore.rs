//! What a node restores when it starts: counters, time and sessions from a snapshot, and the
//! operator changes made since. It also continues the numbers of permits and sessions, so that none
//! is used twice.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use crate::disk::{ChangeRecord, DataDirectory, Directory, DiskError, LimitName, Restore};
use crate::engine::charge::{Amend, Charge};
use crate::engine::kinds::NARROW_HORIZON;
use crate::engine::reservation::Reservation;
use crate::engine::session::{RequestId, SavedSession};
use crate::engine::table::{Stamp, Table};
use crate::engine::time::{Nanos, Timestamp, UtcTime};
use crate::policy::{LimitInfo, OperatorChange, OperatorRecords, Policy, SetCounters};
use crate::service::Service;

use super::StartError;

const YEAR: u64 = 365 * 86_400 * 1_000_000_000;

/// A restart skips this many numbers, because permits and sessions that were created after the
/// snapshot may have them. No node creates so many between two snapshots, and there are enough
/// numbers for a million restarts.
const SKIPPED_NUMBERS: u64 = 1 << 36;

/// Without a snapshot, numbers continue from the wall clock, at this many for each second.
const NUMBERS_PER_SECOND: u64 = 1 << 24;

/// A new instance with the state of another one skips this many numbers: the other one may have used
/// them since, and may even go on. No instance uses so many before an operator notices.
const SKIPPED_BY_SUCCESSORS: u64 = 1 << 40;

/// What was restored from a snapshot.
pub(super) struct RestoredSnapshot {
    /// Cluster time now: that of the snapshot, plus the time since.
    pub(super) time: Timestamp,
    next_permit: u64,
    sessions_opened: u64,
    sessions: Vec<SavedSession>,
    reservations: Vec<Arc<Reservation>>,
    utc: UtcTime,
    /// Number of the last operator change that the snapshot contains.
    last_change: u64,
}

/// What was restored from the file of operator changes.
#[derive(Default)]
pub(super) struct RestoredChanges {
    /// Cluster time now: that of the last change, plus the time since.
    pub(super) time: Timestamp,
    /// Number of the last change.
    pub(super) last: u64,
    /// Changes that set counters, and that may not be in every snapshot.
    pub(super) sets: Vec<ChangeRecord>,
    records: OperatorRecords,
    /// Requests with an id that were done after the snapshot.
    done: Vec<RequestId>,
    /// Counters that were set after the snapshot.
    set_again: Vec<Charge>,
}

/// Loads a snapshot into an empty table. Returns `None` if there is no snapshot yet.
pub(super) fn restore_snapshot(
    home: &mut DataDirectory<Directory>,
    which: Restore,
    policy: &Policy,
    table: &mut Table,
    wall: UtcTime,
) -> Result<Option<RestoredSnapshot>, StartError> {
    let Some(verified) = home.restore(which)? else { return Ok(None) };
    let header = verified.outline().header;
    let id_of = |old: &LimitName| {
        let is_same = |new: &&LimitInfo| {
            (new.kind, &*new.api, &*new.name, &*new.window)
                == (old.kind, &*old.api, &*old.name, &*old.window)
        };
        policy.limits().iter().find(is_same).map(|new| new.id)
    };
    let damaged = |damage| -> DiskError { home.damaged(header.number, damage) };
    let loaded = verified.load(table, id_of).map_err(damaged)?;
    let reservations = verified.reservations(id_of).map_err(damaged)?;
    let down = wall - header.wall;
    let time = time_after(header.time, header.wall, wall);
    let path = home.path_of(header.number);
    if time.as_nanos() >= NARROW_HORIZON {
        let found = time.as_nanos() / YEAR;
        return Err(StartError::TooOld { path, found });
    }
    if time.as_nanos() >= NARROW_HORIZON - YEAR {
        let days = (NARROW_HORIZON - time.as_nanos()) / (YEAR / 365);
        tracing::warn!(
            days,
            "in this many days the counters in the data directory will be seven years old, and all \
             checks will be refused: before that, point --data at an empty directory"
        );
    }
    tracing::info!(
        file = path,
        counters = loaded.counters,
        of_unknown_limits = loaded.of_unknown_limits,
        down_seconds = down.get() as f64 / 1e9,
        "snapshot restored"
    );
    Ok(Some(RestoredSnapshot {
        time,
        next_permit: header.next_permit,
        sessions_opened: header.sessions_opened,
        sessions: verified.sessions(),
        reservations,
        utc: header.utc,
        last_change: header.applied.0,
    }))
}

/// Cluster time now. It was `time` when the system's wall clock showed `then`.
fn time_after(time: Timestamp, then: UtcTime, wall: UtcTime) -> Timestamp {
    // If the wall clock was set back while the node was down, no time has passed.
    time.after(wall - then)
}

/// Reads the file of operator changes. Counters that were set after the snapshot are set again at
/// once. [`RestoredChanges::apply`] puts the other changes in force.
pub(super) fn restore_changes(
    home: &DataDirectory<Directory>,
    restored: Option<&RestoredSnapshot>,
    policy: &Policy,
    table: &Table,
    wall: UtcTime,
) -> Result<RestoredChanges, StartError> {
    let after = restored.map_or(0, |restored| restored.last_change);
    let mut changed = RestoredChanges { last: after, ..RestoredChanges::default() };
    let Some(read) = home.read_changes()? else { return Ok(changed) };
    if read.torn() > 0 {
        tracing::info!(
            bytes = read.torn(),
            "ignoring an operator change that was not written completely"
        );
    }
    let last = read.last();
    changed.last = last.number.max(after);
    changed.time = time_after(last.time, last.wall, wall);
    let (mut set, mut refused) = (0, 0);
    for record in read.records() {
        match record.change {
            OperatorChange::SetCounters(ref counters) => {
                if record.number > after {
                    let is_set = set_again(counters, policy, table);
                    set += usize::from(is_set);
                    refused += usize::from(!is_set);
                    changed.done.extend(counters.id);
                    changed.set_again.extend(counters.counters.iter().map(|of| of.charge(policy)));
                }
                changed.sets.push(record);
            }
            change => changed.records.replay(change),
        }
    }
    if refused > 0 {
        tracing::warn!(
            refused,
            "counters that operators had set were not restored: the table is full"
        );
    }
    tracing::info!(
        overrides = changed.records.overrides.len(),
        identities = changed.records.identities.count(),
        principals = changed.records.principals.iter().len(),
        set_again = set,
        "operator changes restored"
    );
    Ok(changed)
}

/// Sets counters again as an operator had set them, as of the original time. Returns false if the
/// table is full.
fn set_again(set: &SetCounters, policy: &Policy, table: &Table) -> bool {
    let charges: Vec<Charge> = set.counters.iter().map(|counter| counter.charge(policy)).collect();
    let mut stamp = Stamp::at(set.now);
    let amended = table.pin().amend(&charges, Amend::Set(set.used), &mut stamp, &mut Vec::new());
    amended.is_ok()
}

impl RestoredChanges {
    /// Puts the records in force, and marks requests as done.
    pub(super) fn apply(&mut self, service: &Service) {
        service.restore_operator_state(std::mem::take(&mut self.records));
        service.lock_reservations().note_set(&std::mem::take(&mut self.set_again));
        let mut sessions = service.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let now = service.clock.now().time;
        for id in self.done.drain(..) {
            // Sessions that were opened after the snapshot are lost, and their requests with them.
            if sessions.find(id, now) == Ok(None) {
                sessions.mark_done(id, None);
            }
        }
    }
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

/// Continues the numbers of permits and sessions after all that were ever used, and restores
/// sessions and reservations.
pub(super) fn continue_numbers(
    service: &Service,
    mut restored: Option<RestoredSnapshot>,
    wall: UtcTime,
) {
    if let Some(restored) = &mut restored {
        service.lock_reservations().restore(std::mem::take(&mut restored.reservations));
    }
    let by_time = number_at(wall);
    let after = |number: u64| number.saturating_add(SKIPPED_NUMBERS).max(by_time);
    let (next_permit, opened, sessions, taken_at) = match restored {
        Some(restored) => (
            after(restored.next_permit),
            after(restored.sessions_opened),
            restored.sessions,
            restored.utc.as_nanos(),
        ),
        None => (by_time.max(1), by_time, Vec::new(), 0),
    };
    service.table.load().number_permits_from(next_permit);
    service.sessions.lock().unwrap_or_else(PoisonError::into_inner).restore(opened, sessions);
    service.cells.snapshots.taken_at.store(taken_at, Ordering::Relaxed);
}

//! Fuzz targets for snapshots and the change file.
//!
//! Loading arbitrary bytes must yield either an error or state that can be used without a panic.
//! Random input almost never has valid checksums, so the targets usually repair them first.

use tollkeeper_engine::batch::{Command, CommandDetails, Operands};
use tollkeeper_engine::billing::BillingCommand;
use tollkeeper_engine::billing::credits::{Balance, CreditChange, NewGrant};
use tollkeeper_engine::billing::totals::{
    RetainedLimit, SavedTotals, from_epoch_secs, to_epoch_secs,
};
use tollkeeper_engine::charge::{Amend, Charge, LimitId};
use tollkeeper_engine::key::{Key, Seed};
use tollkeeper_engine::reservation::{Reservation, ReservationId, Step};
use tollkeeper_engine::session::{RequestId, SavedSession};
use tollkeeper_engine::state::{State, StateContents};
use tollkeeper_engine::table::{DecisionClock, SweepCursor, Table};
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_policy::{CreditChanges, EXAMPLES, OperatorChange, OverrideIndex, Policy};

use crc32c::{crc32c, crc32c_append};

use super::change_codec::{decode_change, encode_change};
use super::change_file::VerifiedChanges;
use super::encoding::u32_at;
use super::layout::{HEADER_BYTES, SECTION_HEADER_BYTES, SectionKind};
use super::snapshot::VerifiedSnapshot;

const SEED: Seed = Seed::new([3; 16]);

/// How many sessions, reservations and balances are exercised after a load.
const USED_RECORDS_MAX: usize = 4;

/// Long enough for expired and exhausted grants to be dropped.
const GRANT_RETENTION_SECS: u64 = 801 * 86_400;

fn time(secs: u64) -> Now {
    let utc = UtcTime::from_nanos((1_714_752_900 + secs) * SECOND);
    Now::new(Timestamp::from_nanos(secs * SECOND), utc)
}

pub(super) fn put(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Loads a snapshot and exercises the resulting state.
///
/// The input is a flags byte followed by the file. Flag 1 disables all repairs, flag 2 keeps the
/// input's section numbers and counts, and flag 8 recomputes the section lengths.
pub(crate) fn snapshot(input: &[u8]) {
    let Some(verified) = verify_snapshot(input) else { return };
    let Some((state, contents)) = load_snapshot(&verified) else { return };
    let saved = &contents.saved;
    let sessions: Vec<_> = saved.sessions.iter().take(USED_RECORDS_MAX).cloned().collect();
    let reservations = saved.reservations.clone();
    let credits = saved.credits.clone();
    let totals = saved.totals.clone();
    state.restore(contents);

    let now = time(7);
    exercise_totals(&state, &totals, now);
    exercise_sessions(&state, &sessions, now);
    for (index, reservation) in reservations.iter().take(USED_RECORDS_MAX).enumerate() {
        exercise_reservation(&state, &reservation, index, now);
    }
    for (key, balance) in credits.iter().take(USED_RECORDS_MAX) {
        state.statement(balance.series, key, now);
        for change in follow_up_credit_changes(key, balance) {
            let _ = state.credits_mut().apply(&change, to_epoch_secs(now.calendar()));
        }
    }

    state.expire(&mut DecisionClock::at(now));
    state.hash(now);
    state.sweep(&mut SweepCursor::default(), || now);
    state.capture(|| ());
    for later in [time(86_400), time(GRANT_RETENTION_SECS)] {
        state.expire(&mut DecisionClock::at(later));
    }
}

fn verify_snapshot(input: &[u8]) -> Option<VerifiedSnapshot> {
    let (&flags, file) = input.split_first()?;
    let mut bytes = file.to_vec();
    if flags & 1 == 0 && bytes.len() >= HEADER_BYTES {
        if flags & 8 != 0 {
            fix_lengths(&mut bytes);
        }
        fix_snapshot(&mut bytes, flags & 2 == 0);
    }
    VerifiedSnapshot::verify(bytes.into()).ok()
}

fn load_snapshot(verified: &VerifiedSnapshot) -> Option<(State, StateContents)> {
    let _ = verified.limits();
    if verified.outline().counts.counters() > 100_000 {
        return None;
    }
    let state = State::new(10_000, &SEED);
    let (contents, _) =
        verified.load(&state, |limit| Some(limit.id).filter(|id| id.0 < 100)).ok()?;
    Some((state, contents))
}

/// Assigns the series to limits 1, 2 and so on, as a policy would. Then reads the totals, and
/// removes all cluster members but one.
fn exercise_totals(state: &State, totals: &SavedTotals, now: Now) {
    let second = to_epoch_secs(now.calendar());
    let kept = (1..100).zip(&totals.series).map(|(limit, (id, series))| RetainedLimit {
        limit: LimitId(limit),
        id: *id,
        series: series.clone(),
        charged_since: None,
    });
    state.apply_billing(BillingCommand::SetRetainedLimits(kept.collect(), second));

    let finality = state.finality(now);
    for (key, customer) in totals.customers() {
        let Some(series) = totals.series.get(&customer.series) else { continue };
        for total in &customer.totals {
            customer.gaps(total.window, series);
            finality.is_final(series, key, total.window);
        }
    }
    state.apply_billing(BillingCommand::SyncMembers {
        members: &[1],
        proposers: &[],
        before: second,
        now,
    });
}

fn exercise_sessions(state: &State, sessions: &[SavedSession], now: Now) {
    let apply =
        |command| state.apply_at(command, Operands::default(), now, &mut CommandDetails::default());
    for session in sessions {
        for sequence in [1, session.highest, session.highest.saturating_add(1), u64::MAX] {
            let id = Some(RequestId::Numbered { session: session.id, sequence });
            apply(Command::Check { charges: 0, id });
        }
    }
    apply(Command::OpenSession { owner: 7 });
}

/// Charges and refunds a reservation's limits. Then, depending on `index`, settles, cancels or
/// extends the reservation, or leaves it to expire.
fn exercise_reservation(state: &State, reservation: &Reservation, index: usize, now: Now) {
    let apply =
        |command, operands| state.apply_at(command, operands, now, &mut CommandDetails::default());
    let charges: Vec<Charge> =
        reservation.charges().map(|charge| Charge { cost: 3, ..*charge }).collect();
    let count = charges.len() as u16;
    let operands = Operands { charges: &charges, ..Operands::default() };
    apply(Command::Check { charges: count, id: None }, operands);
    for amend in [Amend::AddCost, Amend::Subtract(5)] {
        apply(Command::Amend { charges: count, amend, id: None }, operands);
    }

    // An encoded reservation starts with its id.
    let mut bytes = Vec::new();
    reservation.write(&mut bytes);
    let id = ReservationId(*bytes.first_chunk().expect("a reservation has an id"));
    let step = match index {
        0 => Step::Settle { id, amounts: Vec::new() },
        1 => Step::Cancel(id),
        2 => Step::Prolong { id, totals: Vec::new(), lease: None },
        _ => return,
    };
    let operands = Operands { step: Some(&step), ..Operands::default() };
    apply(Command::Reservation { charges: 0, id: None }, operands);
}

/// Returns changes that add a grant to `balance` and partially revoke its oldest grant.
fn follow_up_credit_changes(key: Key, balance: &Balance) -> Vec<CreditChange> {
    let series = balance.series;
    let mut credit_changes = vec![CreditChange::Grant(NewGrant {
        series,
        key,
        name: Box::default(),
        id: "follow-up".into(),
        amount: 10,
        used: 0,
        debt: 1,
        expires_at: None,
        reason: Box::default(),
    })];
    if let Some(grant) = balance.grants().first() {
        credit_changes.push(CreditChange::RevokePart { series, id: grant.id.clone(), refunded: 2 });
    }
    credit_changes
}

/// Ends each section at the next section magic, so that the fuzzer can insert and remove bytes.
fn fix_lengths(bytes: &mut [u8]) {
    let mut at = HEADER_BYTES;
    while let Some(rest) = bytes.get(at + SECTION_HEADER_BYTES..) {
        let length = rest.windows(4).position(|magic| magic == b"SECT").unwrap_or(rest.len());
        put(bytes, at + 16, length as u32);
        at += SECTION_HEADER_BYTES + length;
    }
}

/// Repairs the checksums and, if `with_counts` is set, the section numbers and record counts.
fn fix_snapshot(bytes: &mut [u8], with_counts: bool) {
    let mut chain = crc32c(&bytes[..HEADER_BYTES - 4]);
    put(bytes, HEADER_BYTES - 4, chain);
    let (mut at, mut number, mut totals) = (HEADER_BYTES, 0, [0_u64; 8]);
    while at + SECTION_HEADER_BYTES <= bytes.len() {
        let payload = at + SECTION_HEADER_BYTES;
        let length = u32_at(bytes, at + 16) as usize;
        if with_counts {
            put(bytes, at + 8, number);
            put(bytes, at + 20, 0);
        }
        let end = payload + length;
        if end <= bytes.len() {
            let kind = u16::from_le_bytes([bytes[at + 4], bytes[at + 5]]);
            let records = u64::from(u32_at(bytes, at + 12));
            if let 3..=7 = kind {
                totals[usize::from(kind) - 3] += records;
            }
            totals[5] += if bytes[at + 6] == 0 { 0 } else { records };
            totals[6] += 1;
            if with_counts && kind == SectionKind::End as u16 && length == 64 {
                totals[7] = end as u64;
                let words = totals.iter().flat_map(|total| total.to_le_bytes());
                bytes[payload..end].iter_mut().zip(words).for_each(|(byte, word)| *byte = word);
            }
            let checksum = crc32c(&bytes[payload..end]);
            put(bytes, at + 24, checksum);
        }
        chain = crc32c_append(chain, &bytes[at..at + 28]);
        put(bytes, at + 28, chain);
        (at, number) = (end, number + 1);
    }
}

/// Decodes operator changes, checks that they round-trip, and applies them.
///
/// The input is a flags byte followed by the file. Flag 1 disables all repairs, and flag 4 keeps
/// each record's magic and offset. If flags 1 and 2 are both set, a single change follows instead
/// of a file.
pub(crate) fn changes(input: &[u8]) {
    let mut credits = Vec::new();
    for change in decode_changes(input) {
        assert_eq!(decode_change(&encode_change(&change)).as_ref(), Ok(&change));
        match change {
            OperatorChange::Credits(orders) => credits.push(orders),
            change => apply(&change),
        }
    }
    if !credits.is_empty() {
        apply_credit_changes(&credits);
    }
}

/// Returns the changes in a fuzz input, or none if the input is invalid.
fn decode_changes(input: &[u8]) -> Vec<OperatorChange> {
    let Some((&flags, rest)) = input.split_first() else { return Vec::new() };
    if flags & 3 == 3 {
        return decode_change(rest).into_iter().collect();
    }
    let mut bytes = rest.to_vec();
    if flags & 1 == 0 && bytes.len() >= 40 {
        fix_changes(&mut bytes, flags & 4 == 0);
    }
    let instance = core::array::from_fn(|at| bytes.get(16 + at).copied().unwrap_or_default());
    let Ok(read) = VerifiedChanges::verify(bytes.into(), instance) else { return Vec::new() };
    read.last();
    read.torn_bytes();
    read.records().map(|record| record.change).collect()
}

/// Applies credit changes with validation, as from a log entry, and without, as from the change
/// file. Either way, the resulting balances must survive a snapshot.
fn apply_credit_changes(changes: &[CreditChanges]) {
    for is_replay in [false, true] {
        let state = State::new(100, &SEED);
        let mut now = time(0);
        for CreditChanges { at, changes: credit_changes } in changes {
            now = Now::new(now.time, from_epoch_secs(*at));
            for change in credit_changes {
                if is_replay {
                    state.credits_mut().replay(change, *at);
                } else {
                    let _ = state.credits_mut().apply(change, *at);
                }
            }
            state.expire(&mut DecisionClock::at(now));
        }

        let balances = state.credits().balances();
        for (key, balance) in balances.iter() {
            state.statement(balance.series, key, now);
            let mut bytes = Vec::new();
            balance.encode(key, &mut bytes);
            assert!(Balance::decode(&mut &bytes[..]).is_some(), "cannot be loaded: {balance:?}");
        }
    }
}

/// Repairs the checksums and, if `with_offsets` is set, each record's magic and offset.
fn fix_changes(bytes: &mut [u8], with_offsets: bool) {
    let file = crc32c(&bytes[..36]);
    put(bytes, 36, file);
    let (mut at, mut chain) = (40, file);
    while at + 64 <= bytes.len() {
        if with_offsets {
            bytes[at..at + 4].copy_from_slice(b"CHNG");
            bytes[at + 40..at + 48].copy_from_slice(&(at as u64).to_le_bytes());
        }
        let end = at + 64 + u32_at(bytes, at + 8) as usize;
        if let Some(payload) = bytes.get(at + 64..end) {
            let checksum = crc32c(payload);
            put(bytes, at + 12, checksum);
        }
        let header_checksum = crc32c_append(file, &bytes[at..at + 56]);
        put(bytes, at + 56, header_checksum);
        chain = crc32c_append(chain, &bytes[at..at + 60]);
        put(bytes, at + 60, chain);
        at = end;
    }
}

/// Applies a change as a node does at startup.
fn apply(change: &OperatorChange) {
    thread_local!(static POLICY: Policy = Policy::compile(&EXAMPLES, &SEED).expect("the examples"));
    POLICY.with(|policy| match change {
        OperatorChange::SetOverride(record) => drop(OverrideIndex::default().set(record, policy)),
        OperatorChange::Batch(changes) => changes.iter().for_each(apply),
        OperatorChange::SetCounters(set) => {
            let (table, mut readings) = (Table::new(100, &SEED), Vec::new());
            for counter in &set.counters {
                let charge = [counter.to_charge(policy)];
                let (mut then, mut later) =
                    (DecisionClock::new(|| set.now), DecisionClock::new(|| time(90 * 86_400)));
                let _ = table.pin().amend(&charge, Amend::Set(set.used), &mut then, &mut readings);
                let _ = table.pin().check(&charge, &mut later, &mut readings);
            }
        }
        _ => {}
    });
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tollkeeper_engine::fuzzing::{corpus, missing_credit_change_tags};

    use super::*;
    use crate::DecodeChangeError;

    #[test]
    fn the_corpus_loads_every_section_kind() {
        let mut missing = BTreeSet::from(SectionKind::ALL);
        // Every valid snapshot has this section, and the outline omits it.
        missing.remove(&SectionKind::End);
        for (_, input) in corpus("snapshot") {
            let Some(verified) = verify_snapshot(&input) else { continue };
            if load_snapshot(&verified).is_some() {
                for section in
                    verified.outline().sections.iter().filter(|candidate| candidate.records > 0)
                {
                    missing.remove(&section.kind);
                }
            }
        }
        assert!(missing.is_empty(), "fuzz/corpus/snapshot needs seeds for {missing:?}");
    }

    #[test]
    fn the_corpus_has_every_change_and_order_in_a_file() {
        let is_known =
            |kind: &u16| decode_change(&kind.to_le_bytes()) != Err(DecodeChangeError::UnknownKind);
        let mut missing: BTreeSet<u16> = (0..=u16::MAX).filter(is_known).collect();
        let mut credit_changes = Vec::new();
        let inputs = corpus("changes").into_iter().map(|(_, input)| input);
        let files = inputs.filter(|input| input.first().is_some_and(|flags| flags & 3 != 3));
        for change in files.flat_map(|file| decode_changes(&file)) {
            missing.remove(&u16::from_le_bytes(*encode_change(&change).first_chunk().unwrap()));
            if let OperatorChange::Credits(credits) = change {
                credit_changes.extend(credits.changes);
            }
        }
        assert!(missing.is_empty(), "fuzz/corpus/changes needs seeds for the kinds {missing:?}");
        let missing = missing_credit_change_tags(&credit_changes);
        assert!(missing.is_empty(), "fuzz/corpus/changes needs seeds for the orders {missing:?}");
    }
}

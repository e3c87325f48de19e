//! Reads the files of a data directory from arbitrary bytes. The code must return an error or data
//! that can be used. Most inputs get correct checksums first, so that the fuzzer also tests the
//! code after the checksums.

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::group::{Command, Details, Operands};
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::state::State;
use tollkeeper_engine::table::{Stamp, SweepCursor, Table};
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_policy::{EXAMPLES, OperatorChange, OverrideIndex, Policy};

use crc32c::{crc32c, crc32c_append};

use super::change_codec::{decode_change, encode_change};
use super::change_file::VerifiedChanges;
use super::encoding::u32_at;
use super::layout::{HEADER_BYTES, SECTION_HEADER_BYTES, SectionKind};
use super::snapshot::VerifiedSnapshot;

const SEED: Seed = Seed::new([3; 16]);

fn time(secs: u64) -> Now {
    let utc = UtcTime::from_nanos((1_714_752_900 + secs) * SECOND);
    Now::new(Timestamp::from_nanos(secs * SECOND), utc)
}

pub(super) fn put(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Loads a snapshot into a table, and uses the table and the sessions.
///
/// The input is a byte of flags, and then the file. Flag 1 keeps the checksums of the input. Flag 2
/// keeps its section numbers and totals.
pub(crate) fn snapshot(input: &[u8]) {
    let Some((&flags, file)) = input.split_first() else { return };
    let mut bytes = file.to_vec();
    if flags & 1 == 0 && bytes.len() >= HEADER_BYTES {
        correct_snapshot(&mut bytes, flags & 2 == 0);
    }
    let Ok(verified) = VerifiedSnapshot::verify(bytes.into()) else { return };
    let _ = verified.limits();
    if verified.outline().totals.counters() > 100_000 {
        return;
    }
    let (state, now) = (State::new(10_000, &SEED), time(7));
    let loaded = verified.load(&state, |limit| Some(limit.id).filter(|id| id.0 < 100));
    let Ok((contents, _)) = loaded else { return };
    let sessions: Vec<_> = contents.saved.sessions.iter().take(4).cloned().collect();
    state.restore(contents);
    let apply =
        |command| state.apply_at(command, Operands::default(), now, &mut Details::default());
    for session in sessions {
        for sequence in [1, session.highest, session.highest.saturating_add(1), u64::MAX] {
            let id = Some(RequestId::Numbered { session: session.name, sequence });
            apply(Command::Check { charges: 0, id });
        }
    }
    apply(Command::Open { owner: 7 });
    state.expire(&mut Stamp::at(now));
    state.hash(now);
    state.sweep(&mut SweepCursor::default(), || now);
    state.capture(|| ());
}

/// Corrects the checksums. If `with_counts`, also corrects the section numbers and the totals.
fn correct_snapshot(bytes: &mut [u8], with_counts: bool) {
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

/// Reads operator changes and applies them. A decoded change must be the same after it is encoded
/// and decoded again.
///
/// The input is a byte of flags, and then the file. Flag 1 keeps the checksums of the input. Flag 4
/// keeps the magic and the offsets of its records. If flags 1 and 2 are both set, a single change
/// follows instead of a file.
pub(crate) fn changes(input: &[u8]) {
    let Some((&flags, rest)) = input.split_first() else { return };
    if flags & 3 == 3 {
        if let Ok(change) = decode_change(rest) {
            assert_eq!(decode_change(&encode_change(&change)).as_ref(), Ok(&change));
            apply(&change);
        }
        return;
    }
    let mut bytes = rest.to_vec();
    if flags & 1 == 0 && bytes.len() >= 40 {
        correct_changes(&mut bytes, flags & 4 == 0);
    }
    let instance = core::array::from_fn(|at| bytes.get(16 + at).copied().unwrap_or_default());
    if let Ok(read) = VerifiedChanges::verify(bytes.clone().into(), instance) {
        read.last();
        read.torn();
        read.records().for_each(|record| apply(&record.change));
    }
}

/// Corrects the checksums. If `with_offsets`, also corrects the magic and the offsets of the
/// records.
fn correct_changes(bytes: &mut [u8], with_offsets: bool) {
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
        let own = crc32c_append(file, &bytes[at..at + 56]);
        put(bytes, at + 56, own);
        chain = crc32c_append(chain, &bytes[at..at + 60]);
        put(bytes, at + 60, chain);
        at = end;
    }
}

/// Applies a change as a node does when it starts.
fn apply(change: &OperatorChange) {
    thread_local!(static POLICY: Policy = Policy::compile(&EXAMPLES, &SEED).expect("the examples"));
    POLICY.with(|policy| match change {
        OperatorChange::SetOverride(record) => drop(OverrideIndex::default().set(record, policy)),
        OperatorChange::Batch(changes) => changes.iter().for_each(apply),
        OperatorChange::SetCounters(set) => {
            let (table, mut readings) = (Table::new(100, &SEED), Vec::new());
            for counter in &set.counters {
                let charge = [counter.charge(policy)];
                let (mut then, mut later) =
                    (Stamp::new(|| set.now), Stamp::new(|| time(90 * 86_400)));
                let _ = table.pin().amend(&charge, Amend::Set(set.used), &mut then, &mut readings);
                let _ = table.pin().check(&charge, &mut later, &mut readings);
            }
        }
        _ => {}
    });
}

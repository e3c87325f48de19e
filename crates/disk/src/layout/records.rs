//! Encodes and decodes the records of counters, limit names, window lengths, sessions and session
//! permits.
//!
//! Each [`CounterState`] has its own record type. A *narrow* counter is one word, a *cell* is four,
//! a *ring* holds the counts of a sliding window, and a *permit entry* is a permit's record in one
//! counter. A counter's *detail* is the generation of a bucket's quota, or the index of a window
//! length (see the engine's `table/snapshot.rs`).

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::kinds::{Ring, SUB_WINDOWS};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::session::{IssuedPermit, SavedSession};
use tollkeeper_engine::table::{Counter, CounterState, InvalidCounter, SavedPermitEntry};
use tollkeeper_engine::time::{Nanos, Timestamp};

use super::{LimitName, NARROW_BYTES, SectionKind};
use CounterError::{RingTruncated, Truncated};

const RING_HEADER_BYTES: usize = 40;
/// The size of a ring whose counts have the smallest width.
pub(super) const RING_BYTES_MIN: usize = RING_HEADER_BYTES + SUB_WINDOWS * size_of::<u16>();

#[derive(Debug, thiserror::Error)]
pub(super) enum CounterError {
    #[error("the kind of a limit is unknown")]
    UnknownLimitKind,
    #[error("a counter is truncated")]
    Truncated,
    #[error("a sliding window is truncated")]
    RingTruncated,
    #[error("the counts of a sliding window must be 2, 4 or 8 bytes wide")]
    RingWidth,
    #[error("the counts of a sliding window add up to more than the maximum")]
    RingOverflow,
    #[error("the section holds no counters")]
    WrongSection,
    /// The record is well formed, but the table rejects its values.
    #[error(transparent)]
    Invalid(InvalidCounter),
}

pub(crate) fn section_kind_for(counter: &Counter<'_>) -> SectionKind {
    match counter.state {
        CounterState::Narrow(_) => SectionKind::Narrow,
        CounterState::Cell(_) => SectionKind::Cells,
        CounterState::Ring(_) => SectionKind::Rings,
        CounterState::PermitEntry(_) => SectionKind::PermitEntries,
    }
}

pub(crate) fn put_counter(out: &mut Vec<u8>, counter: &Counter<'_>) {
    let [high, low] = counter.key.to_words();
    let limit = counter.limit.0.to_le_bytes();
    // Narrow counters and cells split the detail into two fields: `0x0100_0002` is stored as the
    // byte 1 followed by the `u32` 2. A format 3 node ignores the byte, and rejects a `u32` of more
    // than 24 bits.
    let detail_low = counter.detail & 0xff_ffff;
    let detail_high = (counter.detail >> 24) as u8;

    match counter.state {
        CounterState::Narrow(value) => {
            let mut record = [0; NARROW_BYTES];
            record[..8].copy_from_slice(&high.to_le_bytes());
            record[8..16].copy_from_slice(&low.to_le_bytes());
            record[16..24].copy_from_slice(&value.to_le_bytes());
            record[24..26].copy_from_slice(&limit);
            record[26] = counter.kind as u8;
            record[27] = detail_high;
            record[28..].copy_from_slice(&detail_low.to_le_bytes());
            out.extend_from_slice(&record);
        }
        CounterState::Cell(words) => {
            out.write_u64s(&[high, low]);
            out.write_u64s(&words);
            out.extend_from_slice(&limit);
            out.extend_from_slice(&[counter.kind as u8, detail_high]);
            out.write_u32(detail_low);
        }
        CounterState::Ring(ring) => {
            // All counts are stored with the width that the highest one needs.
            let highest = ring.counts.iter().copied().max().unwrap_or_default();
            let width: usize = match highest {
                0..=0xffff => 2,
                0x1_0000..=0xffff_ffff => 4,
                _ => 8,
            };

            out.write_u64s(&[high, low]);
            out.extend_from_slice(&limit);
            out.extend_from_slice(&[counter.kind as u8, width as u8]);
            out.write_u32(counter.detail);
            out.write_u64s(&[ring.newest, ring.sub_ns]);
            for count in ring.counts {
                out.extend_from_slice(&count.to_le_bytes()[..width]);
            }
        }
        CounterState::PermitEntry(permit_entry) => {
            let expires_at = permit_entry.expires_at.as_nanos();
            let lease = permit_entry.lease.get();
            out.write_u64s(&[
                high,
                low,
                permit_entry.serial,
                permit_entry.units,
                expires_at,
                lease,
            ]);
            out.extend_from_slice(&limit);
            out.extend_from_slice(&[permit_entry.number, 0, 0, 0, 0, 0]);
        }
    }
}

/// Appends a limit's record. Returns `false` and appends nothing if a name is too long, which no
/// valid policy allows.
pub(crate) fn put_limit(out: &mut Vec<u8>, limit: &LimitName) -> bool {
    let names = [&limit.api, &limit.name, &limit.window];
    if names.iter().any(|name| name.len() > usize::from(u16::MAX)) {
        return false;
    }

    out.write_u16(limit.id.0);
    out.extend_from_slice(&[limit.kind as u8, 0]);
    for name in names {
        out.write_u16(name.len() as u16);
    }
    for name in names {
        out.extend_from_slice(name.as_bytes());
    }
    true
}

pub(crate) fn put_window(out: &mut Vec<u8>, window: Nanos) {
    out.write_u64(window.get());
}

pub(crate) fn put_session(out: &mut Vec<u8>, session: &SavedSession) {
    out.write_u64s(&[session.id, session.highest, session.used_at.as_nanos()]);
    out.write_u64s(&session.completed);
    out.write_u64(session.owner);
}

/// Appends a record for each of the session's permits, and returns their number.
pub(crate) fn put_session_permits(out: &mut Vec<u8>, session: &SavedSession) -> u32 {
    for (sequence, permit) in &session.permits {
        out.write_u64s(&[session.id, *sequence]);
        out.extend_from_slice(&permit.id.0);
        out.write_u64s(&[permit.expires_at.as_nanos(), permit.references.into()]);
    }
    session.permits.len() as u32
}

/// Reads a counter from a section of `kind`. A sliding window is decoded into `ring`, which the
/// counter borrows.
#[inline]
pub(super) fn read_counter<'r>(
    bytes: &mut &[u8],
    kind: SectionKind,
    ring: &'r mut Ring,
) -> Result<Counter<'r>, CounterError> {
    let (key, state) = match kind {
        SectionKind::Narrow => (bytes.read_key(), bytes.read_u64().map(CounterState::Narrow)),
        SectionKind::Cells => (bytes.read_key(), bytes.read_u64s().map(CounterState::Cell)),
        SectionKind::Rings => return read_ring(bytes, ring),
        SectionKind::PermitEntries => return read_permit_entry(bytes).ok_or(Truncated),
        _ => return Err(CounterError::WrongSection),
    };
    let (key, state) = key.zip(state).ok_or(Truncated)?;
    let limit = LimitId(bytes.read_u16().ok_or(Truncated)?);
    let [kind, detail_high] = bytes.read_array().ok_or(Truncated)?;
    let kind = Kind::from_code(kind).ok_or(CounterError::UnknownLimitKind)?;
    let detail = u32::from(detail_high) << 24 | bytes.read_u32().ok_or(Truncated)?;
    Ok(Counter { key, kind, limit, detail, state })
}

fn read_ring<'r>(bytes: &mut &[u8], ring: &'r mut Ring) -> Result<Counter<'r>, CounterError> {
    let key = bytes.read_key().ok_or(RingTruncated)?;
    let limit = LimitId(bytes.read_u16().ok_or(RingTruncated)?);
    let [kind, width] = bytes.read_array().ok_or(RingTruncated)?;
    let detail = bytes.read_u32().ok_or(RingTruncated)?;
    [ring.newest, ring.sub_ns] = bytes.read_u64s().ok_or(RingTruncated)?;
    ring.total = 0;

    let kind = Kind::from_code(kind).ok_or(CounterError::UnknownLimitKind)?;
    if ![2, 4, 8].contains(&width) {
        return Err(CounterError::RingWidth);
    }
    let mut counts = bytes.read_slice(SUB_WINDOWS * usize::from(width)).ok_or(RingTruncated)?;
    for count in &mut ring.counts {
        let read = match width {
            2 => counts.read_u16().map(u64::from),
            4 => counts.read_u32().map(u64::from),
            _ => counts.read_u64(),
        };
        *count = read.ok_or(RingTruncated)?;
        ring.total = ring.total.checked_add(*count).ok_or(CounterError::RingOverflow)?;
    }
    Ok(Counter { key, kind, limit, detail, state: CounterState::Ring(ring) })
}

fn read_permit_entry(bytes: &mut &[u8]) -> Option<Counter<'static>> {
    let key = bytes.read_key()?;
    let [serial, units] = bytes.read_u64s()?;
    let expires_at = Timestamp::from_nanos(bytes.read_u64()?);
    let lease = Nanos::new(bytes.read_u64()?);
    let limit = LimitId(bytes.read_u16()?);
    let [number, _padding @ ..] = bytes.read_array::<6>()?;
    let entry = SavedPermitEntry { serial, number, units, expires_at, lease };
    let state = CounterState::PermitEntry(entry);
    Some(Counter { key, kind: Kind::Concurrent, limit, detail: u16::MAX.into(), state })
}

pub(crate) fn read_limit(bytes: &mut &[u8]) -> Option<LimitName> {
    let id = LimitId(bytes.read_u16()?);
    let [kind, _padding] = bytes.read_array()?;
    let lengths = [bytes.read_u16()?, bytes.read_u16()?, bytes.read_u16()?];
    let read_text = |length: u16| String::from_utf8(bytes.read_slice(length.into())?.into()).ok();
    let [api, name, window] = lengths.map(read_text);
    Some(LimitName { id, kind: Kind::from_code(kind)?, api: api?, name: name?, window: window? })
}

/// Reads a session without its permits, payers and retroactive charges, which have their own
/// sections.
pub(super) fn read_session(bytes: &mut &[u8]) -> Option<SavedSession> {
    Some(SavedSession {
        id: bytes.read_u64()?,
        highest: bytes.read_u64()?,
        used_at: Timestamp::from_nanos(bytes.read_u64()?),
        completed: bytes.read_u64s()?,
        owner: bytes.read_u64()?,
        permits: Vec::new(),
        payers: Vec::new(),
        retroactive_charged: None,
    })
}

/// Returns the session id and sequence number of a request, and the permit that it received.
pub(super) fn read_session_permit(bytes: &mut &[u8]) -> Option<([u64; 2], IssuedPermit)> {
    let request = bytes.read_u64s()?;
    let id = PermitId(bytes.read_array()?);
    let expires_at = Timestamp::from_nanos(bytes.read_u64()?);
    let references = bytes.read_u32()?;
    let _padding = bytes.read_u32()?;
    Some((request, IssuedPermit { id, expires_at, references }))
}

//! Encodes and decodes the records of counters, limit names, window lengths, sessions and session
//! permits.
//!
//! Each [`CounterState`] has its own record type. A *narrow* counter is one word, a *cell* is four,
//! a *ring* holds the counts of a sliding window, and a *permit entry* is a permit's record in one
//! counter. A counter's *detail* is the generation of a bucket's quota, or the index of a window
//! length (see the engine's `table/snapshot.rs`).

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::kinds::{Ring, SUB_WINDOWS};
use tollkeeper_engine::permit::PermitId;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::session::{IssuedPermit, SavedSession};
use tollkeeper_engine::table::{Counter, CounterState, InvalidCounter, SavedPermitEntry};
use tollkeeper_engine::time::{Nanos, Timestamp};

use crate::encoding::{ByteReader, put_u64s};

use super::{LimitName, NARROW_BYTES, SectionKind};

const RING_HEADER_BYTES: usize = 40;
/// The size of a ring whose counts have the smallest width.
pub(super) const RING_BYTES_MIN: usize = RING_HEADER_BYTES + SUB_WINDOWS * size_of::<u16>();
const LIMIT_HEADER_BYTES: usize = 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum CounterError {
    #[error("the kind of a limit is unknown")]
    UnknownLimitKind,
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
            put_u64s(out, &[high, low]);
            put_u64s(out, &words);
            out.extend_from_slice(&limit);
            out.extend_from_slice(&[counter.kind as u8, detail_high]);
            out.extend_from_slice(&detail_low.to_le_bytes());
        }
        CounterState::Ring(ring) => {
            // All counts are stored with the width that the highest one needs.
            let highest = ring.counts.iter().copied().max().unwrap_or_default();
            let width: usize = match highest {
                0..=0xffff => 2,
                0x1_0000..=0xffff_ffff => 4,
                _ => 8,
            };

            put_u64s(out, &[high, low]);
            out.extend_from_slice(&limit);
            out.extend_from_slice(&[counter.kind as u8, width as u8]);
            out.extend_from_slice(&counter.detail.to_le_bytes());
            put_u64s(out, &[ring.newest, ring.sub_ns]);
            for count in ring.counts {
                out.extend_from_slice(&count.to_le_bytes()[..width]);
            }
        }
        CounterState::PermitEntry(permit_entry) => {
            let expires_at = permit_entry.expires_at.as_nanos();
            let lease = permit_entry.lease.get();
            put_u64s(out, &[high, low, permit_entry.serial, permit_entry.units, expires_at, lease]);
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

    out.extend_from_slice(&limit.id.0.to_le_bytes());
    out.extend_from_slice(&[limit.kind as u8, 0]);
    for name in names {
        out.extend_from_slice(&(name.len() as u16).to_le_bytes());
    }
    for name in names {
        out.extend_from_slice(name.as_bytes());
    }
    true
}

pub(crate) fn put_window(out: &mut Vec<u8>, window: Nanos) {
    put_u64s(out, &[window.get()]);
}

pub(crate) fn put_session(out: &mut Vec<u8>, session: &SavedSession) {
    put_u64s(out, &[session.id, session.highest, session.used_at.as_nanos()]);
    put_u64s(out, &session.completed);
    put_u64s(out, &[session.owner]);
}

/// Appends a record for each of the session's permits, and returns their number.
pub(crate) fn put_session_permits(out: &mut Vec<u8>, session: &SavedSession) -> u32 {
    for (sequence, permit) in &session.permits {
        put_u64s(out, &[session.id, *sequence]);
        out.extend_from_slice(&permit.id.0);
        put_u64s(out, &[permit.expires_at.as_nanos(), permit.references.into()]);
    }
    session.permits.len() as u32
}

impl ByteReader<'_> {
    fn kind(&mut self) -> Result<Kind, CounterError> {
        limit_kind(self.u8()).ok_or(CounterError::UnknownLimitKind)
    }

    /// Joins the two fields into which `put_counter` splits a detail.
    fn detail(&mut self) -> u32 {
        u32::from(self.u8()) << 24 | self.u32()
    }

    pub(super) fn narrow(&mut self) -> Result<Counter<'static>, CounterError> {
        let key = self.key();
        let value = self.u64();
        let limit = LimitId(self.u16());
        let kind = self.kind()?;
        Ok(Counter { key, kind, limit, detail: self.detail(), state: CounterState::Narrow(value) })
    }

    pub(super) fn cell(&mut self) -> Result<Counter<'static>, CounterError> {
        let key = self.key();
        let cell = [self.u64(), self.u64(), self.u64(), self.u64()];
        let limit = LimitId(self.u16());
        let kind = self.kind()?;
        Ok(Counter { key, kind, limit, detail: self.detail(), state: CounterState::Cell(cell) })
    }

    /// Decodes a sliding window into `ring`, which the returned counter borrows.
    pub(super) fn ring<'r>(&mut self, ring: &'r mut Ring) -> Result<Counter<'r>, CounterError> {
        if self.0.len() < RING_HEADER_BYTES {
            return Err(CounterError::RingTruncated);
        }

        let key = self.key();
        let limit = LimitId(self.u16());
        let kind = self.kind()?;
        let width = usize::from(self.u8());
        let detail = self.u32();
        ring.newest = self.u64();
        ring.sub_ns = self.u64();
        ring.total = 0;

        if ![2, 4, 8].contains(&width) {
            return Err(CounterError::RingWidth);
        }
        if self.0.len() < SUB_WINDOWS * width {
            return Err(CounterError::RingTruncated);
        }

        for count in &mut ring.counts {
            *count = match width {
                2 => self.u16().into(),
                4 => self.u32().into(),
                _ => self.u64(),
            };
            let total = ring.total.checked_add(*count);
            ring.total = total.ok_or(CounterError::RingOverflow)?;
        }
        Ok(Counter { key, kind, limit, detail, state: CounterState::Ring(ring) })
    }

    pub(super) fn permit_entry(&mut self) -> Counter<'static> {
        let key = self.key();
        let serial = self.u64();
        let units = self.u64();
        let expires_at = Timestamp::from_nanos(self.u64());
        let lease = Nanos::new(self.u64());
        let limit = LimitId(self.u16());
        let number = self.u8();
        let _padding = self.array::<5>();
        let state = CounterState::PermitEntry(SavedPermitEntry {
            serial,
            number,
            units,
            expires_at,
            lease,
        });
        Counter { key, kind: Kind::Concurrent, limit, detail: u16::MAX.into(), state }
    }

    pub(crate) fn limit(&mut self) -> Option<LimitName> {
        if self.0.len() < LIMIT_HEADER_BYTES {
            return None;
        }
        let id = LimitId(self.u16());
        let kind = limit_kind(self.u8())?;
        let _padding = self.u8();

        let api_bytes = self.u16();
        let name_bytes = self.u16();
        let window_bytes = self.u16();
        let api = self.text(api_bytes)?;
        let name = self.text(name_bytes)?;
        let window = self.text(window_bytes)?;
        Some(LimitName { id, kind, api, name, window })
    }

    fn text(&mut self, length: u16) -> Option<String> {
        let (text, rest) = self.0.split_at_checked(length.into())?;
        self.0 = rest;
        Some(core::str::from_utf8(text).ok()?.to_owned())
    }

    /// Reads a session without its permits, payers and retroactive charges, which have their own
    /// sections.
    pub(super) fn session(&mut self) -> SavedSession {
        let id = self.u64();
        let highest = self.u64();
        let used_at = Timestamp::from_nanos(self.u64());
        let completed = core::array::from_fn(|_| self.u64());
        SavedSession {
            id,
            owner: self.u64(),
            highest,
            used_at,
            completed,
            permits: Vec::new(),
            payers: Vec::new(),
            retroactive_charged: None,
        }
    }

    /// Returns the session id and sequence number of a request, and the permit that it received.
    pub(super) fn session_permit(&mut self) -> ([u64; 2], IssuedPermit) {
        let request = [self.u64(), self.u64()];
        let id = PermitId(self.array());
        let expires_at = Timestamp::from_nanos(self.u64());
        let references = self.u32();
        let _padding = self.u32();
        (request, IssuedPermit { id, expires_at, references })
    }
}

pub(crate) fn limit_kind(number: u8) -> Option<Kind> {
    [
        Kind::Bucket,
        Kind::Sliding,
        Kind::Fixed,
        Kind::Calendar,
        Kind::Concurrent,
        Kind::Level,
        Kind::Cap,
        Kind::Prepaid,
    ]
    .into_iter()
    .find(|kind| *kind as u8 == number)
}

//! The binary encoding of totals in snapshots, and of their events in the log. See
//! `docs/internals/formats/disk.md` and `docs/internals/formats/cluster.md` for the layouts.
//!
//! Fields added in format 6 (*extensions*) and format 7 (*origins*) have separate records, so
//! totals without them are stored and hashed exactly as in release 0.3.0. Decoders advance their
//! input, and return `None` if it is truncated or invalid.

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::fields::{
    NONE, put_key, put_u32s, put_u64s, read_array, read_bool, read_key, read_list,
    read_optional_u32, read_u32, read_u64,
};
use crate::key::Key;
use crate::shares::ShareHolderId;
use crate::time::Timestamp;

use super::customer::{Customer, Total, TotalMetadata, UnitOrigins};
use super::event::{GapScope, TotalsEvent};
use super::gap::{Gap, GapCause, Gaps, Span};
use super::legacy::MARKS_MAX;
use super::series::{Series, SeriesExtensions, SeriesId};
use super::sync_state::{LastResponse, MemberContact, MemberSyncState, ServingState};
use super::unflushed::{SPANS_MAX, UnflushedSpans};
use super::window::Window;
use super::{NAME_BYTES_MAX, PAGES, SavedTotals, page_of};

const TAG_NAME: u8 = 1;
const TAG_MARK: u8 = 2;
const TAG_ERASE: u8 = 3;
const TAG_GAP: u8 = 4;
const TAG_ACCOUNT: u8 = 5;
const TAG_DISCONNECTED: u8 = 6;
const TAG_SYNC_STATE: u8 = 7;
const TAG_LAST_RESPONSE: u8 = 8;
const TAG_DIED: u8 = 9;

/// The bit in a serving state's byte that says that a [`MemberContact`] follows.
const HAS_CONTACT: u8 = 0x80;

impl<'a> TotalsEvent<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Name { key, name_mask, name } => {
                out.push(TAG_NAME);
                put_key(key, out);
                out.extend(name_mask.to_le_bytes());
                put_bytes(name, out);
            }
            Self::Mark(limit, span) => {
                out.push(TAG_MARK);
                out.extend(limit.0.to_le_bytes());
                put_u32s(&[span.from, span.to], out);
            }
            Self::Erase(key) => {
                out.push(TAG_ERASE);
                put_key(key, out);
            }
            Self::Gap(GapScope { limit, total }, gap) => {
                out.push(TAG_GAP);
                out.extend(limit.0.to_le_bytes());
                put_gap(gap, out);
                out.push(total.is_some().into());
                if let Some((key, window)) = total {
                    put_key(key, out);
                    put_u32s(&[window.opens_at, window.ends_at], out);
                }
            }
            Self::Account => out.push(TAG_ACCOUNT),
            Self::SyncState(node, MemberSyncState { since, serving_state, .. }) => {
                out.push(TAG_SYNC_STATE);
                MemberSyncState::new(since, serving_state).encode(node, out);
            }
            Self::LastResponse(node, LastResponse { at, flushed_until }) => {
                out.push(TAG_LAST_RESPONSE);
                out.extend(node.to_le_bytes());
                put_u32s(&[at, flushed_until], out);
            }
            Self::Died(node, at) => {
                out.push(TAG_DIED);
                out.extend(node.to_le_bytes());
                put_u32s(&[at], out);
            }
            Self::Disconnected(node, since) => {
                out.push(TAG_DISCONNECTED);
                out.extend(node.to_le_bytes());
                put_u32s(&[since.unwrap_or(NONE)], out);
            }
        }
    }

    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        Some(match read_array(bytes)? {
            [TAG_NAME] => Self::Name {
                key: read_key(bytes)?,
                name_mask: u16::from_le_bytes(read_array(bytes)?),
                name: read_bytes(bytes)?,
            },
            [TAG_MARK] => {
                Self::Mark(LimitId(u16::from_le_bytes(read_array(bytes)?)), read_span(bytes)?)
            }
            [TAG_ERASE] => Self::Erase(read_key(bytes)?),
            [TAG_GAP] => {
                let limit = LimitId(u16::from_le_bytes(read_array(bytes)?));
                let gap = read_gap(bytes)?;
                let total = if read_bool(bytes)? {
                    Some((read_key(bytes)?, read_window(bytes)?))
                } else {
                    None
                };
                Self::Gap(GapScope { limit, total }, gap)
            }
            [TAG_ACCOUNT] => Self::Account,
            [TAG_SYNC_STATE] => Self::SyncState(read_u64(bytes)?, MemberSyncState::decode(bytes)?),
            [TAG_DISCONNECTED] => Self::Disconnected(read_u64(bytes)?, read_optional_u32(bytes)?),
            [TAG_LAST_RESPONSE] => Self::LastResponse(
                read_u64(bytes)?,
                LastResponse { at: read_u32(bytes)?, flushed_until: read_u32(bytes)? },
            ),
            [TAG_DIED] => Self::Died(read_u64(bytes)?, read_u32(bytes)?),
            _ => return None,
        })
    }
}

impl SavedTotals {
    /// Encodes the time of the last command, the sweep position and the series, without extensions.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        put_u32s(&[self.last_applied_second, self.next_page, self.series.len() as u32], out);
        for (id, series) in &self.series {
            series.encode(*id, out);
        }
    }

    pub fn decode_head(bytes: &mut &[u8]) -> Option<Self> {
        let last_applied_second = read_u32(bytes)?;
        let next_page = read_u32(bytes).filter(|page| (*page as usize) < PAGES)?;
        let series = (0..read_u32(bytes)?).map(|_| Series::decode(bytes));
        Some(Self {
            series: series.collect::<Option<_>>()?,
            next_page,
            last_applied_second,
            ..Self::default()
        })
    }

    /// Returns whether the head has data that format 5 cannot store.
    pub fn has_extensions(&self) -> bool {
        self.is_restored
            || !self.disconnected_since.is_empty()
            || !self.unflushed.is_empty()
            || self.series.values().any(|series| series.record != SeriesExtensions::default())
    }

    /// Returns whether a series has a gap that formats before 7 cannot store.
    pub fn has_gap_of_format_7(&self) -> bool {
        let records = self.series.values().map(|series| &series.record);
        records
            .flat_map(|record| [&record.gaps, &record.refused_unknown, &record.refused])
            .any(Gaps::need_format_7)
    }

    pub fn encode_extensions(&self, out: &mut Vec<u8>) {
        out.push(self.is_restored.into());
        put_u32s(&[self.disconnected_since.len() as u32], out);
        for (node, since) in &self.disconnected_since {
            out.extend(node.to_le_bytes());
            put_u32s(&[*since], out);
        }

        for Series { record, .. } in self.series.values() {
            put_u32s(
                &[record.final_after.unwrap_or(NONE), record.was_closed_through, record.erasures],
                out,
            );
            put_gaps(record.gaps.all(), out);
            put_gaps(record.refused_unknown.all(), out);
            put_gaps(record.refused.all(), out);
            put_u32s(&[record.was_retained_from, record.earlier_meters.len() as u32], out);
            for (until, meter) in &record.earlier_meters {
                put_u32s(&[*until], out);
                put_bytes(meter.as_bytes(), out);
            }
        }

        put_u32s(&[self.unflushed.len() as u32], out);
        for (share_holder, unflushed) in &self.unflushed {
            out.extend(share_holder.0.to_le_bytes());
            unflushed.encode(out);
        }
    }

    /// Decodes the output of [`Self::encode_extensions`]. The head must already be decoded, because
    /// the extensions follow the order of its series.
    pub fn decode_extensions(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.is_restored = read_bool(bytes)?;
        let disconnected = read_list(bytes, |bytes| Some((read_u64(bytes)?, read_u32(bytes)?)))?;
        self.disconnected_since.extend(disconnected);

        for series in self.series.values_mut() {
            series.record = SeriesExtensions {
                final_after: read_optional_u32(bytes)?,
                was_closed_through: read_u32(bytes)?,
                erasures: read_u32(bytes)?,
                gaps: read_gaps(bytes)?,
                refused_unknown: read_gaps(bytes)?,
                refused: read_gaps(bytes)?,
                was_retained_from: read_u32(bytes)?,
                earlier_meters: read_list(bytes, read_meter)?,
            };
        }

        let share_holders = read_list(bytes, |bytes| {
            Some((ShareHolderId(read_u64(bytes)?), UnflushedSpans::decode(bytes)?))
        })?;
        self.unflushed.extend(share_holders);
        Some(())
    }

    pub fn decode_sync_state(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.sync_states.insert(read_u64(bytes)?, MemberSyncState::decode(bytes)?);
        Some(())
    }

    /// Decodes the output of [`Customer::encode_extensions`]. The customer must already be
    /// inserted.
    pub fn decode_customer_extensions(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let key = read_key(bytes)?;
        let customer = self.pages.get_mut(&page_of(key))?.get_mut(&key)?;
        customer.generation = read_u32(bytes)?;
        customer.metadata = read_list(bytes, read_metadata)?.into();
        customer.metadata.is_sorted_by(|earlier, later| earlier.window < later.window).then_some(())
    }

    /// Decodes the output of [`Customer::encode_origins`]. The customer's extensions must already
    /// be decoded.
    pub fn decode_customer_origins(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let key = read_key(bytes)?;
        let customer = self.pages.get_mut(&page_of(key))?.get_mut(&key)?;
        for metadata in &mut customer.metadata {
            metadata.origins = UnitOrigins {
                estimated: read_u64(bytes)?.cast_signed(),
                carried_out: read_u64(bytes)?.cast_signed(),
                traced: read_u64(bytes)?.cast_signed(),
                refunded: read_u64(bytes)?.cast_signed(),
                refunded_next: read_u64(bytes)?.cast_signed(),
            };
        }
        Some(())
    }
}

impl Series {
    pub(super) fn encode(&self, id: SeriesId, out: &mut Vec<u8>) {
        out.extend(id.0.to_le_bytes());
        for text in [&self.api, &self.limit, &self.meter] {
            put_bytes(text.as_bytes(), out);
        }
        put_u32s(&[self.keep, self.ended_at.unwrap_or(NONE), self.marks.len() as u32], out);
        for mark in &self.marks {
            put_u32s(&[mark.from, mark.to], out);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<(SeriesId, Self)> {
        let id = SeriesId(u64::from_le_bytes(read_array(bytes)?));
        let api = read_string(bytes)?;
        let limit = read_string(bytes)?;
        let meter = read_string(bytes)?;
        let keep = read_u32(bytes)?;
        let ended_at = read_optional_u32(bytes)?;
        let marks = read_list(bytes, read_span).filter(|marks| marks.len() <= MARKS_MAX)?;

        let are_apart = marks.is_sorted_by(|earlier, later| earlier.to < later.from);
        are_apart
            .then_some((id, Self { api, limit, meter, keep, ended_at, marks, ..Self::default() }))
    }
}

impl Customer {
    pub fn encode(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        out.extend(self.series.0.to_le_bytes());
        out.extend(self.pending_corrections.to_le_bytes());
        out.extend(self.last_added_at.as_nanos().to_le_bytes());
        put_bytes(&self.name, out);
        put_u32s(&[self.name_mask.map_or(NONE, u32::from), self.totals.len() as u32], out);
        for Total { window, units } in &self.totals {
            put_u32s(&[window.opens_at, window.ends_at], out);
            out.extend_from_slice(&units.to_le_bytes());
        }
    }

    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let key = read_key(bytes)?;
        let series = SeriesId(u64::from_le_bytes(read_array(bytes)?));
        let pending_corrections = i64::from_le_bytes(read_array(bytes)?);
        let last_added_at = Timestamp::from_nanos(u64::from_le_bytes(read_array(bytes)?));
        let name = read_bytes(bytes)?.into();
        let name_mask = read_optional_u32(bytes)?.map(u16::try_from).transpose().ok()?;

        let count = read_u32(bytes)? as usize;
        let mut totals = Vec::with_capacity(count.min(bytes.len() / size_of::<Total>()));
        for _ in 0..count {
            let window = read_window(bytes)?;
            totals.push(Total { window, units: i64::from_le_bytes(read_array(bytes)?) });
        }

        let is_sorted = totals.is_sorted_by(|earlier, later| earlier.window < later.window);
        let customer = Self {
            name_mask,
            name,
            pending_corrections,
            last_added_at,
            totals,
            ..Self::new(series, 0)
        };
        is_sorted.then_some((key, customer))
    }

    /// Returns whether the customer has data that format 5 cannot store.
    pub fn has_extensions(&self) -> bool {
        self.generation > 0 || !self.metadata.is_empty()
    }

    /// Returns whether a total has a gap that formats before 7 cannot store.
    pub fn has_gap_of_format_7(&self) -> bool {
        self.metadata.iter().any(|metadata| metadata.gaps.need_format_7())
    }

    /// Returns whether the customer has [`UnitOrigins`], which require format 7.
    pub fn has_origins(&self) -> bool {
        self.metadata.iter().any(|metadata| metadata.origins != UnitOrigins::default())
    }

    pub fn encode_origins(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        for metadata in &self.metadata {
            let UnitOrigins { estimated, carried_out, traced, refunded, refunded_next } =
                metadata.origins;
            put_u64s(
                &[estimated, carried_out, traced, refunded, refunded_next].map(i64::cast_unsigned),
                out,
            );
        }
    }

    pub fn encode_extensions(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        put_u32s(&[self.generation, self.metadata.len() as u32], out);
        for TotalMetadata { window, carried, gaps, .. } in &self.metadata {
            put_u32s(&[window.opens_at, window.ends_at], out);
            out.extend(carried.to_le_bytes());
            put_gaps(gaps.all(), out);
        }
    }
}

impl MemberSyncState {
    pub fn needs_format_8(&self) -> bool {
        self.contact != MemberContact::default()
    }

    pub fn encode(&self, node: u64, out: &mut Vec<u8>) {
        out.extend(node.to_le_bytes());
        put_u32s(&[self.since], out);
        let flag = if self.needs_format_8() { HAS_CONTACT } else { 0 };
        match self.serving_state {
            ServingState::Serving => out.push(flag),
            ServingState::Leaving => out.push(flag | 1),
            ServingState::Left => out.push(flag | 2),
            ServingState::Stopped(incarnation) => {
                out.push(flag | 3);
                out.extend(incarnation.to_le_bytes());
            }
        }
        if self.needs_format_8() {
            let MemberContact { responded_at, proposed_at, died_at } = self.contact;
            put_u32s(&[responded_at, proposed_at, died_at.unwrap_or(NONE)], out);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let since = read_u32(bytes)?;
        let [kind] = read_array(bytes)?;
        let serving_state = match kind & !HAS_CONTACT {
            0 => ServingState::Serving,
            1 => ServingState::Leaving,
            2 => ServingState::Left,
            3 => ServingState::Stopped(read_u64(bytes)?),
            _ => return None,
        };
        if kind & HAS_CONTACT == 0 {
            return Some(Self::new(since, serving_state));
        }

        let contact = MemberContact {
            responded_at: read_u32(bytes)?,
            proposed_at: read_u32(bytes)?,
            died_at: read_optional_u32(bytes)?,
        };
        Some(Self { since, serving_state, contact }).filter(Self::needs_format_8)
    }
}

impl UnflushedSpans {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.flushed_at.as_nanos().to_le_bytes());
        put_u32s(&[self.spans.len() as u32], out);
        for (began_at, span) in &self.spans {
            out.extend(began_at.as_nanos().to_le_bytes());
            put_u32s(&[span.from, span.to], out);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let flushed_at = read_time(bytes)?;
        let spans = read_list(bytes, |bytes| Some((read_time(bytes)?, read_span(bytes)?)))?;
        (spans.len() <= SPANS_MAX).then_some(Self { flushed_at, spans })
    }
}

fn read_time(bytes: &mut &[u8]) -> Option<Timestamp> {
    read_u64(bytes).map(Timestamp::from_nanos)
}

fn put_gap(Gap { cause, span }: Gap, out: &mut Vec<u8>) {
    out.push(cause as u8);
    put_u32s(&[span.from, span.to], out);
}

/// Writes a list of gaps. A cause that has a legacy form is written as two identical gaps of that
/// form, from which `read_gaps` restores the cause. Release 0.4.0 merges the pair, so a standalone
/// node can still be downgraded.
fn put_gaps(gaps: &[Gap], out: &mut Vec<u8>) {
    let stored = gaps.iter().flat_map(|&gap| match gap.cause.legacy_form() {
        Some(cause) => core::iter::repeat_n(Gap { cause, ..gap }, 2),
        None => core::iter::repeat_n(gap, 1),
    });
    put_u32s(&[stored.clone().count() as u32], out);
    for gap in stored {
        put_gap(gap, out);
    }
}

/// Writes `bytes` with a `u16` length prefix.
pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend((bytes.len() as u16).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn read_window(bytes: &mut &[u8]) -> Option<Window> {
    Some(Window { opens_at: read_u32(bytes)?, ends_at: read_u32(bytes)? })
}

fn read_span(bytes: &mut &[u8]) -> Option<Span> {
    let from = read_u32(bytes)?;
    let to = read_u32(bytes)?;
    (from <= to).then_some(Span { from, to })
}

fn read_gap(bytes: &mut &[u8]) -> Option<Gap> {
    let [number] = read_array(bytes)?;
    let &(cause, _) = GapCause::ALL.get(usize::from(number))?;
    let span = read_span(bytes)?;
    (cause != GapCause::NoLongerKept).then_some(Gap { cause, span })
}

fn read_gaps<const MAX: usize>(bytes: &mut &[u8]) -> Option<Gaps<MAX>> {
    let mut stored = read_list(bytes, read_gap)?.into_iter().peekable();
    let mut gaps = Gaps::default();
    while let Some(gap) = stored.next() {
        let repeated = stored.next_if_eq(&gap);
        let cause = repeated.and_then(|gap| gap.cause.current_form()).unwrap_or(gap.cause);
        gaps.insert(Gap { cause, ..gap });
    }
    Some(gaps)
}

fn read_meter(bytes: &mut &[u8]) -> Option<(u32, String)> {
    Some((read_u32(bytes)?, read_string(bytes)?))
}

fn read_string(bytes: &mut &[u8]) -> Option<String> {
    String::from_utf8(read_bytes(bytes)?.to_vec()).ok()
}

fn read_metadata(bytes: &mut &[u8]) -> Option<TotalMetadata> {
    Some(TotalMetadata {
        window: read_window(bytes)?,
        carried: read_u64(bytes)?.cast_signed(),
        origins: UnitOrigins::default(),
        gaps: read_gaps(bytes)?,
    })
}

pub(crate) fn read_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(u16::from_le_bytes(read_array(bytes)?));
    bytes.split_off(..length).filter(|_| length <= NAME_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_gaps_are_read_as_they_were_written() {
        let causes = GapCause::ALL.map(|(cause, _)| cause);
        let causes = causes.into_iter().filter(|&cause| cause != GapCause::NoLongerKept);
        let gaps = causes.flat_map(|cause| [7, 900].map(|at| Gap { cause, span: Span::at(at) }));
        for one in gaps.clone() {
            for other in gaps.clone() {
                let written = Gaps::<2>::from_iter([one, other]);
                let mut bytes = Vec::new();
                put_gaps(written.all(), &mut bytes);
                assert_eq!(read_gaps(&mut &bytes[..]), Some(written));
            }
        }
    }
}

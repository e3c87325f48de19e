//! The binary encoding of totals in snapshots, and of their events in the log. See
//! `docs/internals/formats/disk.md` and `docs/internals/formats/cluster.md` for the layouts.
//!
//! Fields added in format 6 (*extensions*) and format 7 (*origins*) have separate records, so
//! totals without them are stored and hashed exactly as in release 0.3.0. Decoders advance their
//! input, and return `None` if it is truncated or invalid.

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::codec::{ByteReader, ByteWriter, NONE};
use crate::key::Key;
use crate::shares::ShareHolderId;
use crate::time::Timestamp;

use super::customer::{Customer, Total, TotalMetadata, UnitOrigins};
use super::event::{GapScope, TotalsEvent};
use super::gap::{Gap, GapCause, Gaps, Span};
use super::grace_period::GracePeriod;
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
const TAG_END_GRACE_PERIODS: u8 = 10;

/// The bit in a serving state's byte that says that a [`MemberContact`] follows.
const HAS_CONTACT: u8 = 0x80;

impl<'a> TotalsEvent<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Name { key, name_mask, name } => {
                out.push(TAG_NAME);
                out.write_key(key);
                out.write_u16(name_mask);
                out.write_short_bytes(name);
            }
            Self::Mark(limit, span) => {
                out.push(TAG_MARK);
                out.write_u16(limit.0);
                out.write_u32s(&[span.from, span.to]);
            }
            Self::Erase(key) => {
                out.push(TAG_ERASE);
                out.write_key(key);
            }
            Self::Gap(GapScope { limit, total }, gap) => {
                out.push(TAG_GAP);
                out.write_u16(limit.0);
                put_gap(gap, out);
                out.push(total.is_some().into());
                if let Some((key, window)) = total {
                    out.write_key(key);
                    out.write_u32s(&[window.opens_at, window.ends_at]);
                }
            }
            Self::EndGracePeriods => out.push(TAG_END_GRACE_PERIODS),
            Self::Account => out.push(TAG_ACCOUNT),
            Self::SyncState(node, MemberSyncState { since, serving_state, .. }) => {
                out.push(TAG_SYNC_STATE);
                MemberSyncState::new(since, serving_state).encode(node, out);
            }
            Self::LastResponse(node, LastResponse { at, flushed_until }) => {
                out.push(TAG_LAST_RESPONSE);
                out.write_u64(node);
                out.write_u32s(&[at, flushed_until]);
            }
            Self::Died(node, at) => {
                out.push(TAG_DIED);
                out.write_u64(node);
                out.write_u32(at);
            }
            Self::Disconnected(node, since) => {
                out.push(TAG_DISCONNECTED);
                out.write_u64(node);
                out.write_u32(since.unwrap_or(NONE));
            }
        }
    }

    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        Some(match bytes.read_array()? {
            [TAG_NAME] => Self::Name {
                key: bytes.read_key()?,
                name_mask: bytes.read_u16()?,
                name: read_name(bytes)?,
            },
            [TAG_MARK] => Self::Mark(LimitId(bytes.read_u16()?), read_span(bytes)?),
            [TAG_ERASE] => Self::Erase(bytes.read_key()?),
            [TAG_GAP] => {
                let limit = LimitId(bytes.read_u16()?);
                let gap = read_gap(bytes)?;
                let total = if bytes.read_bool()? {
                    Some((bytes.read_key()?, read_window(bytes)?))
                } else {
                    None
                };
                Self::Gap(GapScope { limit, total }, gap)
            }
            [TAG_END_GRACE_PERIODS] => Self::EndGracePeriods,
            [TAG_ACCOUNT] => Self::Account,
            [TAG_SYNC_STATE] => Self::SyncState(bytes.read_u64()?, MemberSyncState::decode(bytes)?),
            [TAG_DISCONNECTED] => Self::Disconnected(bytes.read_u64()?, bytes.read_optional_u32()?),
            [TAG_LAST_RESPONSE] => Self::LastResponse(
                bytes.read_u64()?,
                LastResponse { at: bytes.read_u32()?, flushed_until: bytes.read_u32()? },
            ),
            [TAG_DIED] => Self::Died(bytes.read_u64()?, bytes.read_u32()?),
            _ => return None,
        })
    }
}

impl SavedTotals {
    /// Encodes the time of the last command, the sweep position and the series, without extensions.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        out.write_u32s(&[self.last_applied_second, self.next_page, self.series.len() as u32]);
        for (id, series) in &self.series {
            series.encode(*id, out);
        }
    }

    pub fn decode_head(bytes: &mut &[u8]) -> Option<Self> {
        let last_applied_second = bytes.read_u32()?;
        let next_page = bytes.read_u32().filter(|page| (*page as usize) < PAGES)?;
        let series = (0..bytes.read_u32()?).map(|_| Series::decode(bytes));
        Some(Self {
            series: series.collect::<Option<_>>()?,
            next_page,
            last_applied_second,
            ..Self::default()
        })
    }

    /// Combines the decoded heads of a snapshot. The last is the real one, and each earlier one is
    /// the output of [`GracePeriod::encode`].
    pub fn from_heads(mut heads: Vec<Self>) -> Self {
        let mut totals = heads.pop().unwrap_or_default();
        for Self { series, last_applied_second: ends_at, .. } in heads {
            for (id, Series { keep, .. }) in series {
                if let Some(series) = totals.series.get_mut(&id) {
                    series.grace_periods.push(GracePeriod { keep, ends_at });
                }
            }
        }
        totals
    }

    /// Returns whether the head has data that format 5 cannot store.
    pub fn has_extensions(&self) -> bool {
        self.is_restored
            || !self.disconnected_since.is_empty()
            || !self.unflushed.is_empty()
            || self.series.values().any(|series| series.record != SeriesExtensions::default())
    }

    pub fn encode_extensions(&self, out: &mut Vec<u8>) {
        out.push(self.is_restored.into());
        out.write_u32(self.disconnected_since.len() as u32);
        for (node, since) in &self.disconnected_since {
            out.write_u64(*node);
            out.write_u32(*since);
        }

        for Series { record, .. } in self.series.values() {
            out.write_u32s(&[
                record.final_after.unwrap_or(NONE),
                record.was_closed_through,
                record.erasures,
            ]);
            put_gaps(record.gaps.all(), out);
            put_gaps(record.refused_unknown.all(), out);
            put_gaps(record.refused.all(), out);
            out.write_u32s(&[record.was_retained_from, record.earlier_meters.len() as u32]);
            for (until, meter) in &record.earlier_meters {
                out.write_u32(*until);
                out.write_short_bytes(meter.as_bytes());
            }
        }

        out.write_u32(self.unflushed.len() as u32);
        for (share_holder, unflushed) in &self.unflushed {
            out.write_u64(share_holder.0);
            unflushed.encode(out);
        }
    }

    /// Decodes the output of [`Self::encode_extensions`]. The head must already be decoded, because
    /// the extensions follow the order of its series.
    pub fn decode_extensions(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.is_restored = bytes.read_bool()?;
        let disconnected = bytes.read_list(|bytes| Some((bytes.read_u64()?, bytes.read_u32()?)))?;
        self.disconnected_since.extend(disconnected);

        for series in self.series.values_mut() {
            series.record = SeriesExtensions {
                final_after: bytes.read_optional_u32()?,
                was_closed_through: bytes.read_u32()?,
                erasures: bytes.read_u32()?,
                gaps: read_gaps(bytes)?,
                refused_unknown: read_gaps(bytes)?,
                refused: read_gaps(bytes)?,
                was_retained_from: bytes.read_u32()?,
                earlier_meters: bytes.read_list(read_meter)?,
            };
        }

        let share_holders = bytes.read_list(|bytes| {
            Some((ShareHolderId(bytes.read_u64()?), UnflushedSpans::decode(bytes)?))
        })?;
        self.unflushed.extend(share_holders);
        Some(())
    }

    pub fn decode_sync_state(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.sync_states.insert(bytes.read_u64()?, MemberSyncState::decode(bytes)?);
        Some(())
    }

    /// Decodes the output of [`Customer::encode_extensions`]. The customer must already be
    /// inserted.
    pub fn decode_customer_extensions(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let key = bytes.read_key()?;
        let customer = self.pages.get_mut(&page_of(key))?.get_mut(&key)?;
        customer.generation = bytes.read_u32()?;
        customer.metadata = bytes.read_list(read_metadata)?.into();
        customer.metadata.is_sorted_by(|earlier, later| earlier.window < later.window).then_some(())
    }

    /// Decodes the output of [`Customer::encode_origins`]. The customer's extensions must already
    /// be decoded.
    pub fn decode_customer_origins(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let key = bytes.read_key()?;
        let customer = self.pages.get_mut(&page_of(key))?.get_mut(&key)?;
        for metadata in &mut customer.metadata {
            metadata.origins = UnitOrigins {
                estimated: bytes.read_i64()?,
                carried_out: bytes.read_i64()?,
                traced: bytes.read_i64()?,
                refunded: bytes.read_i64()?,
                refunded_next: bytes.read_i64()?,
            };
        }
        Some(())
    }
}

impl GracePeriod {
    /// Encodes the period as a head with one series, whose time is the end of the period.
    ///
    /// A grace period must not prevent a downgrade. Older releases reject unknown sections, but
    /// replace a head with the next one, so they drop a period that precedes the real head.
    pub fn encode(self, id: SeriesId, out: &mut Vec<u8>) {
        out.write_u32s(&[self.ends_at, 0, 1]);
        Series { keep: self.keep, ..Series::default() }.encode(id, out);
    }
}

impl Series {
    pub(super) fn encode(&self, id: SeriesId, out: &mut Vec<u8>) {
        out.write_u64(id.0);
        for text in [&self.api, &self.limit, &self.meter] {
            out.write_short_bytes(text.as_bytes());
        }
        out.write_u32s(&[self.keep, self.ended_at.unwrap_or(NONE), self.marks.len() as u32]);
        for mark in &self.marks {
            out.write_u32s(&[mark.from, mark.to]);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<(SeriesId, Self)> {
        let id = SeriesId(bytes.read_u64()?);
        let api = read_string(bytes)?;
        let limit = read_string(bytes)?;
        let meter = read_string(bytes)?;
        let keep = bytes.read_u32()?;
        let ended_at = bytes.read_optional_u32()?;
        let marks = bytes.read_list(read_span).filter(|marks| marks.len() <= MARKS_MAX)?;

        let are_apart = marks.is_sorted_by(|earlier, later| earlier.to < later.from);
        are_apart
            .then_some((id, Self { api, limit, meter, keep, ended_at, marks, ..Self::default() }))
    }
}

impl Customer {
    pub fn encode(&self, key: Key, out: &mut Vec<u8>) {
        out.write_key(key);
        out.write_u64(self.series.0);
        out.write_i64(self.pending_corrections);
        out.write_u64(self.last_added_at.as_nanos());
        out.write_short_bytes(&self.name);
        out.write_u32s(&[self.name_mask.map_or(NONE, u32::from), self.totals.len() as u32]);
        for Total { window, units } in &self.totals {
            out.write_u32s(&[window.opens_at, window.ends_at]);
            out.write_i64(*units);
        }
    }

    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let key = bytes.read_key()?;
        let series = SeriesId(bytes.read_u64()?);
        let pending_corrections = bytes.read_i64()?;
        let last_added_at = Timestamp::from_nanos(bytes.read_u64()?);
        let name = read_name(bytes)?.into();
        let name_mask = bytes.read_optional_u32()?.map(u16::try_from).transpose().ok()?;

        let count = bytes.read_u32()? as usize;
        let mut totals = Vec::with_capacity(count.min(bytes.len() / size_of::<Total>()));
        for _ in 0..count {
            let window = read_window(bytes)?;
            totals.push(Total { window, units: bytes.read_i64()? });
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

    /// Returns whether the customer has [`UnitOrigins`], which require format 7.
    pub fn has_origins(&self) -> bool {
        self.metadata.iter().any(|metadata| metadata.origins != UnitOrigins::default())
    }

    pub fn encode_origins(&self, key: Key, out: &mut Vec<u8>) {
        out.write_key(key);
        for metadata in &self.metadata {
            let UnitOrigins { estimated, carried_out, traced, refunded, refunded_next } =
                metadata.origins;
            out.write_u64s(
                &[estimated, carried_out, traced, refunded, refunded_next].map(i64::cast_unsigned),
            );
        }
    }

    pub fn encode_extensions(&self, key: Key, out: &mut Vec<u8>) {
        out.write_key(key);
        out.write_u32s(&[self.generation, self.metadata.len() as u32]);
        for TotalMetadata { window, carried, gaps, .. } in &self.metadata {
            out.write_u32s(&[window.opens_at, window.ends_at]);
            out.write_i64(*carried);
            put_gaps(gaps.all(), out);
        }
    }
}

impl MemberSyncState {
    pub fn needs_format_8(&self) -> bool {
        self.contact != MemberContact::default()
    }

    pub fn encode(&self, node: u64, out: &mut Vec<u8>) {
        out.write_u64(node);
        out.write_u32(self.since);
        let flag = if self.needs_format_8() { HAS_CONTACT } else { 0 };
        match self.serving_state {
            ServingState::Serving => out.push(flag),
            ServingState::Leaving => out.push(flag | 1),
            ServingState::Left => out.push(flag | 2),
            ServingState::Stopped(incarnation) => {
                out.push(flag | 3);
                out.write_u64(incarnation);
            }
        }
        if self.needs_format_8() {
            let MemberContact { responded_at, proposed_at, died_at } = self.contact;
            out.write_u32s(&[responded_at, proposed_at, died_at.unwrap_or(NONE)]);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let since = bytes.read_u32()?;
        let [kind] = bytes.read_array()?;
        let serving_state = match kind & !HAS_CONTACT {
            0 => ServingState::Serving,
            1 => ServingState::Leaving,
            2 => ServingState::Left,
            3 => ServingState::Stopped(bytes.read_u64()?),
            _ => return None,
        };
        if kind & HAS_CONTACT == 0 {
            return Some(Self::new(since, serving_state));
        }

        let contact = MemberContact {
            responded_at: bytes.read_u32()?,
            proposed_at: bytes.read_u32()?,
            died_at: bytes.read_optional_u32()?,
        };
        Some(Self { since, serving_state, contact }).filter(Self::needs_format_8)
    }
}

impl UnflushedSpans {
    fn encode(&self, out: &mut Vec<u8>) {
        out.write_u64(self.flushed_at.as_nanos());
        out.write_u32(self.spans.len() as u32);
        for (began_at, span) in &self.spans {
            out.write_u64(began_at.as_nanos());
            out.write_u32s(&[span.from, span.to]);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let flushed_at = read_time(bytes)?;
        let spans = bytes.read_list(|bytes| Some((read_time(bytes)?, read_span(bytes)?)))?;
        (spans.len() <= SPANS_MAX).then_some(Self { flushed_at, spans })
    }
}

fn read_time(bytes: &mut &[u8]) -> Option<Timestamp> {
    bytes.read_u64().map(Timestamp::from_nanos)
}

fn put_gap(Gap { cause, span }: Gap, out: &mut Vec<u8>) {
    out.push(cause as u8);
    out.write_u32s(&[span.from, span.to]);
}

/// Writes a list of gaps. A cause that has a legacy form is written as two identical gaps of that
/// form, from which `read_gaps` restores the cause. Release 0.4.0 merges the pair, so a standalone
/// node can still be downgraded.
fn put_gaps(gaps: &[Gap], out: &mut Vec<u8>) {
    let stored = gaps.iter().flat_map(|&gap| match gap.cause.legacy_form() {
        Some(cause) => core::iter::repeat_n(Gap { cause, ..gap }, 2),
        None => core::iter::repeat_n(gap, 1),
    });
    out.write_u32(stored.clone().count() as u32);
    for gap in stored {
        put_gap(gap, out);
    }
}

pub(crate) fn read_window(bytes: &mut &[u8]) -> Option<Window> {
    Some(Window { opens_at: bytes.read_u32()?, ends_at: bytes.read_u32()? })
}

fn read_span(bytes: &mut &[u8]) -> Option<Span> {
    let from = bytes.read_u32()?;
    let to = bytes.read_u32()?;
    (from <= to).then_some(Span { from, to })
}

fn read_gap(bytes: &mut &[u8]) -> Option<Gap> {
    let [number] = bytes.read_array()?;
    let &(cause, _) = GapCause::ALL.get(usize::from(number))?;
    let span = read_span(bytes)?;
    (cause != GapCause::NoLongerKept).then_some(Gap { cause, span })
}

fn read_gaps<const MAX: usize>(bytes: &mut &[u8]) -> Option<Gaps<MAX>> {
    let mut stored = bytes.read_list(read_gap)?.into_iter().peekable();
    let mut gaps = Gaps::default();
    while let Some(gap) = stored.next() {
        let repeated = stored.next_if_eq(&gap);
        let cause = repeated.and_then(|gap| gap.cause.current_form()).unwrap_or(gap.cause);
        gaps.insert(Gap { cause, ..gap });
    }
    Some(gaps)
}

fn read_meter(bytes: &mut &[u8]) -> Option<(u32, String)> {
    Some((bytes.read_u32()?, read_string(bytes)?))
}

fn read_string(bytes: &mut &[u8]) -> Option<String> {
    String::from_utf8(read_name(bytes)?.to_vec()).ok()
}

fn read_metadata(bytes: &mut &[u8]) -> Option<TotalMetadata> {
    Some(TotalMetadata {
        window: read_window(bytes)?,
        carried: bytes.read_i64()?,
        origins: UnitOrigins::default(),
        gaps: read_gaps(bytes)?,
    })
}

pub(crate) fn read_name<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    bytes.read_short_bytes().filter(|name| name.len() <= NAME_BYTES_MAX)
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

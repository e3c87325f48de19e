//! [Totals] as bytes, for logs and snapshots. `docs/internals/formats/cluster.md` and
//! `docs/internals/formats/disk.md` describe them. Readers take a record from the front of their
//! bytes, and return `None` if it is not valid.
//!
//! What data format 6 has added stands in records of its own, the *additions*. Totals that have
//! none are stored and hashed as 0.3.0 does it.
//!
//! See also [the head] and [kept limits].
//!
//! [Totals]: crate::billing::totals::Total
//! [the head]: crate::billing::totals_store
//! [kept limits]: crate::billing::totals::KeptLimit

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::fields::{
    NONE, put_key, put_numbers, put_words, take, take_flag, take_key, take_list, take_number,
    take_optional, take_word,
};
use crate::key::Key;
use crate::memory::ShareholderId;
use crate::time::Timestamp;

use super::customer::{Customer, Origins, Remark, Total};
use super::gap::{Cause, Gap, Gaps, Span};
use super::legacy::MARKS_MAX;
use super::note::{Concerned, Note};
use super::series::{Series, SeriesId, SeriesRecord};
use super::standing::{Duty, Standing};
use super::unflushed::{SPANS_MAX, Unflushed};
use super::window::Window;
use super::{NAME_BYTES_MAX, PAGES, SavedTotals, page_of};

// The tags that say of which kind a note is.
const TAG_NAME: u8 = 1;
const TAG_MARK: u8 = 2;
const TAG_ERASE: u8 = 3;
const TAG_GAP: u8 = 4;
const TAG_ACCOUNT: u8 = 5;
const TAG_AWAY: u8 = 6;
const TAG_STANDING: u8 = 7;

impl<'a> Note<'a> {
    /// Appends the note: a byte for its kind, and then its fields.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Name { key, shown, name } => {
                out.push(TAG_NAME);
                put_key(key, out);
                out.extend(shown.to_le_bytes());
                put_bytes(name, out);
            }
            Self::Mark(limit, span) => {
                out.push(TAG_MARK);
                out.extend(limit.0.to_le_bytes());
                put_numbers(&[span.from, span.to], out);
            }
            Self::Erase(key) => {
                out.push(TAG_ERASE);
                put_key(key, out);
            }
            Self::Gap(Concerned { limit, total }, gap) => {
                out.push(TAG_GAP);
                out.extend(limit.0.to_le_bytes());
                put_gap(gap, out);
                out.push(total.is_some().into());
                if let Some((key, window)) = total {
                    put_key(key, out);
                    put_numbers(&[window.opens_at, window.ends_at], out);
                }
            }
            Self::Account => out.push(TAG_ACCOUNT),
            Self::Standing(node, standing) => {
                out.push(TAG_STANDING);
                standing.encode(node, out);
            }
            Self::Away(node, since) => {
                out.push(TAG_AWAY);
                out.extend(node.to_le_bytes());
                put_numbers(&[since.unwrap_or(NONE)], out);
            }
        }
    }

    /// Reads a note. A name in it borrows from `bytes`.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        Some(match take(bytes)? {
            [TAG_NAME] => Self::Name {
                key: take_key(bytes)?,
                shown: u16::from_le_bytes(take(bytes)?),
                name: take_bytes(bytes)?,
            },
            [TAG_MARK] => Self::Mark(LimitId(u16::from_le_bytes(take(bytes)?)), take_span(bytes)?),
            [TAG_ERASE] => Self::Erase(take_key(bytes)?),
            [TAG_GAP] => {
                let limit = LimitId(u16::from_le_bytes(take(bytes)?));
                let gap = take_gap(bytes)?;
                let total = if take_flag(bytes)? {
                    Some((take_key(bytes)?, take_window(bytes)?))
                } else {
                    None
                };
                Self::Gap(Concerned { limit, total }, gap)
            }
            [TAG_ACCOUNT] => Self::Account,
            [TAG_STANDING] => Self::Standing(take_word(bytes)?, Standing::decode(bytes)?),
            [TAG_AWAY] => Self::Away(take_word(bytes)?, take_optional(bytes)?),
            _ => return None,
        })
    }
}

impl SavedTotals {
    /// Appends the head, which is everything but the pages, without its additions.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        put_numbers(&[self.reached, self.next_page, self.series.len() as u32], out);
        for (id, series) in &self.series {
            series.encode(*id, out);
        }
    }

    /// Reads what [`SavedTotals::encode_head`] has written. The result has no customers yet.
    pub fn decode_head(bytes: &mut &[u8]) -> Option<Self> {
        let reached = take_number(bytes)?;
        let next_page = take_number(bytes).filter(|page| (*page as usize) < PAGES)?;
        let series = (0..take_number(bytes)?).map(|_| Series::decode(bytes));
        Some(Self { series: series.collect::<Option<_>>()?, next_page, reached, ..Self::default() })
    }

    /// Whether anything but a customer has additions.
    pub fn has_additions(&self) -> bool {
        self.is_restored
            || !self.away.is_empty()
            || !self.unflushed.is_empty()
            || self.series.values().any(|series| series.record != SeriesRecord::default())
    }

    /// Whether a series has a gap that data format 6 cannot store.
    pub fn has_gap_of_format_7(&self) -> bool {
        let records = self.series.values().map(|series| &series.record);
        records
            .flat_map(|record| [&record.gaps, &record.refused_strangers, &record.refused])
            .any(Gaps::need_format_7)
    }

    /// Appends the additions of the head.
    pub fn encode_additions(&self, out: &mut Vec<u8>) {
        out.push(self.is_restored.into());
        put_numbers(&[self.away.len() as u32], out);
        for (node, since) in &self.away {
            out.extend(node.to_le_bytes());
            put_numbers(&[*since], out);
        }

        for Series { record, .. } in self.series.values() {
            put_numbers(
                &[record.final_after.unwrap_or(NONE), record.was_closed_through, record.erasures],
                out,
            );
            put_gaps(record.gaps.all(), out);
            put_gaps(record.refused_strangers.all(), out);
            put_gaps(record.refused.all(), out);
            put_numbers(&[record.was_kept_from, record.earlier_meters.len() as u32], out);
            for (until, meter) in &record.earlier_meters {
                put_numbers(&[*until], out);
                put_bytes(meter.as_bytes(), out);
            }
        }

        put_numbers(&[self.unflushed.len() as u32], out);
        for (shareholder, unflushed) in &self.unflushed {
            out.extend(shareholder.0.to_le_bytes());
            unflushed.encode(out);
        }
    }

    /// Reads the additions of the head. The head must be read first, because they follow the order
    /// of its series.
    pub fn decode_additions(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.is_restored = take_flag(bytes)?;
        let away = take_list(bytes, |bytes| Some((take_word(bytes)?, take_number(bytes)?)))?;
        self.away.extend(away);

        for series in self.series.values_mut() {
            series.record = SeriesRecord {
                final_after: take_optional(bytes)?,
                was_closed_through: take_number(bytes)?,
                erasures: take_number(bytes)?,
                gaps: take_gaps(bytes)?,
                refused_strangers: take_gaps(bytes)?,
                refused: take_gaps(bytes)?,
                was_kept_from: take_number(bytes)?,
                earlier_meters: take_list(bytes, take_meter)?,
            };
        }

        let shareholders = take_list(bytes, |bytes| {
            Some((ShareholderId(take_word(bytes)?), Unflushed::decode(bytes)?))
        })?;
        self.unflushed.extend(shareholders);
        Some(())
    }

    /// Reads the standing of one member.
    pub fn decode_standing(&mut self, bytes: &mut &[u8]) -> Option<()> {
        self.standings.insert(take_word(bytes)?, Standing::decode(bytes)?);
        Some(())
    }

    /// Reads the additions of a customer that was inserted before.
    pub fn decode_additions_of_customer(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let key = take_key(bytes)?;
        let customer = self.pages.get_mut(&page_of(key))?.get_mut(&key)?;
        customer.generation = take_number(bytes)?;
        customer.remarks = take_list(bytes, take_remark)?.into();
        customer.remarks.is_sorted_by(|earlier, later| earlier.window < later.window).then_some(())
    }

    /// Reads the origins of a customer whose additions were read before.
    pub fn decode_origins_of_customer(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let key = take_key(bytes)?;
        let customer = self.pages.get_mut(&page_of(key))?.get_mut(&key)?;
        for remark in &mut customer.remarks {
            remark.origins = Origins {
                estimated: take_word(bytes)?.cast_signed(),
                carried_out: take_word(bytes)?.cast_signed(),
                traced: take_word(bytes)?.cast_signed(),
                refunded: take_word(bytes)?.cast_signed(),
                refunded_next: take_word(bytes)?.cast_signed(),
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
        put_numbers(&[self.keep, self.ended_at.unwrap_or(NONE), self.marks.len() as u32], out);
        for mark in &self.marks {
            put_numbers(&[mark.from, mark.to], out);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<(SeriesId, Self)> {
        let id = SeriesId(u64::from_le_bytes(take(bytes)?));
        let api = take_string(bytes)?;
        let limit = take_string(bytes)?;
        let meter = take_string(bytes)?;
        let keep = take_number(bytes)?;
        let ended_at = take_optional(bytes)?;
        let marks = take_list(bytes, take_span).filter(|marks| marks.len() <= MARKS_MAX)?;

        let are_apart = marks.is_sorted_by(|earlier, later| earlier.to < later.from);
        are_apart
            .then_some((id, Self { api, limit, meter, keep, ended_at, marks, ..Self::default() }))
    }
}

impl Customer {
    /// Appends the customer with its key and its totals, without its additions.
    pub fn encode(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        out.extend(self.series.0.to_le_bytes());
        out.extend(self.waiting.to_le_bytes());
        out.extend(self.last_added_at.as_nanos().to_le_bytes());
        put_bytes(&self.name, out);
        put_numbers(&[self.shown.map_or(NONE, u32::from), self.totals.len() as u32], out);
        for Total { window, units } in &self.totals {
            put_numbers(&[window.opens_at, window.ends_at], out);
            out.extend_from_slice(&units.to_le_bytes());
        }
    }

    /// Reads a customer with its key, and accepts it only if its totals are in order.
    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let key = take_key(bytes)?;
        let series = SeriesId(u64::from_le_bytes(take(bytes)?));
        let waiting = i64::from_le_bytes(take(bytes)?);
        let last_added_at = Timestamp::from_nanos(u64::from_le_bytes(take(bytes)?));
        let name = take_bytes(bytes)?.into();
        let shown = take_optional(bytes)?.map(u16::try_from).transpose().ok()?;

        let count = take_number(bytes)? as usize;
        let mut totals = Vec::with_capacity(count.min(bytes.len() / size_of::<Total>()));
        for _ in 0..count {
            let window = take_window(bytes)?;
            totals.push(Total { window, units: i64::from_le_bytes(take(bytes)?) });
        }

        let is_sorted = totals.is_sorted_by(|earlier, later| earlier.window < later.window);
        let customer = Self { shown, name, waiting, last_added_at, totals, ..Self::new(series, 0) };
        is_sorted.then_some((key, customer))
    }

    /// Whether the customer has anything that data format 5 cannot store.
    pub fn has_additions(&self) -> bool {
        self.generation > 0 || !self.remarks.is_empty()
    }

    /// Whether the customer has a gap that data format 6 cannot store.
    pub fn has_gap_of_format_7(&self) -> bool {
        self.remarks.iter().any(|remark| remark.gaps.need_format_7())
    }

    /// Whether the customer has origins, which data format 6 cannot store.
    pub fn has_origins(&self) -> bool {
        self.remarks.iter().any(|remark| remark.origins != Origins::default())
    }

    /// Appends the origins of each remark.
    pub fn encode_origins(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        for remark in &self.remarks {
            let Origins { estimated, carried_out, traced, refunded, refunded_next } =
                remark.origins;
            put_words(
                &[estimated, carried_out, traced, refunded, refunded_next].map(i64::cast_unsigned),
                out,
            );
        }
    }

    /// Appends the customer's generation and remarks.
    pub fn encode_additions(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        put_numbers(&[self.generation, self.remarks.len() as u32], out);
        for Remark { window, carried, gaps, .. } in &self.remarks {
            put_numbers(&[window.opens_at, window.ends_at], out);
            out.extend(carried.to_le_bytes());
            put_gaps(gaps.all(), out);
        }
    }
}

impl Standing {
    /// Appends the number of its node, and the standing.
    pub fn encode(&self, node: u64, out: &mut Vec<u8>) {
        out.extend(node.to_le_bytes());
        put_numbers(&[self.since], out);
        match self.duty {
            Duty::Serving => out.push(0),
            Duty::Leaving => out.push(1),
            Duty::Left => out.push(2),
            Duty::Stopped(run) => {
                out.push(3);
                out.extend(run.to_le_bytes());
            }
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let since = take_number(bytes)?;
        let duty = match take(bytes)? {
            [0] => Duty::Serving,
            [1] => Duty::Leaving,
            [2] => Duty::Left,
            [3] => Duty::Stopped(take_word(bytes)?),
            _ => return None,
        };
        Some(Self { since, duty })
    }
}

impl Unflushed {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.flushed_at.as_nanos().to_le_bytes());
        put_numbers(&[self.spans.len() as u32], out);
        for (began_at, span) in &self.spans {
            out.extend(began_at.as_nanos().to_le_bytes());
            put_numbers(&[span.from, span.to], out);
        }
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let flushed_at = take_time(bytes)?;
        let spans = take_list(bytes, |bytes| Some((take_time(bytes)?, take_span(bytes)?)))?;
        (spans.len() <= SPANS_MAX).then_some(Self { flushed_at, spans })
    }
}

fn take_time(bytes: &mut &[u8]) -> Option<Timestamp> {
    take_word(bytes).map(Timestamp::from_nanos)
}

fn put_gap(Gap { cause, span }: Gap, out: &mut Vec<u8>) {
    out.push(cause as u8);
    put_numbers(&[span.from, span.to], out);
}

/// A gap whose cause has an older form is stored twice in that form. 0.4.0 merges the two, so a
/// single node can go back with it.
fn put_gaps(gaps: &[Gap], out: &mut Vec<u8>) {
    let stored = gaps.iter().flat_map(|&gap| match gap.cause.older() {
        Some(cause) => core::iter::repeat_n(Gap { cause, ..gap }, 2),
        None => core::iter::repeat_n(gap, 1),
    });
    put_numbers(&[stored.clone().count() as u32], out);
    for gap in stored {
        put_gap(gap, out);
    }
}

pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend((bytes.len() as u16).to_le_bytes());
    out.extend_from_slice(bytes);
}

pub(crate) fn take_window(bytes: &mut &[u8]) -> Option<Window> {
    Some(Window { opens_at: take_number(bytes)?, ends_at: take_number(bytes)? })
}

fn take_span(bytes: &mut &[u8]) -> Option<Span> {
    let from = take_number(bytes)?;
    let to = take_number(bytes)?;
    (from <= to).then_some(Span { from, to })
}

fn take_gap(bytes: &mut &[u8]) -> Option<Gap> {
    let [number] = take(bytes)?;
    let &(cause, _) = Cause::ALL.get(usize::from(number))?;
    let span = take_span(bytes)?;
    (cause != Cause::NoLongerKept).then_some(Gap { cause, span })
}

fn take_gaps<const MAX: usize>(bytes: &mut &[u8]) -> Option<Gaps<MAX>> {
    let mut stored = take_list(bytes, take_gap)?.into_iter().peekable();
    let mut gaps = Gaps::default();
    while let Some(gap) = stored.next() {
        let repeated = stored.next_if_eq(&gap);
        let cause = repeated.and_then(|gap| gap.cause.newer()).unwrap_or(gap.cause);
        gaps.insert(Gap { cause, ..gap });
    }
    Some(gaps)
}

/// Takes an earlier meter: the second at which it was replaced, and its name.
fn take_meter(bytes: &mut &[u8]) -> Option<(u32, String)> {
    Some((take_number(bytes)?, take_string(bytes)?))
}

fn take_string(bytes: &mut &[u8]) -> Option<String> {
    String::from_utf8(take_bytes(bytes)?.to_vec()).ok()
}

fn take_remark(bytes: &mut &[u8]) -> Option<Remark> {
    Some(Remark {
        window: take_window(bytes)?,
        carried: take_word(bytes)?.cast_signed(),
        origins: Origins::default(),
        gaps: take_gaps(bytes)?,
    })
}

pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(u16::from_le_bytes(take(bytes)?));
    bytes.split_off(..length).filter(|_| length <= NAME_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_gaps_are_read_as_they_were_written() {
        let causes = Cause::ALL.map(|(cause, _)| cause);
        let causes = causes.into_iter().filter(|&cause| cause != Cause::NoLongerKept);
        let gaps = causes.flat_map(|cause| [7, 900].map(|at| Gap { cause, span: Span::at(at) }));
        for one in gaps.clone() {
            for other in gaps.clone() {
                let written = Gaps::<2>::from_iter([one, other]);
                let mut bytes = Vec::new();
                put_gaps(written.all(), &mut bytes);
                assert_eq!(take_gaps(&mut &bytes[..]), Some(written));
            }
        }
    }
}

//! Totals as bytes, for logs and snapshots. `docs/internals/formats/cluster.md` and
//! `docs/internals/formats/disk.md` describe them. Readers take a record from the front of their
//! bytes, and return `None` if it is not valid.

use alloc::string::String;
use alloc::vec::Vec;

use crate::charge::LimitId;
use crate::key::Key;
use crate::time::Timestamp;

use super::customer::{Customer, Total};
use super::series::{GAPS_MAX, Gap, Series, SeriesId};
use super::window::Window;
use super::{NAME_BYTES_MAX, PAGES, SavedTotals};

/// Stands for a number that is not there.
const NONE: u32 = u32::MAX;

/// What a command says about totals, besides units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note<'a> {
    /// Names a customer, if it has totals.
    Name {
        /// The customer.
        key: Key,
        /// See [`Customer::shown`].
        shown: u16,
        /// See [`Customer::name`].
        name: &'a [u8],
    },
    /// A node has let requests pass that this limit will never be charged for.
    Gap(LimitId, Gap),
    /// Removes a customer, with its name and all its totals.
    Erase(Key),
}

impl<'a> Note<'a> {
    /// Appends the note.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Name { key, shown, name } => {
                out.push(1);
                put_key(key, out);
                out.extend(shown.to_le_bytes());
                put_bytes(name, out);
            }
            Self::Gap(limit, gap) => {
                out.push(2);
                out.extend(limit.0.to_le_bytes());
                put_numbers(&[gap.from, gap.to], out);
            }
            Self::Erase(key) => {
                out.push(3);
                put_key(key, out);
            }
        }
    }

    /// Reads a note.
    pub fn decode(bytes: &mut &'a [u8]) -> Option<Self> {
        Some(match take(bytes)? {
            [1] => Self::Name {
                key: take_key(bytes)?,
                shown: u16::from_le_bytes(take(bytes)?),
                name: take_bytes(bytes)?,
            },
            [2] => Self::Gap(LimitId(u16::from_le_bytes(take(bytes)?)), take_gap(bytes)?),
            [3] => Self::Erase(take_key(bytes)?),
            _ => return None,
        })
    }
}

impl SavedTotals {
    /// Appends all but the pages.
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        put_numbers(&[self.reached, self.next_page, self.series.len() as u32], out);
        self.series.iter().for_each(|(id, series)| series.encode(*id, out));
    }

    /// Reads all but the pages.
    pub fn decode_head(bytes: &mut &[u8]) -> Option<Self> {
        let reached = take_number(bytes)?;
        let next_page = take_number(bytes).filter(|page| (*page as usize) < PAGES)?;
        let series = (0..take_number(bytes)?).map(|_| Series::decode(bytes));
        Some(Self { series: series.collect::<Option<_>>()?, next_page, reached, ..Self::default() })
    }
}

impl Series {
    pub(super) fn encode(&self, id: SeriesId, out: &mut Vec<u8>) {
        out.extend(id.0.to_le_bytes());
        for text in [&self.api, &self.limit, &self.meter] {
            put_bytes(text.as_bytes(), out);
        }
        put_numbers(&[self.keep, self.ended_at.unwrap_or(NONE), self.gaps.len() as u32], out);
        self.gaps.iter().for_each(|gap| put_numbers(&[gap.from, gap.to], out));
    }

    fn decode(bytes: &mut &[u8]) -> Option<(SeriesId, Self)> {
        let id = SeriesId(u64::from_le_bytes(take(bytes)?));
        let mut text = || String::from_utf8(take_bytes(bytes)?.to_vec()).ok();
        let (api, limit, meter) = (text()?, text()?, text()?);
        let (keep, ended_at) = (take_number(bytes)?, take_optional(bytes)?);
        let count = take_number(bytes).filter(|count| *count as usize <= GAPS_MAX)?;
        let gaps = (0..count).map(|_| take_gap(bytes)).collect::<Option<Vec<_>>>()?;
        let are_apart = gaps.is_sorted_by(|earlier, later| earlier.to < later.from);
        are_apart.then_some((id, Self { api, limit, meter, keep, ended_at, gaps }))
    }
}

impl Customer {
    /// Appends the customer.
    pub fn encode(&self, key: Key, out: &mut Vec<u8>) {
        put_key(key, out);
        out.extend(self.series.0.to_le_bytes());
        out.extend(self.carried.to_le_bytes());
        out.extend(self.last_added_at.as_nanos().to_le_bytes());
        put_bytes(&self.name, out);
        put_numbers(&[self.shown.map_or(NONE, u32::from), self.totals.len() as u32], out);
        for Total { window, units } in &self.totals {
            put_numbers(&[window.opens_at, window.ends_at], out);
            out.extend_from_slice(&units.to_le_bytes());
        }
    }

    /// Reads a customer.
    pub fn decode(bytes: &mut &[u8]) -> Option<(Key, Self)> {
        let (key, series) = (take_key(bytes)?, SeriesId(u64::from_le_bytes(take(bytes)?)));
        let carried = i64::from_le_bytes(take(bytes)?);
        let last_added_at = Timestamp::from_nanos(u64::from_le_bytes(take(bytes)?));
        let name = take_bytes(bytes)?.into();
        let shown = take_optional(bytes)?.map(u16::try_from).transpose().ok()?;
        let count = take_number(bytes)? as usize;
        let mut totals = Vec::with_capacity(count.min(bytes.len() / size_of::<Total>()));
        for _ in 0..count {
            let window = Window { opens_at: take_number(bytes)?, ends_at: take_number(bytes)? };
            totals.push(Total { window, units: i64::from_le_bytes(take(bytes)?) });
        }
        let is_sorted = totals.is_sorted_by(|earlier, later| earlier.window < later.window);
        is_sorted.then_some((key, Self { series, shown, name, carried, last_added_at, totals }))
    }
}

fn put_key(key: Key, out: &mut Vec<u8>) {
    out.extend_from_slice(key.words().map(u64::to_le_bytes).as_flattened());
}

fn put_numbers(numbers: &[u32], out: &mut Vec<u8>) {
    numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
}

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend((bytes.len() as u16).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_number(bytes: &mut &[u8]) -> Option<u32> {
    take(bytes).map(u32::from_le_bytes)
}

fn take_optional(bytes: &mut &[u8]) -> Option<Option<u32>> {
    take_number(bytes).map(|number| (number != NONE).then_some(number))
}

fn take_key(bytes: &mut &[u8]) -> Option<Key> {
    Some(Key::from_words([take(bytes)?, take(bytes)?].map(u64::from_le_bytes)))
}

fn take_gap(bytes: &mut &[u8]) -> Option<Gap> {
    Some(Gap { from: take_number(bytes)?, to: take_number(bytes)? })
        .filter(|gap| gap.from <= gap.to)
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::from(u16::from_le_bytes(take(bytes)?));
    bytes.split_off(..length).filter(|_| length <= NAME_BYTES_MAX)
}

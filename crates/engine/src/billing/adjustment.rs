//! What an adjustment has changed. An *adjustment* adds or gives back a number of units that its
//! caller names. Its answer lists the changes of counters and [totals].
//!
//! [totals]: crate::billing::totals::Total

use alloc::vec::Vec;

use crate::billing::totals::{Booking, Window};
use crate::fields::{put_numbers, take_flag, take_number, take_word};

/// What an adjustment has changed on one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Adjusted {
    /// The [short form](crate::key::Key::short) of the counter's key. Unlike the limit's number, it
    /// outlives a restart.
    pub key: u64,
    /// By how much the units that count against the quota have changed.
    pub quota: i64,
    /// What was left of the quota afterwards.
    pub remaining: u64,
    /// Where the limit's totals have booked the units. `None`: the limit keeps no totals, or there
    /// was no memory for them.
    pub total: Option<Booking>,
}

impl Adjusted {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for word in [self.key, self.quota.cast_unsigned(), self.remaining] {
            out.extend(word.to_le_bytes());
        }

        out.push(self.total.is_some().into());
        if let Some(Booking { window, units, is_carried }) = self.total {
            put_numbers(&window.map_or([0; 2], |window| [window.opens_at, window.ends_at]), out);
            out.extend(units.to_le_bytes());
            out.push(is_carried.into());
        }
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let key = take_word(bytes)?;
        let quota = take_word(bytes)?.cast_signed();
        let remaining = take_word(bytes)?;

        let mut total = None;
        if take_flag(bytes)? {
            let window = Window { opens_at: take_number(bytes)?, ends_at: take_number(bytes)? };
            total = Some(Booking {
                window: (window.ends_at > 0).then_some(window),
                units: take_word(bytes)?.cast_signed(),
                is_carried: take_flag(bytes)?,
            });
        }
        Some(Self { key, quota, remaining, total })
    }
}

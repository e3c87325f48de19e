//! The result of an adjustment.
//!
//! An *adjustment* adds or refunds a number of units that the caller specifies. The response lists
//! the resulting changes to counters and [totals](crate::billing::totals::Total).

use alloc::vec::Vec;

use crate::billing::totals::{TotalsPosting, Window};
use crate::fields::{put_u32s, read_bool, read_u32, read_u64};

/// The effect of an adjustment on one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitAdjustment {
    /// The [short form](crate::key::Key::short) of the counter's key. Unlike a limit id, it is
    /// stable across restarts.
    pub key: u64,
    /// The change in the units that count against the quota.
    pub used_delta: i64,
    /// The quota that is left after the adjustment.
    pub remaining: u64,
    /// Where the units were added to the totals. `None` if the limit keeps no totals, or there was
    /// no memory for them.
    pub posting: Option<TotalsPosting>,
}

impl LimitAdjustment {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for word in [self.key, self.used_delta.cast_unsigned(), self.remaining] {
            out.extend(word.to_le_bytes());
        }

        out.push(self.posting.is_some().into());
        if let Some(TotalsPosting { window, units, is_carried }) = self.posting {
            put_u32s(&window.map_or([0; 2], |window| [window.opens_at, window.ends_at]), out);
            out.extend(units.to_le_bytes());
            out.push(is_carried.into());
        }
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let key = read_u64(bytes)?;
        let used_delta = read_u64(bytes)?.cast_signed();
        let remaining = read_u64(bytes)?;

        let mut posting = None;
        if read_bool(bytes)? {
            let window = Window { opens_at: read_u32(bytes)?, ends_at: read_u32(bytes)? };
            posting = Some(TotalsPosting {
                window: (window.ends_at > 0).then_some(window),
                units: read_u64(bytes)?.cast_signed(),
                is_carried: read_bool(bytes)?,
            });
        }
        Some(Self { key, used_delta, remaining, posting })
    }
}

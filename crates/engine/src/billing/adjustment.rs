//! The result of an adjustment.
//!
//! An *adjustment* adds or refunds a number of units that the caller specifies. The response lists
//! the resulting changes to counters and [totals](crate::billing::totals::Total).

use alloc::vec::Vec;

use crate::billing::totals::{TotalsPosting, Window};
use crate::codec::{ByteReader, ByteWriter};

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
        out.write_u64s(&[self.key, self.used_delta.cast_unsigned(), self.remaining]);

        out.push(self.posting.is_some().into());
        if let Some(TotalsPosting { window, units, is_carried }) = self.posting {
            out.write_u32s(&window.map_or([0; 2], |window| [window.opens_at, window.ends_at]));
            out.write_i64(units);
            out.push(is_carried.into());
        }
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let key = bytes.read_u64()?;
        let used_delta = bytes.read_i64()?;
        let remaining = bytes.read_u64()?;

        let mut posting = None;
        if bytes.read_bool()? {
            let window = Window { opens_at: bytes.read_u32()?, ends_at: bytes.read_u32()? };
            posting = Some(TotalsPosting {
                window: (window.ends_at > 0).then_some(window),
                units: bytes.read_i64()?,
                is_carried: bytes.read_bool()?,
            });
        }
        Some(Self { key, used_delta, remaining, posting })
    }
}

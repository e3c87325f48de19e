//! The encoding of a *template*: a [`Charge`] without its key and cost. Many charges in a batch
//! have the same template, so the batch stores it once.
//!
//! | offset | bytes | content |
//! | --- | --- | --- |
//! | 0 | 1 | the code for the kind of [`Quota`] |
//! | 1 | 1 | flags: the [`Effect`] and the variant of [`ChargeOn`] |
//! | 2 | 2 | the limit id |
//! | 4 | 4 | the fields of a [`ChainPosition`], or else the maximum delay in milliseconds |
//! | 8 | 24 | the quota's three parameters |

use tollkeeper_engine::chain::LINKS_MAX;
use tollkeeper_engine::charge::{ChainPosition, Charge, ChargeOn, CostSharing, Effect, LimitId};
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::Nanos;

use crate::formats::malformed::Malformed::{self, Truncated};
use crate::formats::malformed::malformed;

pub(crate) const TEMPLATE_BYTES: usize = 32;

/// The lowest bit of the flags, set for [`Effect::Shadow`].
const SHADOW: u8 = 1;

// The other bits of the flags say when the cost is charged.
const ON_ALLOW: u8 = 0;
const ON_ALWAYS: u8 = 2;
const ON_REPORT: u8 = 4;
const ON_RETROACTIVE: u8 = 6;
const ON_DELAY: u8 = 8;
const ON_CLEAR: u8 = 10;
const ON_CHAIN: u8 = 12;

#[inline(always)]
pub(super) fn has_same_template(first: &Charge, second: &Charge) -> bool {
    first.limit == second.limit
        && first.effect == second.effect
        && first.on == second.on
        // The derived comparison is too large to be inlined, so the common kinds come first.
        && match (&first.quota, &second.quota) {
            (Quota::Bucket(first), Quota::Bucket(second)) => first == second,
            (Quota::Calendar(first), Quota::Calendar(second)) => first == second,
            (first, second) => first == second,
        }
}

pub(super) fn encode_template(charge: &Charge, out: &mut Vec<u8>) {
    let (code, words) = charge.quota.to_words();
    let shadow = if charge.effect == Effect::Shadow { SHADOW } else { 0 };
    let on = match charge.on {
        ChargeOn::Allow => ON_ALLOW,
        ChargeOn::Always => ON_ALWAYS,
        ChargeOn::Report => ON_REPORT,
        ChargeOn::Retroactive => ON_RETROACTIVE,
        ChargeOn::Delay(_) => ON_DELAY,
        ChargeOn::Clear => ON_CLEAR,
        ChargeOn::Chain(_) => ON_CHAIN,
    };

    out.extend([code, shadow | on]);
    out.write_u16(charge.limit.0);
    out.extend(match charge.on {
        ChargeOn::Chain(ChainPosition { chain, rank, sharing }) => [chain, rank, sharing as u8, 0],
        on => on.max_delay().millis().to_le_bytes(),
    });
    out.write_u64s(&words);
}

/// Returns a charge whose key and cost the caller must fill in.
#[inline]
pub(super) fn decode_template(bytes: &mut &[u8]) -> Result<Charge, Malformed> {
    let [code, flags] = bytes.read_array().ok_or(Truncated)?;
    let limit = LimitId(bytes.read_u16().ok_or(Truncated)?);
    let position_or_delay = bytes.read_u32().ok_or(Truncated)?;
    let [chain, rank, sharing, _] = position_or_delay.to_le_bytes();
    let words = bytes.read_u64s().ok_or(Truncated)?;

    let quota = Quota::from_words(code, words);
    let quota = quota.ok_or_else(|| malformed("the kind or a parameter of a quota", code))?;
    let effect = if flags & SHADOW == 0 { Effect::Enforce } else { Effect::Shadow };
    let on = match flags & !SHADOW {
        ON_ALLOW => ChargeOn::Allow,
        ON_ALWAYS => ChargeOn::Always,
        ON_REPORT => ChargeOn::Report,
        ON_RETROACTIVE => ChargeOn::Retroactive,
        ON_DELAY => ChargeOn::Delay(MaxDelay::new(Nanos::from_millis(position_or_delay.into()))),
        ON_CLEAR => ChargeOn::Clear,
        ON_CHAIN
            if rank < LINKS_MAX
                && let Some(sharing) = CostSharing::from_code(sharing) =>
        {
            ChargeOn::Chain(ChainPosition { chain, rank, sharing })
        }
        _ => return Err(malformed("the flags of a quota", flags)),
    };
    Ok(Charge { key: Key::from_words([0; 2]), quota, cost: 0, limit, effect, on })
}

//! Encodes reservation steps (for the log) and reservations (for snapshots) as 64-bit words.
//!
//! `docs/internals/formats/cluster.md` and `docs/internals/formats/disk.md` specify the formats.
//! Readers return `None` for truncated or invalid input.

use alloc::vec::Vec;

use crate::billing::credits::Draw;
use crate::billing::holds::{CustomerId, HoldId};
use crate::charge::{
    CHARGES_MAX, ChainPosition, Charge, ChargeOn, CostSharing, Effect, LimitId, PastCharge,
};
use crate::codec::{ByteReader, ByteWriter};
use crate::permit::PermitId;
use crate::quota::{Quota, UNITS_MAX};
use crate::time::{Nanos, Timestamp};

use super::amount::{Amount, Meter};
use super::hold::Hold;
use super::part::{DRAWS_MAX, REFUNDABLE_MAX, ReservedPart};
use super::record::Reservation;
use super::step::{METERS_MAX, ReservationId, ReservationTerms, Step, UnsettledAction};
use super::weights::{Weight, WeightedPart, Weights};

/// Encodes an absent lease or window.
const NONE: u64 = u64::MAX;

// The first word of encoded terms has the unit cost in bits 0 to 53, these two flags, and the meter
// index in the high byte. With `HAS_WEIGHTS`, a list of weights follows.
const HAS_WEIGHTS: u64 = 1 << 54;

const IS_RETURNED: u64 = 1 << 55;

const METER_SHIFT: u32 = 56;

const TAG_RESERVE: u64 = 1;
const TAG_PROLONG: u64 = 2;
const TAG_SETTLE: u64 = 3;
const TAG_CANCEL: u64 = 4;

impl Step {
    pub fn write(&self, out: &mut Vec<u8>) {
        let lease_word =
            |lease: &Option<Nanos>| lease.map_or(NONE, |lease| lease.get().min(NONE - 1));
        match self {
            Self::Reserve { amounts, terms, lease } => {
                out.write_u64s(&[TAG_RESERVE, lease_word(lease)]);
                write_list(out, amounts, write_amount);
                write_list(out, terms, write_terms);
            }
            Self::Prolong { id, totals, lease } => {
                out.write_u64s(&[TAG_PROLONG, lease_word(lease)]);
                out.extend(id.0);
                write_list(out, totals, write_amount);
            }
            Self::Settle { id, amounts } => {
                out.write_u64(TAG_SETTLE);
                out.extend(id.0);
                write_list(out, amounts, write_amount);
            }
            Self::Cancel(id) => {
                out.write_u64(TAG_CANCEL);
                out.extend(id.0);
            }
        }
    }

    /// Decodes a step whose command has `charges` charges. Only `Reserve` may have any.
    pub fn read(bytes: &mut &[u8], charges: usize) -> Option<Self> {
        Some(match (bytes.read_u64()?, charges) {
            (TAG_RESERVE, _) => Self::Reserve {
                lease: decode_optional(bytes.read_u64()?).map(Nanos::new),
                amounts: bytes.read_word_list(METERS_MAX, read_amount)?,
                terms: bytes
                    .read_word_list(charges, read_terms)
                    .filter(|terms: &Vec<_>| terms.len() == charges)?,
            },
            (TAG_PROLONG, 0) => Self::Prolong {
                lease: decode_optional(bytes.read_u64()?).map(Nanos::new),
                id: ReservationId(bytes.read_array()?),
                totals: bytes.read_word_list(METERS_MAX, read_amount)?,
            },
            (TAG_SETTLE, 0) => Self::Settle {
                id: ReservationId(bytes.read_array()?),
                amounts: bytes.read_word_list(METERS_MAX, read_amount)?,
            },
            (TAG_CANCEL, 0) => Self::Cancel(ReservationId(bytes.read_array()?)),
            _ => return None,
        })
    }
}

impl Reservation {
    /// Encodes the reservation. The encoding does not say whether holds follow, so the caller must
    /// record [`Self::has_holds`] and choose the matching reader.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.id.0);
        out.write_u64s(&[self.began_at.as_nanos(), self.due_at.as_nanos(), self.lease.get()]);
        out.write_u64(self.has_expired.into());
        write_list(out, self.permit.as_slice(), |out, permit| out.extend(permit.0));
        write_list(out, &self.amounts, write_amount);
        write_list(out, &self.parts, write_part);
        if self.has_holds() {
            write_list(out, &self.holds, write_hold);
        }
    }

    pub fn read_with_holds(bytes: &mut &[u8]) -> Option<Self> {
        let reservation = Self::read(bytes)?;
        Some(Self { holds: bytes.read_word_list(CHARGES_MAX, read_hold)?, ..reservation })
    }

    /// Decodes a reservation that has no holds.
    pub fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            id: ReservationId(bytes.read_array()?),
            began_at: Timestamp::from_nanos(bytes.read_u64()?),
            due_at: Timestamp::from_nanos(bytes.read_u64()?),
            lease: Nanos::new(bytes.read_u64()?),
            has_expired: bytes.read_u64()? != 0,
            permit: bytes.read_word_list::<_, Vec<_>>(1, |id| id.read_array().map(PermitId))?.pop(),
            amounts: bytes.read_word_list(METERS_MAX, read_amount)?,
            parts: bytes.read_word_list(CHARGES_MAX, read_part)?,
            holds: Vec::new(),
            applied_set_serial: 0,
        })
    }
}

fn write_hold(out: &mut Vec<u8>, hold: &Hold) {
    out.write_u64s(&[hold.id.customer.0, hold.id.number]);
    out.write_u64s(&[hold.reserved_at.into(), hold.has_admitted_totals.into()]);
    write_terms(out, &hold.terms);
    write_list(out, &hold.links, write_charge);
}

fn read_hold(bytes: &mut &[u8]) -> Option<Hold> {
    Some(Hold {
        id: HoldId { customer: CustomerId(bytes.read_u64()?), number: bytes.read_u64()? },
        reserved_at: bytes.read_u64()?.try_into().ok()?,
        has_admitted_totals: bytes.read_u64()? != 0,
        terms: read_terms(bytes)?,
        links: bytes.read_word_list(CHARGES_MAX, read_charge)?,
    })
}

fn write_charge(out: &mut Vec<u8>, charge: &Charge) {
    let (code, quota) = charge.quota.to_words();
    let [limit_low, limit_high] = charge.limit.0.to_le_bytes();
    let shadow = charge.effect == Effect::Shadow;
    let always = charge.on == ChargeOn::Always;
    let queues = matches!(charge.on, ChargeOn::Delay(_)).into();
    let chain_position = charge.on.chain_position();
    // Positions start at 1, so that 0 can mean that the charge is not in a chain.
    let position = chain_position.map_or(0, |chain_position| chain_position.rank + 1);
    let chain = chain_position.map_or(0, |chain_position| chain_position.chain);
    let head = [limit_low, limit_high, code, shadow.into(), always.into(), queues, position, chain];

    out.extend(head);
    out.write_key(charge.key);
    out.write_u64s(&quota);
    out.write_u64(charge.cost);
}

fn write_part(out: &mut Vec<u8>, ReservedPart { charge, terms, refundable, draws }: &ReservedPart) {
    write_charge(out, charge);
    write_terms(out, terms);
    write_list(out, refundable, |out, past| {
        out.write_u64s(&[past.units, past.at.as_nanos(), past.window.unwrap_or(NONE)]);
    });
    if charge.is_prepaid() {
        write_list(out, draws, |out, draw| out.write_u64s(&[draw.grant.into(), draw.units]));
    }
}

fn read_charge(bytes: &mut &[u8]) -> Option<Charge> {
    let [limit_low, limit_high, code, shadow, always, queues, position, chain] =
        bytes.read_array()?;
    let on = if position > 0 {
        ChargeOn::Chain(ChainPosition { chain, rank: position - 1, sharing: CostSharing::Split })
    } else if always != 0 {
        ChargeOn::Always
    } else if queues != 0 {
        ChargeOn::Delay(Default::default())
    } else {
        ChargeOn::Allow
    };
    Some(Charge {
        key: bytes.read_key()?,
        quota: Quota::from_words(code, bytes.read_u64s()?)?,
        cost: decode_units(bytes.read_u64()?)?,
        limit: LimitId(u16::from_le_bytes([limit_low, limit_high])),
        effect: if shadow == 0 { Effect::Enforce } else { Effect::Shadow },
        on,
    })
}

fn read_part(bytes: &mut &[u8]) -> Option<ReservedPart> {
    let charge = read_charge(bytes)?;

    let terms = read_terms(bytes)?;
    let refundable = bytes.read_word_list(REFUNDABLE_MAX, |bytes| {
        let units = decode_units(bytes.read_u64()?)?;
        let at = Timestamp::from_nanos(bytes.read_u64()?);
        Some(PastCharge { units, at, window: decode_optional(bytes.read_u64()?) })
    })?;
    let draws =
        if charge.is_prepaid() { bytes.read_word_list(DRAWS_MAX, read_draw)? } else { Vec::new() };
    Some(ReservedPart { charge, terms, refundable, draws })
}

fn read_draw(bytes: &mut &[u8]) -> Option<Draw> {
    Some(Draw {
        grant: bytes.read_u64()?.try_into().ok()?,
        units: decode_units(bytes.read_u64()?)?,
    })
}

fn write_amount(out: &mut Vec<u8>, amount: &Amount) {
    out.write_u64s(&[amount.meter.0, amount.amount, amount.at_least]);
}

fn read_amount(bytes: &mut &[u8]) -> Option<Amount> {
    Some(Amount {
        meter: Meter(bytes.read_u64()?),
        amount: bytes.read_u64()?,
        at_least: bytes.read_u64()?,
    })
}

fn write_terms(out: &mut Vec<u8>, terms: &ReservationTerms) {
    let returned = if terms.unsettled == UnsettledAction::Returned { IS_RETURNED } else { 0 };
    let word = terms.unit_cost | returned | u64::from(terms.meter) << METER_SHIFT;
    if terms.weights.is_empty() {
        out.write_u64(word);
    } else {
        out.write_u64(word | HAS_WEIGHTS);
        write_list(out, terms.weights.parts(), write_weight);
    }
}

fn read_terms(bytes: &mut &[u8]) -> Option<ReservationTerms> {
    let word = bytes.read_u64()?;
    let unsettled =
        if word & IS_RETURNED == 0 { UnsettledAction::Kept } else { UnsettledAction::Returned };
    let meter = (word >> METER_SHIFT) as u8;
    let each = decode_units(word & (HAS_WEIGHTS - 1))?;
    let mut terms = ReservationTerms::plain(meter, each, unsettled);

    if word & HAS_WEIGHTS != 0 {
        let parts: Vec<_> = bytes.read_word_list(METERS_MAX, read_weight)?;
        terms.weights = Weights::new(parts.clone());
        // Accept only the canonical form.
        if parts.is_empty() || terms.weights.parts() != parts.as_slice() {
            return None;
        }
    }
    Some(terms)
}

fn write_weight(out: &mut Vec<u8>, part: &WeightedPart) {
    out.write_u64s(&[u64::from(part.meter), part.weight.0]);
}

fn read_weight(bytes: &mut &[u8]) -> Option<WeightedPart> {
    Some(WeightedPart {
        meter: u8::try_from(bytes.read_u64()?).ok()?,
        weight: Weight(bytes.read_u64()?),
    })
}

fn write_list<T>(out: &mut Vec<u8>, list: &[T], write: fn(&mut Vec<u8>, &T)) {
    out.write_u64(list.len() as u64);
    for item in list {
        write(out, item);
    }
}

fn decode_units(word: u64) -> Option<u64> {
    (word <= UNITS_MAX).then_some(word)
}

fn decode_optional(word: u64) -> Option<u64> {
    (word != NONE).then_some(word)
}

pub(super) fn id_to_words(id: [u8; 16]) -> [u64; 2] {
    let id = u128::from_le_bytes(id);
    [id as u64, (id >> 64) as u64]
}

pub(super) fn id_from_words([low, high]: [u64; 2]) -> [u8; 16] {
    (u128::from(low) | u128::from(high) << 64).to_le_bytes()
}

//! Steps and reservations as 64-bit words, for logs and snapshots.
//! `docs/internals/formats/cluster.md` and `docs/internals/formats/disk.md` describe them. Readers
//! return `None` if words are missing, or if a tag, length, cost or quota is invalid.

use alloc::vec::Vec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, Effect, LimitId, Link, PastCharge, Sharing};
use crate::credits::Draw;
use crate::key::Key;
use crate::permit::PermitId;
use crate::quota::{Quota, UNITS_MAX};
use crate::time::{Nanos, Timestamp};

use super::Reservation;
use super::amount::{Amount, Meter};
use super::hold::{DRAWS_MAX, Hold, REFUNDABLE_MAX};
use super::step::{METERS_MAX, ReservationId, Step, Terms, Unsettled};
use super::weights::{Weight, WeightedPart, Weights};

type Writer<'a> = dyn FnMut(&[u64]) + 'a;
type Reader<'a> = dyn FnMut() -> Option<u64> + 'a;

/// Stands for a lease or a window that is not there.
const NONE: u64 = u64::MAX;

/// The bit of terms that says that a list of weights follows.
const HAS_WEIGHTS: u64 = 1 << 54;

impl Step {
    /// Writes the step.
    pub fn write(&self, put: &mut Writer<'_>) {
        let word = |lease: &Option<Nanos>| lease.map_or(NONE, |lease| lease.get().min(NONE - 1));
        match self {
            Self::Reserve { amounts, terms, lease } => {
                put(&[1, word(lease)]);
                write_list(put, amounts, write_amount);
                write_list(put, terms, write_terms);
            }
            Self::Prolong { id, totals, lease } => {
                put(&[2, word(lease)]);
                put(&halves(id.0));
                write_list(put, totals, write_amount);
            }
            Self::Settle { id, amounts } => {
                put(&[3]);
                put(&halves(id.0));
                write_list(put, amounts, write_amount);
            }
            Self::Cancel(id) => {
                put(&[4]);
                put(&halves(id.0));
            }
        }
    }

    /// Reads a step. `charges` is the number of charges in its command.
    pub fn read(next: &mut Reader<'_>, charges: usize) -> Option<Self> {
        Some(match (next()?, charges) {
            (1, _) => Self::Reserve {
                lease: optional(next()?).map(Nanos::new),
                amounts: read_list(next, METERS_MAX, read_amount)?,
                terms: read_list(next, charges, read_terms).filter(|all| all.len() == charges)?,
            },
            (2, 0) => Self::Prolong {
                lease: optional(next()?).map(Nanos::new),
                id: ReservationId(read_id(next)?),
                totals: read_list(next, METERS_MAX, read_amount)?,
            },
            (3, 0) => Self::Settle {
                id: ReservationId(read_id(next)?),
                amounts: read_list(next, METERS_MAX, read_amount)?,
            },
            (4, 0) => Self::Cancel(ReservationId(read_id(next)?)),
            _ => return None,
        })
    }
}

impl Reservation {
    /// Writes the reservation.
    pub fn write(&self, put: &mut Writer<'_>) {
        put(&halves(self.id.0));
        put(&[self.began_at.as_nanos(), self.due_at.as_nanos(), self.lease.get()]);
        put(&[self.has_expired.into()]);
        write_list(put, self.permit.as_slice(), |put, permit| put(&halves(permit.0)));
        write_list(put, &self.amounts, write_amount);
        write_list(put, &self.holds, write_hold);
    }

    /// Reads a reservation.
    pub fn read(next: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            id: ReservationId(read_id(next)?),
            began_at: Timestamp::from_nanos(next()?),
            due_at: Timestamp::from_nanos(next()?),
            lease: Nanos::new(next()?),
            has_expired: next()? != 0,
            permit: read_list(next, 1, read_id)?.pop().map(PermitId),
            amounts: read_list(next, METERS_MAX, read_amount)?,
            holds: read_list(next, CHARGES_MAX, read_hold)?,
            notes_seen: 0,
        })
    }
}

fn write_hold(put: &mut Writer<'_>, Hold { charge, terms, refundable, draws }: &Hold) {
    let (code, quota) = charge.quota.words();
    let [low, high] = charge.limit.0.to_le_bytes();
    let shadow = charge.effect == Effect::Shadow;
    let always = charge.on == ChargeOn::Always;
    let queues = matches!(charge.on, ChargeOn::Turn(_)).into();
    let [place, chain] = charge.on.link().map_or([0, 0], |link| [link.rank + 1, link.chain]);
    put(&[u64::from_le_bytes([
        low,
        high,
        code,
        shadow.into(),
        always.into(),
        queues,
        place,
        chain,
    ])]);
    put(&charge.key.words());
    put(&quota);
    put(&[charge.cost]);
    write_terms(put, terms);
    write_list(put, refundable, |put, past| {
        put(&[past.units, past.at.as_nanos(), past.window.unwrap_or(NONE)]);
    });
    if charge.is_prepaid() {
        write_list(put, draws, |put, draw| put(&[draw.grant.into(), draw.units]));
    }
}

fn read_hold(next: &mut Reader<'_>) -> Option<Hold> {
    let [low, high, code, shadow, always, queues, place, chain] = next()?.to_le_bytes();
    let charge = Charge {
        key: Key::from_words([next()?, next()?]),
        quota: Quota::from_words(code, [next()?, next()?, next()?])?,
        cost: units(next()?)?,
        limit: LimitId(u16::from_le_bytes([low, high])),
        effect: if shadow == 0 { Effect::Enforce } else { Effect::Shadow },
        on: match (always, queues) {
            _ if place > 0 => {
                ChargeOn::Link(Link { chain, rank: place - 1, sharing: Sharing::Split })
            }
            (0, 0) => ChargeOn::Allow,
            (0, _) => ChargeOn::Turn(Default::default()),
            _ => ChargeOn::Always,
        },
    };
    let terms = read_terms(next)?;
    let refundable = read_list(next, REFUNDABLE_MAX, |next| {
        let units = units(next()?)?;
        let at = Timestamp::from_nanos(next()?);
        Some(PastCharge { units, at, window: optional(next()?) })
    })?;
    let draws =
        if charge.is_prepaid() { read_list(next, DRAWS_MAX, read_draw)? } else { Vec::new() };
    Some(Hold { charge, terms, refundable, draws })
}

fn read_draw(next: &mut Reader<'_>) -> Option<Draw> {
    Some(Draw { grant: next()?.try_into().ok()?, units: units(next()?)? })
}

fn write_amount(put: &mut Writer<'_>, amount: &Amount) {
    put(&[amount.meter.0, amount.amount, amount.at_least]);
}

fn read_amount(next: &mut Reader<'_>) -> Option<Amount> {
    Some(Amount { meter: Meter(next()?), amount: next()?, at_least: next()? })
}

fn write_terms(put: &mut Writer<'_>, terms: &Terms) {
    let returned = u64::from(terms.unsettled == Unsettled::Returned);
    let word = terms.each | returned << 55 | u64::from(terms.meter) << 56;
    if terms.weights.is_empty() {
        put(&[word]);
    } else {
        put(&[word | HAS_WEIGHTS]);
        write_list(put, terms.weights.parts(), write_part);
    }
}

fn read_terms(next: &mut Reader<'_>) -> Option<Terms> {
    let word = next()?;
    let unsettled = if word >> 55 & 1 == 0 { Unsettled::Kept } else { Unsettled::Returned };
    let mut terms = Terms::plain((word >> 56) as u8, units(word & (HAS_WEIGHTS - 1))?, unsettled);
    if word & HAS_WEIGHTS != 0 {
        let parts = read_list(next, METERS_MAX, read_part)?;
        terms.weights = Weights::new(parts.clone());
        if parts.is_empty() || terms.weights.parts() != parts.as_slice() {
            return None;
        }
    }
    Some(terms)
}

fn write_part(put: &mut Writer<'_>, part: &WeightedPart) {
    put(&[u64::from(part.meter), part.weight.0]);
}

fn read_part(next: &mut Reader<'_>) -> Option<WeightedPart> {
    Some(WeightedPart { meter: u8::try_from(next()?).ok()?, weight: Weight(next()?) })
}

fn write_list<T>(put: &mut Writer<'_>, list: &[T], write: fn(&mut Writer<'_>, &T)) {
    put(&[list.len() as u64]);
    for item in list.iter() {
        write(put, item);
    }
}

fn read_list<T>(
    next: &mut Reader<'_>,
    length_max: usize,
    read: fn(&mut Reader<'_>) -> Option<T>,
) -> Option<Vec<T>> {
    let length = next().filter(|length| *length <= length_max as u64)?;
    (0..length).map(|_| read(next)).collect()
}

fn read_id(next: &mut Reader<'_>) -> Option<[u8; 16]> {
    Some(joined([next()?, next()?]))
}

fn units(word: u64) -> Option<u64> {
    (word <= UNITS_MAX).then_some(word)
}

fn optional(word: u64) -> Option<u64> {
    (word != NONE).then_some(word)
}

pub(super) fn halves(id: [u8; 16]) -> [u64; 2] {
    let id = u128::from_le_bytes(id);
    [id as u64, (id >> 64) as u64]
}

pub(super) fn joined([low, high]: [u64; 2]) -> [u8; 16] {
    (u128::from(low) | u128::from(high) << 64).to_le_bytes()
}

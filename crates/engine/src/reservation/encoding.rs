//! Steps and reservations as 64-bit words, for logs and snapshots.
//! `docs/internals/formats/cluster.md` and `docs/internals/formats/disk.md` describe them. Readers
//! return `None` if words are missing, or if a tag, length, cost or quota is invalid.

use alloc::vec::Vec;

use crate::charge::{CHARGES_MAX, Charge, ChargeOn, Effect, LimitId, PastCharge};
use crate::key::Key;
use crate::permit::PermitId;
use crate::quota::{Quota, UNITS_MAX};
use crate::time::{Nanos, Timestamp};

use super::Reservation;
use super::hold::{Hold, REFUNDABLE_MAX};
use super::step::{Amount, METERS_MAX, Meter, ReservationId, Step, Terms, Unsettled};

type Writer<'a> = dyn FnMut(&[u64]) + 'a;
type Reader<'a> = dyn FnMut() -> Option<u64> + 'a;

/// Stands for a lease or a window that is not there.
const NONE: u64 = u64::MAX;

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

fn write_hold(put: &mut Writer<'_>, Hold { charge, terms, refundable }: &Hold) {
    let ((code, quota), [low, high]) = (charge.quota.words(), charge.limit.0.to_le_bytes());
    let (shadow, always) = (charge.effect == Effect::Shadow, charge.on == ChargeOn::Always);
    let queues = matches!(charge.on, ChargeOn::Turn(_)).into();
    put(&[u64::from_le_bytes([low, high, code, shadow.into(), always.into(), queues, 0, 0])]);
    put(&charge.key.words());
    put(&quota);
    put(&[charge.cost]);
    write_terms(put, terms);
    write_list(put, refundable, |put, past| {
        put(&[past.units, past.at.as_nanos(), past.window.unwrap_or(NONE)]);
    });
}

fn read_hold(next: &mut Reader<'_>) -> Option<Hold> {
    let [low, high, code, shadow, always, queues, ..] = next()?.to_le_bytes();
    let charge = Charge {
        key: Key::from_words([next()?, next()?]),
        quota: Quota::from_words(code, [next()?, next()?, next()?])?,
        cost: units(next()?)?,
        limit: LimitId(u16::from_le_bytes([low, high])),
        effect: if shadow == 0 { Effect::Enforce } else { Effect::Shadow },
        on: match (always, queues) {
            (0, 0) => ChargeOn::Allow,
            (0, _) => ChargeOn::Turn(Default::default()),
            _ => ChargeOn::Always,
        },
    };
    let terms = read_terms(next)?;
    let refundable = read_list(next, REFUNDABLE_MAX, |next| {
        let (units, at) = (units(next()?)?, Timestamp::from_nanos(next()?));
        Some(PastCharge { units, at, window: optional(next()?) })
    })?;
    Some(Hold { charge, terms, refundable })
}

fn write_amount(put: &mut Writer<'_>, amount: &Amount) {
    put(&[amount.meter.0, amount.amount, amount.at_least]);
}

fn read_amount(next: &mut Reader<'_>) -> Option<Amount> {
    Some(Amount { meter: Meter(next()?), amount: next()?, at_least: next()? })
}

fn write_terms(put: &mut Writer<'_>, terms: &Terms) {
    let returned = u64::from(terms.unsettled == Unsettled::Returned);
    put(&[terms.each | returned << 55 | u64::from(terms.meter) << 56]);
}

fn read_terms(next: &mut Reader<'_>) -> Option<Terms> {
    let word = next()?;
    let unsettled = if word >> 55 & 1 == 0 { Unsettled::Kept } else { Unsettled::Returned };
    Some(Terms { meter: (word >> 56) as u8, each: units(word & ((1 << 55) - 1))?, unsettled })
}

fn write_list<T>(put: &mut Writer<'_>, list: &[T], write: fn(&mut Writer<'_>, &T)) {
    put(&[list.len() as u64]);
    list.iter().for_each(|item| write(put, item));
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

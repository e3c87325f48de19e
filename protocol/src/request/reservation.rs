//! The `RESERVE`, `PROLONG`, `SETTLE` and `CANCEL` requests. [`crate::reservation`] exports them.

use alloc::vec::Vec;
use core::fmt;
use core::str::FromStr;

use crate::codec::{Element, List, Reader, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::framing::Message;
use crate::header::{Envelope, Flags, Op};
use crate::limits::{COST_MAX, FRAME_BYTES_MAX, METERS_MAX, RESERVATION_NANOS_MAX};
use crate::permit::{ParseIdError, PermitId};
use crate::status::Code;

use super::check::Check;
use super::fields::{Intent, Reply, body_reader, read_cost, read_costs, read_lease, write_lease};

/// An opaque, unguessable reservation id, valid on any connection to any node. It has the same text
/// form as a [`PermitId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationId(pub [u8; 16]);

impl fmt::Display for ReservationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        PermitId(self.0).fmt(f)
    }
}

impl FromStr for ReservationId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        text.parse().map(|PermitId(bytes)| Self(bytes))
    }
}

/// A `RESERVE` request, which reserves an estimated cost on all applicable limits or on none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Reserve<'a> {
    /// How long the reservation stays open, at most [`RESERVATION_NANOS_MAX`]. `None` means 10
    /// minutes.
    pub lease_nanos: Option<u64>,
    /// The fewest units that the client accepts for each meter, in the handle's order. A meter with
    /// no entry must get its whole cost, or the request is denied.
    pub at_least: List<'a, u64>,
    /// The check, whose costs are the estimates. Its `intent` and `tied` are ignored.
    pub check: Check<'a>,
}

impl<'a> Reserve<'a> {
    pub(crate) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let lease_nanos = read_lease(&mut reader, RESERVATION_NANOS_MAX)?;
        let count = read_count(&mut reader, "count of minimums")?;
        let at_least = read_costs(&mut reader, count, "at least")?;
        let rest = Message { body: reader.rest(), offset: reader.offset(), ..*message };
        Ok(Self { lease_nanos, at_least, check: Check::decode(&rest, Intent::Charge)? })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let flags = self.check.flags().without(Flags::TIED);
        let mut writer = Writer::begin(out, envelope, Op::RESERVE, flags);
        write_lease(&mut writer, self.lease_nanos, RESERVATION_NANOS_MAX);
        writer.check("at least", self.at_least.iter().max().unwrap_or(0), COST_MAX);
        write_list(&mut writer, "count of minimums", self.at_least);
        self.check.write(writer)
    }
}

/// A `PROLONG`, `SETTLE` or `CANCEL` request. All three are idempotent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FollowUp<'a> {
    /// The id from the reservation's [`Receipt`](crate::reservation::Receipt).
    pub reservation: ReservationId,
    /// The operation to apply.
    pub step: Step<'a>,
    /// Whether the server responds.
    pub reply: Reply,
}

/// An operation on an existing reservation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step<'a> {
    /// Restarts the lease, and optionally reserves more units.
    Prolong {
        /// The new lease, or `None` to reuse the lease of the `RESERVE`.
        lease_nanos: Option<u64>,
        /// The new totals of the meters that need more units. Each meter may appear at most once.
        totals: List<'a, Total<'a>>,
    },
    /// Finalizes the reservation at its actual cost. Each meter may appear at most once, and an
    /// omitted meter costs what was reserved.
    Settle(List<'a, Usage<'a>>),
    /// Ends the reservation as if every cost were 0.
    Cancel,
}

impl<'a> FollowUp<'a> {
    pub(crate) fn decode(message: &Message<'a>) -> Result<Self, DecodeError> {
        let mut reader = body_reader(message)?;
        let reservation = ReservationId(reader.bytes("reservation")?);
        let step = match message.op {
            Op::PROLONG => Step::Prolong {
                lease_nanos: read_lease(&mut reader, RESERVATION_NANOS_MAX)?,
                totals: read_by_meter(&mut reader, |total: Total<'a>| total.meter)?,
            },
            Op::SETTLE => Step::Settle(read_by_meter(&mut reader, |used: Usage<'a>| used.meter)?),
            _ => Step::Cancel,
        };
        reader.finish()?;
        Ok(Self { reservation, step, reply: Reply::from_flags(message.flags) })
    }

    /// Appends the request to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let op = match self.step {
            Step::Prolong { .. } => Op::PROLONG,
            Step::Settle(_) => Op::SETTLE,
            Step::Cancel => Op::CANCEL,
        };

        let mut writer = Writer::begin(out, envelope, op, self.reply.to_flags(envelope));
        writer.raw(&self.reservation.0);
        match self.step {
            Step::Prolong { lease_nanos, totals } => {
                write_lease(&mut writer, lease_nanos, RESERVATION_NANOS_MAX);
                write_list(&mut writer, AMOUNT_COUNT_FIELD, totals);
            }
            Step::Settle(used) => write_list(&mut writer, AMOUNT_COUNT_FIELD, used),
            Step::Cancel => {}
        }
        writer.finish(FRAME_BYTES_MAX)
    }
}

/// The total to reserve on one meter. It is a total and not an increment, so a retry changes
/// nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Total<'a> {
    /// The name of the meter.
    pub meter: &'a str,
    /// The requested total, including the units already reserved. At most [`COST_MAX`].
    pub amount: u64,
    /// The smallest acceptable total. Set this to `amount` to get all or nothing.
    pub at_least: u64,
}

impl<'a> Element<'a> for Total<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let amount = read_cost(reader, "amount")?;
        let at_least = read_cost(reader, "at least")?;
        Ok(Self { amount, at_least, meter: reader.name("meter")? })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.check("amount", self.amount, COST_MAX);
        writer.check("at least", self.at_least, COST_MAX);
        writer.u64(self.amount);
        writer.u64(self.at_least);
        writer.name("meter", self.meter);
    }
}

/// The actual cost of a reservation on one meter. Unrelated to the
/// [`usage::Usage`](crate::usage::Usage) request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage<'a> {
    /// The name of the meter.
    pub meter: &'a str,
    /// The units used, at most [`COST_MAX`]. This may exceed the units reserved.
    pub amount: u64,
}

impl<'a> Element<'a> for Usage<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        Ok(Self { amount: read_cost(reader, "amount")?, meter: reader.name("meter")? })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.check("amount", self.amount, COST_MAX);
        writer.u64(self.amount);
        writer.name("meter", self.meter);
    }
}

pub(crate) const AMOUNT_COUNT_FIELD: &str = "count of amounts";

fn read_count(reader: &mut Reader<'_>, field: &'static str) -> Result<usize, DecodeError> {
    let at = *reader;
    let count = usize::from(reader.u8(field)?);
    if count > METERS_MAX {
        return Err(at.out_of_range(Code::BadCost, field, count as u64, 0, METERS_MAX as u64));
    }
    Ok(count)
}

/// Reads a `u8` count of at most `METERS_MAX`, followed by that many elements.
pub(crate) fn read_amounts<'a, T: Element<'a>>(
    reader: &mut Reader<'a>,
) -> Result<List<'a, T>, DecodeError> {
    let count = read_count(reader, AMOUNT_COUNT_FIELD)?;
    reader.list(count)
}

/// Reads like `read_amounts`, and rejects a meter that appears twice.
fn read_by_meter<'a, T: Element<'a>>(
    reader: &mut Reader<'a>,
    meter_of: fn(T) -> &'a str,
) -> Result<List<'a, T>, DecodeError> {
    let at = *reader;
    let amounts = read_amounts(reader)?;
    let mut meters = amounts.iter().map(meter_of);
    while let Some(meter) = meters.next() {
        if meters.clone().any(|later| later == meter) {
            return Err(at.out_of_range(Code::BadCost, "amounts of one meter", 2, 0, 1));
        }
    }
    Ok(amounts)
}

/// Writes a `u8` count and the elements. `count` names the count field in errors.
pub(crate) fn write_list<'a, T: Element<'a>>(
    writer: &mut Writer<'_>,
    count: &'static str,
    list: List<'a, T>,
) {
    writer.check(count, list.len() as u64, METERS_MAX as u64);
    writer.u8(list.len() as u8);
    list.write(writer);
}

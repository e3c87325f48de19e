//! Responses to reservation requests. [`crate::reservation`] exports them.

use alloc::vec::Vec;

use crate::codec::{List, Reader, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::header::{Envelope, Flags, Op};
use crate::limits::ANSWER_BYTES_MAX;
use crate::request::reservation::{AMOUNT_COUNT_FIELD, ReservationId, read_amounts, write_list};
use crate::status::ReservationState;

use super::provenance::Provenance;

/// The reservation created by an allowed `RESERVE`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Receipt<'a> {
    /// The id with which to extend, settle or cancel the reservation.
    pub id: ReservationId,
    /// The time from the decision until the lease expires.
    pub expires_nanos: u64,
    /// The units reserved for each meter, in the handle's order. Unrelated to grants of prepaid
    /// credits.
    pub granted: List<'a, u64>,
}

impl<'a> Receipt<'a> {
    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let id = ReservationId(reader.bytes("reservation")?);
        Ok(Self { id, expires_nanos: reader.u64("expires")?, granted: read_amounts(reader)? })
    }

    pub(crate) fn write(&self, writer: &mut Writer<'_>) {
        writer.raw(&self.id.0);
        writer.u64(self.expires_nanos);
        write_list(writer, AMOUNT_COUNT_FIELD, self.granted);
    }
}

/// The response to `PROLONG`, `SETTLE` or `CANCEL`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FollowUpAnswer<'a> {
    /// The state of the reservation after the request.
    pub state: ReservationState,
    /// When the request was applied.
    pub provenance: Provenance,
    /// The time from now until the lease expires, or 0 if the reservation is not open.
    pub expires_nanos: u64,
    /// The total reserved for each meter that a `PROLONG` named, in the request's order. Empty if
    /// the reservation is not open.
    pub granted: List<'a, u64>,
}

impl<'a> FollowUpAnswer<'a> {
    pub(crate) fn decode(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let at = *reader;
        let [state, ..] = reader.bytes::<4>("state")?;
        let Some(state) = ReservationState::from_wire(state) else {
            return Err(at.unknown("state", u64::from(state)));
        };
        let provenance = Provenance::read(reader)?;
        let expires_nanos = reader.u64("expires")?;
        Ok(Self { state, provenance, expires_nanos, granted: read_amounts(reader)? })
    }

    /// Appends the response to `out`. `request` is the op being answered.
    ///
    /// # Errors
    ///
    /// Fails if there are more than [`METERS_MAX`](crate::limits::METERS_MAX) amounts. `out` is
    /// then unchanged.
    pub fn encode(
        &self,
        request: Op,
        envelope: Envelope,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, request.answer(), Flags::default());
        writer.raw(&[self.state.to_wire(), 0, 0, 0]);
        self.provenance.write(&mut writer);
        writer.u64(self.expires_nanos);
        write_list(&mut writer, AMOUNT_COUNT_FIELD, self.granted);
        writer.finish(ANSWER_BYTES_MAX)
    }
}

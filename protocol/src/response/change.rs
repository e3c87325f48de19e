//! Responses to the requests that change counters or permits without a decision.
//!
//! These responses have a fixed size, so encoding cannot fail.

use alloc::vec::Vec;

use crate::codec::{Reader, Writer};
use crate::error::DecodeError;
use crate::header::{Envelope, Flags, Op};
use crate::limits::ANSWER_BYTES_MAX;

use super::provenance::Provenance;

/// The response to `SET`, `ADJUST`, their inline forms, or `REPORT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetAnswer {
    /// The number of counters that the request applied to.
    pub counters: u32,
    /// When the change was applied, and under which policy.
    pub provenance: Provenance,
}

impl SetAnswer {
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let counters = reader.u32("counters")?;
        Ok(Self { counters, provenance: Provenance::read(reader)? })
    }

    /// Appends the response to `out`. `request` is the op being answered.
    pub fn encode(&self, request: Op, envelope: Envelope, out: &mut Vec<u8>) {
        let mut writer = Writer::begin(out, envelope, request.answer(), Flags::default());
        writer.u32(self.counters);
        self.provenance.write(&mut writer);
        let _ = writer.finish(ANSWER_BYTES_MAX);
    }
}

/// The response to `RELEASE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReleaseAnswer {
    /// The units freed, summed over all limits. 0 if the permit had already expired or been
    /// released.
    pub units: u64,
    /// When the release was applied.
    pub provenance: Provenance,
}

impl ReleaseAnswer {
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let units = reader.u64("units")?;
        reader.u32("reserved")?;
        Ok(Self { units, provenance: Provenance::read(reader)? })
    }

    /// Appends the response to `out`.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) {
        let mut writer = Writer::begin(out, envelope, Op::RELEASE.answer(), Flags::default());
        writer.u64(self.units);
        writer.u32(0);
        self.provenance.write(&mut writer);
        let _ = writer.finish(ANSWER_BYTES_MAX);
    }
}

/// The response to `RENEW`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RenewAnswer {
    /// The time from now until the permit expires, at least 1. If the permit covers several limits,
    /// this is the shortest of their leases. `None` if the permit had already expired or been
    /// released.
    pub expires_nanos: Option<u64>,
    /// When the renewal was applied.
    pub provenance: Provenance,
}

impl RenewAnswer {
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let expires_nanos = Some(reader.u64("expires")?).filter(|nanos| *nanos != 0);
        reader.u32("reserved")?;
        Ok(Self { expires_nanos, provenance: Provenance::read(reader)? })
    }

    /// Appends the response to `out`.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) {
        let mut writer = Writer::begin(out, envelope, Op::RENEW.answer(), Flags::default());
        writer.u64(self.expires_nanos.unwrap_or(0));
        writer.u32(0);
        self.provenance.write(&mut writer);
        let _ = writer.finish(ANSWER_BYTES_MAX);
    }
}

//! The response to `PREPARE`, which describes a handle.
//!
//! Names are sent once, in this description. Checks and their responses then refer to slots,
//! meters, limits and headers by index.

use alloc::vec::Vec;

use crate::codec::{Element, List, Reader, Writer};
use crate::error::{DecodeError, EncodeError};
use crate::header::{Envelope, Flags, Op};
use crate::limits::{
    ANSWER_BYTES_MAX, HANDLE_LIMITS_MAX, HEADER_VALUE_BYTES_MAX, HEADERS_MAX, METERS_MAX,
    SLOTS_MAX, STATIC_HEADERS_MAX,
};
use crate::status::{Code, Kind, Mode, SlotUse, WhenUnavailable};

/// A request attribute that a handle reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot<'a> {
    /// What the policy uses the value for.
    pub usage: SlotUse,
    /// Whether the server may be unable to decide a check that lacks this value.
    pub required: bool,
    /// The name of the attribute.
    pub name: &'a str,
}

impl<'a> Element<'a> for Slot<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let at = *reader;
        let usage = reader.u8("slot use")?;
        let Some(usage) = SlotUse::from_wire(usage) else {
            return Err(at.unknown("slot use", u64::from(usage)));
        };
        let required = reader.u8("slot bits")? & 1 != 0;
        Ok(Self { usage, required, name: reader.name("slot")? })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.u8(self.usage.to_wire());
        writer.u8(u8::from(self.required));
        writer.name("slot", self.name);
    }
}

/// A description of one of a handle's limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitInfo<'a> {
    /// The limit's algorithm.
    pub kind: Kind,
    /// Whether the limit is enforced.
    pub mode: Mode,
    /// The quota to show to customers: the burst of a bucket, or the units of any other kind. 0 if
    /// the quota depends on the request, and [`UNLIMITED`](crate::response::UNLIMITED) if there is
    /// none.
    pub limit: u64,
    /// The name of the limit in the policy.
    pub name: &'a str,
    /// The name of the window, such as `minute`. Empty for kinds that have no window.
    pub window: &'a str,
}

impl<'a> Element<'a> for LimitInfo<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let at = *reader;
        let kind = reader.u8("limit kind")?;
        let mode = reader.u8("limit mode")?;
        let Some((kind, mode)) = Kind::from_wire(kind).zip(Mode::from_wire(mode)) else {
            return Err(at.unknown("limit kind or mode", u64::from(kind)));
        };
        let limit = reader.u64("limit number")?;
        let name = reader.name("limit")?;
        Ok(Self { kind, mode, limit, name, window: reader.name("window")? })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.u8(self.kind.to_wire());
        writer.u8(self.mode.to_wire());
        writer.u64(self.limit);
        writer.name("limit", self.name);
        writer.name("window", self.window);
    }
}

/// A header with a constant value, for denials that the client generates when it gets no decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaticHeader<'a> {
    /// The header name.
    pub name: &'a str,
    /// The header value.
    pub value: &'a [u8],
}

impl<'a> Element<'a> for StaticHeader<'a> {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let name = reader.name("static header")?;
        Ok(Self { name, value: reader.bytes16("static header", HEADER_VALUE_BYTES_MAX)? })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.name("static header", self.name);
        writer.bytes16("static header", self.value, HEADER_VALUE_BYTES_MAX);
    }
}

/// The response to `PREPARE`: everything that a client needs to send checks, and to act when it
/// gets no decision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PrepareAnswer<'a> {
    /// The handle, which is the same on all connections and nodes that have the same policy.
    pub handle: u32,
    /// Whether the client should fail open or fail closed when it gets no decision.
    pub when_unavailable: WhenUnavailable,
    /// Whether any of the handle's limits counts `REPORT` requests, in which case the client should
    /// send them.
    pub counts_reports: bool,
    /// The HTTP status of a denial, which the client uses when it fails closed.
    pub denied_status: u16,
    /// A hash that changes whenever the slots, meters, limits or headers do. Each request must
    /// carry it, so that the server can detect a stale handle.
    pub layout: u64,
    /// The version of the policy that this description comes from.
    pub policy_version: u64,
    /// The name of the API.
    pub api: &'a str,
    /// The name of the class. Empty if the server routes each check.
    pub class: &'a str,
    /// The attributes, in the order of a request's values.
    pub slots: List<'a, Slot<'a>>,
    /// The names of the meters, in the order of a request's costs.
    pub meters: List<'a, &'a str>,
    /// The limits. Requests and responses refer to them by index.
    pub limits: List<'a, LimitInfo<'a>>,
    /// The header names, in the order of a rendered response's values.
    pub headers: List<'a, &'a str>,
    /// The headers with which the client fails closed.
    pub static_headers: List<'a, StaticHeader<'a>>,
}

impl<'a> PrepareAnswer<'a> {
    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        let handle = reader.u32("handle")?;
        let at = *reader;
        let when_unavailable = reader.u8("when unavailable")?;
        let Some(when_unavailable) = WhenUnavailable::from_wire(when_unavailable) else {
            return Err(at.unknown("when unavailable", u64::from(when_unavailable)));
        };
        let counts_reports = reader.u8("counts reports")? == 1;
        let denied_status = reader.u16("denied status")?;
        let layout = reader.u64("layout")?;
        let policy_version = reader.u64("policy version")?;
        let api = reader.name("api")?;
        let class = reader.name("class")?;

        let count = usize::from(reader.u8("count of slots")?);
        let slots = read_list(reader, "count of slots", count, SLOTS_MAX)?;
        let count = usize::from(reader.u8("count of meters")?);
        let meters = read_list(reader, "count of meters", count, METERS_MAX)?;
        let count = usize::from(reader.u16("count of limits")?);
        let limits = read_list(reader, "count of limits", count, HANDLE_LIMITS_MAX)?;
        let count = usize::from(reader.u8("count of headers")?);
        let headers = read_list(reader, "count of headers", count, HEADERS_MAX)?;
        let count = usize::from(reader.u8("count of static headers")?);
        let static_headers =
            read_list(reader, "count of static headers", count, STATIC_HEADERS_MAX)?;

        Ok(Self {
            handle,
            when_unavailable,
            counts_reports,
            denied_status,
            layout,
            policy_version,
            api,
            class,
            slots,
            meters,
            limits,
            headers,
            static_headers,
        })
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.u32(self.handle);
        writer.u8(self.when_unavailable.to_wire());
        writer.u8(u8::from(self.counts_reports));
        writer.u16(self.denied_status);
        writer.u64(self.layout);
        writer.u64(self.policy_version);
        writer.name("api", self.api);
        writer.name("class", self.class);

        writer.check("count of slots", self.slots.len() as u64, SLOTS_MAX as u64);
        writer.u8(self.slots.len() as u8);
        self.slots.write(writer);

        writer.check("count of meters", self.meters.len() as u64, METERS_MAX as u64);
        writer.u8(self.meters.len() as u8);
        self.meters.write(writer);

        writer.check("count of limits", self.limits.len() as u64, HANDLE_LIMITS_MAX as u64);
        writer.u16(self.limits.len() as u16);
        self.limits.write(writer);

        writer.check("count of headers", self.headers.len() as u64, HEADERS_MAX as u64);
        writer.u8(self.headers.len() as u8);
        self.headers.write(writer);

        let count = self.static_headers.len();
        writer.check("count of static headers", count as u64, STATIC_HEADERS_MAX as u64);
        writer.u8(count as u8);
        self.static_headers.write(writer);
    }

    /// Appends the response to `out`.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode(&self, envelope: Envelope, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::begin(out, envelope, Op::PREPARE.answer(), Flags::default());
        self.write(&mut writer);
        writer.finish(ANSWER_BYTES_MAX)
    }

    /// Appends the body without a header, for [`encode_prepare_answer`] or
    /// [`Detail::Layout`](crate::response::Detail::Layout).
    ///
    /// # Errors
    ///
    /// Fails if a field exceeds its maximum. `out` is then unchanged.
    pub fn encode_body(&self, out: &mut Vec<u8>) -> Result<(), EncodeError> {
        let mut writer = Writer::bare(out);
        self.write(&mut writer);
        writer.finish_bare()
    }

    /// Decodes a body without a header, such as the one in
    /// [`Detail::Layout`](crate::response::Detail::Layout).
    ///
    /// # Errors
    ///
    /// Fails if `body` is not a valid `PREPARE` response.
    pub fn decode_body(body: &'a [u8]) -> Result<Self, DecodeError> {
        Self::read(&mut Reader::new(body, 0))
    }
}

fn read_list<'a, T: Element<'a>>(
    reader: &mut Reader<'a>,
    field: &'static str,
    count: usize,
    max: usize,
) -> Result<List<'a, T>, DecodeError> {
    if count > max {
        return Err(reader.out_of_range(Code::TooManyItems, field, count as u64, 0, max as u64));
    }
    reader.list(count)
}

/// Appends a `PREPARE` response whose body was encoded earlier by [`PrepareAnswer::encode_body`].
///
/// # Errors
///
/// Fails if the body is too long. `out` is then unchanged.
pub fn encode_prepare_answer(
    body: &[u8],
    envelope: Envelope,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let mut writer = Writer::begin(out, envelope, Op::PREPARE.answer(), Flags::default());
    writer.raw(body);
    writer.finish(ANSWER_BYTES_MAX)
}

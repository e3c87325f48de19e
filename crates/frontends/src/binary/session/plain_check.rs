//! What the queue stores for a [plain](super::plain) check until it is decided.

use tollkeeper_policy::{self as policy, Handle};
use tollkeeper_protocol::limits::METERS_MAX;
use tollkeeper_protocol::request::{Check, Request};
use tollkeeper_protocol::{Flags, Message, Op};
use tollkeeper_service::DirectCheck;

use super::values::{collect_costs, with_values};

/// A resolved plain check, and the position of its body in the session's input.
#[derive(Clone, Copy)]
pub(super) struct PlainCheck {
    pub(super) handle: u32,
    pub(super) check: DirectCheck,
    pub(super) body_offset: u32,
    pub(super) body_bytes: u32,
}

impl PlainCheck {
    /// Decodes the body again, and calls `f` with the request. `input` must be the bytes that the
    /// check was parsed from, and then decoding cannot fail.
    #[cold]
    pub(super) fn with_request<R>(
        self,
        input: &[u8],
        handle: &Handle,
        f: impl FnOnce(&policy::Request<'_>) -> R,
    ) -> Option<R> {
        let body = input.get(self.body_offset as usize..)?.get(..self.body_bytes as usize)?;
        let check = decode(body)?;
        let mut costs = [0; METERS_MAX];
        let costs = collect_costs(check.costs, handle, &mut costs).ok()?;
        with_values(handle, &check.values, |values| f(&policy::Request { values, costs })).ok()
    }
}

/// Decodes the body of a CHECK without flags.
pub(super) fn decode(body: &[u8]) -> Option<Check<'_>> {
    match Request::decode(&Message { op: Op::CHECK, flags: Flags::default(), body, offset: 0 }) {
        Ok(Request::Check(check)) => Some(check),
        _ => None,
    }
}

//! Errors of single requests, and their encoding as ERROR responses.

use tollkeeper_engine::quota::QuotaError;
use tollkeeper_policy::{self as policy, Permissions};
use tollkeeper_protocol::limits::{MESSAGE_BYTES_MAX, TIED_PERMITS_MAX};
use tollkeeper_protocol::response::{Detail, ErrorAnswer};
use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::{DecodeError, Envelope};
use tollkeeper_service::{BadChargeTime, CheckError, LoadedPolicy};

use crate::binary::convert;

pub(super) const STOPPING: &str = "the server is stopping";

/// The reason why a request failed. The message is formatted only when the reply is written.
#[derive(Clone, Copy)]
pub(super) enum RequestError {
    Decode(DecodeError),
    DuplicateHello,
    /// The server has sent GOAWAY.
    Draining,
    UnknownHandle(u32),
    /// A policy change altered the handle's layout.
    StaleHandle(u32),
    /// The presence bitmap names a slot that the handle does not have.
    UnknownSlot {
        presence: u64,
        slots: usize,
    },
    TooManyCosts {
        found: usize,
        max: usize,
    },
    TooManyMinimums {
        found: usize,
        max: usize,
    },
    /// The handle's number, and the service's error.
    Check(u32, CheckError),
    /// The engine rejects a quota or a lease. The codec should have caught an invalid inline limit,
    /// but skipping the limit here would over-admit.
    Quota(QuotaError),
    /// The permissions that the request needs.
    Forbidden(Permissions),
    ApiNotAllowed,
    /// The request must not be forwarded, and the given node is the leader.
    NotLeader(u64),
    TooManyTiedPermits,
    /// The charge time in a trailer is invalid for its request.
    ChargeTime(BadChargeTime),
    /// An ADJUST has the flag `ONLY`, but names no limit.
    OnlyWithoutLimit,
}

/// Returns `error`, and tells the compiler to optimize for valid requests.
#[inline]
pub(super) fn refuse<T>(error: RequestError) -> Result<T, RequestError> {
    core::hint::cold_path();
    Err(error)
}

impl RequestError {
    pub(super) fn code(&self) -> Code {
        match self {
            Self::Decode(error) => error.code,
            Self::DuplicateHello | Self::UnknownSlot { .. } => Code::BadFrame,
            Self::Draining => Code::ShuttingDown,
            Self::UnknownHandle(_) => Code::UnknownHandle,
            Self::StaleHandle(_) => Code::StaleHandle,
            Self::TooManyCosts { .. } | Self::TooManyMinimums { .. } => Code::BadCost,
            Self::Check(_, problem) => convert::error_code(problem),
            Self::Quota(_) | Self::OnlyWithoutLimit => Code::BadLimit,
            Self::Forbidden(_) | Self::ApiNotAllowed => Code::Forbidden,
            Self::NotLeader(_) => Code::NotLeader,
            Self::TooManyTiedPermits => Code::Overloaded,
            Self::ChargeTime(_) => Code::BadCost,
        }
    }

    /// Calls `encode` with the ERROR response, which borrows a temporary message. `found` is the
    /// value of an invalid attribute, if one was sent.
    #[cold]
    pub(super) fn with_reply(
        self,
        loaded: &LoadedPolicy,
        found: Option<&[u8]>,
        encode: impl FnOnce(&ErrorAnswer<'_>),
    ) {
        let mut encode = Some(encode);
        self.with_reply_dyn(loaded, found, &mut |error| {
            if let Some(encode) = encode.take() {
                encode(error);
            }
        });
    }

    /// Takes a trait object, so that the body is not monomorphized for each caller.
    fn with_reply_dyn(
        self,
        loaded: &LoadedPolicy,
        found: Option<&[u8]>,
        encode: &mut dyn FnMut(&ErrorAnswer<'_>),
    ) {
        let code = self.code();
        match self {
            Self::Decode(error) => {
                encode(&ErrorAnswer::from_decode(&error, truncate_message(&error.to_string())))
            }
            Self::DuplicateHello => {
                encode(&ErrorAnswer::new(code, "HELLO must be sent once, as the first frame"))
            }
            Self::ChargeTime(error) => encode(&ErrorAnswer::new(code, &error.to_string())),
            Self::OnlyWithoutLimit => encode(&ErrorAnswer::new(
                code,
                "ONLY needs a `limit`: name the limit in the chain to adjust",
            )),
            Self::Draining => encode(&ErrorAnswer::new(code, STOPPING)),
            Self::UnknownHandle(field) => {
                let message = format!("there is no handle {field}: send PREPARE to get one");
                encode(&ErrorAnswer::new(code, &message))
            }
            Self::StaleHandle(field) | Self::Check(_, CheckError::StaleHandle(field)) => {
                encode_stale_handle(loaded, field, encode)
            }
            Self::UnknownSlot { presence, slots } => {
                let message =
                    format!("the handle has {slots} slots, but `presence` is {presence:#b}");
                let max = (1 << slots) - 1;
                let detail = Detail::Range { field: "presence", found: presence, min: 0, max };
                encode(&ErrorAnswer::new(Code::BadFrame, &message).with_detail(detail))
            }
            Self::TooManyCosts { found, max } => encode_too_many("costs", found, max, encode),
            Self::TooManyMinimums { found, max } => encode_too_many("minimums", found, max, encode),
            Self::Check(field, CheckError::Resolve(error)) => {
                encode_resolve_error(loaded, field, code, error, found, encode)
            }
            Self::Check(_, problem) => {
                encode(&ErrorAnswer::new(code, truncate_message(&problem.to_string())))
            }
            Self::Quota(error) => {
                let message = error.to_string();
                let QuotaError { field, found, min, max } = error;
                let detail = Detail::Range { field, found, min, max };
                encode(
                    &ErrorAnswer::new(Code::BadLimit, truncate_message(&message))
                        .with_detail(detail),
                )
            }
            Self::Forbidden(needed) => {
                let message = format!("the principal needs the `{needed}` permission");
                let detail = Detail::Capability(convert::capabilities(needed));
                encode(&ErrorAnswer::new(code, &message).with_detail(detail))
            }
            Self::ApiNotAllowed => {
                encode(&ErrorAnswer::new(code, "the principal may not use the API of this handle"))
            }
            Self::NotLeader(leader) => {
                let message =
                    format!("node {leader} is the leader, and the request must not be forwarded");
                let detail = Detail::Leader { node: leader };
                encode(&ErrorAnswer::new(Code::NotLeader, &message).with_detail(detail))
            }
            Self::TooManyTiedPermits => {
                let max = TIED_PERMITS_MAX as u64;
                let message = format!("the connection already has {max} tied permits, the maximum");
                let detail = Detail::Range { field: "tied_permits", found: max + 1, min: 0, max };
                encode(&ErrorAnswer::new(Code::Overloaded, &message).with_detail(detail))
            }
        }
    }
}

/// Includes the handle's current PREPARE response, which saves the client a round trip.
fn encode_stale_handle(
    loaded: &LoadedPolicy,
    number: u32,
    encode: &mut dyn FnMut(&ErrorAnswer<'_>),
) {
    let message = "the handle is stale after a policy change: see the error detail";
    let error = ErrorAnswer::new(Code::StaleHandle, message);
    let Some(handle) = loaded.policy.handle(number) else { return encode(&error) };

    let mut body = Vec::new();
    let version = loaded.policy.version();
    let encoded =
        convert::with_prepared(handle, version, |prepared| prepared.encode_body(&mut body));
    match encoded {
        Ok(()) => encode(&error.with_detail(Detail::Layout(&body))),
        Err(_) => encode(&error),
    }
}

fn encode_too_many(
    kind_name: &str,
    found: usize,
    max: usize,
    encode: &mut dyn FnMut(&ErrorAnswer<'_>),
) {
    let field = &format!("count of {kind_name}");
    let found = found as u64;
    let max = max as u64;
    let message = format!("the handle has {max} meters, but there are {found} {kind_name}");
    let detail = Detail::Range { field, found, min: 0, max };
    encode(&ErrorAnswer::new(Code::BadCost, &message).with_detail(detail))
}

fn encode_resolve_error(
    loaded: &LoadedPolicy,
    number: u32,
    code: Code,
    error: policy::ResolveError,
    found: Option<&[u8]>,
    encode: &mut dyn FnMut(&ErrorAnswer<'_>),
) {
    let Some(handle) = loaded.policy.handle(number) else {
        return encode(&ErrorAnswer::new(code, "the policy no longer has this handle"));
    };
    let message = error.describe(handle).to_string();
    let reply = ErrorAnswer::new(code, truncate_message(&message));
    let policy::ResolveError::BadAttribute { limit, slot, .. } = error else {
        return encode(&reply);
    };

    let limit = limit.and_then(|limit| handle.limits().get(usize::from(limit)));
    let detail = Detail::Attribute {
        limit: limit.map(|limit| &*limit.name).unwrap_or_default(),
        attribute: handle
            .slots()
            .get(usize::from(slot))
            .map(|slot| &*slot.name)
            .unwrap_or_default(),
        found,
    };
    encode(&reply.with_detail(detail))
}

pub(super) fn truncate_message(message: &str) -> &str {
    &message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)]
}

/// Encodes `error`. If its message or detail is too long, encodes only the code, which always fits.
pub(super) fn encode_error(error: &ErrorAnswer<'_>, envelope: Envelope, out: &mut Vec<u8>) {
    if error.encode(envelope, out).is_err() {
        let _ = ErrorAnswer { message: "", detail: Detail::None, ..*error }.encode(envelope, out);
    }
}

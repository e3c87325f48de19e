//! A fuzz target for gRPC calls: every body gets a valid response or a valid error.

use std::net::Ipv4Addr;

use bytes::Bytes;
use prost::Message;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::Permissions;
use tollkeeper_service::SharedDecider;
use tollkeeper_service::fuzz::{ServiceKind, block_on, service};

use crate::access::Access;

use super::proto::RateLimitResponse;
use super::session::{SHOULD_RATE_LIMIT, dispatch};
use super::{grpc, health, kuadrant};

const CALLS_MAX: usize = 8;

/// Reads `input` as a byte of flags, followed by messages with 16-bit length prefixes.
pub(crate) fn envoy(input: &[u8]) {
    let Some((&flags, mut rest)) = input.split_first() else { return };
    let _ = grpc::parse_timeout(&rest[..rest.len().min(12)]);
    let kind = ServiceKind { is_clustered: flags & 0x40 != 0, is_overridden: flags & 0x20 != 0 };
    let decider = SharedDecider::new(Protocol::Envoy, &service(kind, 100));
    let path = &match flags & 0x18 {
        0x18 => format!("{}{}", kuadrant::SERVICE, kuadrant::METHODS[usize::from(flags & 3)]),
        0x08 => health::CHECK.to_owned(),
        _ => SHOULD_RATE_LIMIT.to_owned(),
    };
    let access = Access::anonymous(Permissions::ALL);
    for _ in 0..CALLS_MAX {
        let Some((length, after)) = rest.split_first_chunk() else { return };
        let length = usize::from(u16::from_le_bytes(*length)).min(after.len());
        let (message, next) = after.split_at(length);
        rest = next;
        let mut body = Vec::new();
        if flags & 7 != 7 {
            body.push(0);
            body.extend_from_slice(&(length as u32).to_be_bytes());
        }
        body.extend_from_slice(message);
        let from = Ipv4Addr::LOCALHOST.into();
        match block_on(dispatch(
            &decider,
            &access,
            from,
            path,
            &Bytes::from(body),
            None,
            std::future::pending(),
        )) {
            Ok(reply) => {
                let message = grpc::unframe(&reply.body).expect("a reply has a frame");
                if path == SHOULD_RATE_LIMIT {
                    RateLimitResponse::decode(message).expect("a reply is a message");
                }
            }
            Err(error) => assert!(error.message_header().is_ascii()),
        }
    }
}

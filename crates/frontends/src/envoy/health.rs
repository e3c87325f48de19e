//! The standard health service, `grpc.health.v1.Health`.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use h2::{Reason, SendStream};
use tokio::sync::watch::Receiver;
use tokio::time::sleep;
use tollkeeper_service::SharedDecider;

use super::WATCH_INTERVAL;
use super::grpc::{CallError, Code, decode, frame, unframe};
use super::proto::{Health, HealthCheckRequest, HealthCheckResponse};

/// Serving while the node is ready. So is the empty name, which means the whole node.
const SERVICE: &str = "envoy.service.ratelimit.v3.RateLimitService";

/// Always serving, like `/livez`.
const LIVENESS: &str = "liveness";

/// Serving while the node is ready and no other node is the leader, like `/leaderz`.
const LEADER: &str = "leader";

pub(super) const CHECK: &str = "/grpc.health.v1.Health/Check";
pub(super) const WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Returns the service name in a request.
pub(super) fn parse(body: &[u8]) -> Result<String, CallError> {
    decode(unframe(body)?).map(|message: HealthCheckRequest| message.service)
}

pub(super) fn check(decider: &Arc<SharedDecider>, body: &[u8]) -> Result<Vec<u8>, CallError> {
    match status(decider, &parse(body)?) {
        Health::ServiceUnknown => {
            let message = format!("`service` must be empty, {SERVICE}, {LIVENESS} or {LEADER}");
            Err(CallError::new(Code::NotFound, message))
        }
        status => Ok(encode(status)),
    }
}

/// Sends the status and each change of it, until the connection closes or the client cancels.
pub(super) async fn watch(
    decider: &Arc<SharedDecider>,
    service: &str,
    stream: &mut SendStream<Bytes>,
    mut closing: Receiver<bool>,
) -> Result<(), h2::Error> {
    let mut sent = None;
    loop {
        // Read this before the status, so that the client receives the final status.
        let is_closing = *closing.borrow();
        let status = status(decider, service);
        if sent != Some(status) {
            stream.send_data(Bytes::from(encode(status)), false)?;
            sent = Some(status);
        }
        if is_closing {
            return Ok(());
        }

        tokio::select! {
            () = sleep(WATCH_INTERVAL) => {}
            reset = poll_fn(|context| stream.poll_reset(context)) => {
                return Err(h2::Error::from(reset.unwrap_or(Reason::CANCEL)));
            }
            _ = closing.changed() => {}
        }
    }
}

fn encode(status: Health) -> Vec<u8> {
    frame(&HealthCheckResponse { status: status as i32 })
}

fn status(decider: &Arc<SharedDecider>, service: &str) -> Health {
    let is_ready = || decider.with(|decider| decider.service.is_ready());
    let follows = || decider.with(|decider| decider.service.peers().other_leader().is_some());
    let is_serving = match service {
        LIVENESS => true,
        "" | SERVICE => is_ready(),
        LEADER => is_ready() && !follows(),
        _ => return Health::ServiceUnknown,
    };
    if is_serving { Health::Serving } else { Health::NotServing }
}

//! Options and helpers for the Rust client in tests.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tollkeeper_protocol::client::{
    Answer, CheckArgs, Client, ClientError, Handle, OnUnavailable, Options,
};
use tollkeeper_protocol::status::Code;

use crate::wait::WAIT_TIMEOUT;

/// Returns the default options with timeouts long enough for a busy machine.
pub fn relaxed_options() -> Options {
    Options { deadline: WAIT_TIMEOUT, connect_within: WAIT_TIMEOUT, ..Options::default() }
}

/// Connects a client that returns errors unchanged instead of applying `when_unavailable`.
pub async fn connect(address: SocketAddr, deadline: Duration) -> Client {
    Client::connect(address.to_string(), options(deadline)).await.unwrap()
}

pub(crate) fn options(deadline: Duration) -> Options {
    Options {
        deadline,
        backoff_max: Duration::from_millis(100),
        on_unavailable: OnUnavailable::Report,
        ..Options::default()
    }
}

/// Sends a check, retrying on `NO_QUORUM` for up to [`WAIT_TIMEOUT`]. Panics on any other error.
///
/// On a slow machine, load can delay heartbeats and cause `NO_QUORUM`. That error charges nothing,
/// so retrying keeps counts exact.
pub async fn check_under_load(client: &Client, handle: &Handle, args: &CheckArgs) -> Answer {
    let started_at = Instant::now();
    loop {
        match client.check(handle, args).await {
            Err(error)
                if error_code(&error) == Some(Code::NoQuorum)
                    && started_at.elapsed() < WAIT_TIMEOUT => {}
            answer => return answer.unwrap(),
        }
    }
}

/// Returns the status code if the server refused the request.
pub fn error_code(error: &ClientError) -> Option<Code> {
    match error {
        ClientError::Refused(refused) => Some(refused.code),
        _ => None,
    }
}

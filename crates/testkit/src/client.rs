//! Clients of the binary protocol, with the options that tests need.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tollkeeper_protocol::client::{
    Answer, CheckArgs, Client, ClientError, Handle, OnUnavailable, Options,
};
use tollkeeper_protocol::status::Code;

use crate::wait::WAIT_TIMEOUT;

/// Options for a client that does not give up because the machine is slow.
pub fn relaxed_options() -> Options {
    Options { deadline: WAIT_TIMEOUT, connect_within: WAIT_TIMEOUT, ..Options::default() }
}

/// A client that returns errors as they are, and does not apply `when_unavailable`.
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

/// Sends a check that is part of a load. The load can delay heartbeats on a slow machine, so NO_QUORUM
/// makes this ask again. That error charges nothing, and counts stay exact. Any other fails the test.
pub async fn check_under_load(client: &Client, handle: &Handle, args: &CheckArgs) -> Answer {
    let began = Instant::now();
    loop {
        match client.check(handle, args).await {
            Err(error)
                if error_code(&error) == Some(Code::NoQuorum) && began.elapsed() < WAIT_TIMEOUT => {
            }
            answer => return answer.unwrap(),
        }
    }
}

/// The error code of the server's answer, if there was one.
pub fn error_code(error: &ClientError) -> Option<Code> {
    match error {
        ClientError::Refused(refused) => Some(refused.code),
        _ => None,
    }
}

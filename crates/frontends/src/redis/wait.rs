//! `WAIT`, which confirms that a majority has all that the connection was told.

use std::time::Duration;

use tollkeeper_redis::early::CommitStatus;
use tollkeeper_redis::{commands, reply};
use tollkeeper_service::{Service, UnconfirmedReplies};

use super::parse::Arguments;

/// The longest wait without a timeout. After it, the writes count as lost.
const TIME_MAX: Duration = Duration::from_secs(60);

/// A `WAIT` at a node that gives [early replies](tollkeeper_redis::early).
#[derive(Clone, Copy)]
pub(super) struct Wait {
    /// `None`: the client has given none.
    timeout: Option<Duration>,
}

/// The connection must be closed, because writes that had their replies may be lost.
pub(super) struct WritesInDoubt;

impl Wait {
    pub(super) fn parse(arguments: Arguments<'_>) -> Result<Self, &'static str> {
        let replicas = commands::integer(arguments.get(1))?;
        let millis = commands::integer(arguments.get(2))
            .or(Err("ERR timeout is not an integer or out of range"))?;
        let timeout = Duration::from_millis(millis.try_into().or(Err("ERR timeout is negative"))?);
        if replicas <= 0 {
            return Ok(Self { timeout: Some(Duration::ZERO) });
        }
        Ok(Self { timeout: (!timeout.is_zero()).then_some(timeout) })
    }

    /// Waits, and appends the reply.
    pub(super) async fn run(
        self,
        service: &Service,
        replies: UnconfirmedReplies,
        out: &mut Vec<u8>,
    ) -> Result<(), WritesInDoubt> {
        match replies.confirm(service, self.timeout.unwrap_or(TIME_MAX)).await {
            Some(CommitStatus::Committed) => write_confirmed(service, out),
            None if self.timeout.is_some() => reply::integer(out, 0),
            None | Some(CommitStatus::InDoubt) => return Err(WritesInDoubt),
        }
        Ok(())
    }
}

/// Writes the reply to a successful `WAIT`: the number of nodes that make a majority together with
/// this one. In a cluster of 5, that is 2.
pub(super) fn write_confirmed(service: &Service, out: &mut Vec<u8>) {
    reply::integer(out, service.redis_overview().nodes().len() as i64 / 2);
}

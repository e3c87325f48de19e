//! `WAIT`, by which a client confirms that the writes behind its early replies are committed.

use std::time::Duration;

use tollkeeper_redis::early::CommitStatus;
use tollkeeper_redis::{commands, reply};
use tollkeeper_service::{Service, UnconfirmedReplies};

use super::parse::Arguments;

/// How long a `WAIT` without a timeout waits before the writes count as in doubt.
const TIME_MAX: Duration = Duration::from_secs(60);

/// A `WAIT` on a node that sends [early replies](tollkeeper_redis::early).
#[derive(Clone, Copy)]
pub(super) struct Wait {
    /// `None` if the client set no timeout.
    timeout: Option<Duration>,
}

/// The error that writes may have been lost after their replies were sent. The connection must be
/// closed.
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

    /// Waits until `replies` are committed, and writes the replica count, or 0 on timeout.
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

/// Writes the reply to a successful `WAIT`: the number of other nodes needed for a quorum, such as
/// 2 in a cluster of 5.
pub(super) fn write_confirmed(service: &Service, out: &mut Vec<u8>) {
    reply::integer(out, service.redis_overview().nodes().len() as i64 / 2);
}

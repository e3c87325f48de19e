//! Releases and renews the permits of concurrency limits.
//!
//! A check acquires a [`Permit`](crate::Permit) for a limited time, called its *lease*. The caller
//! releases the permit when its work is done, and renews the permit if the work takes longer.
//! Otherwise the permit ends when the lease expires.

use alloc::vec::Vec;
use core::time::Duration;

use tokio::sync::mpsc::error::TrySendError;

use super::connection::Command;
use super::{Client, ClientError, decode_response, lease_nanos};
use crate::header::Envelope;
use crate::permit::PermitId;
use crate::request::{Release, Renew, Reply, Request};
use crate::response::{ReleaseAnswer, RenewAnswer, Response};

impl Client {
    /// Releases a [`Permit`](crate::Permit), so that other requests can use its units.
    ///
    /// The call is idempotent. If the permit has already ended, [`ReleaseAnswer::units`] is 0.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails. The server refuses with
    /// [`Forbidden`](crate::Code::Forbidden) if the client lacks
    /// [`Capabilities::PERMITS`](crate::Capabilities::PERMITS).
    pub async fn release(&self, permit: PermitId) -> Result<ReleaseAnswer, ClientError> {
        let request = Request::Release(Release { permit, reply: Reply::Wanted });
        let frame = self.call(&request, None).await?;
        match decode_response(&frame)? {
            Response::Release(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Queues a permit's release without waiting for a response, so it can be called from `Drop`.
    ///
    /// If the connection is lost before the release arrives, the permit ends when its lease
    /// expires.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Busy`] if the queue is full, or [`ClientError::Closed`]. Nothing is
    /// sent in either case.
    pub fn release_and_forget(&self, permit: PermitId) -> Result<(), ClientError> {
        let mut frame = Vec::new();
        Release { permit, reply: Reply::None }.encode(Envelope::UNNUMBERED, &mut frame)?;

        let command = Command::without_reply(frame);
        self.commands.try_send(command).map_err(|error| match error {
            TrySendError::Full(_) => ClientError::Busy,
            TrySendError::Closed(_) => ClientError::Closed,
        })
    }

    /// Renews a permit, so that it expires `lease` from now (1 ms to 366 days).
    ///
    /// If `lease` is `None`, the original lease restarts: a permit that was acquired for 30 seconds
    /// expires 30 seconds from now. A permit that has already ended cannot be renewed, and
    /// [`RenewAnswer::expires_nanos`] is then `None`.
    ///
    /// # Errors
    ///
    /// Returns a [`ClientError`] if the call fails. The server refuses with
    /// [`Forbidden`](crate::Code::Forbidden) if the client lacks
    /// [`Capabilities::PERMITS`](crate::Capabilities::PERMITS), and with
    /// [`BadLimit`](crate::Code::BadLimit) if `lease` is out of range.
    pub async fn renew(
        &self,
        permit: PermitId,
        lease: Option<Duration>,
    ) -> Result<RenewAnswer, ClientError> {
        let lease_nanos = lease.map(lease_nanos);
        let request = Request::Renew(Renew { permit, lease_nanos, reply: Reply::Wanted });
        let frame = self.call(&request, None).await?;
        match decode_response(&frame)? {
            Response::Renew(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }
}

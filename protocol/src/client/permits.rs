//! Releases and renews the [`Permit`](crate::Permit)s of concurrency limits.
//!
//! A check acquires a permit for a limited time, its *lease*. The caller releases the permit when
//! its work is done, or renews it if the work takes longer. Otherwise the server ends the permit
//! when the lease runs out.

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
    /// Gives a [`Permit`](crate::Permit) back, so that other requests can use its units. It is safe
    /// to do so twice: if the permit has already ended, [`ReleaseAnswer::units`] is 0.
    ///
    /// # Errors
    /// Any [`ClientError`]. The server refuses with [`Forbidden`](crate::Code::Forbidden) if the
    /// client lacks [`Capabilities::PERMITS`](crate::Capabilities::PERMITS).
    pub async fn release(&self, permit: PermitId) -> Result<ReleaseAnswer, ClientError> {
        let request = Request::Release(Release { permit, reply: Reply::Wanted });
        let frame = self.call(&request, None).await?;
        match decode_response(&frame)? {
            Response::Release(answer) => Ok(answer),
            _ => Err(ClientError::WrongAnswer),
        }
    }

    /// Gives a permit back without waiting for the answer. So it can be called where waiting is
    /// impossible, such as in a `Drop`. If the request is lost with the connection, the permit ends
    /// when its lease runs out.
    ///
    /// # Errors
    /// [`ClientError::Busy`] if too many requests are waiting, or [`ClientError::Closed`]. Nothing
    /// was sent then.
    pub fn release_and_forget(&self, permit: PermitId) -> Result<(), ClientError> {
        let mut frame = Vec::new();
        Release { permit, reply: Reply::None }.encode(Envelope::UNNUMBERED, &mut frame)?;

        let command = Command::without_reply(frame);
        self.commands.try_send(command).map_err(|error| match error {
            TrySendError::Full(_) => ClientError::Busy,
            TrySendError::Closed(_) => ClientError::Closed,
        })
    }

    /// Extends a permit, so that it ends after `lease` from now (1 ms to 366 days). If `lease` is
    /// `None`, the original lease starts again: a permit that was acquired for 30 seconds then ends
    /// 30 seconds from now.
    ///
    /// A permit that has already ended stays ended. [`RenewAnswer::expires_nanos`] is `None` then.
    ///
    /// # Errors
    /// Any [`ClientError`]. The server refuses with [`Forbidden`](crate::Code::Forbidden) if the
    /// client lacks [`Capabilities::PERMITS`](crate::Capabilities::PERMITS), and with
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

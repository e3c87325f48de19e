//! Reservations, for requests whose cost is known only afterwards.
//!
//! A guard ends the reservation on drop, so that no code path can leave it open by accident.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use tokio::runtime;

use super::settlement::{Settlement, settle_or_cancel};
use super::{
    Answer, CheckArgs, Client, ClientError, Cluster, DecisionRequest, Handle, Receipt, lease_nanos,
};
use crate::reservation::{ReservationId, Step, Total};
use crate::status::ReservationState;

/// A guard for an open reservation.
///
/// Dropping the guard spawns a task that settles the usage recorded with [`note`](Self::note), or
/// cancels the reservation if none was recorded. The task retries during an outage, and reports
/// [`NotSettled`](crate::client::Event::NotSettled) if it gives up. The task cannot outlive the
/// runtime, so call [`settle`](Self::settle) before the program exits.
///
/// ```no_run
/// # use tollkeeper_protocol::client::{CheckArgs, ClientError, Cluster, Handle};
/// # async fn next_chunk() -> Result<Option<u64>, ClientError> { Ok(None) }
/// # async fn stream(cluster: Cluster, handle: Handle) -> Result<(), ClientError> {
/// let args = CheckArgs::new().value("org", "o1").cost("tokens", 4_000);
/// let (answer, mut reservation) = cluster.reserve(&handle, &args).await?;
/// if answer.is_allowed() {
///     // However this loop ends, the tokens used so far are charged and the rest are refunded.
///     while let Some(tokens) = next_chunk().await? {
///         if let Some(reservation) = &mut reservation {
///             reservation.note("tokens", tokens);
///         }
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "a reservation that is dropped at once is cancelled"]
pub struct Reservation {
    cluster: Cluster,
    /// Kept because the guard may be dropped on a thread outside the runtime.
    runtime: runtime::Handle,
    receipt: Receipt,
    /// The units to settle, by meter. `None` cancels the reservation.
    used: Option<BTreeMap<String, u64>>,
    ends_on_drop: bool,
}

impl Reservation {
    /// Creates a guard if `answer` opened a reservation, and warns about meters in `named` that the
    /// reservation lacks.
    pub(super) fn guard<'m>(
        answer: Answer,
        cluster: Cluster,
        named: impl Iterator<Item = &'m str>,
    ) -> (Answer, Option<Self>) {
        let Some(receipt) = answer.receipt.clone() else { return (answer, None) };
        for meter in named.filter(|meter| !receipt.granted.contains_key(*meter)) {
            cluster.state().report_unknown_meter(meter, &receipt.granted);
        }

        let runtime = runtime::Handle::current();
        (answer, Some(Self { cluster, runtime, receipt, used: None, ends_on_drop: true }))
    }

    /// Returns the units reserved on `meter`, or 0 for an unknown meter.
    pub fn granted(&self, meter: &str) -> u64 {
        self.receipt.granted.get(meter).copied().unwrap_or(0)
    }

    /// Adds `units` to the recorded usage on `meter`. Nothing is sent yet.
    ///
    /// On settlement, a meter with no recorded usage is charged what was reserved. A meter that the
    /// handle does not have is not charged, because no limit counts it. The client reports such a
    /// meter as [`UnknownMeter`](crate::client::Event::UnknownMeter).
    pub fn note(&mut self, meter: &str, units: u64) {
        let used = self.used.get_or_insert_default();
        if let Some(total) = used.get_mut(meter) {
            *total = total.saturating_add(units);
        } else if self.receipt.granted.contains_key(meter) {
            used.insert(meter.into(), units);
        } else {
            self.cluster.state().report_unknown_meter(meter, &self.receipt.granted);
        }
    }

    /// Extends the reservation: restarts its lease, and requests `totals` as its new amounts.
    ///
    /// `lease`, if given, sets a new lease duration. Afterwards, [`granted`](Self::granted) returns
    /// the units that are reserved.
    ///
    /// # Errors
    ///
    /// As for [`Client::follow_up`].
    pub async fn prolong(
        &mut self,
        totals: &[Total<'_>],
        lease: Option<Duration>,
    ) -> Result<ReservationState, ClientError> {
        let step = Step::Prolong { lease_nanos: lease.map(lease_nanos), totals: totals.into() };
        let receipt = self.cluster.follow_up(self.receipt.id, step).await?;
        self.receipt.granted.extend(receipt.granted);
        Ok(receipt.state)
    }

    /// Settles (finalizes) the reservation with the recorded usage, and waits for the response.
    ///
    /// A meter with no recorded usage is charged what was reserved. The returned state is `Unknown`
    /// if the response to an earlier attempt was lost.
    ///
    /// # Errors
    ///
    /// As for [`Client::follow_up`]. A background task then keeps retrying, as if the guard had
    /// been dropped.
    pub async fn settle(mut self) -> Result<ReservationState, ClientError> {
        self.used.get_or_insert_default();
        self.finish().await
    }

    /// Cancels the reservation and waits for the response. All units are refunded, including
    /// recorded usage.
    ///
    /// # Errors
    ///
    /// As for [`settle`](Self::settle).
    pub async fn cancel(mut self) -> Result<ReservationState, ClientError> {
        self.used = None;
        self.finish().await
    }

    /// Returns the reservation's id and leaves it open, so that another process can end it, for
    /// example with [`Client::follow_up`].
    pub fn detach(mut self) -> ReservationId {
        self.ends_on_drop = false;
        self.receipt.id
    }

    async fn finish(mut self) -> Result<ReservationState, ClientError> {
        let receipt = settle_or_cancel(&self.cluster, self.receipt.id, self.used.as_ref()).await?;
        self.ends_on_drop = false;
        Ok(receipt.state)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if !self.ends_on_drop {
            return;
        }
        let settlement = Settlement::new(self.cluster.clone(), self.receipt.id, self.used.take());
        self.runtime.spawn(settlement.deliver());
    }
}

impl Client {
    /// Like [`check`](Self::check), but the costs are estimates, which the [`Reservation`] corrects
    /// later.
    ///
    /// Use the [`Answer`] to tell whether the request is allowed. An allowed request has no
    /// reservation if no limit applies or if the request failed open.
    ///
    /// # Errors
    ///
    /// As for [`check`](Self::check). With an idempotency key, the server can also refuse with
    /// `RESERVATION_ENDED`.
    pub async fn reserve(
        &self,
        handle: &Handle,
        args: &CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let answer = self.decide(handle, args, DecisionRequest::Reserve).await?;
        Ok(Reservation::guard(answer, Cluster::from_node(self.clone()), args.meters()))
    }
}

impl Cluster {
    /// Like [`Client::reserve`], with failover. Retries do not reserve the units twice.
    ///
    /// If the caller drops the future, the client still waits for the response and then cancels the
    /// reservation.
    ///
    /// # Errors
    ///
    /// As for [`Client::reserve`].
    pub async fn reserve(
        &self,
        handle: &Handle,
        args: &CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let cluster = self.clone();
        let handle = handle.clone();
        let args = args.clone();
        // The task outlives a cancelled caller, so the guard is still created and cancels the
        // reservation.
        let task = tokio::spawn(async move {
            let outcome = cluster.request_decision(&handle, &args, DecisionRequest::Reserve).await;
            let outcome = outcome.map(|attempt| attempt.answer);
            let answer = cluster.preferred().or_fallback(&handle, outcome)?;
            Ok(Reservation::guard(answer, cluster, args.meters()))
        });
        task.await.map_err(|_| ClientError::Closed)?
    }
}

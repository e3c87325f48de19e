//! Reserves units. A guard ends the reservation when it is dropped, so that no code path can leave
//! it open.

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

/// An open reservation. If it is dropped, a task settles it with the usage that was
/// [noted](Self::note), or cancels it if none was. The task keeps trying during an outage. If it
/// gives up, the client reports [`NotSettled`](super::Event::NotSettled). The task needs the
/// runtime, so [`settle`](Self::settle) before the program ends.
///
/// ```no_run
/// # use tollkeeper_protocol::client::{CheckArgs, ClientError, Cluster, Handle};
/// # async fn next_chunk() -> Result<Option<u64>, ClientError> { Ok(None) }
/// # async fn stream(cluster: Cluster, handle: Handle) -> Result<(), ClientError> {
/// let args = CheckArgs::new().value("org", "o1").cost("tokens", 4_000);
/// let (answer, mut reservation) = cluster.reserve(&handle, &args).await?;
/// if answer.is_allowed() {
///     // However this loop ends, the tokens so far are charged and the others return.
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
    /// The guard may be dropped on a thread outside of the runtime.
    runtime: runtime::Handle,
    receipt: Receipt,
    /// The units to settle, by meter. `None` means to cancel.
    used: Option<BTreeMap<String, u64>>,
    ends_on_drop: bool,
}

impl Reservation {
    /// Pairs an answer with the guard of its reservation, if it has one. `named` are the meters
    /// of the request.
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

    /// The units of a meter that are reserved now; 0 if the handle has no such meter.
    pub fn granted(&self, meter: &str) -> u64 {
        self.receipt.granted.get(meter).copied().unwrap_or(0)
    }

    /// Adds to the units of a meter that the request has used. This sends nothing. Once any usage
    /// is noted, a meter without a note costs what was reserved.
    ///
    /// A meter that the handle does not have is not charged, because no limit counts it. The
    /// client reports it as [`UnknownMeter`](super::Event::UnknownMeter).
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

    /// Starts the lease again, and asks for these totals. `lease` sets a new length for it.
    /// [`granted`](Self::granted) then has the result.
    ///
    /// # Errors
    /// Those of [`Client::follow_up`](super::Client::follow_up).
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

    /// Charges the noted usage, and waits for the answer. A meter without a note costs what was
    /// reserved. The state is `Unknown` if the answer to an earlier try was lost.
    ///
    /// # Errors
    /// Those of [`Client::follow_up`](super::Client::follow_up). A task then keeps trying, as
    /// after a drop.
    pub async fn settle(mut self) -> Result<ReservationState, ClientError> {
        self.used.get_or_insert_default();
        self.finish().await
    }

    /// Gives all units back, also the noted ones, and waits for the answer.
    ///
    /// # Errors
    /// Those of [`settle`](Self::settle).
    pub async fn cancel(mut self) -> Result<ReservationState, ClientError> {
        self.used = None;
        self.finish().await
    }

    /// Leaves the reservation open, so that another process can end it by its id.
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
    /// Like [`check`](Self::check), but the costs are estimates, which the [`Reservation`]
    /// corrects. Only the answer says whether the request may pass. An allowed request has no
    /// reservation if no limit applies, or if it failed open.
    ///
    /// # Errors
    /// Those of [`check`](Self::check); with a request id also `RESERVATION_ENDED`.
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
    /// Like [`Client::reserve`]. The units are reserved once, however often the request is sent. If
    /// the caller drops this future, the client still awaits the answer and cancels the
    /// reservation.
    ///
    /// # Errors
    /// Those of [`Client::reserve`].
    pub async fn reserve(
        &self,
        handle: &Handle,
        args: &CheckArgs,
    ) -> Result<(Answer, Option<Reservation>), ClientError> {
        let cluster = self.clone();
        let handle = handle.clone();
        let args = args.clone();
        let task = tokio::spawn(async move {
            let outcome = cluster.request_decision(&handle, &args, DecisionRequest::Reserve).await;
            let answer = cluster.preferred().or_fallback(&handle, outcome)?;
            Ok(Reservation::guard(answer, cluster, args.meters()))
        });
        task.await.map_err(|_| ClientError::Closed)?
    }
}

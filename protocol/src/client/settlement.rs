//! Settles or cancels dropped reservations in the background, retrying through outages.
//!
//! A retry never charges twice, because the server ends a reservation only once.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use tokio::time::{sleep, timeout};

use super::node_state::PENDING_SETTLEMENTS_MAX;
use super::{ClientError, Cluster, Event, Receipt};
use crate::limits::RESERVATION_NANOS_MAX;
use crate::reservation::{ReservationId, Step, Usage};
use crate::status::ReservationState;

/// How long after a reservation expires the server still accepts its settlement.
const LATE_SETTLEMENT_PERIOD: Duration = Duration::from_secs(600);
/// The longest time for which a settlement could be accepted. The client assumes the maximum,
/// because only the server knows when a lease expires.
const RETRY_TIMEOUT: Duration =
    Duration::from_nanos(RESERVATION_NANOS_MAX).saturating_add(LATE_SETTLEMENT_PERIOD);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const RESERVATION_GONE: &str =
    "either an earlier try has counted, or the server has forgotten the reservation";

/// A settlement or cancellation that no caller is waiting for.
///
/// Failure is reported from `Drop`, which also covers a runtime that shuts down and drops its
/// tasks.
pub(super) struct Settlement {
    cluster: Cluster,
    id: ReservationId,
    /// `None` cancels the reservation.
    used: Option<BTreeMap<String, u64>>,
    /// The reason to report on drop. `None` once delivered.
    failure: Option<String>,
}

impl Settlement {
    pub(super) fn new(
        cluster: Cluster,
        id: ReservationId,
        used: Option<BTreeMap<String, u64>>,
    ) -> Self {
        Self { cluster, id, used, failure: Some(ClientError::Closed.to_string()) }
    }

    pub(super) async fn deliver(mut self) {
        self.failure = match self.send().await {
            Err(error) if is_unanswered(&error) => timeout(RETRY_TIMEOUT, self.retry(&error))
                .await
                .unwrap_or_else(|_| Some("no server answered in time".into())),
            // An unknown reservation is not a failure here: several late responses can name the
            // same reservation, and each one is cancelled.
            Ok(_) if self.used.is_none() => None,
            outcome => failure_reason(outcome),
        };
    }

    /// Retries until a server responds. Returns the reason for failure, or `None` on success.
    async fn retry(&self, cause: &ClientError) -> Option<String> {
        let state = self.cluster.state();
        let Ok(_place) = state.settlement_slots.try_acquire() else {
            return Some(format!("{PENDING_SETTLEMENTS_MAX} settlements are pending already"));
        };
        state.emit(&Event::SettlementDelayed { reservation: self.id, reason: cause.to_string() });

        loop {
            // The lock is fair, so a settlement that always fails cannot starve the others.
            let _guard = state.settlement_lock.lock().await;
            match self.send().await {
                Err(error) if is_unanswered(&error) => sleep(RETRY_INTERVAL).await,
                outcome => return failure_reason(outcome),
            }
        }
    }

    async fn send(&self) -> Result<Receipt, ClientError> {
        settle_or_cancel(&self.cluster, self.id, self.used.as_ref()).await
    }
}

impl Drop for Settlement {
    fn drop(&mut self) {
        let Some(failure) = &self.failure else { return };
        let verb = if self.used.is_some() { "settle" } else { "cancel" };
        let mut text = format!("{verb} {}", self.id);
        for (meter, units) in self.used.iter().flatten() {
            text += &format!(" --cost {meter}={units}");
        }

        let reason = format!("stopped sending `{text}`, which may have counted: {failure}");
        self.cluster.state().emit(&Event::NotSettled { reservation: self.id, reason });
    }
}

pub(super) async fn settle_or_cancel(
    cluster: &Cluster,
    id: ReservationId,
    used: Option<&BTreeMap<String, u64>>,
) -> Result<Receipt, ClientError> {
    let Some(used) = used else { return cluster.follow_up(id, Step::Cancel).await };
    let used: Vec<_> = used.iter().map(|(meter, &amount)| Usage { meter, amount }).collect();
    cluster.follow_up(id, Step::Settle(used[..].into())).await
}

fn is_unanswered(error: &ClientError) -> bool {
    error.is_unavailable() && !matches!(error, ClientError::Closed)
}

fn failure_reason(outcome: Result<Receipt, ClientError>) -> Option<String> {
    match outcome {
        Ok(receipt) => {
            (receipt.state == ReservationState::Unknown).then(|| RESERVATION_GONE.into())
        }
        Err(error) => Some(error.to_string()),
    }
}

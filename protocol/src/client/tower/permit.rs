//! Renews a permit while its request runs, and releases it afterwards.

use alloc::boxed::Box;
use alloc::format;
use alloc::sync::Arc;
use core::fmt;
use core::pin::Pin;
use core::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::log::Warning;
use super::state::LimiterState;
use crate::permit::{Permit, PermitId};

const RENEWALS_PER_LEASE: u64 = 3;
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(1);

/// A future that returns whether the server confirmed a release.
type ReleaseAck = Pin<Box<dyn Future<Output = bool> + Send>>;

/// A guard for a permit on a concurrency limit.
///
/// The permit is renewed after each third of its lease, and released when the guard is dropped.
/// Despite the name, this type is unrelated to the holds of reservations.
#[must_use = "a permit that is dropped at once is released"]
pub struct HeldPermit {
    state: Arc<LimiterState>,
    id: PermitId,
    released: Option<oneshot::Sender<ReleaseAck>>,
}

impl HeldPermit {
    pub(super) fn new(state: Arc<LimiterState>, permit: Permit) -> Self {
        let (released, confirmation) = oneshot::channel();
        tokio::spawn(renew_until_released(state.clone(), permit, confirmation));
        Self { state, id: permit.id, released: Some(released) }
    }
}

impl Drop for HeldPermit {
    fn drop(&mut self) {
        if let Some(released) = self.released.take() {
            // If the runtime has shut down, this fails and the permit ends when its lease expires.
            let _ = released.send(Box::pin(self.state.cluster().release_now(self.id)));
        }
    }
}

impl fmt::Debug for HeldPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HeldPermit").field(&self.id).finish()
    }
}

async fn renew_until_released(
    state: Arc<LimiterState>,
    permit: Permit,
    mut released: oneshot::Receiver<ReleaseAck>,
) {
    let confirmation = tokio::select! {
        biased;
        confirmation = &mut released => confirmation,
        () = renew(&state, permit) => return,
    };
    if let Ok(confirmation) = confirmation
        && !confirmation.await
        && let Err(error) = state.call(state.cluster().release(permit.id)).await
    {
        let text =
            format!("could not release a permit, so it is held until its lease expires: {error}");
        state.warn(Warning::Permit, text);
    }
}

/// Renews `permit` periodically. Returns only if the permit has ended.
async fn renew(state: &LimiterState, permit: Permit) {
    let mut lease_nanos = permit.expires_nanos;
    let mut sent_at = Instant::now();
    loop {
        let pause =
            Duration::from_nanos(lease_nanos / RENEWALS_PER_LEASE).max(RENEWAL_INTERVAL_MIN);
        sleep_until(sent_at + pause).await;

        sent_at = Instant::now();
        let renewed = state.call(state.cluster().renew(permit.id, None)).await;
        match renewed.map(|answer| answer.expires_nanos) {
            Ok(Some(nanos)) => lease_nanos = nanos,
            Ok(None) => {
                return state
                    .warn(Warning::Permit, "a permit expired before its request finished".into());
            }
            Err(error) => state.warn(Warning::Permit, format!("could not renew a permit: {error}")),
        }
    }
}

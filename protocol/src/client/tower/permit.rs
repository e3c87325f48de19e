//! A guard that renews its permit while it lives, and releases it when it is dropped.

use alloc::boxed::Box;
use alloc::format;
use alloc::sync::Arc;
use core::fmt;
use core::pin::Pin;
use core::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::limiter::Shared;
use super::log::Warning;
use crate::permit::{Permit, PermitId};

/// Says whether a node has confirmed a RELEASE.
type Confirmation = Pin<Box<dyn Future<Output = bool> + Send>>;

/// A permit that is renewed after each third of its lease, and released when this is dropped.
#[must_use = "a permit that is dropped at once is released"]
pub struct HeldPermit {
    shared: Arc<Shared>,
    id: PermitId,
    released: Option<oneshot::Sender<Confirmation>>,
}

impl HeldPermit {
    pub(super) fn new(shared: Arc<Shared>, permit: Permit) -> Self {
        let (released, confirmation) = oneshot::channel();
        tokio::spawn(hold(shared.clone(), permit, confirmation));
        Self { shared, id: permit.id, released: Some(released) }
    }
}

impl Drop for HeldPermit {
    fn drop(&mut self) {
        if let Some(released) = self.released.take() {
            // This fails only if the runtime has stopped. The permit then ends with its lease.
            let _ = released.send(Box::pin(self.shared.cluster().release_now(self.id)));
        }
    }
}

impl fmt::Debug for HeldPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HeldPermit").field(&self.id).finish()
    }
}

async fn hold(shared: Arc<Shared>, permit: Permit, mut released: oneshot::Receiver<Confirmation>) {
    let confirmation = tokio::select! {
        biased;
        confirmation = &mut released => confirmation,
        () = renew(&shared, permit) => return,
    };
    if let Ok(confirmation) = confirmation
        && !confirmation.await
        && let Err(error) = shared.call(shared.cluster().release(permit.id)).await
    {
        let text = format!("could not release a permit, which ends with its lease: {error}");
        shared.warn(Warning::Permit, text);
    }
}

/// Renews a permit for as long as the server knows it.
async fn renew(shared: &Shared, permit: Permit) {
    let mut lease_nanos = permit.expires_nanos;
    let mut sent_at = Instant::now();
    loop {
        sleep_until(sent_at + Duration::from_nanos(lease_nanos / 3).max(Duration::from_millis(1)))
            .await;
        sent_at = Instant::now();
        let renewed = shared.call(shared.cluster().renew(permit.id, None)).await;
        match renewed.map(|answer| answer.expires_nanos) {
            Ok(Some(nanos)) => lease_nanos = nanos,
            Ok(None) => {
                return shared
                    .warn(Warning::Permit, "a permit has ended before its request".into());
            }
            Err(error) => {
                shared.warn(Warning::Permit, format!("could not renew a permit: {error}"))
            }
        }
    }
}

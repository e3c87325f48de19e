//! Holds the answer to a delayed check until its turn, for gateways that cannot wait by themselves.
//!
//! A gateway that gives up on an answer may let the request pass. So a check is delayed only for as
//! long as its gateway is known to wait, and otherwise it is denied.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use crate::engine::decision::Verdict;
use crate::engine::time::Nanos;
use crate::metrics::cells::Protocol;
use crate::policy::Handle;
use crate::service::Service;
use crate::service::observe::denial_log::AdviceTopic;

use super::CheckPart;
use super::batch::Batch;
use super::request::ItemOutcome;

/// The most answers that a node holds. Envoy fails calls beyond 1,024 open ones.
const HELD_MAX: u64 = 512;

/// Held answers may take one in so many of a port's connections.
const CONNECTIONS_PER_HELD: u64 = 4;

/// How often a held answer looks whether the node is stopping.
const LOOK_EVERY: Nanos = Nanos::from_millis(500);

/// Counts one held answer, until it is sent or its caller has left.
struct Held(Arc<Service>);

impl Drop for Held {
    fn drop(&mut self) {
        self.0.check.held.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Batch {
    /// Decides all items, and returns once the turn of each has come, after `longest` at the latest.
    /// `None` means as long as the HTTP port may hold an answer.
    pub async fn decide_and_hold(&mut self, longest: impl FnOnce() -> Option<Nanos>) {
        let delays = |index| self.handle(index).is_some_and(Handle::delays);
        if !(0..self.len()).any(delays) {
            return self.decide().await;
        }
        // Boxed, so that other checks do not reserve this space.
        Box::pin(self.hold(longest())).await;
    }

    async fn hold(&mut self, longest: Option<Nanos>) {
        let service = self.service();
        let CheckPart { http_hold_max, held, .. } = &service.check;
        let longest = longest.or(http_hold_max.get().copied()).unwrap_or_default();
        let most = HELD_MAX.min(service.connections(Protocol::Http).max() / CONNECTIONS_PER_HELD);
        let (place, guard) = (held.fetch_add(1, Ordering::Relaxed), Held(Arc::clone(&service)));
        let may_hold = place < most && longest != Nanos::ZERO && !service.is_draining();
        for index in (0..self.len()).filter(|_| may_hold) {
            self.set_patience(index, longest);
        }
        self.decide().await;
        let mut delay = Nanos::ZERO;
        for index in 0..self.len() {
            let ItemOutcome::Decided { decision, limits, .. } = self.outcome(index) else {
                continue;
            };
            delay = delay.max(decision.delay);
            let limit = decision.binding.and_then(|at| limits.get(at)).zip(self.handle(index));
            let limit = limit.and_then(|(at, handle)| handle.limits().get(usize::from(*at)));
            if let Some(limit) = limit.filter(|_| decision.verdict == Verdict::Deny)
                && limit.delay.is_some_and(|delay| delay > longest || place >= most)
            {
                service.denials().advise(AdviceTopic::Hold, decision.now.time, || {
                    let why = match place < most {
                        true => {
                            "the gateway is not known to wait that long: raise --http-hold, or \
                                 Envoy's timeout"
                        }
                        false => "the node holds as many answers as it may",
                    };
                    format!(
                        "limit `{}` denies requests that its `delay` would let wait, because {why}",
                        limit.name
                    )
                });
            }
        }
        let turn = service.now().time.after(delay);
        while delay != Nanos::ZERO {
            if service.is_draining() && delay > LOOK_EVERY {
                // The node would be gone before the turn, and the gateway might let the request pass.
                let mut releases = self.sibling();
                for permit in self.fail_delayed() {
                    releases.release(permit);
                }
                releases.decide().await;
                break;
            }
            sleep(Duration::from_nanos(delay.min(LOOK_EVERY).get())).await;
            // A cluster's time can stand still or step back, and the wait must end all the same.
            let left = delay.get().saturating_sub(LOOK_EVERY.get());
            delay = turn.since(service.now().time).min(Nanos::new(left));
        }
        drop(guard);
    }
}

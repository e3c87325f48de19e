//! Feeds denials to [`crate::observe::denial_spans`], which keeps the history of who was denied and
//! when.
//!
//! This module supplies each denial's cause and its *name*: the request's attributes that may be
//! logged.

use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Handle, Request};

use crate::LoadedPolicy;
use crate::observe::denial_log::Cause;
use crate::observe::denial_spans::DenialHit;

use super::counting::DeniedCharge;
use super::decide::Decider;

/// The placeholder key of a denial that is identified by its name alone.
const NO_KEY: u64 = 0;

type WithOneRequest<'a> = &'a dyn Fn(&mut dyn FnMut(&Request<'_>));

#[inline]
fn denial_hit(cause: Cause, key: u64, loaded: &LoadedPolicy, now: Now) -> DenialHit {
    DenialHit { cause, key, policy: loaded.policy.version(), second: to_epoch_secs(now.utc) }
}

impl Decider {
    /// Tries to count a limit's denial without building the key's name. If this returns `false`,
    /// nothing was counted, and the caller must use [`Decider::record_denial`].
    #[inline]
    pub(super) fn record_repeat_denial(
        &mut self,
        cause: Cause,
        key: Key,
        loaded: &LoadedPolicy,
        now: Now,
    ) -> bool {
        self.denial_spans.record_repeat(denial_hit(cause, key.short(), loaded, now))
    }

    #[inline(never)]
    pub(super) fn record_denial(
        &mut self,
        cause: Cause,
        denied: &DeniedCharge<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let DeniedCharge { handle, limit, key, with_request, position } = *denied;
        // A limit that all callers share has no key that identifies who was denied.
        if limit.keys.names().is_empty() {
            return self.record_keyless_denial(
                cause,
                handle,
                &|visit| with_request(position, visit),
                loaded,
                now,
            );
        }

        let scratch = &mut self.scratch;
        self.denial_spans.record_key(denial_hit(cause, key.short(), loaded, now), &mut |name| {
            if limit.keys.shown_parts != 0 {
                with_request(position, &mut |request| {
                    handle.write_key_name(limit, request, &loaded.context(now), scratch, name);
                });
            }
            Some(limit.keys.subject_hash(key))
        });
    }

    /// Records a denial under all of the request's attributes that may be logged.
    #[inline(never)]
    pub(super) fn record_keyless_denial(
        &mut self,
        cause: Cause,
        handle: &Handle,
        with_request: WithOneRequest<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        self.denial_spans.record_name(denial_hit(cause, NO_KEY, loaded, now), &mut |name| {
            if handle.slots().logged().next().is_some() {
                with_request(&mut |request| {
                    handle.write_request_name(request, &loaded.context(now), name)
                });
            }
        });
    }
}

//! Counts denials for the history of who was denied when.
//!
//! `observe/denial_spans` keeps that history. This file gives each denial its cause, and a *name*:
//! the attributes of the request that may be logged.

use tollkeeper_engine::billing::totals::seconds_of;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::time::Now;
use tollkeeper_policy::{Handle, Request};

use crate::LoadedPolicy;
use crate::observe::denial_log::Cause;
use crate::observe::denial_spans::Hit;

use super::counting::Denied;
use super::decide::Decider;

/// Stands for the key of a denial that is counted by its name alone.
const NO_KEY: u64 = 0;

/// Passes a request to a function.
type WithOneRequest<'a> = &'a dyn Fn(&mut dyn FnMut(&Request<'_>));

#[inline(always)]
fn hit(cause: Cause, key: u64, loaded: &LoadedPolicy, now: Now) -> Hit {
    Hit { cause, key, policy: loaded.policy.version(), second: seconds_of(now.utc) }
}

impl Decider {
    /// Counts a denial by a limit without naming its key. If this returns false, nothing was
    /// counted, and the caller must use [`Decider::note_denied`].
    #[inline(always)]
    pub(super) fn note_denied_again(
        &mut self,
        cause: Cause,
        key: Key,
        loaded: &LoadedPolicy,
        now: Now,
    ) -> bool {
        self.denial_spans.note_again(hit(cause, key.short(), loaded, now))
    }

    /// Counts any denial by a limit.
    #[inline(never)]
    pub(super) fn note_denied(
        &mut self,
        cause: Cause,
        denied: &Denied<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        let Denied { handle, limit, key, with_request, position } = *denied;
        // A limit for all callers together has no key that says who was denied.
        if limit.keys.names().is_empty() {
            return self.note_keyless(
                cause,
                handle,
                &|take| with_request(position, take),
                loaded,
                now,
            );
        }

        let scratch = &mut self.scratch;
        self.denial_spans.note_key(hit(cause, key.short(), loaded, now), &mut |name| {
            if limit.keys.shown != 0 {
                with_request(position, &mut |request| {
                    handle.write_key_name(limit, request, &loaded.context(now), scratch, name);
                });
            }
            Some(limit.keys.subject_hash(key))
        });
    }

    /// Counts a denial under all attributes of its request that may be logged.
    #[inline(never)]
    pub(super) fn note_keyless(
        &mut self,
        cause: Cause,
        handle: &Handle,
        with_request: WithOneRequest<'_>,
        loaded: &LoadedPolicy,
        now: Now,
    ) {
        self.denial_spans.note_name(hit(cause, NO_KEY, loaded, now), &mut |name| {
            if handle.slots().logged().next().is_some() {
                with_request(&mut |request| {
                    handle.write_request_name(request, &loaded.context(now), name)
                });
            }
        });
    }
}

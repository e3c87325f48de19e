//! Finds when a block ends, so that a denial can say how long to wait.
//!
//! The expiry of the winning override is not enough, because another block or a quota of 0 may lie
//! beneath it. The request is therefore resolved again at each expiry, until its cost fits the
//! quota.

use tollkeeper_engine::charge::Effect;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::UtcTime;

use crate::runtime::attributes::request::Request;
use crate::runtime::handle::Handle;
use crate::runtime::limit::charge::{Context, RequestCache};
use crate::runtime::limit::scratch::Scratch;

impl Handle {
    /// Returns when the limit at index `limit` stops blocking a request that costs `cost` units.
    /// Returns `None` if the request is not blocked, or if waiting does not help.
    ///
    /// The request's [attributes](crate::Slots::with_attributes) must already be extracted.
    pub(super) fn block_end(
        &self,
        limit: u16,
        cost: u64,
        request: &Request<'_>,
        context: &Context<'_>,
        Scratch { route, calendars, .. }: &mut Scratch,
    ) -> Option<UtcTime> {
        let limit = self.limits.get(usize::from(limit))?;
        let overrides = context.overrides.filter(|overrides| overrides.has_override(limit.id))?;
        let facts = self.facts_with_optional_route(request, context, route).ok()?;
        let mut cache = RequestCache::new(calendars);

        let blocked = limit.charge(&facts, context, &mut cache).ok()??;
        if !matches!(blocked.quota, Quota::Blocked(_)) {
            return None;
        }

        let mut later = *context;
        loop {
            later.now = limit.next_override_expiry(overrides, blocked.key, &facts, later.now)?;
            let can_fit = limit.charge(&facts, &later, &mut cache).ok()?.is_none_or(|charge| {
                charge.effect != Effect::Enforce
                    || matches!(charge.quota, Quota::Prepaid(_))
                    || cost <= charge.quota.limit()
            });
            if can_fit {
                return Some(later.now);
            }
        }
    }
}

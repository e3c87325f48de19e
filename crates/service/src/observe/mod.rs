//! What the service reports to operators: the console's statistics, and the queues from which the
//! `node` crate writes log lines and sends webhook events.
//!
//! No decision depends on this module, and it changes no counter or record.
//!
//! | module | reports |
//! | --- | --- |
//! | [`activity`] | traffic per limit, the most denied keys and current problems |
//! | `cluster_status` | the status of the cluster's nodes |
//! | `denial_log` | samples of denials, for the server log |
//! | [`denial_spans`] | the history of who was denied and when |
//! | [`tail`] | each request, while an operator watches |
//! | `unserved` | connections and calls that got no decision |
//! | `audit` | who changed what |
//! | `webhook_events` | subjects that reached a percentage of their quota |
//! | `redis` | the nodes that serve Redis clients, and the most used Redis keys |

pub mod activity;

pub(super) mod cluster_status;

pub(super) mod denial_log;

pub mod denial_spans;

mod mailbox;

pub mod tail;

pub(super) mod unserved;

pub(super) mod audit;

pub(super) mod webhook_events;

mod redis;

use std::sync::Arc;

use tollkeeper_engine::key::Seed;
use tollkeeper_platform::metrics::cells::Cells;

use super::Service;

use activity::{Activity, ClusterQuery, Monitor, Sampler};
use audit::AuditLog;
use denial_log::DenialLog;
use denial_spans::DenialSpans;
use tail::{Tail, Watchers};
use webhook_events::WebhookEvents;

pub use redis::RedisOverview;

/// The part of a [`Service`] that this module owns.
pub(super) struct ObserveContext {
    cells: Arc<Cells>,
    activity: Activity,
    denials: DenialLog,
    denial_spans: DenialSpans,
    watchers: Arc<Watchers>,
    audit: AuditLog,
    webhook_events: WebhookEvents,
}

impl ObserveContext {
    pub(super) fn new(seed: &Seed) -> Self {
        Self {
            cells: Cells::new(),
            activity: Activity::default(),
            denials: DenialLog::new(),
            denial_spans: DenialSpans::new(seed),
            watchers: Arc::new(Watchers::new(seed)),
            audit: AuditLog::default(),
            webhook_events: WebhookEvents::new(seed),
        }
    }
}

impl Service {
    /// Returns the per-worker metric counters.
    pub fn cells(&self) -> &Arc<Cells> {
        &self.observe.cells
    }

    #[inline]
    pub fn denials(&self) -> &DenialLog {
        &self.observe.denials
    }

    pub fn denial_spans(&self) -> &DenialSpans {
        &self.observe.denial_spans
    }

    #[inline]
    pub fn tail(&self) -> Tail<'_> {
        Tail { core: &self.core, watchers: &self.observe.watchers }
    }

    pub fn audit(&self) -> &AuditLog {
        &self.observe.audit
    }

    #[inline]
    pub fn webhook_events(&self) -> &WebhookEvents {
        &self.observe.webhook_events
    }

    #[inline]
    pub fn activity(&self) -> &Activity {
        &self.observe.activity
    }

    pub fn monitor(&self) -> Monitor<'_> {
        Monitor { service: self, activity: self.activity() }
    }

    pub fn cluster_query(&self) -> ClusterQuery<'_> {
        ClusterQuery {
            core: &self.core,
            monitor: self.monitor(),
            denial_spans: self.denial_spans(),
        }
    }

    pub fn sampler(&self) -> Sampler<'_> {
        Sampler { core: &self.core, coverage: &self.activity().coverage, cells: self.cells() }
    }

    pub fn redis_overview(&self) -> RedisOverview<'_> {
        RedisOverview { core: &self.core, redis: &self.redis }
    }
}

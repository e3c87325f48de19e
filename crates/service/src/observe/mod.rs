//! Tells people what happens. It owns the stats of the console, and the queues from which `node`
//! writes log lines and sends notices. No decision depends on it, and it changes no counter and no
//! record.
//!
//! | file | what it tells |
//! | --- | --- |
//! | [`activity`] | how busy the limits are, who is denied most, and what is wrong |
//! | `cluster_status.rs` | how the nodes of the cluster are doing |
//! | `denial_log.rs` | which limit has denied whom |
//! | [`denial_spans`] | who was denied when, for the history |
//! | `unserved.rs` | which callers got no decision, and why |
//! | `audit.rs` | who has changed what |
//! | `notices.rs` | that a subject has used a percentage of its quota |
//! | `redis.rs` | where Redis clients reach the nodes, and which of their keys are fullest |

pub mod activity;

pub(super) mod cluster_status;

pub(super) mod denial_log;

pub mod denial_spans;

mod mailbox;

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
use webhook_events::WebhookEvents;

pub use redis::RedisOverview;

/// What the service keeps to tell people.
pub(super) struct ObserveContext {
    cells: Arc<Cells>,
    activity: Activity,
    denials: DenialLog,
    denial_spans: DenialSpans,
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
            audit: AuditLog::default(),
            webhook_events: WebhookEvents::new(seed),
        }
    }
}

impl Service {
    /// The counts for metrics.
    pub fn cells(&self) -> &Arc<Cells> {
        &self.observe.cells
    }

    /// Denials that wait to be logged.
    #[inline]
    pub fn denials(&self) -> &DenialLog {
        &self.observe.denials
    }

    /// Denials that wait for the history.
    pub fn denial_spans(&self) -> &DenialSpans {
        &self.observe.denial_spans
    }

    /// Changes that wait to be logged.
    pub fn audit(&self) -> &AuditLog {
        &self.observe.audit
    }

    /// Notices that wait to be delivered.
    #[inline]
    pub fn webhook_events(&self) -> &WebhookEvents {
        &self.observe.webhook_events
    }

    /// What this node has seen of its traffic.
    #[inline]
    pub fn activity(&self) -> &Activity {
        &self.observe.activity
    }

    /// How this node is doing.
    pub fn monitor(&self) -> Monitor<'_> {
        Monitor { service: self, activity: self.activity() }
    }

    /// What all nodes together have seen.
    pub fn cluster_query(&self) -> ClusterQuery<'_> {
        ClusterQuery {
            core: &self.core,
            monitor: self.monitor(),
            denial_spans: self.denial_spans(),
        }
    }

    /// Which limits and rules never apply.
    pub fn sampler(&self) -> Sampler<'_> {
        Sampler { core: &self.core, coverage: &self.activity().coverage, cells: self.cells() }
    }

    /// The nodes and keys of Redis clients.
    pub fn redis_overview(&self) -> RedisOverview<'_> {
        RedisOverview { core: &self.core, redis: &self.redis }
    }
}

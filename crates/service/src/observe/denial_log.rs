//! Sampled events for the server log: denials, wrong tokens and advice about misconfigured proxies.
//!
//! Logging every denial would flood the log during an attack, so each cause is logged at most once
//! per second. Frontends push events to a bounded queue, and the `node` crate formats and writes
//! the lines.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;
use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::time::{SECOND, Timestamp};
use tollkeeper_platform::metrics::cells::{LIMITS_MAX, Protocol, RULES_MAX};
use tollkeeper_policy::{Context, Handle, Request, ValueProblem};

use crate::lock;

const QUEUED_MAX: usize = 8192;

/// Longer attribute values are truncated.
const VALUE_BYTES_MAX: usize = 128;

/// The number of [`AdviceTopic`] variants other than `Attribute`.
const FIXED_TOPICS: u16 = 6;
/// The value of a throttle before its first event.
const NEVER: u64 = 0;

/// An event for the node to write to its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEvent {
    Denied(Denial),
    /// A client presented a wrong token. Represents all such attempts since the last event.
    WrongToken(Protocol, IpAddr),
    /// A proxy's requests are misconfigured. The text tells the operator what to do.
    Advice(String),
}

/// The subject of a piece of advice. Each topic is throttled separately.
#[derive(Clone, Copy, Debug)]
pub enum AdviceTopic {
    /// The header with the client's address is missing.
    NoAddress,
    /// The header with the client's address cannot be parsed.
    BadAddress,
    /// Another header is missing, ambiguous or invalid.
    Header,
    /// A limit with a `delay` denied a request, because the response could not be held back.
    Parking,
    /// The proxy cannot pass on a header or status that the policy specifies.
    Reply,
    /// The proxy does not seem to release permits.
    Permits,
    /// The attribute with this metric id is missing.
    Attribute(u16),
}

/// The reason for a denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// A limit denied the request. All inline limits count as one.
    Limit(LimitId),
    /// A limit in shadow mode would have denied the request.
    Shadow(LimitId),
    /// The rule with this metric id denied the request.
    Rule(u16),
    /// The attribute with this metric id was missing or invalid. Attributes and rules share one
    /// range of ids.
    Attribute(u16),
}

/// A denial that represents all denials with the same cause since the last one that was logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub cause: Cause,
    pub by: DeniedBy,
}

/// The details of a logged denial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeniedBy {
    Policy {
        api: String,
        /// The limit's name, with its window if it has several, or the rule's title.
        name: String,
        /// The attribute that was missing or invalid.
        missing: Option<String>,
        /// Whether that attribute had a value.
        is_invalid: bool,
        /// The policy version.
        version: u64,
        /// The attributes that the policy allows to be logged.
        attributes: Vec<(String, String)>,
    },
    /// An inline limit, which has no name. Its key belongs to the client, and is not logged.
    Inline(Reading),
}

/// A denial that has been selected for logging.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueDenial {
    pub cause: Cause,
    /// The position of the limit or rule in the handle. `None` if the router denied the request.
    pub index: Option<u16>,
    /// The slot of the missing or invalid attribute.
    pub missing: Option<u16>,
}

/// The queue of log events and their throttles.
pub struct DenialLog {
    events: mpsc::Sender<LogEvent>,
    receiver: Mutex<Option<mpsc::Receiver<LogEvent>>>,
    limits: LogThrottles,
    shadows: LogThrottles,
    rules: LogThrottles,
    wrong_tokens: LogThrottles,
    advice: LogThrottles,
    pub attributes: AttributeDenials,
}

/// When each attribute was last missing or invalid, by metric id. Times are accurate to a second.
///
/// Relaxed ordering is enough: no other data is published through these values.
pub struct AttributeDenials {
    missing: LogThrottles,
    invalid: LogThrottles,
    invalid_counts: Box<[AtomicU64]>,
}

impl AttributeDenials {
    /// Records that `attribute` made a check fail. The throttles serve only to store the time.
    pub(crate) fn record(&self, attribute: u16, problem: ValueProblem, now: Timestamp) {
        if problem == ValueProblem::Missing {
            self.missing.try_acquire(attribute, now);
        } else if let Some(count) = self.invalid_counts.get(usize::from(attribute)) {
            count.fetch_add(1, Ordering::Relaxed);
            self.invalid.try_acquire(attribute, now);
        }
    }

    pub fn missing_at(&self, attribute: u16) -> Option<Timestamp> {
        self.missing.last_logged_at(attribute)
    }

    pub fn invalid_at(&self, attribute: u16) -> Option<Timestamp> {
        self.invalid.last_logged_at(attribute)
    }

    pub fn invalid_count(&self, attribute: u16) -> u64 {
        self.invalid_counts
            .get(usize::from(attribute))
            .map_or(0, |count| count.load(Ordering::Relaxed))
    }
}

/// The time of each throttle's last event in nanoseconds, or [`NEVER`].
///
/// Relaxed ordering is enough: one thread wins the exchange, and no other data is published through
/// it.
struct LogThrottles(Box<[AtomicU64]>);

impl LogThrottles {
    fn new(count: usize) -> Self {
        Self((0..count).map(|_| AtomicU64::new(0)).collect())
    }

    fn last_logged_at(&self, number: u16) -> Option<Timestamp> {
        let logged_at = self.0.get(usize::from(number))?.load(Ordering::Relaxed);
        (logged_at != NEVER).then(|| Timestamp::from_nanos(logged_at))
    }

    #[inline]
    fn try_acquire(&self, number: u16, now: Timestamp) -> bool {
        self.try_acquire_every(SECOND, number, now)
    }

    /// Returns true at most once per `nanos` for each `number`, across all threads.
    #[inline]
    fn try_acquire_every(&self, nanos: u64, number: u16, now: Timestamp) -> bool {
        let Some(logged_at) = self.0.get(usize::from(number)) else { return false };
        let last = logged_at.load(Ordering::Relaxed);
        // 0 is reserved for `NEVER`.
        let now = now.as_nanos().max(1);
        if last != NEVER && now.saturating_sub(last) < nanos {
            return false;
        }
        logged_at.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl DenialLog {
    pub(crate) fn new() -> Self {
        let (events, receiver) = mpsc::channel(QUEUED_MAX);
        Self {
            events,
            receiver: Mutex::new(Some(receiver)),
            limits: LogThrottles::new(LIMITS_MAX),
            shadows: LogThrottles::new(LIMITS_MAX),
            rules: LogThrottles::new(RULES_MAX),
            wrong_tokens: LogThrottles::new(1),
            advice: LogThrottles::new(usize::from(FIXED_TOPICS) + RULES_MAX),
            attributes: AttributeDenials {
                missing: LogThrottles::new(RULES_MAX),
                invalid: LogThrottles::new(RULES_MAX),
                invalid_counts: (0..RULES_MAX).map(|_| AtomicU64::new(0)).collect(),
            },
        }
    }

    /// Returns the receiving end of the queue. Later calls return `None`.
    pub fn take_receiver(&self) -> Option<mpsc::Receiver<LogEvent>> {
        lock(&self.receiver).take()
    }

    /// Returns true at most once per second for each cause. The caller must then log the denial.
    #[inline]
    pub fn should_log(&self, cause: Cause, now: Timestamp) -> bool {
        match cause {
            Cause::Limit(limit) => self.limits.try_acquire(limit.0, now),
            Cause::Shadow(limit) => self.shadows.try_acquire(limit.0, now),
            Cause::Rule(number) | Cause::Attribute(number) => self.rules.try_acquire(number, now),
        }
    }

    /// Returns when a denial for this attribute was last logged.
    pub fn last_missing(&self, attribute: u16) -> Option<Timestamp> {
        self.rules.last_logged_at(attribute)
    }

    /// Queues a denial that `should_log` has selected.
    #[cold]
    pub fn log_denial(
        &self,
        handle: &Handle,
        due: DueDenial,
        loaded: &crate::LoadedPolicy,
        request: &Request<'_>,
    ) {
        let name = due.index.map(usize::from).and_then(|index| match due.cause {
            Cause::Rule(_) => handle.rules().get(index).map(|rule| rule.title()),
            _ => handle.limits().get(index).map(|limit| limit.qualified_name()),
        });

        let attribute = |slot: usize| Some(handle.slots().get(slot)?.name.to_string());
        let logged = handle.slots().logged().filter_map(|slot| {
            let value = handle.attribute(slot, request, &loaded.identities)?;
            let truncated = &value[..value.len().min(VALUE_BYTES_MAX)];
            Some((attribute(slot)?, String::from_utf8_lossy(truncated).into_owned()))
        });

        let context = Context { identities: Some(&loaded.identities), ..Context::default() };
        let by = DeniedBy::Policy {
            api: handle.api().to_owned(),
            // The router's denials concern all limits, because each needs the method and the path.
            name: name.unwrap_or_else(|| "*".to_owned()),
            missing: due.missing.map(usize::from).and_then(attribute),
            is_invalid: due.missing.is_some_and(|slot| handle.has_value(slot, request, &context)),
            version: loaded.policy.version(),
            attributes: logged.collect(),
        };
        self.push(LogEvent::Denied(Denial { cause: due.cause, by }));
    }

    #[cold]
    pub fn log_inline_denial(&self, reading: &Reading) {
        let cause = Cause::Limit(LimitId::INLINE);
        self.push(LogEvent::Denied(Denial { cause, by: DeniedBy::Inline(*reading) }));
    }

    pub(crate) fn log_wrong_token(&self, protocol: Protocol, client: IpAddr, now: Timestamp) {
        if self.wrong_tokens.try_acquire(0, now) {
            self.push(LogEvent::WrongToken(protocol, client));
        }
    }

    /// Queues advice, at most once per minute for each topic.
    pub fn advise(&self, topic: AdviceTopic, now: Timestamp, text: impl FnOnce() -> String) {
        let number = match topic {
            AdviceTopic::NoAddress => 0,
            AdviceTopic::BadAddress => 1,
            AdviceTopic::Header => 2,
            AdviceTopic::Parking => 3,
            AdviceTopic::Reply => 4,
            AdviceTopic::Permits => 5,
            AdviceTopic::Attribute(number) => number.saturating_add(FIXED_TOPICS),
        };
        if self.advice.try_acquire_every(60 * SECOND, number, now) {
            self.push(LogEvent::Advice(text()));
        }
    }

    /// Queues `event`, or drops it if the queue is full, because a request must not wait for the
    /// log. The counts in later lines include dropped events.
    fn push(&self, event: LogEvent) {
        let _ = self.events.try_send(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_is_due_once_a_second_for_each_cause() {
        let denials = DenialLog::new();
        let is_due = |cause, millis: u64| {
            denials.should_log(cause, Timestamp::from_nanos(millis * 1_000_000))
        };
        let due = |limit, millis| is_due(Cause::Limit(LimitId(limit)), millis);
        assert!(due(1, 0) && !due(1, 1) && !due(1, 999));
        assert!(due(2, 500));
        // Limit 1, limit 1 in shadow mode, and rule 1 are logged independently.
        for cause in [Cause::Shadow(LimitId(1)), Cause::Rule(1)] {
            assert!(is_due(cause, 3) && !is_due(cause, 999) && is_due(cause, 1003));
        }
        assert!(!is_due(Cause::Rule(u16::MAX), 0));
        assert!(due(1, 1001) && !due(1, 2000) && due(1, 2001));
        // The clocks of two threads may differ a little, so a time may be before the last one.
        assert!(!due(1, 1500));
    }
}

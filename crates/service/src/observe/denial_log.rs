//! Collects denials and wrong tokens for this node's log lines. In this file, "the log" is that
//! text, not the log of a cluster.
//!
//! Many checks may be denied each second, so only one denial a second is logged for each limit or
//! rule. Frontends push events to a queue and format no text; `node` takes them out and writes the
//! lines.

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

/// The most events that may wait. Further ones are dropped.
const QUEUED_MAX: usize = 8192;

/// Values of attributes are cut to this length in the log.
const VALUE_BYTES_MAX: usize = 128;

/// How many topics of advice come before those of attributes.
const FIXED_TOPICS: u16 = 6;
/// The time in [`LogThrottles`] before the first line.
const NEVER: u64 = 0;

/// An event to be logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// A request was denied.
    Denied(Denial),
    /// A client has shown a wrong token. This stands for all since the last one that was logged.
    WrongToken(Protocol, IpAddr),
    /// A proxy describes its requests badly. The text says what the operator can do.
    Advice(String),
}

/// What advice for the operator is about. For each topic one line a minute is logged.
#[derive(Clone, Copy, Debug)]
pub enum AdviceTopic {
    /// The header with the client's address is missing.
    NoAddress,
    /// That header cannot be read.
    BadAddress,
    /// Another header is missing, ambiguous or wrong.
    Header,
    /// A limit with a `delay` denies, because the answer cannot be parked.
    Parking,
    /// The proxy cannot pass on a header or the status of the policy.
    Reply,
    /// The proxy does not seem to release permits.
    Permits,
    /// The attribute with this number in the metrics is missing.
    Attribute(u16),
}

/// What denied a request. For each cause one denial a second is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// A limit. All inline limits count as one.
    Limit(LimitId),
    /// A limit in shadow mode, which would have denied the request.
    Shadow(LimitId),
    /// A rule, by its number in the metrics.
    Rule(u16),
    /// An attribute that a limit needs, and that was missing or could not be used. Attributes are
    /// numbered together with the rules.
    Attribute(u16),
}

/// A denial that stands for all those with the same cause since the last one that was logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// What denied the request, or would have.
    pub cause: Cause,
    /// The same, as text for the log.
    pub by: DeniedBy,
}

/// The limit or rule that denied a request, as text for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeniedBy {
    /// A limit or rule of a policy.
    Policy {
        /// Name of the API.
        api: String,
        /// Name of the limit, with its window if it has several. For a rule, its title.
        name: String,
        /// The attribute that the limit needs, if it was missing or could not be used.
        missing: Option<String>,
        /// Whether that attribute had a value, which could not be used.
        is_invalid: bool,
        /// Version of the policy that denied the request.
        version: u64,
        /// The attributes of the request that the policy allows to be logged, with their values.
        attributes: Vec<(String, String)>,
    },
    /// An inline limit. It has no name, and its key is not logged because it belongs to the client.
    Inline(Reading),
}

/// A denial that should be logged now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueDenial {
    /// What denied the request, or would have.
    pub cause: Cause,
    /// Index of the limit or the rule in the handle. `None`: the router denied the request.
    pub index: Option<u16>,
    /// The slot of the attribute that the limit needs, if it was missing or could not be used.
    pub missing: Option<u16>,
}

/// A queue of events to be logged.
pub struct DenialLog {
    events: mpsc::Sender<LogEvent>,
    receiver: Mutex<Option<mpsc::Receiver<LogEvent>>>,
    limits: LogThrottles,
    shadows: LogThrottles,
    rules: LogThrottles,
    wrong_tokens: LogThrottles,
    advice: LogThrottles,
    /// Tells missing attributes from invalid ones.
    pub attributes: AttributeDenials,
}

/// For each attribute, by its number in the metrics, what was wrong when it made a check fail.
/// All accesses are relaxed, because each number is read by itself.
pub struct AttributeDenials {
    missing: LogThrottles,
    invalid: LogThrottles,
    invalid_counts: Box<[AtomicU64]>,
}

impl AttributeDenials {
    /// Records that an attribute has made a check fail. `is_due` is called only to store the time.
    pub(crate) fn record(&self, attribute: u16, problem: ValueProblem, now: Timestamp) {
        if problem == ValueProblem::Missing {
            self.missing.try_acquire(attribute, now);
        } else if let Some(count) = self.invalid_counts.get(usize::from(attribute)) {
            count.fetch_add(1, Ordering::Relaxed);
            self.invalid.try_acquire(attribute, now);
        }
    }

    /// When an attribute was last missing, to the second.
    pub fn missing_at(&self, attribute: u16) -> Option<Timestamp> {
        self.missing.last_logged_at(attribute)
    }

    /// When an attribute last had a value that could not be used, to the second.
    pub fn invalid_at(&self, attribute: u16) -> Option<Timestamp> {
        self.invalid.last_logged_at(attribute)
    }

    /// How often an attribute had a value that could not be used.
    pub fn invalid_count(&self, attribute: u16) -> u64 {
        self.invalid_counts
            .get(usize::from(attribute))
            .map_or(0, |count| count.load(Ordering::Relaxed))
    }
}

/// For each limit or each rule, the time of its last logged denial in nanoseconds, or [`NEVER`].
struct LogThrottles(Box<[AtomicU64]>);

impl LogThrottles {
    fn new(count: usize) -> Self {
        Self((0..count).map(|_| AtomicU64::new(0)).collect())
    }

    fn last_logged_at(&self, number: u16) -> Option<Timestamp> {
        // Relaxed: the time is read by itself.
        let logged_at = self.0.get(usize::from(number))?.load(Ordering::Relaxed);
        (logged_at != NEVER).then(|| Timestamp::from_nanos(logged_at))
    }

    #[inline]
    fn try_acquire(&self, number: u16, now: Timestamp) -> bool {
        self.try_acquire_every(SECOND, number, now)
    }

    /// Whether `nanos` have passed since the last line. If so, `now` becomes the time of the last
    /// line.
    #[inline]
    fn try_acquire_every(&self, nanos: u64, number: u16, now: Timestamp) -> bool {
        let Some(logged_at) = self.0.get(usize::from(number)) else { return false };
        // Relaxed: only one thread wins the exchange, and logs. No other memory depends on it.
        let last = logged_at.load(Ordering::Relaxed);
        // At least 1, because 0 is `NEVER`.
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

    /// The receiver of all events. Only the first call returns it.
    pub fn take_receiver(&self) -> Option<mpsc::Receiver<LogEvent>> {
        lock(&self.receiver).take()
    }

    /// Whether a denial should be logged now. Returns true to one thread once a second for each
    /// cause. That thread must then log it.
    #[inline]
    pub fn should_log(&self, cause: Cause, now: Timestamp) -> bool {
        match cause {
            Cause::Limit(limit) => self.limits.try_acquire(limit.0, now),
            Cause::Shadow(limit) => self.shadows.try_acquire(limit.0, now),
            Cause::Rule(number) | Cause::Attribute(number) => self.rules.try_acquire(number, now),
        }
    }

    /// When a request was last logged that lacks the attribute with this number.
    pub fn last_missing(&self, attribute: u16) -> Option<Timestamp> {
        self.rules.last_logged_at(attribute)
    }

    /// Logs a denial of a request of `handle`.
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
            let cut = &value[..value.len().min(VALUE_BYTES_MAX)];
            Some((attribute(slot)?, String::from_utf8_lossy(cut).into_owned()))
        });

        let context = Context { identities: Some(&loaded.identities), ..Context::default() };
        let by = DeniedBy::Policy {
            api: handle.api().to_owned(),
            // All limits need the method and the path.
            name: name.unwrap_or_else(|| "*".to_owned()),
            missing: due.missing.map(usize::from).and_then(attribute),
            is_invalid: due.missing.is_some_and(|slot| handle.has_value(slot, request, &context)),
            version: loaded.policy.version(),
            attributes: logged.collect(),
        };
        self.push(LogEvent::Denied(Denial { cause: due.cause, by }));
    }

    /// Logs a denial by an inline limit.
    #[cold]
    pub fn log_inline_denial(&self, reading: &Reading) {
        let cause = Cause::Limit(LimitId::INLINE);
        self.push(LogEvent::Denied(Denial { cause, by: DeniedBy::Inline(*reading) }));
    }

    /// Logs that a client has shown a wrong token, at most once a second.
    pub(crate) fn log_wrong_token(&self, protocol: Protocol, client: IpAddr, now: Timestamp) {
        if self.wrong_tokens.try_acquire(0, now) {
            self.push(LogEvent::WrongToken(protocol, client));
        }
    }

    /// Logs advice for the operator: at once, and then at most once a minute for each topic.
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

    /// Queues an event. If the queue is full the event is dropped, because no request should wait
    /// for the log. Later lines have the count of all.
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

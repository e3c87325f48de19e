//! Records metrics and audit entries for the results of Redis store commands.

use std::sync::atomic::Ordering;

use tollkeeper_policy::Subject;
use tollkeeper_redis::request::ResponsePart;

use crate::observe::audit::ChangeText;
use crate::{Author, Decider, RedisLimiter};

impl Decider {
    /// Counts one part of a response for its [`RedisLimiter`], or logs a deletion by `author` in
    /// the audit log. Ignores other parts.
    pub fn record_response_part(
        &mut self,
        part: ResponsePart<'_>,
        author: impl FnOnce() -> Author,
    ) {
        let redis = self.service.redis();
        let cell = match part {
            ResponsePart::Counted { limiter, is_ok } => {
                let cells = redis.cells(RedisLimiter::from_number(limiter));
                if is_ok { &cells.allowed } else { &cells.undecided }
            }
            ResponsePart::Usage(limiter, usage, name) => {
                let limit = RedisLimiter::from_number(limiter).limit();
                let key = self.service.state.store().key(name);
                self.offenders.record_redis_key(&Subject::from_name(limit, key, name), usage);

                let cells = redis.cells(RedisLimiter::from_number(limiter));
                if usage.is_denied { &cells.denied } else { &cells.allowed }
            }
            ResponsePart::Deleted { is_clear, is_certain } => {
                let what = if is_clear {
                    "all keys of Redis clients, or those with one prefix"
                } else {
                    "key of a Redis client"
                };
                let after = if is_certain {
                    "unused"
                } else {
                    "unknown, because the cluster did not answer"
                };
                let line = || ChangeText {
                    what: what.to_owned(),
                    before: "used".to_owned(),
                    after: after.to_owned(),
                };
                return self.service.audit().push_counter_change(&author(), line);
            }
            _ => return,
        };

        cell.fetch_add(1, Ordering::Relaxed);
    }
}

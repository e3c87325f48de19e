//! The audit log, which records who changed what. The `node` crate writes its lines.
//!
//! Each change to the policy, overrides, identities, principals, members or counters gets a line,
//! unless the queue is full. Gateways may correct thousands of charges per second, so a principal
//! gets at most [`COUNTER_LINES_MAX`] lines about counters per minute. One more line then says how
//! many were suppressed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::lock;

const QUEUED_MAX: usize = 4096;

/// How many counter changes are logged per principal between calls to `drain_suppressed`.
const COUNTER_LINES_MAX: u32 = 100;

/// Longer texts are truncated.
const TEXT_BYTES_MAX: usize = 1024;

/// The client that made a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    pub principal: Arc<str>,
    pub address: IpAddr,
}

/// A change, with the values before and after it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditEntry {
    pub author: Author,
    pub what: String,
    pub before: String,
    pub after: String,
}

/// An [`AuditEntry`] without its author.
pub(crate) struct ChangeText {
    pub(crate) what: String,
    pub(crate) before: String,
    pub(crate) after: String,
}

/// The audit entries that have not been written yet.
#[derive(Default)]
pub struct AuditLog {
    state: Mutex<AuditState>,
    /// Notified when there is an entry to write.
    pub not_empty: Notify,
    /// Notified when a new policy takes effect.
    pub policy_replaced: Notify,
}

#[derive(Default)]
struct AuditState {
    waiting: Vec<AuditEntry>,
    /// Keyed by principal name. Principals are few, so the map stays small.
    principals: HashMap<Arc<str>, LineCounts>,
}

struct LineCounts {
    /// The principal's most recent address.
    address: IpAddr,
    logged: u32,
    suppressed: u64,
}

impl AuditState {
    fn line_counts(&mut self, by: &Author) -> &mut LineCounts {
        let new = LineCounts { address: by.address, logged: 0, suppressed: 0 };
        let line_counts = self.principals.entry(Arc::clone(&by.principal)).or_insert(new);
        line_counts.address = by.address;
        line_counts
    }
}

impl AuditLog {
    /// Queues an entry, or counts it as suppressed if the queue is full.
    pub fn push(&self, mut audit_entry: AuditEntry) {
        for text in [&mut audit_entry.what, &mut audit_entry.before, &mut audit_entry.after] {
            if text.len() > TEXT_BYTES_MAX {
                text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
                text.push('…');
            }
        }

        let mut state = lock(&self.state);
        if state.waiting.len() < QUEUED_MAX {
            state.waiting.push(audit_entry);
        } else {
            state.line_counts(&audit_entry.author).suppressed += 1;
        }
        drop(state);
        self.not_empty.notify_one();
    }

    /// Queues an entry for a change to counters, unless the principal is throttled. `describe` is
    /// not called for a suppressed entry.
    pub(crate) fn push_counter_change(&self, by: &Author, describe: impl FnOnce() -> ChangeText) {
        let mut state = lock(&self.state);
        // Half of the queue is reserved for other kinds of change.
        let has_capacity = state.waiting.len() < QUEUED_MAX / 2;
        let line_counts = state.line_counts(by);
        if line_counts.logged >= COUNTER_LINES_MAX || !has_capacity {
            line_counts.suppressed += 1;
            return;
        }
        line_counts.logged += 1;
        drop(state);

        let ChangeText { what, before, after } = describe();
        self.push(AuditEntry { author: by.clone(), what, before, after });
    }

    pub fn drain(&self) -> Vec<AuditEntry> {
        core::mem::take(&mut lock(&self.state).waiting)
    }

    /// Returns how many entries were suppressed for each principal, and resets the throttles. Call
    /// it once per minute.
    pub fn drain_suppressed(&self) -> Vec<(Author, u64)> {
        let principals = core::mem::take(&mut lock(&self.state).principals).into_iter();
        let suppressed = principals.filter(|(_, line_counts)| line_counts.suppressed > 0);
        suppressed
            .map(|(principal, line_counts)| {
                (Author { principal, address: line_counts.address }, line_counts.suppressed)
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    fn by(principal: &str) -> Author {
        Author { principal: principal.into(), address: Ipv4Addr::LOCALHOST.into() }
    }

    proptest! {
        /// Once, changes were missing without a word when denials had filled the queue.
        #[test]
        fn each_change_has_a_line_or_is_counted(
            changes in prop::collection::vec(
                (prop::sample::select(vec!["a", "b"]), any::<bool>(), 0_u64..2500, any::<bool>()),
                0..7,
            ),
        ) {
            let (log, mut missing) = (AuditLog::default(), [0_u64; 2]);
            let place = |who: &str| usize::from(who == "b");
            let text = || ChangeText { what: "é".repeat(600), before: "".into(), after: "".into() };
            for (who, of_counters, times, writes) in changes {
                missing[place(who)] += times;
                for _ in 0..times {
                    if of_counters {
                        log.push_counter_change(&by(who), text);
                    } else {
                        let ChangeText { what, before, after } = text();
                        log.push(AuditEntry { author: by(who), what, before, after });
                    }
                }
                let lines = if writes { log.drain() } else { Vec::new() };
                lines.iter().for_each(|line| missing[place(&line.author.principal)] -= 1);
            }
            log.drain().iter().for_each(|line| missing[place(&line.author.principal)] -= 1);
            for (by, unlisted) in log.drain_suppressed() {
                missing[place(&by.principal)] -= unlisted;
            }
            prop_assert_eq!(missing, [0, 0]);
        }
    }

    /// A principal that corrects many counters must not hide what others do.
    #[test]
    fn a_busy_principal_takes_no_lines_from_others() {
        let log = AuditLog::default();
        let text =
            || ChangeText { what: "x".repeat(2000), before: String::new(), after: String::new() };
        for _ in 0..5000 {
            log.push_counter_change(&by("gateway"), text);
        }
        log.push_counter_change(&by("eve"), text);
        let lines = log.drain();
        let of_eve = lines.iter().filter(|line| *line.author.principal == *"eve").count();
        assert_eq!((lines.len(), of_eve), (101, 1));
        assert!(lines.iter().all(|line| line.what.len() <= TEXT_BYTES_MAX + '…'.len_utf8()));
        assert_eq!(log.drain_suppressed(), [(by("gateway"), 4900)]);
    }
}

//! Human-readable output that several commands share: decisions and tallies.
//!
//! Nothing here prints. Untrusted text must go through [`printable`].

use std::fmt::Write;

pub(super) use crate::admin::humanize::{duration, or_dash, pluralize, table};
use crate::frontends::http::report::{CheckReport, LimitReport};
pub(super) use crate::policy::printable;

/// Summarizes a decision on one line, as in `deny images_post · 0 of 120 left · retry in 1 s · full
/// in 120 s`.
pub(super) fn decision_line(report: &CheckReport) -> String {
    let mut line = report.decision.to_owned();
    if let Some(error) = report.error.as_ref().filter(|_| !report.local) {
        // Writing to a `String` cannot fail.
        let _ = write!(line, " · no decision · {}: {}", error.code, printable(&error.message));
        return line;
    }

    if let Some(binding) = &report.binding {
        let _ = write!(line, " {}", qualified_name(&binding.name, binding.window.as_deref()));
        let binds =
            |limit: &&LimitReport| limit.name == binding.name && limit.window == binding.window;
        if let Some(limit) = report.limits.iter().find(binds) {
            push_numbers(limit, report.decision == "deny", &mut line);
        }
    } else if report.decision == "deny" {
        return line + " · by a rule";
    } else if let Some(limit) = report.limits.iter().min_by_key(|limit| limit.retry == "now") {
        // A limit in shadow mode is never binding. Show the first that would deny, or else the first.
        let name = qualified_name(&limit.name, limit.window.as_deref());
        let verdict = if limit.retry == "now" { "allow" } else { "deny" };
        let _ = write!(line, " · {name} in shadow mode would {verdict}");
        push_numbers(limit, false, &mut line);
    } else {
        return line + " · no limit applies";
    }

    if let Some(ms) = report.delay_ms {
        let _ = write!(line, " · start in {}", duration(ms.saturating_mul(1_000_000)));
    }
    if let Some(permit) = &report.permit {
        let _ = write!(line, " · permit {permit}");
    }
    if report.from_memory {
        line.push_str(" · from memory");
    }
    if report.local {
        line.push_str(" · local fallback");
    }
    if report.repeated {
        line.push_str(REPLAYED_SUFFIX);
    }
    line
}

fn qualified_name(name: &str, window: Option<&str>) -> String {
    window.map_or_else(|| name.to_owned(), |window| format!("{name}.{window}"))
}

/// Marks an idempotent replay.
pub(super) const REPLAYED_SUFFIX: &str = " · idempotent replay, nothing changed";

/// Appends the remaining quota, when to retry if the request was denied, and when the quota is full
/// again.
fn push_numbers(limit: &LimitReport, denied: bool, line: &mut String) {
    let _ = match (limit.remaining, limit.limit) {
        (Some(remaining), Some(all)) => write!(line, " · {remaining} of {all} left"),
        _ => write!(line, " · unlimited"),
    };

    let _ = match (&*limit.retry, limit.retry_after_ns) {
        _ if !denied => Ok(()),
        ("on_others", Some(nanos)) => {
            write!(line, " · retry when units are released, the first within {}", duration(nanos))
        }
        // The binary protocol does not distinguish a prepaid balance from a level.
        ("on_others", None) => {
            write!(
                line,
                " · retry when units are released, or after a grant if the limit is prepaid"
            )
        }
        (_, Some(nanos)) if limit.limit == Some(0) => {
            write!(line, " · blocked · retry in {}", duration(nanos))
        }
        (_, Some(nanos)) => write!(line, " · retry in {}", duration(nanos)),
        (_, None) if limit.limit == Some(0) => write!(line, " · blocked"),
        (_, None) => write!(line, " · never passes at this cost"),
    };

    // An unused window also has an end, but that is irrelevant to the caller.
    if let Some(nanos @ 1..) = limit.full_ns
        && limit.remaining < limit.limit
    {
        let _ = write!(line, " · full in {}", duration(nanos));
    }
}

/// Counts of the responses to a series of checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CheckTally {
    pub(super) allowed: u64,
    /// Checks that were allowed from a quota share. Included in `allowed`.
    pub(super) from_share: u64,
    pub(super) denied: u64,
    pub(super) undecided: u64,
    /// The position of the first denial, counting from 1.
    pub(super) first_denied: Option<u64>,
}

impl CheckTally {
    pub(super) fn add(&mut self, report: &CheckReport) {
        match (&report.error, report.decision) {
            (Some(_), _) => self.undecided += 1,
            (None, "deny") => self.denied += 1,
            (None, _) => self.allowed += 1,
        }
        self.from_share += u64::from(report.from_memory);
        if self.denied == 1 && self.first_denied.is_none() {
            self.first_denied = Some(self.responses());
        }
    }

    pub(super) fn responses(&self) -> u64 {
        self.allowed + self.denied + self.undecided
    }

    /// Formats the counts, as in `121 checks · 120 allowed · 1 denied, the first was number 121`.
    pub(super) fn summary_line(&self) -> String {
        let Self { allowed, from_share, denied, undecided, first_denied } = self;
        let mut line = format!("{} · {allowed} allowed", pluralize(self.responses(), "check"));
        if *from_share > 0 {
            let _ = write!(line, ", {from_share} from memory");
        }
        let _ = write!(line, " · {denied} denied");
        if let Some(number) = first_denied {
            let _ = write!(line, ", the first was number {number}");
        }
        if *undecided > 0 {
            let _ = write!(line, " · {undecided} without a decision");
        }
        line
    }
}

pub(super) fn dash_if_empty(text: &str) -> String {
    or_dash(Some(text).filter(|text| !text.is_empty()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crate::frontends::http::report::{Binding, ErrorReport};

    use super::*;
    use crate::engine::time::SECOND;

    #[test]
    fn untrusted_text_cannot_command_the_terminal() {
        assert_eq!(printable("a\u{1b}[2Jb\r\u{9b}1mä\n"), r"a\u001b[2Jb\u000d\u009b1mä\u000a");
        let rows = [["a\nb".to_owned(), "c".to_owned()]];
        assert_eq!(table(&rows, &[]), "a\\u000ab  c\n");
        // JSON stays JSON, and has the same text.
        let json = serde_json::json!({ "reason": "\u{1b}[2J\u{9b}\u{7f}\u{2028}\u{e0041}\"" });
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&printable(&json.to_string())).unwrap(),
            json
        );
    }

    fn report(
        decision: &'static str,
        remaining: u64,
        retry: Option<u64>,
        full: u64,
    ) -> CheckReport {
        let (name, window) = ("images_post".to_owned(), None);
        CheckReport {
            decision,
            status: 429,
            binding: Some(Binding { name: name.clone(), window: window.clone() }),
            limits: vec![LimitReport {
                standby: false,
                paid: None,
                name,
                window,
                kind: "bucket".into(),
                limit: Some(120),
                remaining: Some(remaining),
                retry: if retry.is_some() { "after" } else { "never" }.into(),
                retry_after_ns: retry,
                next_ns: Some(1),
                full_ns: Some(full),
                mode: "enforce".into(),
            }],
            permit: None,
            headers: BTreeMap::new(),
            content_type: None,
            body: None,
            policy_version: String::new(),
            error: None,
            from_memory: false,
            local: false,
            permit_expires_after_ms: None,
            delay_ms: None,
            paid_by: Vec::new(),
            repeated: false,
        }
    }

    #[test]
    fn a_response_is_one_line() {
        let denied = report("deny", 0, Some(SECOND), 120 * SECOND);
        assert_eq!(
            decision_line(&denied),
            "deny images_post · 0 of 120 left · retry in 1 s · full in 120 s"
        );
        let unused = report("allow", 120, None, 120 * SECOND);
        assert_eq!(decision_line(&unused), "allow images_post · 120 of 120 left");
        let never = report("deny", 120, None, 0);
        assert_eq!(
            decision_line(&never),
            "deny images_post · 120 of 120 left · never passes at this cost"
        );
        let mut blocked = report("deny", 0, None, 0);
        blocked.limits[0].limit = Some(0);
        assert_eq!(decision_line(&blocked), "deny images_post · 0 of 0 left · blocked");
        let mut allowed = report("allow", 119, None, SECOND);
        assert_eq!(decision_line(&allowed), "allow images_post · 119 of 120 left · full in 1 s");
        let window = Some("day".to_owned());
        allowed.limits[0].window.clone_from(&window);
        allowed.binding.as_mut().unwrap().window = window;
        assert_eq!(
            decision_line(&allowed),
            "allow images_post.day · 119 of 120 left · full in 1 s"
        );
        let unmatched = CheckReport { binding: None, limits: Vec::new(), ..allowed.clone() };
        assert_eq!(decision_line(&unmatched), "allow · no limit applies");
        let ruled = CheckReport { decision: "deny", ..unmatched.clone() };
        assert_eq!(decision_line(&ruled), "deny · by a rule");
        let error = Some(ErrorReport { code: "TABLE_FULL".into(), message: "m".into() });
        assert_eq!(
            decision_line(&CheckReport { error, ..unmatched }),
            "allow · no decision · TABLE_FULL: m"
        );
    }

    #[test]
    fn answers_from_memory_say_so() {
        let logged = report("allow", 120, None, 0);
        let from_memory = CheckReport { from_memory: true, ..logged.clone() };
        assert_eq!(
            decision_line(&from_memory),
            "allow images_post · 120 of 120 left · from memory"
        );
        let mut tally = CheckTally::default();
        tally.add(&logged);
        tally.add(&from_memory);
        assert_eq!(tally.summary_line(), "2 checks · 2 allowed, 1 from memory · 0 denied");
    }

    #[test]
    fn many_answers_are_summed_up() {
        let (allow, deny) = (report("allow", 1, None, 1), report("deny", 0, Some(1), 1));
        let mut tally = CheckTally::default();
        tally.add(&allow);
        assert_eq!(tally.summary_line(), "1 check · 1 allowed · 0 denied");
        for report in [&allow, &deny, &allow, &deny] {
            tally.add(report);
        }
        assert_eq!(tally.summary_line(), "5 checks · 3 allowed · 2 denied, the first was number 3");
        let error = Some(ErrorReport { code: "TABLE_FULL".into(), message: "m".into() });
        tally.add(&CheckReport { error, ..allow });
        assert!(tally.summary_line().ends_with(" · 1 without a decision"));
    }
}

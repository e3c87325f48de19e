//! Describes what a list of denials may lack, so that an empty list is not mistaken for proof that
//! nothing was denied. No I/O.

use crate::admin::bodies::{DenialList, HistoryQuery, MissingNode, UnsearchedCause};
use crate::cli::text::pluralize;
use crate::engine::time::{Nanos, UtcTime};
use crate::policy::parse_time;

/// How far a period may start ahead of this machine's clock without being called future.
const CLOCK_SKEW_MAX: Nanos = Nanos::from_secs(60);

#[derive(Default)]
pub(super) struct Omissions {
    missing: Vec<MissingNode>,
    unsearched: Vec<UnsearchedCause>,
    dropped: u64,
    /// Before this time, at least one node's history is incomplete.
    since: String,
    has_start: bool,
    /// Whether the query's period starts or ends before `since`.
    predates_history: bool,
    is_in_future: bool,
}

impl Omissions {
    /// Moves the omissions out of a page that `query` has returned.
    pub(super) fn add(&mut self, query: &HistoryQuery, page: &mut DenialList, now: UtcTime) {
        page.missing.retain(|node| !self.missing.contains(node));
        self.missing.append(&mut page.missing);
        self.unsearched.append(&mut page.unsearched);
        self.dropped = page.dropped;

        let since = parse_time(&page.since);
        let mut bounds = query.from.iter().chain(&query.to);
        self.predates_history = bounds.any(|bound| parse_time(bound) < since);
        let start = query.from.as_deref().and_then(parse_time);
        self.is_in_future = start > Some(now.after(CLOCK_SKEW_MAX));
        self.has_start = query.from.is_some();
        self.since.clone_from(&page.since);
    }

    pub(super) fn has_missing_node(&self) -> bool {
        !self.missing.is_empty()
    }

    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.dropped > 0 {
            let dropped = pluralize(self.dropped, "denial");
            notes.push(format!(
                "dropped for lack of capacity: {dropped} of this API in these hours"
            ));
        }
        if self.predates_history {
            notes.push(format!("denials are complete only since {}", self.since));
        }
        if self.is_in_future {
            notes.push("--from is in the future; a time without an offset is in UTC".to_owned());
        }
        for MissingNode { node, why: reason } in &self.missing {
            notes.push(format!("the denials of node {node} are missing, because {reason}"));
        }

        notes.extend(self.unsearched.iter().map(UnsearchedCause::describe));
        if !self.unsearched.is_empty() {
            notes.push(
                "to see those denials, search by the limit's own attributes, or name no customer"
                    .to_owned(),
            );
        }
        notes
    }

    /// Returns the message for an empty list. `if_complete` is used only if nothing is omitted.
    pub(super) fn empty_message(&self, if_complete: &str) -> String {
        if !self.notes().is_empty() {
            "nothing found, but the search is incomplete".to_owned()
        } else if self.has_start {
            if_complete.to_owned()
        } else {
            format!("{if_complete} since {}; the history is incomplete before that", self.since)
        }
    }
}

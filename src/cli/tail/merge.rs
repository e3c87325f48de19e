//! Merges the nodes' streams into one that is ordered by time. No I/O.
//!
//! The release of a permit that was shown must pass every filter, or a filter would fake a leak. A
//! node does not know what the others have shown, so each sends all such follow-ups, and this
//! module selects among them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use crate::admin::bodies::TailLine;

/// How long a line waits for earlier lines from other nodes. Nodes send their lines twice as often.
const REORDER_TIME: Duration = Duration::from_millis(100);

/// Beyond this number, lines are printed without waiting.
const WAITING_MAX: usize = 8192;

/// How many shown permits and reservations are remembered.
const SHOWN_MAX: usize = 200_000;

/// How many follow-ups are kept in case their checks are still on the way.
const UNCLAIMED_MAX: usize = 20_000;

#[derive(Default)]
pub(super) struct Merger {
    /// Each line with the time of its arrival.
    waiting: Vec<(TailLine, Instant)>,
    shown: HashSet<String>,
    /// The elements of `shown`, oldest first.
    shown_order: VecDeque<String>,
    /// Oldest first.
    unclaimed: VecDeque<TailLine>,
    /// The number of lines in `unclaimed` for each id.
    unclaimed_counts: HashMap<String, usize>,
}

impl Merger {
    pub(super) fn handle_request(&mut self, line: TailLine, now: Instant) {
        let ids: Vec<String> = line.permit.iter().chain(&line.reservation).cloned().collect();
        self.waiting.push((line, now));
        for id in ids {
            if self.unclaimed_counts.remove(&id).is_some() {
                let (claimed, others) =
                    self.unclaimed.drain(..).partition(|line| follow_up_id(line) == id);
                self.unclaimed = others;
                self.waiting.extend(VecDeque::into_iter(claimed).map(|line| (line, now)));
            }
            if self.shown.insert(id.clone()) {
                self.shown_order.push_back(id);
            }
            if self.shown_order.len() > SHOWN_MAX
                && let Some(oldest) = self.shown_order.pop_front()
            {
                self.shown.remove(&oldest);
            }
        }
    }

    pub(super) fn handle_follow_up(&mut self, line: TailLine, now: Instant) {
        if self.shown.contains(follow_up_id(&line)) {
            return self.waiting.push((line, now));
        }
        *self.unclaimed_counts.entry(follow_up_id(&line).to_owned()).or_default() += 1;
        self.unclaimed.push_back(line);

        if self.unclaimed.len() > UNCLAIMED_MAX
            && let Some(oldest) = self.unclaimed.pop_front()
            && let Some((id, count @ 2..)) =
                self.unclaimed_counts.remove_entry(follow_up_id(&oldest))
        {
            self.unclaimed_counts.insert(id, count - 1);
        }
    }

    /// Removes the lines that have waited long enough, and all that precede them.
    pub(super) fn poll_due(&mut self, now: Instant) -> Vec<TailLine> {
        self.sort();
        let is_full = self.waiting.len() > WAITING_MAX;
        let is_due =
            |arrived_at: Instant| is_full || now.duration_since(arrived_at) >= REORDER_TIME;
        let last_due = self.waiting.iter().rposition(|(_, arrived_at)| is_due(*arrived_at));
        self.waiting.drain(..last_due.map_or(0, |last| last + 1)).map(|(line, _)| line).collect()
    }

    pub(super) fn into_lines(mut self) -> Vec<TailLine> {
        self.sort();
        self.waiting.into_iter().map(|(line, _)| line).collect()
    }

    fn sort(&mut self) {
        self.waiting.sort_by(|(left, _), (right, _)| left.time.cmp(&right.time));
    }
}

fn follow_up_id(line: &TailLine) -> &str {
    line.permit.as_deref().or(line.reservation.as_deref()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(time: &str, permit: &str) -> TailLine {
        TailLine { time: time.to_owned(), permit: Some(permit.to_owned()), ..TailLine::default() }
    }

    fn times(lines: &[TailLine]) -> Vec<&str> {
        lines.iter().map(|line| &*line.time).collect()
    }

    #[test]
    fn lines_wait_for_earlier_ones_from_other_nodes() {
        let (mut merger, start) = (Merger::default(), Instant::now());
        merger.handle_request(line("2", "a"), start);
        merger.handle_request(line("3", "b"), start + REORDER_TIME / 2);
        merger.handle_request(line("1", "c"), start + REORDER_TIME / 2);
        assert!(merger.poll_due(start + REORDER_TIME / 2).is_empty());
        assert_eq!(times(&merger.poll_due(start + REORDER_TIME)), ["1", "2"]);
        assert_eq!(times(&merger.into_lines()), ["3"]);
    }

    #[test]
    fn a_follow_up_is_shown_if_its_permit_is_whichever_arrives_first() {
        let (mut merger, now) = (Merger::default(), Instant::now());
        merger.handle_request(line("1", "a"), now);
        merger.handle_follow_up(line("2", "a"), now);
        merger.handle_follow_up(line("4", "b"), now);
        merger.handle_follow_up(line("5", "hidden"), now);
        merger.handle_request(line("3", "b"), now);
        assert_eq!(times(&merger.into_lines()), ["1", "2", "3", "4"]);
    }

    #[test]
    fn unclaimed_follow_ups_are_bounded() {
        let (mut merger, now) = (Merger::default(), Instant::now());
        for number in 0..UNCLAIMED_MAX + 100 {
            merger.handle_follow_up(line("1", &(number / 2).to_string()), now);
        }
        assert_eq!(merger.unclaimed.len(), UNCLAIMED_MAX);
        assert_eq!(merger.unclaimed_counts.len(), UNCLAIMED_MAX / 2);
    }
}

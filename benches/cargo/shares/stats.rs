//! Computes statistics from the recorded outcomes, and prints them as Markdown.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::client::{Outcome, Verdict};
use crate::traffic::{GREEDY, QUOTA, WINDOW};

/// The title of each line about the times of answers, and its quantile.
const TIMES: [(&str, f64); 3] = [("median µs", 0.5), ("p99 µs", 0.99), ("slowest µs", 1.0)];

/// Prints the cluster beside the single node. Only lines that say so count the greedy customer.
pub(crate) fn print(both: &[Vec<Outcome>; 2]) {
    println!("| | three nodes | one node |\n| --- | --- | --- |");
    let line = |title: &str, figure: &dyn Fn(&[Outcome]) -> String| {
        println!("| {title} | {} | {} |", figure(&both[0]), figure(&both[1]));
    };
    line("allowed", &|all| {
        ordinary(all).filter(|outcome| outcome.is_allowed()).count().to_string()
    });
    line("denied", &|all| {
        ordinary(all).filter(|outcome| outcome.verdict == Verdict::Denied).count().to_string()
    });
    line("not decided, of any customer", &|all| reasons(all).count().to_string());
    line("allowed from memory", &|all| from_memory(all, Duration::ZERO));
    line("the same, after the first minute", &|all| from_memory(all, WINDOW));
    line(&format!("most for any customer in any {WINDOW:?} (limit: {QUOTA})"), &|all| {
        max_in_window(all).to_string()
    });
    if both[0].iter().any(|outcome| outcome.subject == GREEDY) {
        line(&format!("the greedy customer's first {WINDOW:?} (quota: {QUOTA})"), &|all| {
            let allowed =
                all.iter().filter(|outcome| outcome.subject == GREEDY && outcome.is_allowed());
            allowed.filter(|outcome| outcome.answered_after < WINDOW).count().to_string()
        });
    }
    for (title, quantile) in TIMES {
        line(title, &|all| latency_at(all, quantile).as_micros().to_string());
    }
    let [cluster, single] = both.each_ref().map(|all| latency_at(all, 0.5));
    println!("\nThe cluster's median is {:.2} times the node's.", cluster.div_duration_f64(single));
    if let Some(reason) = both.iter().flat_map(|all| reasons(all)).next() {
        println!("Why the first check was not decided: {reason}");
    }
}

/// The maximum number of one subject's allowed checks that were both sent and answered within one
/// window. The client cannot know when, between these two times, a check was admitted.
pub(crate) fn max_in_window(outcomes: &[Outcome]) -> usize {
    let mut subjects: BTreeMap<usize, Vec<&Outcome>> = BTreeMap::new();
    for outcome in outcomes.iter().filter(|other| other.is_allowed()) {
        subjects.entry(outcome.subject).or_default().push(outcome);
    }
    let counts = subjects.values().flat_map(|allowed| {
        allowed.iter().map(|first| {
            let since = allowed.iter().filter(|other| other.sent_after >= first.sent_after);
            since.filter(|other| other.answered_after < first.sent_after + WINDOW).count()
        })
    });
    counts.max().unwrap_or(0)
}

fn ordinary(outcomes: &[Outcome]) -> impl Iterator<Item = &Outcome> {
    outcomes.iter().filter(|outcome| outcome.subject != GREEDY)
}

fn reasons(outcomes: &[Outcome]) -> impl Iterator<Item = &String> {
    outcomes.iter().filter_map(|outcome| match &outcome.verdict {
        Verdict::Undecided(reason) => Some(reason),
        _ => None,
    })
}

/// The percentage of the allowed checks that were sent after `start`. It is empty if none was
/// answered from memory, as on a single node.
fn from_memory(outcomes: &[Outcome], start: Duration) -> String {
    let allowed =
        || ordinary(outcomes).filter(|outcome| outcome.is_allowed() && outcome.sent_after >= start);
    match allowed().filter(|outcome| outcome.verdict == Verdict::FromMemory).count() {
        0 => String::new(),
        count => format!("{:.1} %", 100.0 * count as f64 / allowed().count() as f64),
    }
}

fn latency_at(outcomes: &[Outcome], quantile: f64) -> Duration {
    let mut times: Vec<_> =
        ordinary(outcomes).map(|outcome| outcome.answered_after - outcome.sent_after).collect();
    times.sort_unstable();
    times[((times.len() - 1) as f64 * quantile) as usize]
}

//! Writes metrics in the Prometheus text format, which no other module depends on. No I/O.
//!
//! [`catalog`](super::catalog) declares the metrics. On each scrape, the code that owns a value
//! writes it to a [`MetricsPage`], always in the same order.
//!
//! This module uses the exporter crate's line writers, but not its recorder. The recorder would
//! store every count a second time and reorder the page. It also cannot accept a bucketed
//! histogram: it keeps each individual sample until the next scrape, which takes gigabytes under
//! load.

use std::fmt::Display;

use metrics::{Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};

use super::cells::DURATION_BOUNDS;
use super::stage_histogram::{STAGE_BOUNDS, StageCounts};
use super::wait_histogram::{WAIT_BOUNDS, WaitCounts, WaitOutcome};

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The definition of a metric with `N` labels.
pub struct Metric<const N: usize> {
    name: &'static str,
    kind: &'static str,
    labels: [&'static str; N],
    help: &'static str,
}

pub(super) const fn counter<const N: usize>(
    name: &'static str,
    labels: [&'static str; N],
    help: &'static str,
) -> Metric<N> {
    Metric { name, kind: "counter", labels, help }
}

pub(super) const fn gauge<const N: usize>(
    name: &'static str,
    labels: [&'static str; N],
    help: &'static str,
) -> Metric<N> {
    Metric { name, kind: "gauge", labels, help }
}

/// Declares a summary of durations.
pub(super) const fn summary(name: &'static str, help: &'static str) -> Metric<1> {
    Metric { name, kind: "summary", labels: ["quantile"], help }
}

/// Declares a histogram of durations.
pub(super) const fn histogram<const N: usize>(
    name: &'static str,
    labels: [&'static str; N],
    help: &'static str,
) -> Metric<N> {
    Metric { name, kind: "histogram", labels, help }
}

/// The response to one scrape. Each call writes a complete metric, so a metric may be written only
/// once per page.
#[derive(Default)]
pub struct MetricsPage {
    text: String,
}

impl MetricsPage {
    pub fn write_single(&mut self, metric: &Metric<0>, value: impl SampleValue) {
        self.write_rows(metric, [([""; 0], value)]);
    }

    /// Writes one sample per row. A row has the label values, in declaration order, and the value.
    /// With no rows, only the help and type lines are written.
    pub fn write_rows<const N: usize>(
        &mut self,
        metric: &Metric<N>,
        rows: impl IntoIterator<Item = ([impl AsRef<str>; N], impl SampleValue)>,
    ) {
        self.write_header(metric);
        for (labels, value) in rows {
            self.write_sample(metric.name, None, &label_set(metric, &labels), value);
        }
    }

    /// Writes one histogram per row. A row has the label values, the count in each bucket, and the
    /// sum in nanoseconds. The counts are converted to the cumulative form that Prometheus expects.
    pub fn write_histogram<'l, const N: usize>(
        &mut self,
        metric: &Metric<N>,
        rows: impl IntoIterator<Item = ([&'l str; N], ([u64; DURATION_BOUNDS.len() + 1], u64))>,
    ) {
        self.write_header(metric);
        for (labels, (counts, sum_nanos)) in rows {
            let labels = label_set(metric, &labels);
            self.write_buckets(metric.name, &labels, &DURATION_BOUNDS, &counts, sum_nanos);
        }
    }

    /// Like [`Self::write_histogram`], with the buckets of [`STAGE_BOUNDS`].
    pub fn write_stage_histogram<const N: usize>(
        &mut self,
        metric: &Metric<N>,
        rows: impl IntoIterator<Item = ([impl AsRef<str>; N], StageCounts)>,
    ) {
        self.write_header(metric);
        for (labels, StageCounts { buckets, sum_nanos }) in rows {
            let labels = label_set(metric, &labels);
            self.write_buckets(metric.name, &labels, &STAGE_BOUNDS, &buckets, sum_nanos);
        }
    }

    /// Writes one histogram per outcome, with the buckets of [`WAIT_BOUNDS`].
    pub fn write_wait_histogram(&mut self, metric: &Metric<1>, waits: &WaitCounts) {
        self.write_header(metric);
        for outcome in WaitOutcome::ALL {
            let (buckets, sum_nanos) = waits.buckets_and_sum(outcome);
            let labels = label_set(metric, &[outcome.name()]);
            self.write_buckets(metric.name, &labels, &WAIT_BOUNDS, buckets, sum_nanos);
        }
    }

    /// Writes a summary, given each quantile with its value in seconds.
    pub fn write_summary(
        &mut self,
        metric: &Metric<1>,
        quantiles: [([&str; 1], f64); 3],
        sum_seconds: f64,
        count: u64,
    ) {
        self.write_rows(metric, quantiles);
        let labels =
            LabelSet::from_key_and_global(&Key::from_name(metric.name), &Default::default());
        self.write_sample(metric.name, Some("sum"), &labels, sum_seconds);
        self.write_sample(metric.name, Some("count"), &labels, count);
    }

    pub fn into_text(self) -> String {
        self.text
    }

    fn write_buckets(
        &mut self,
        name: &str,
        labels: &LabelSet,
        bounds: &[u64],
        counts: &[u64],
        sum_nanos: u64,
    ) {
        let mut cumulative = 0;
        let bounds = bounds.iter().map(|&bound| seconds(bound).to_string());
        let bounds = bounds.chain(core::iter::once("+Inf".to_owned()));
        for (bound, count) in bounds.zip(counts) {
            cumulative += count;
            let le = Some(("le", bound));
            write_metric_line(&mut self.text, name, Some("bucket"), labels, le, cumulative, None);
        }

        self.write_sample(name, Some("sum"), labels, seconds(sum_nanos));
        self.write_sample(name, Some("count"), labels, cumulative);
    }

    fn write_header<const N: usize>(&mut self, metric: &Metric<N>) {
        write_help_line(&mut self.text, metric.name, None, None, metric.help);
        write_type_line(&mut self.text, metric.name, None, None, metric.kind);
    }

    fn write_sample(
        &mut self,
        name: &str,
        suffix: Option<&'static str>,
        labels: &LabelSet,
        value: impl SampleValue,
    ) {
        write_metric_line::<&str, _>(
            &mut self.text,
            name,
            suffix,
            labels,
            None,
            value.number(),
            None,
        );
    }
}

/// A type that can be the value of a metric. A `bool` is written as 0 or 1.
pub trait SampleValue {
    fn number(self) -> impl Display;
}

impl SampleValue for u64 {
    fn number(self) -> impl Display {
        self
    }
}

impl SampleValue for f64 {
    fn number(self) -> impl Display {
        self
    }
}

impl SampleValue for bool {
    fn number(self) -> impl Display {
        u64::from(self)
    }
}

fn label_set<const N: usize>(metric: &Metric<N>, values: &[impl AsRef<str>; N]) -> LabelSet {
    let labels = metric.labels.iter().zip(values);
    let labels: Vec<Label> =
        labels.map(|(name, value)| Label::new(*name, value.as_ref().to_owned())).collect();
    LabelSet::from_key_and_global(&Key::from_parts(metric.name, labels), &Default::default())
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::catalog;

    #[test]
    fn lines_say_what_was_counted() {
        let mut page = MetricsPage::default();
        page.write_rows(&catalog::CHECKS, [(["a", "allow"], 5), (["a", "error"], 0)]);
        page.write_rows(&catalog::UNMATCHED, [(["a"], 2)]);
        page.write_rows(&catalog::DECISIONS, [(["a", "x.minute", "deny"], 7)]);
        page.write_rows(&catalog::RULES, [(["a", "deny", "#1"], 4)]);
        page.write_rows(&catalog::MISSING_ATTRIBUTES, [(["a", "team"], 3)]);
        page.write_rows(&catalog::KEYS, [(["a", "x.minute"], 0)]);
        page.write_rows(&catalog::BUILD_INFO, [(["1.2.3", "plain"], 1)]);
        page.write_single(&catalog::SNAPSHOT_AGE, 2.5);
        page.write_rows(&catalog::POLICY_INFO, [(["", "odd \"name\"\n\\x"], 1)]);
        page.write_histogram(&catalog::DURATION, []);
        let page = page.into_text();
        for line in [
            "tollkeeper_checks_total{api=\"a\",decision=\"allow\"} 5",
            "tollkeeper_checks_total{api=\"a\",decision=\"error\"} 0",
            "tollkeeper_unmatched_total{api=\"a\"} 2",
            "tollkeeper_decisions_total{api=\"a\",limit=\"x.minute\",outcome=\"deny\"} 7",
            "tollkeeper_rules_total{api=\"a\",effect=\"deny\",rule=\"#1\"} 4",
            "tollkeeper_missing_attributes_total{api=\"a\",attribute=\"team\"} 3",
            "tollkeeper_keys{api=\"a\",limit=\"x.minute\"} 0",
            "tollkeeper_build_info{version=\"1.2.3\",build=\"plain\"} 1",
            "tollkeeper_snapshot_age_seconds 2.5",
            "tollkeeper_policy_info{version=\"\",origin=\"odd \\\"name\\\"\\n\\\\x\"} 1",
            "# TYPE tollkeeper_decision_duration_seconds histogram",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
        }
    }

    #[test]
    fn a_cluster_has_holders_and_write_offs() {
        let mut page = MetricsPage::default();
        page.write_rows(&catalog::FROM_SHARE, [(["a"], 3)]);
        page.write_single(&catalog::CLUSTER_SHARE_HOLDERS, 2);
        page.write_single(&catalog::CLUSTER_FROM_SHARE, true);
        page.write_single(&catalog::CLUSTER_WRITE_OFFS, 4);
        page.write_single(&catalog::CLUSTER_FLUSH_WAITS, 9);
        let page = page.into_text();
        for line in [
            "tollkeeper_checks_from_memory_total{api=\"a\"} 3",
            "tollkeeper_cluster_holders 2",
            "tollkeeper_cluster_answers_from_memory 1",
            "tollkeeper_cluster_write_offs_total 4",
            "tollkeeper_cluster_recalls_total 9",
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
        }
    }

    #[test]
    fn a_stage_is_resolved_from_100_microseconds_to_2_seconds() {
        let histogram = crate::metrics::stage_histogram::StageHistogram::default();
        for nanos in [100_000, 100_001, 1_999_799_999, 3_000_000_000] {
            histogram.record(nanos);
        }
        let mut page = MetricsPage::default();
        page.write_stage_histogram(&catalog::CLUSTER_FSYNC, [([""; 0], histogram.counts())]);
        let page = page.into_text();
        for suffix in [
            "bucket{le=\"0.0001\"} 1",
            "bucket{le=\"0.00025\"} 2",
            "bucket{le=\"1\"} 2",
            "bucket{le=\"2\"} 3",
            "bucket{le=\"+Inf\"} 4",
            "sum 5",
            "count 4",
        ] {
            let line = format!("tollkeeper_cluster_fsync_duration_seconds_{suffix}");
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
        }
    }

    /// In cumulative buckets, the last one equals the count.
    #[test]
    fn the_histogram_has_the_buckets_of_the_cells() {
        let mut counts = [0; DURATION_BOUNDS.len() + 1];
        (counts[0], counts[2], counts[16]) = (3, 2, 1);
        let mut page = MetricsPage::default();
        page.write_histogram(&catalog::DURATION, [(["admin"], (counts, 2_500_000_000))]);
        let page = page.into_text();
        let name = "tollkeeper_decision_duration_seconds";
        let buckets: Vec<(&str, u64)> = page
            .lines()
            .filter_map(|line| {
                line.strip_prefix(name)?.strip_prefix("_bucket{protocol=\"admin\",le=\"")
            })
            .filter_map(|line| line.split_once("\"} "))
            .map(|(bound, count)| (bound, count.parse().unwrap()))
            .collect();
        assert_eq!(buckets.len(), DURATION_BOUNDS.len() + 1);
        assert_eq!(
            &buckets[..4],
            [("0.000001", 3), ("0.0000025", 3), ("0.000005", 5), ("0.00001", 5)]
        );
        assert_eq!(&buckets[15..], [("1", 5), ("+Inf", 6)]);
        assert!(page.contains(&format!("{name}_sum{{protocol=\"admin\"}} 2.5\n")));
        assert!(page.contains(&format!("{name}_count{{protocol=\"admin\"}} 6\n")));
    }
}

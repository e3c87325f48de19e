//! Tests the store against a simple model, and at its limits of size and age.

use proptest::prelude::*;

use super::*;

const FIRST: u32 = 500_000 * HOUR;

fn open(bytes: u64) -> HistoryStore {
    HistoryStore::open(Path::new(":memory:"), HistoryRetention { days: 14, bytes }, FIRST).unwrap()
}

/// Writes a denial of each subject at one second.
fn deny(
    store: &mut HistoryStore,
    subjects: impl Iterator<Item = i64>,
    second: u32,
    is_frequent: bool,
) {
    let cause = NamedCause { api: "shop".into(), kind: DenierKind::Limit, name: "plan".into() };
    let pending = |subject| {
        let (hour, by) = (second / HOUR, "plan".to_owned());
        let id = DenialSpanId { hour, subject, by, first: second, ..DenialSpanId::default() };
        let denial_span = DenialSpan { id, last: second, count: 1, name: vec![b'x'; 100] };
        PendingDenialSpan { api: "shop".into(), denial_span, is_frequent }
    };
    let denial_spans: Vec<_> = subjects.map(pending).collect();
    let hour_totals = HourTotals { denials: denial_spans.len() as u64, dropped: 0 };
    store.write(&denial_spans, &[((second / HOUR, cause), hour_totals)].into(), second).unwrap();
}

/// All denial spans, and how many denials were dropped.
fn read(
    store: &HistoryStore,
    filter: Option<CustomerFilter>,
    max_spans: u32,
) -> (Vec<DenialSpan>, u64) {
    let mut span_filter = SpanFilter {
        api: "shop".into(),
        whom: filter,
        to: u32::MAX,
        most: max_spans,
        ..SpanFilter::default()
    };
    let mut all = Vec::new();
    loop {
        let page = store.denial_spans(&span_filter).unwrap();
        all.extend(page.denial_spans);
        let Some(next) = page.next else { return (all, page.dropped) };
        span_filter.start = next;
    }
}

fn only(subject: u64) -> CustomerFilter {
    CustomerFilter { hashes: vec![subject], attributes: Vec::new() }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn a_denial_span_ends_with_a_pause_or_with_its_hour(
        denials in prop::collection::vec((0..3_i64, 0..90_u32), 1..100),
        most in 1..20_u32,
    ) {
        let (mut store, mut second) = (open(8_000_000), FIRST + HOUR - 900);
        let mut model: Vec<(u32, i64, u32, u32, u64)> = Vec::new();
        for (subject, pause) in denials {
            second += pause;
            deny(&mut store, [subject].into_iter(), second, false);
            match model.iter_mut().rfind(|row| (row.0, row.1) == (second / HOUR, subject)) {
                Some(row) if second - row.3 <= 60 => (row.3, row.4) = (second, row.4 + 1),
                _ => model.push((second / HOUR, subject, second, second, 1)),
            }
        }
        model.sort_unstable();
        let row = |DenialSpan { id, last, count, .. }| (id.hour, id.subject, id.first, last, count);
        prop_assert_eq!(read(&store, None, most).0.into_iter().map(row).collect::<Vec<_>>(), model);
    }
}

#[test]
fn floods_keep_the_bound_and_push_out_no_frequent_subject() {
    let mut store = open(400_000);
    for hour in 0..20 {
        deny(&mut store, 1..1001, FIRST + hour * HOUR, false);
        deny(&mut store, 0..1, FIRST + hour * HOUR, true);
        assert!(store.bytes().unwrap() <= 400_000 / 100 * FILE_PERCENT);
    }
    let (all, dropped) = read(&store, None, 1000);
    assert!(dropped > 0 && all.len() as u64 + dropped == 20 * 1001);
    assert_eq!(read(&store, Some(only(0)), 1000).0.len(), 20);
}

#[test]
fn old_and_erased_denial_spans_are_gone() {
    let mut store = open(8_000_000);
    for day in 0..20 {
        deny(&mut store, 1..3, FIRST + day * 24 * HOUR, false);
    }
    assert_eq!(store.erase("shop", &only(1)).unwrap(), 15);
    let (all, _) = read(&store, None, 100);
    assert!(all.len() == 15 && all.iter().all(|denial_span| denial_span.id.subject == 2));
    assert_eq!(all[0].id.first, FIRST + 5 * 24 * HOUR);
}

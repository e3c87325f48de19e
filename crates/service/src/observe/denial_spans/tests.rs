//! Tests of collecting denials under a flood, and of merging the pages of several nodes.

use proptest::prelude::*;
use tollkeeper_engine::charge::LimitId;

use super::*;

/// Of 400,000 made-up keys a tally can take 14,336.
#[test]
fn a_flood_hides_no_customer_who_is_denied_often_and_every_denial_is_counted() {
    let (sketch, mut tally) = (Sketch::new(), Tally::new());
    let keys = KeySpace::derive(&Seed::new([3; 16]), [&b"flood"[..]]);
    let mut deny = |number: u64| {
        let key = keys.key_of_one(&number.to_le_bytes()).short();
        let hit = DenialHit { cause: Cause::Limit(LimitId(1)), key, policy: 1, second: 9 };
        tally.count(hit, &sketch, &mut |_| Some(number));
    };
    for number in 1..=400_000 {
        deny(number);
        (number > 200_000 && number % 2000 == 0).then(|| deny(0));
    }
    let found = tally.entries().find(|(entry, _)| entry.subject == Some(0)).unwrap().0;
    assert!(found.finish(&sketch) && found.count > 80, "{}", found.count);
    let kept: u64 = tally.entries().map(|(entry, _)| entry.count).sum();
    assert_eq!(kept + tally.dropped[0].1, 400_100);
}

/// Only the first denial in each tally was counted, so ten bursts of ten made nobody frequent.
#[test]
fn a_customer_who_is_denied_in_bursts_is_frequent_after_twenty_denials() {
    let sketch = Sketch::new();
    let burst = |_| {
        let (mut tally, cause) = (Tally::new(), Cause::Limit(LimitId(1)));
        let hit = DenialHit { cause, key: 0x1234_5678_9ABC_DEF0, policy: 1, second: 9 };
        (0..7).for_each(|_| tally.count(hit, &sketch, &mut |_| None));
        tally.entries().all(|(entry, _)| entry.finish(&sketch))
    };
    assert_eq!([1, 2, 3, 4].map(burst), [false, false, true, true]);
}

proptest! {
    /// Each node answers with pages of its own size.
    #[test]
    fn pages_of_all_nodes_have_each_denial_once(
        nodes in prop::collection::vec((prop::collection::btree_set((0..6_i64, 0..600_u32), 0..30), 1..9_usize), 1..4),
        most in 1..9_usize,
    ) {
        let denial_span = |&(subject, first): &(i64, u32)| {
            let id = DenialSpanId { subject, first, ..DenialSpanId::default() };
            DenialSpan { id, last: first, count: 1, name: Vec::new() }
        };
        let (mut start, mut counts) = (Some(DenialSpanId::default()), [0; 6]);
        for _ in 0..=90 {
            let Some(from) = start else { break };
            let page_of = |(denials, size): &(std::collections::BTreeSet<_>, usize)| {
                let mut rest = denials.iter().map(denial_span).filter(|denial_span| denial_span.id >= from);
                let denial_spans = rest.by_ref().take(*size).collect();
                DenialSpanPage { denial_spans, next: rest.next().map(|next| next.id), ..DenialSpanPage::default() }
            };
            let page = DenialSpanPage::merged(nodes.iter().map(page_of).collect(), most);
            prop_assert!(page.denial_spans.len() <= most);
            page.denial_spans.iter().for_each(|found| counts[found.id.subject as usize] += found.count);
            start = page.next;
        }
        let denials = || nodes.iter().flat_map(|(denials, _)| denials);
        let expected = [0, 1, 2, 3, 4, 5].map(|wanted| denials().filter(|(subject, _)| *subject == wanted).count() as u64);
        prop_assert_eq!(counts, expected);
    }
}

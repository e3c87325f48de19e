//! Checks that the example policies pass their own tests, and that those tests fail if any number
//! in the policy changes by one.

use tollkeeper_engine::key::Seed;
use tollkeeper_engine::test_effort::tiered;

use super::EXAMPLES;
use crate::{Policy, Source, TestReport, render_report};

fn run(name: &str, text: &str) -> Result<TestReport, String> {
    let policy = Policy::compile(&[Source { name, text }], &Seed::new([7; 16]));
    policy.map(|policy| policy.run_tests()).map_err(|errors| errors.to_string())
}

#[test]
fn every_example_passes_its_tests_and_all_of_them_make_one_policy() {
    for Source { name, text } in EXAMPLES {
        let report = run(name, text).unwrap_or_else(|errors| panic!("{errors}"));
        assert_eq!(report.failed(), 0, "{}", render_report(&report));
        assert!(report.passed() > 100, "{name}: {}", report.passed());
    }
    let all = Policy::compile(&EXAMPLES, &Seed::new([7; 16])).unwrap();
    assert_eq!(all.apis().count(), EXAMPLES.len());
    assert!(all.warnings().is_empty(), "{:?}", all.warnings());
}

/// The places of all whole numbers in a policy, without comments and names.
pub(crate) fn numbers(text: &str) -> Vec<core::ops::Range<usize>> {
    let bytes = text.as_bytes();
    let within_name = |at: usize| {
        let before = at.checked_sub(1).map(|before| bytes[before]);
        before.is_some_and(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let (mut found, mut comment, mut at) = (Vec::new(), false, 0);
    while at < bytes.len() {
        match bytes[at] {
            b'\n' => comment = false,
            b'#' if at == 0 || bytes[at - 1].is_ascii_whitespace() => comment = true,
            b'0'..=b'9' if !comment && !within_name(at) => {
                let length = bytes[at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
                found.push(at..at + length);
                at += length;
                continue;
            }
            _ => {}
        }
        at += 1;
    }
    found
}

/// What happened when each number of an example was changed by one.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    /// A test failed.
    failed: usize,
    /// The policy did not compile.
    not_loaded: usize,
    /// Numbers of limits that are off, and of notices. No test can notice them, so they were not changed.
    left: usize,
}

#[test]
fn the_tests_of_an_example_notice_every_changed_number() {
    let examples = tiered(2, EXAMPLES.len(), EXAMPLES.len());
    for (Source { name, text }, expected) in EXAMPLES.into_iter().zip(CHANGES).take(examples) {
        let tests_at = text.find("[[test]]").unwrap();
        let mut changes = Changes::default();
        for range in numbers(&text[..tests_at]) {
            let number: u64 = text[range.clone()].parse().unwrap();
            let line = &text[..text[range.end..].find('\n').unwrap() + range.end];
            let is_notice = line.lines().last().is_some_and(|line| line.starts_with("notify"));
            if is_notice || line.ends_with("mode = \"off\" }") {
                changes.left += 1;
                continue;
            }
            for other in [number + 1, number.saturating_sub(1)] {
                let changed = format!("{}{other}{}", &text[..range.start], &text[range.end..]);
                match run(name, &changed) {
                    Ok(report) if report.failed() > 0 => changes.failed += 1,
                    Err(_) => changes.not_loaded += 1,
                    Ok(_) => {
                        let line = text[..range.start].lines().count();
                        panic!("{name}:{line}: {number} may be {other} and no test fails");
                    }
                }
            }
        }
        assert_eq!(changes, expected, "{name}");
    }
}

/// For each example in its order. `schema` is among the numbers that must not change.
const CHANGES: [Changes; 7] = [
    Changes { failed: 12, not_loaded: 2, left: 4 },
    Changes { failed: 18, not_loaded: 10, left: 0 },
    Changes { failed: 39, not_loaded: 3, left: 0 },
    Changes { failed: 72, not_loaded: 2, left: 0 },
    Changes { failed: 28, not_loaded: 2, left: 0 },
    Changes { failed: 35, not_loaded: 3, left: 1 },
    Changes { failed: 31, not_loaded: 3, left: 0 },
];

//! Tests of `answer = "memory"` and `delay`: which limits get a quota share, and of what size.

use crate::testing::{IdRegistry, Policy, SEED, Source, compile_text};
use crate::{AnswerFrom, Context, Request, Scratch, diff};

const MEMORY: &str = "answer = 'memory'";

fn text(api: &str, limits: &str) -> String {
    format!("schema = 1\n[api.a]\ntiers = ['free', 'pro']\n{api}\n[api.a.limit]\n{limits}\n")
}

fn policy(api: &str, limits: &str) -> Policy {
    compile_text(&text(api, limits))
}

fn errors(api: &str, limits: &str) -> Vec<String> {
    let source = Source { name: "p.toml", text: &text(api, limits) };
    let errors = Policy::compile(&[source], &SEED).unwrap_err();
    errors
        .iter()
        .map(|diagnostic| {
            format!("{}; {}", diagnostic.message, diagnostic.help.as_deref().unwrap_or(""))
        })
        .collect()
}

/// Returns the size of each window's share, or 0 for a window without one.
fn units(policy: &Policy) -> Vec<u64> {
    policy.api_limits().map(|(_, limit)| limit.share.map_or(0, |share| share.units)).collect()
}

#[test]
fn a_share_is_a_part_of_the_smallest_quota_that_has_one() {
    for (limit, expected) in [
        ("bucket = '60/min burst 120'", &[7][..]),
        ("bucket = '60/min burst 600'", &[2]),
        ("sliding = '60/min'", &[3]),
        ("fixed = '16/5min, 1000/day'", &[1, 3]),
        ("calendar = '256/month'", &[1]),
        ("sliding.tier = { free = '60/min', pro = '600/min' }", &[3]),
        ("sliding.tier = { free = '10/min', pro = '600/min' }", &[5]),
        ("sliding.tier = { free = '15/min', pro = '100/min' }", &[6]),
        ("bucket.tier = { free = '32/s', pro = 'unlimited' }", &[2]),
        ("sliding = '60/min', mode = 'off'", &[3]),
    ] {
        assert_eq!(units(&policy(MEMORY, &format!("l = {{ {limit} }}"))), expected, "{limit}");
        assert_eq!(units(&policy("", &format!("l = {{ {limit}, {MEMORY} }}"))), expected);
        let on_log = policy(MEMORY, &format!("l = {{ {limit}, answer = 'log' }}"));
        assert_eq!(on_log.shares(), []);
        assert_eq!(policy("", &format!("l = {{ {limit} }}")).shares(), []);
    }
}

#[test]
fn a_limit_without_a_share_is_an_error_or_stays_on_the_log() {
    let kinds = "only `bucket`, `sliding`, `fixed` and `calendar` limits can use quota shares";
    let charge = "only limits with `charge = \"allowed\"` can use quota shares";
    for (limit, name, reason, help) in [
        ("concurrent = 99, lease = '1min'", "l", "it is a `concurrent` limit", kinds),
        ("level = 999", "l", "it is a `level` limit", kinds),
        ("bucket = '99/s', charge = 'always'", "l", "it has `charge = \"always\"`", charge),
        ("bucket = '99/s', charge = 'debt'", "l", "it has `charge = \"debt\"`", charge),
        ("bucket = '99/s', charge = { status = '401' }", "l", "it counts reports", charge),
        (
            "sliding = '99/min', block = '1h'",
            "l.minute",
            "it has `block`",
            "only a sliding window without `block` can use quota shares",
        ),
        (
            "fixed = '99/min, 999/day', align = 'first'",
            "l.minute",
            "it has `align = \"first\"`",
            "only fixed windows with `align = \"clock\"` can use quota shares",
        ),
        (
            "fixed = '60/min, 255/day'",
            "l.day",
            "255/day is too small for a share",
            "a share needs a quota of at least 256",
        ),
        (
            "bucket.tier = { free = '5/s', pro = '15/s' }",
            "l",
            "even its largest quota, 15/s, is too small for a share",
            "a share needs a burst of at least 16",
        ),
        (
            "bucket = '7/week burst 400'",
            "l",
            "7/week burst 400 takes more than 366 days to refill",
            "raise the rate, or lower the burst",
        ),
    ] {
        let expected = format!("limit `{name}` cannot answer from memory: {reason}; {help}");
        assert_eq!(errors("", &format!("l = {{ {limit}, {MEMORY} }}")), [expected]);
        let policy = policy(MEMORY, &format!("l = {{ {limit} }}"));
        let (_, left) =
            policy.api_limits().find(|(_, info)| info.qualified_name() == name).unwrap();
        assert_eq!(
            (left.share, left.unmet_share_request().unwrap().reason.as_str()),
            (None, reason)
        );
        assert_eq!(policy.warnings().len(), usize::from(limit.contains("401")), "{limit}");
    }
}

#[test]
fn a_limit_without_a_counter_needs_no_share() {
    for (limit, label) in [("cap = 99", "a cap"), ("bucket = 'unlimited'", "an unlimited quota")] {
        let expected = format!(
            "limit `l` cannot answer from memory: {label} has no counter, so it needs no quota \
             share; remove `answer`: the other limits can answer from memory without it"
        );
        assert_eq!(errors("", &format!("l = {{ {limit}, {MEMORY} }}")), [expected]);
        let policy = policy(MEMORY, &format!("l = {{ {limit} }}"));
        assert!(policy.api_limits().all(|(_, limit)| limit.unmet_share_request().is_none()));
    }
}

#[test]
fn a_wrong_word_gets_a_suggestion() {
    let expected = ["unknown value `memroy`; did you mean `memory`?"];
    assert_eq!(errors("answer = 'memroy'", "l.bucket = '99/s'"), expected);
    assert_eq!(errors("", "l = { bucket = '99/s', answer = 'memroy' }"), expected);
}

#[test]
fn a_delay_needs_a_bucket_that_the_log_decides() {
    let delayed = policy("answer = 'memory'", "l = { bucket = '99/s', delay = '1s' }");
    assert_eq!(units(&delayed), [0]);
    for (limit, error) in [
        ("fixed = '9/s', delay = '1s'", "only for `bucket` and `concurrent`"),
        ("concurrent = 5, lease = '1min', delay = '11min'", "between 1ms and 10min"),
        ("bucket = '9/s', delay = '11min'", "between 1ms and 10min"),
        ("bucket = '9/s', delay = '1500us'", "whole number of milliseconds"),
        ("bucket = '9/s', delay = '1s', charge = 'always'", "can delay requests"),
        ("bucket = '99/s', delay = '1s', answer = 'memory'", "it has `delay`"),
    ] {
        let found = errors("", &format!("l = {{ {limit} }}"));
        assert!(found.len() == 1 && found[0].contains(error), "{found:?}");
    }
}

#[test]
fn a_refund_does_not_shorten_a_queue() {
    let report = policy(
        "",
        "l = { bucket = '1/s burst 10', delay = '30s' }\n[[test]]\napi = 'a'\nsteps = [
         { send = 'GET /', cost = 10, reserve = 'early', expect = 'allow' },
         { cancel = 'early' },
         { send = 'GET /', cost = 10, reserve = 'late', expect = 'allow' },
         { send = 'GET /', cost = 10, delay = '10s' },
         { cancel = 'late' },
         { send = 'GET /', cost = 10, delay = '20s' }]",
    )
    .run_tests();
    assert!(report.tests[0].passed == 4 && report.tests[0].failures.is_empty(), "{report:?}");
}

#[test]
fn shares_have_the_final_numbers_of_their_limits() {
    let mut id_registry = IdRegistry::default();
    id_registry.assign(&mut policy("", "y.bucket = '1/s'\nz.bucket = '1/s'")).unwrap();
    let mut new = policy(
        "answer = 'memory'\nclass.fast = ['/f']\nclass.slow = ['/s']",
        "b = { on = 'fast', bucket = '32/s' }\nc = { on = 'slow', bucket = '1/s' }\n\
         z = { on = 'fast', bucket = '64/s' }",
    );
    id_registry.assign(&mut new).unwrap();
    let shares: Vec<_> = new.shares().iter().map(|share| (share.limit.0, share.units)).collect();
    assert_eq!(shares, [(2, 4), (3, 2)]);
    for limit in new.handles().iter().flat_map(|handle| handle.limits()) {
        assert!(limit.share.is_none_or(|share| share.limit == limit.id));
    }
    let has_shares = |class| new.find_handle("a", class).unwrap().limits.has_shares();
    assert_eq!([None, Some("fast"), Some("slow")].map(has_shares), [true, true, false]);
}

const MIXED: &str = "plan = { fixed = '60/min, 100/day' }\nrate = { bucket = '64/s' }\n\
                     size = { cap = 9 }\nslow = { bucket = '2/s' }";

#[test]
fn show_has_the_answer_and_the_share() {
    let shown = policy(MEMORY, MIXED).show();
    let expected = "api a
  tiers   free, pro
  answer  memory

limits
  plan  fixed 60/min, 100/day · all callers together · answer memory for minute, log for day ·
        share 3 for minute, none for day
  rate  bucket 64/s · all callers together · answer memory · share 4
  size  cap 9
  slow  bucket 2/s · all callers together · answer log
";
    assert!(shown.starts_with(expected), "{shown}");
}

#[test]
fn another_answer_keeps_keys_layouts_and_usage() {
    let (old, new) = (policy("", MIXED), policy(MEMORY, MIXED));
    let changes: Vec<String> = diff(&old, &new).iter().map(ToString::to_string).collect();
    let expected = [
        "a: ~ api: answer log → memory",
        "a: ~ limit plan: answer log → memory for minute, log for day · \
         share none → 3 for minute, none for day · usage is kept",
        "a: ~ limit rate: answer log → memory · share none → 4 · usage is kept",
    ];
    assert_eq!(changes, expected);
    assert_eq!(diff(&old, &policy("answer = 'log'", MIXED)), []);
    assert_eq!(old.handles()[0].layout(), new.handles()[0].layout());
    let charges = |policy: &Policy| {
        let request = Request { values: &[Some(&b"GET"[..]), Some(&b"/"[..])], costs: &[] };
        let (mut charges, mut limits) = (Vec::new(), Vec::new());
        let (context, scratch) = (Context::default(), &mut Scratch::default());
        policy.handles()[0]
            .resolve_matching(&request, &context, scratch, &mut charges, &mut limits)
            .unwrap();
        charges.iter().map(|charge| (charge.key, charge.quota, charge.cost)).collect::<Vec<_>>()
    };
    assert_eq!((charges(&old).len(), charges(&old)), (5, charges(&new)));
}

#[test]
fn explain_says_how_a_cluster_would_answer() {
    let policy = policy(
        "answer = 'memory'\nbypass = { when = '/health' }",
        "rate = { except = '/size', sliding.tier = { free = '10/min', pro = '64/min' } }
        exact = { on = '/exact', bucket = '99/s', answer = 'log' }
        jobs = { on = '/jobs', concurrent = 9, lease = '1min' }
        size = { cap = 9 }",
    );
    let handle = policy.find_handle("a", None).unwrap();
    let answer = |path: &str, tier: &str, cost: u64, nodes: u64| {
        let values = ["GET", path, tier].map(|value| Some(value.as_bytes()));
        let request = Request { values: &values, costs: &[cost] };
        let explained = handle.explain(&request, &Context::default(), &mut Scratch::default());
        let answer = handle.limits.explain_answer(&explained.unwrap(), nodes);
        (answer.from, answer.reason)
    };
    let memory = "from memory, while each counter is far from its limit and the check has no \
                  request id (idempotency key); a node's quota share is 4 of `rate.minute`";
    assert_eq!(answer("/", "pro", 4, 3), (Some(AnswerFrom::Memory), memory.to_owned()));
    let crowded = "through the Raft log, because this tier's quota of `rate.minute`, 64/min, is \
                   too small for 17 nodes with a share of 4 each";
    assert_eq!(answer("/", "pro", 1, 17), (Some(AnswerFrom::Log), crowded.to_owned()));
    let small = "this tier's quota of `rate.minute`, 10/min, is too small for a share of 4, which \
                 needs a quota 16 times that size";
    for (path, tier, cost, reason) in [
        ("/", "pro", 5, "the cost of 5 exceeds the quota share of `rate.minute`, which is 4"),
        ("/", "free", 1, small),
        ("/exact", "pro", 1, "limit `exact` has no quota share: it has `answer = \"log\"`"),
        ("/jobs", "pro", 1, "limit `jobs` has no quota share: it is a `concurrent` limit"),
    ] {
        let reason = format!("through the Raft log, because {reason}");
        assert_eq!(answer(path, tier, cost, 3), (Some(AnswerFrom::Log), reason));
    }
    for (path, tier) in [("/health", "pro"), ("/size", "pro"), ("/", "no such tier")] {
        assert_eq!(answer(path, tier, 1, 3).0, None, "{path}");
    }
}

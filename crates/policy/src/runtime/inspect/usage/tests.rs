//! Tests that a usage query finds every counter of a customer, or says what is missing.

use super::*;
use proptest::prelude::*;

use crate::testing::{EXAMPLES, Policy, Source, compile};

const SHOP: Source<'static> = Source {
        name: "shop",
        text: "schema = 1
[api.shop]
class.orders = ['POST /orders', 'GET /orders/:id', 'POST /orders/:id/lines']
class.items = ['GET /orders/:id']
class.reads = ['GET *']
[api.shop.limit]
plain = { per = ['user'], bucket = '9/min' }
each = { per = ['user', 'route'], fixed.route = { 'POST /orders' = '5/min', 'GET *' = '7/min' } }
any = { on = ['items', 'reads'], per = ['user', 'class'], fixed.class = { reads = '8/min', '*' = '6/min' } }
item = { on = ['/orders/:id', '/lines/:id'], per = ['user', ':id'], fixed = '3/min' }
line = { on = 'POST /orders/:id/lines', per = ['route', ':id'], fixed = '4/day' }
verb = { per = ['user', 'method'], bucket = '2/min' }
mix = { per = ['user', 'method'], fixed.route = { '/a' = '4/min', '*' = '2/min' } }
spot = { except = '/health', per = ['path'], bucket = '2/min' }
held = { per = ['user'], lease = '1min', concurrent.route = { 'POST /orders' = 2, '*' = 4 } }
gone = { per = ['user', 'path'], bucket = '2/min', mode = 'off' }
spots = { on = { limit = 'spot' }, per = ['user', 'endpoint'], fixed = '6/day' }
",
    };

fn policy() -> Policy {
    let sources = EXAMPLES.iter().copied().chain([SHOP]).collect::<Vec<_>>();
    compile(&sources)
}

/// One line for each row: limit, class or route, key, and then the quota or what is missing.
fn usage_rows(attributes: &[(&str, &str)]) -> Vec<String> {
    let policy = policy();
    let handle = policy.find_handle("shop", None).unwrap();
    let mut values = vec![None; handle.slots().len()];
    for (name, value) in attributes {
        values[handle.slot(name).unwrap()] = Some(value.as_bytes());
    }
    let request = Request { values: &values, costs: &[] };
    let usage = handle.usage(&request, &Context::default(), &mut Scratch::default());
    let row = |counter: CounterUsage| {
        let name = handle.limits()[usize::from(counter.limit)].name.to_string();
        let key: Vec<String> =
            counter.key.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let what = match counter.charge {
            Ok(charge) => charge.quota.limit().to_string(),
            Err(unknown) => format!("{} {:?}", unknown.reason, unknown.needs),
        };
        format!("{name} {} {} {what}", counter.label.as_deref().unwrap_or("-"), key.join(","))
    };
    usage.counters.into_iter().map(row).collect()
}

#[test]
fn usage_asks_for_the_path_if_a_counter_depends_on_it() {
    let subject = usage_rows(&[("user", "u")]);
    assert_eq!(
        subject,
        [
            "any items user=u,class=items depends on method and path: add method=… path=… [\"method\", \"path\"]",
            "any reads user=u,class=reads 8",
            "each POST /orders user=u,route=POST /orders 5",
            "each GET * user=u,route=GET * 7",
            "gone - user=u,path=? depends on path: add path=… [\"path\"]",
            "held - user=u depends on method and path: add method=… path=… [\"method\", \"path\"]",
            "item - user=u,:id=? depends on path: add path=… [\"path\"]",
            "line - route=?,:id=? depends on path: add path=… [\"path\"]",
            "mix - user=u,method=? depends on method: add method=… [\"method\"]",
            "plain - user=u 9",
            "spot - path=? depends on path: add path=… [\"path\"]",
            "spots - user=u,endpoint=? depends on method and path: add method=… path=… [\"method\", \"path\"]",
            "verb - user=u,method=? depends on method: add method=… [\"method\"]",
        ]
    );
    let anonymous = usage_rows(&[]);
    for row in [
        "plain - user=? attribute `user` is missing [\"user\"]",
        "verb - user=?,method=? depends on method: add method=… user=… [\"method\", \"user\"]",
    ] {
        assert!(anonymous.contains(&row.to_owned()), "{anonymous:#?}");
    }
    let at = usage_rows(&[("user", "u"), ("method", "HEAD"), ("path", "//orders/7?x=1")]);
    for row in [
        "any items user=u,class=items 8",
        "each GET * user=u,route=GET * 7",
        "gone - user=u,path=/orders/7 off []",
        "held - user=u 4",
        "item - user=u,:id=7 3",
        "line - route=?,:id=? applies to other methods and paths []",
        "spot - path=/orders/7 2",
        "spots - user=u,endpoint=GET /orders/:id 6",
        "verb - user=u,method=GET 2",
    ] {
        assert!(at.contains(&row.to_owned()), "{row} is not in {at:#?}");
    }
    let verb = usage_rows(&[("user", "u"), ("method", "PUT")]);
    assert!(verb.contains(&"verb - user=u,method=PUT 2".to_owned()), "{verb:#?}");
    let hint = "mix - user=u,method=PUT depends on path: add path=… [\"path\"]";
    assert!(verb.contains(&hint.to_owned()), "{verb:#?}");
    let held = usage_rows(&[("user", "u"), ("path", "/orders")]);
    let hint = "held - user=u depends on method: add method=… [\"method\"]";
    assert!(held.contains(&hint.to_owned()), "{held:#?}");
    // The path is enough where the method makes no difference.
    let lines = usage_rows(&[("user", "u"), ("path", "/orders/7/lines")]);
    let line = "line POST /orders/:id/lines route=POST /orders/:id/lines,:id=7 4";
    assert!(lines.contains(&line.to_owned()), "{lines:#?}");
    let health = usage_rows(&[("path", "/health")]);
    assert!(health.contains(&"spot - path=? applies to other methods and paths []".to_owned()));
}

/// Once, the time for this grew with the cube of the number of routes: 1,000 took ten seconds.
#[test]
fn usage_of_a_thousand_routes_is_found_quickly() {
    let routes = (1..=1000).map(|number| format!("'/r{number}' = '{number}/min'"));
    let text = format!(
        "schema = 1\n[api.a.limit]\nl = {{ per = ['user', 'route'], fixed.route = {{ {} }} }}\n",
        routes.collect::<Vec<_>>().join(", ")
    );
    let policy = compile(&[Source { name: "p", text: &text }]);
    let handle = policy.find_handle("a", None).unwrap();
    let request = Request { values: &[None, None, Some(b"u")], costs: &[] };
    let usage = handle.usage(&request, &Context::default(), &mut Scratch::default());
    let quotas =
        usage.counters.iter().map(|counter| counter.charge.as_ref().unwrap().quota.limit());
    assert!(quotas.eq(1..=1000_u64));
}

/// Every counter that a request is charged on is found, with its quota, if method and path are
/// known. Otherwise it is found, or the entry says what is missing.
#[test]
fn usage_finds_every_counter_that_a_request_is_charged_on() {
    const PATHS: [(&str, &str, &str); 14] = [
        ("media", "POST", "/v1/images/7/cancel"),
        ("media", "POST", "/v1/files"),
        ("chat", "GET", "/mave/chat"),
        ("generate", "POST", "/aud2video"),
        ("vault", "POST", "/upload/stream-batch"),
        ("studio", "POST", "/auth/login"),
        ("llm", "POST", "/v1/responses"),
        ("github", "GET", "/search/code"),
        ("shop", "POST", "/orders"),
        ("shop", "HEAD", "/orders/7"),
        ("shop", "POST", "/orders/7/lines/"),
        ("shop", "PUT", "/lines/8"),
        ("shop", "GET", "/health"),
        ("shop", "DELETE", "/else"),
    ];
    const VALUES: [&str; 9] =
        ["", "free", "pro", "premium", "enterprise", "session", "192.0.2.1", "token", "x"];
    let policy = policy();
    let value = prop::option::of(prop::sample::select(&VALUES[..]));
    proptest!(|(values in prop::collection::vec(value, 24))| {
        for (api, method, path) in PATHS {
            let handle = policy.find_handle(api, None).unwrap();
            let mut found: Vec<Option<&[u8]>> =
                values.iter().map(|value| value.map(str::as_bytes)).collect();
            found.truncate(handle.slots().len());
            let (context, scratch) = (Context::default(), &mut Scratch::default());
            let (mut charges, mut limits) = (Vec::new(), Vec::new());
            (found[0], found[1]) = (Some(method.as_bytes()), Some(path.as_bytes()));
            let request = Request { values: &found, costs: &[] };
            let _ = handle.resolve_matching(&request, &context, scratch, &mut charges, &mut limits);
            let exact = handle.usage(&request, &context, scratch).counters;
            let mut of_all = found.clone();
            (of_all[0], of_all[1]) = (None, None);
            let request = Request { values: &of_all, costs: &[] };
            let all = handle.usage(&request, &context, scratch).counters;
            for (index, charge) in limits.iter().zip(&charges) {
                let name = &handle.limits()[usize::from(*index)].name;
                let has = |of: &&CounterUsage| {
                    of.limit == *index && of.charge.as_ref().is_ok_and(|c| c.key == charge.key)
                };
                let known = exact.iter().find(has);
                let quota = known.and_then(|of| Some(of.charge.as_ref().ok()?.quota));
                prop_assert_eq!(
                    format!("{quota:?}"), format!("{:?}", Some(charge.quota)),
                    "{} {} {} {}", api, method, path, name
                );
                let asks = |of: &CounterUsage| {
                    of.limit == *index && of.charge.as_ref().is_err_and(|of| !of.needs.is_empty())
                };
                prop_assert!(
                    all.iter().any(|of| has(&of) || asks(of)),
                    "{} {} {} {}", api, method, path, name
                );
            }
        }
    });
}

//! Tests that each row of `docs/guides/cookbook.md` behaves like the API documentation it quotes,
//! and that the examples in the reference work.

use tollkeeper_engine::key::Seed;

use crate::examples::tests::numbers;
use crate::testing::compile_text;
use crate::{
    AddressRole, FindingKind, Policy, PolicyCoverage, RequestPart, Sample, SampleKind, Scratch,
    Source,
};

/// Rows that cannot be run, and why.
const NOTHING_TO_RUN: [(&str, &str); 1] = [(
    "Enterprise: talk to us",
    "a command to a daemon, and no policy; `override` has its own tests",
)];

/// Code in the second column that is not part of a policy, such as commands.
const WORDS: [&str; 1] = ["override set"];

/// What a row promises.
struct Promise {
    /// The first column of the row.
    row: &'static str,
    /// A policy in which `{0}`, `{1}` … stand for the code in the second column.
    policy: &'static str,
    /// The steps of a test that the policy must pass.
    steps: &'static str,
    /// More lines of the test, such as its start.
    test: &'static str,
}

const fn promise(row: &'static str, policy: &'static str, steps: &'static str) -> Promise {
    Promise { row, policy, steps, test: "start = '2024-05-03T00:00:00Z'" }
}

const PROMISES: [Promise; 59] = [
    promise(
        "60 requests per minute",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ at = '59s', send = 'GET / user=u', times = 60, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },
         { at = '118999ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '120s', send = 'GET / user=u', times = 60, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    promise(
        "60 requests per minute",
        "[api.a.limit]\nl = { per = ['user'], {1} }",
        "{ at = '59s', send = 'GET / user=u', times = 60, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '1' } },
         { at = '60s', send = 'GET / user=u', times = 60, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    promise(
        "60 requests per minute",
        "[api.a.limit]\nl = { per = ['user'], {2} }",
        "{ send = 'GET / user=u', times = 60, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },
         { at = '999ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '1s', send = 'GET / user=u', expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },
         { at = '61s', send = 'GET / user=u', times = 60, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    promise(
        "a burst of 120, refilled at 60 a minute",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 120, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },
         { at = '999ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '1s', send = 'GET / user=u', expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },
         { at = '121s', send = 'GET / user=u', times = 120, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    promise(
        "5 per hour, 20 per day",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 5, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l.hour', headers = { Retry-After = '3600' } },
         { at = '1hour', send = 'GET / user=u', times = 5, expect = 'allow' },
         { at = '2hour', send = 'GET / user=u', times = 5, expect = 'allow' },
         { at = '3hour', send = 'GET / user=u', times = 5, expect = 'allow' },
         { at = '4hour', send = 'GET / user=u', expect = 'deny l.day' },
         { at = '24hour', send = 'GET / user=u', times = 5, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l.hour' },",
    ),
    promise(
        "the window begins with your first request",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ at = '30min', send = 'GET / user=u', times = 5, expect = 'allow' },
         { at = '5399s', send = 'GET / user=u', expect = 'deny l' },
         { at = '5400s', send = 'GET / user=u', times = 5, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    Promise {
        row: "500 a month, from your billing day",
        policy: "[api.a.limit]\nl = { per = ['user'], {0} }",
        test: "start = '2024-05-14T23:59:59Z'",
        steps: "{ send = 'GET / user=u billing_day=15', times = 500, expect = 'allow' },
         { send = 'GET / user=u billing_day=15', expect = 'deny l', headers = { Retry-After = '1' } },
         { at = '1s', send = 'GET / user=u billing_day=15', times = 500, expect = 'allow' },
         { send = 'GET / user=u billing_day=15', expect = 'deny l' },",
    },
    promise(
        "beyond your plan, you pay for overage or use credits",
        "[api.a.limit]\noverage = { level = 1 }\nplan = { fixed = '1/day', {0} }",
        "{ send = 'GET /', expect = 'allow plan' },
         { send = 'GET /', expect = 'allow overage' },
         { send = 'GET /', expect = 'deny plan' },",
    ),
    Promise {
        row: "900 a fiscal year, from 6 April",
        policy: "[api.a.limit]\nl = { per = ['user'], {0} }",
        test: "start = '2023-04-05T23:59:59Z'",
        steps: "{ send = 'GET / user=u', times = 900, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '1' } },
         { at = '1s', send = 'GET / user=u', times = 900, expect = 'allow' },
         { at = '366day', send = 'GET / user=u', expect = 'deny l' },",
    },
    promise(
        "100 a day, from 13:40 UTC",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ at = '819min', send = 'GET / user=u', times = 100, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '60' } },
         { at = '820min', send = 'GET / user=u', expect = 'allow' },",
    ),
    promise(
        "HEAD requests do not count",
        "[api.a.limit]\nl = { fixed = '1/day', {0} }",
        "{ send = 'HEAD /x', times = 2, expect = 'allow' },
         { send = 'GET /x', expect = 'allow' },
         { send = 'GET /x', expect = 'deny l' },",
    ),
    Promise {
        row: "midnight Pacific time",
        policy: "[api.a.limit]\nl = { per = ['user'], {0} }",
        test: "start = '2024-05-03T06:59:59Z'",
        steps: "{ send = 'GET / user=u', times = 1000, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '1' } },
         { at = '1s', send = 'GET / user=u', times = 1000, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '86400' } },",
    },
    promise(
        "Free 10, Pro 100",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], {1} }",
        "{ send = 'GET / user=u tier=free', times = 10, expect = 'allow' },
         { send = 'GET / user=u tier=free', expect = 'deny l' },
         { send = 'GET / user=v tier=pro', times = 100, expect = 'allow' },
         { send = 'GET / user=v tier=pro', expect = 'deny l' },
         { at = '60s', send = 'GET / user=u tier=free', times = 10, expect = 'allow' },",
    ),
    promise(
        "Enterprise: unlimited",
        "[api.a]\ntiers = ['pro', 'enterprise']\n[api.a.limit]\n\
         l = { per = ['user'], fixed.tier = { pro = '1/min', {0} } }",
        "{ send = 'GET / user=u tier=enterprise', times = 1000, expect = 'allow' },
         { send = 'GET / user=v tier=pro', expect = 'allow' },
         { send = 'GET / user=v tier=pro', expect = 'deny l' },",
    ),
    promise(
        "each endpoint has its own limit",
        "[api.a.limit]\nl = { {0}, {1} }",
        "{ send = 'POST /a user=u', times = 5, expect = 'allow' },
         { send = 'POST /a user=u', expect = 'deny l' },
         { send = 'POST /b user=u', times = 9, expect = 'allow' },
         { send = 'POST /b user=u', expect = 'deny l' },
         { send = 'POST /a user=v', expect = 'allow' },
         { at = '60s', send = 'POST /a user=u', times = 5, expect = 'allow' },",
    ),
    promise(
        "every endpoint has this limit, by itself",
        "[api.a]\n{1}\n[api.a.limit]\nl = { {0}, fixed = '2/min' }",
        "{ send = 'GET /orders/7 user=u', expect = 'allow' },
         { send = 'HEAD /Orders/81/ user=u', expect = 'allow' },
         { send = 'GET /orders/9 user=u', expect = 'deny l' },
         { send = 'GET /orders user=u', expect = 'allow' },
         { send = 'DELETE /orders/7 user=u', expect = 'allow' },
         { send = 'GET /orders/7/lines user=u', expect = 'allow' },
         { send = 'GET /orders/7 user=v', expect = 'allow' },",
    ),
    promise(
        "1,000 a day for images and videos together",
        "[api.a.limit]\nimages = { on = '/images', per = ['user'], fixed = '600/day' }\n\
         videos = { fixed.route = { '/videos' = '600/day' }, per = ['user'] }\n\
         all = { {0}, per = ['user'], {1} }",
        "{ send = 'POST /images user=u', times = 600, expect = 'allow' },
         { send = 'POST /images user=u', expect = 'deny images' },
         { send = 'POST /texts user=u', times = 600, expect = 'allow' },
         { send = 'POST /videos user=u', times = 400, expect = 'allow' },
         { send = 'POST /videos user=u', expect = 'deny all' },
         { send = 'POST /videos user=v', expect = 'allow' },",
    ),
    promise(
        "all versions of a model share one limit",
        "[api.a.limit]\nl = { {0}, {1} }",
        "{ send = 'POST / user=u model=lite-1', times = 8, expect = 'allow' },
         { send = 'POST / user=u model=lite-2', expect = 'allow' },
         { send = 'POST / user=u model=lite-3', expect = 'deny l' },
         { send = 'POST / user=u model=large-1', times = 2, expect = 'allow' },
         { send = 'POST / user=u model=large-2', expect = 'deny l' },
         { send = 'POST / user=v model=large-2', expect = 'allow' },",
    ),
    promise(
        "asking for your usage is free",
        "[api.a.limit]\nl = { per = ['user'], fixed = '2/min', {0} }",
        "{ send = 'GET /usage user=u', expect = 'allow', remaining = { l = 2 } },
         { send = 'GET / user=u', times = 2, expect = 'allow', remaining = { l = 0 } },
         { send = 'GET /usage user=u', expect = 'allow', remaining = { l = 0 } },",
    ),
    Promise {
        row: "an API key that is unknown or missing gets 401",
        policy: "[api.a]\n{0}\n{1}\n{2}\nlimit.l = { per = ['account'], fixed = '2/min' }",
        test: "identities = [{ api_key = 'k', account = 'a' }]",
        steps: r#"{ send = 'GET / api_key=k', expect = 'allow' },
         { send = 'GET / api_key=x', expect = 'deny bad_key', status = 401, body = '{"error": "invalid_api_key"}' },
         { send = 'GET /', expect = 'deny bad_key', status = 401 },"#,
    },
    promise(
        "writes count five",
        "[api.a.limit]\nl = { per = ['user'], fixed = '10/min', {0} }",
        "{ send = 'POST / user=u', expect = 'allow', remaining = { l = 5 } },
         { send = 'GET / user=u', times = 5, expect = 'allow', remaining = { l = 0 } },
         { send = 'GET / user=u', expect = 'deny l' },
         { send = 'DELETE / user=v', times = 2, expect = 'allow', remaining = { l = 0 } },
         { send = 'DELETE / user=v', expect = 'deny l' },",
    ),
    promise(
        "at most 10 at once",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 10, permit = 'p', expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '5' } },
         { release = 'p' },
         { send = 'GET / user=u', expect = 'allow' },
         { at = '119999ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '2min', send = 'GET / user=u', times = 10, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    promise(
        "files up to 10 MB",
        "[api.a.limit]\nl = { {0} }",
        "{ send = 'POST /', cost = { file_bytes = 10_000_000 }, expect = 'allow' },
         { send = 'POST /', cost = { file_bytes = 10_000_001 }, expect = 'deny l', status = 413, headers = { Retry-After = false } },",
    ),
    promise(
        "25 GB of storage",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'POST / user=u', cost = { stored_bytes = 25_000_000_000 }, expect = 'allow' },
         { send = 'POST / user=u', cost = { stored_bytes = 1 }, expect = 'deny l' },
         { at = '999day', send = 'POST / user=u', cost = { stored_bytes = 1 }, expect = 'deny l' },
         { adjust = 'l', by = '-1B', send = 'POST / user=u' },
         { send = 'POST / user=u', cost = { stored_bytes = 1 }, expect = 'allow' },
         { send = 'POST / user=u', cost = { stored_bytes = 1 }, expect = 'deny l' },",
    ),
    promise(
        "150,000 tokens a minute",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'POST / user=u', cost = { tokens = 150_000 }, expect = 'allow' },
         { send = 'POST / user=u', cost = { tokens = 1 }, expect = 'deny l' },
         { adjust = 'l', by = -600, send = 'POST / user=u' },
         { send = 'POST / user=u', cost = { tokens = 600 }, expect = 'allow' },
         { send = 'POST / user=u', cost = { tokens = 1 }, expect = 'deny l' },
         { at = '60s', send = 'POST / user=u', cost = { tokens = 150_000 }, expect = 'allow' },
         { at = '120s', send = 'POST / user=u', cost = { tokens = 150_001 }, expect = 'deny l' },",
    ),
    promise(
        "per IP address",
        "[api.a.limit]\nl = { {0}, fixed = '1/min' }",
        "{ send = 'GET / ip=2001:db8:0:1::1', expect = 'allow' },
         { send = 'GET / ip=2001:db8:0:1:8000::1', expect = 'deny l' },
         { send = 'GET / ip=2001:db8:0:0::1', expect = 'allow' },
         { send = 'GET / ip=192.0.2.1', expect = 'allow' },
         { send = 'GET / ip=192.0.2.2', expect = 'allow' },
         { send = 'GET / ip=::ffff:192.0.2.1', expect = 'deny l' },
         { at = '60s', send = 'GET / ip=192.0.2.1', expect = 'allow' },",
    ),
    promise(
        "per API key in the URL",
        "[api.a]\n{0}\nlimit.l = { bucket = '1/min', {1} }",
        "{ send = 'GET /?api_key=a', expect = 'allow' },
         { send = 'GET /?x&api_key=%61', expect = 'deny l', status = 429 },
         { send = 'GET /?api_key=b', expect = 'allow' },",
    ),
    promise(
        "per API key in `Authorization: Bearer`",
        "[api.a]\n{0}\nlimit.l = { bucket = '1/min', {1} }",
        "{ send = 'GET / @authorization=\"Bearer a\"', expect = 'allow' },
         { send = 'GET / @authorization=\"bearer  a\"', expect = 'deny l', status = 429 },
         { send = 'GET / @authorization=\"Bearer b\"', expect = 'allow' },",
    ),
    promise(
        "per session cookie",
        "[api.a]\n{0}\nlimit.l = { bucket = '1/min', {1} }",
        "{ send = 'GET / @cookie=sid=a', expect = 'allow' },
         { send = 'GET / @cookie=x=y;sid=a', expect = 'deny l', status = 429 },
         { send = 'GET / @cookie=sid=b', expect = 'allow' },",
    ),
    promise(
        "per domain",
        "[api.a]\n{0}\nlimit.l = { bucket = '1/min', {1} }",
        "{ send = 'GET / @host=a.example', expect = 'allow' },
         { send = 'GET / @host=A.example.:443', expect = 'deny l', status = 429 },
         { send = 'GET / @host=b.example', expect = 'allow' },",
    ),
    promise(
        "per user of a JWT",
        "[api.a]\n{0}\nlimit.l = { bucket = '1/min', {1} }",
        "{ send = 'GET / @authorization=\"Bearer e30.eyJzdWIiOiJhIn0.c2ln\"', expect = 'allow' },
         { send = 'GET / user=a', expect = 'deny l', status = 429 },
         { send = 'GET / user=b', expect = 'allow' },",
    ),
    promise(
        "per e-mail address, however it is typed",
        "[api.a]\n{0}\nlimit.l = { bucket = '1/min', {1} }",
        "{ send = 'GET / email=ann@x', expect = 'allow' },
         { send = 'GET / email=Ann@X', expect = 'deny l', status = 429 },
         { send = 'GET / email=bob@x', expect = 'allow' },",
    ),
    promise(
        "per network of clients",
        "[api.a.limit]\nl = { {0}, fixed = '1/min' }",
        "{ send = 'GET / ip=192.0.2.1', expect = 'allow' },
         { send = 'GET / ip=192.0.2.129', expect = 'deny l' },
         { send = 'GET / ip=192.0.3.1', expect = 'allow' },
         { send = 'GET / ip=2001:db8:0:1::1', expect = 'allow' },
         { send = 'GET / ip=2001:db8:0:80::1', expect = 'deny l' },
         { send = 'GET / ip=2001:db8:0:100::1', expect = 'allow' },",
    ),
    Promise {
        row: "per account, whichever key is used",
        policy: "[api.a]\n{0}\n[api.a.limit]\nl = { {1}, fixed = '2/min' }",
        test: "start = '2024-05-03T00:00:00Z'\n\
               identities = [{ api_key = 'k', account = 'a7' }, { session = 's', account = 'a7' }]",
        steps: "{ send = 'GET / api_key=k', expect = 'allow' },
         { send = 'GET / session=s', expect = 'allow' },
         { send = 'GET / api_key=k', expect = 'deny l' },
         { send = 'GET / account=a8', expect = 'allow' },
         { at = '60s', send = 'GET / session=s', expect = 'allow' },",
    },
    promise(
        "the free plan has no API access",
        "[api.a]\ntiers = ['free', 'pro']\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '9/min' }",
        "{ send = 'GET / user=u tier=free auth=api_key', expect = 'deny api_not_in_plan', status = 403 },
         { send = 'GET / user=u tier=free auth=session', expect = 'allow' },
         { send = 'GET / user=u tier=pro auth=api_key', expect = 'allow' },",
    ),
    promise(
        "health checks and staff are not limited",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '1/min' }",
        "{ send = 'GET /health user=u', times = 9, expect = 'bypass' },
         { send = 'GET / user=u role=staff', times = 9, expect = 'bypass' },
         { send = 'GET / user=u', expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l' },",
    ),
    promise(
        "browser sessions are not subject to this limit",
        "[api.a.limit]\nl = { per = ['user'], fixed = '1/min', {0} }",
        "{ send = 'GET / user=u auth=session', times = 9, expect = 'allow' },
         { send = 'GET / user=u auth=api_key', expect = 'allow' },
         { send = 'GET / user=u auth=api_key', expect = 'deny l' },",
    ),
    promise(
        "refused attempts count too",
        "[api.a.limit]\nl = { per = ['ip'], bucket = '2/min', {0} }",
        "{ send = 'POST /login ip=i', times = 2, expect = 'allow' },
         { at = '20s', send = 'POST /login ip=i', expect = 'deny l' },
         { at = '30s', send = 'POST /login ip=i', expect = 'deny l' },
         { at = '60s', send = 'POST /login ip=i', expect = 'allow' },",
    ),
    promise(
        "only failed requests count",
        "[api.a.limit]\nl = { on = 'POST /login', per = ['ip'], fixed = '2/min', {0} }",
        "{ send = 'POST /login ip=i', times = 9, expect = 'allow' },
         { report = 'POST /login ip=i status=200', times = 9 },
         { report = 'POST /login ip=i status=400', times = 9 },
         { report = 'POST /login ip=i status=402', times = 9 },
         { report = 'POST /login ip=i status=401' },
         { send = 'POST /login ip=i', expect = 'allow', remaining = { l = 1 } },
         { report = 'POST /login ip=i status=401' },
         { send = 'POST /login ip=i', expect = 'deny l' },
         { send = 'POST /login ip=j', expect = 'allow' },",
    ),
    promise(
        "blocked for 30 minutes after 5 failed logins within 10 minutes",
        "[api.a.limit]\nl = { on = 'POST /login', per = ['user'], {0}, {1} }",
        "{ send = 'POST /login user=i', times = 5, expect = 'allow' },
         { report = 'POST /login user=i status=200' },
         { send = 'POST /login user=i', times = 4, expect = 'allow' },
         { send = 'POST /login user=j', times = 4, expect = 'allow' },
         { at = '570s', send = 'POST /login user=i', expect = 'allow' },
         { send = 'POST /login user=i', expect = 'deny l', headers = { Retry-After = '1800' } },
         { report = 'POST /login user=i status=401', times = 5 },
         { at = '630s', send = 'POST /login user=j', times = 2, expect = 'allow' },
         { at = '2369999ms', send = 'POST /login user=i', expect = 'deny l' },
         { at = '2370s', send = 'POST /login user=i', expect = 'allow', remaining = { l = 4 } },",
    ),
    promise(
        "a query costs the points that its answer states",
        "[api.a.limit]\nl = { per = ['app'], {0} }",
        "{ send = 'POST / app=a', expect = 'allow' },
         { report = 'POST / app=a', cost = { points = 900 } },
         { send = 'POST / app=a', expect = 'allow', remaining = { l = 100 } },
         { report = 'POST / app=a', cost = { points = 199 } },
         { at = '5999ms', send = 'POST / app=a', expect = 'deny l' },
         { at = '6s', send = 'POST / app=a', expect = 'allow' },",
    ),
    promise(
        "`X-RateLimit-Remaining-Hour: 87` on every answer",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '100/hour' }",
        "{ send = 'GET / user=u', times = 13, expect = 'allow', headers = { X-RateLimit-Remaining-Hour = '87' } },
         { send = 'GET / user=u', times = 87, expect = 'allow', headers = { X-RateLimit-Remaining-Hour = '0' } },
         { send = 'GET / user=u', expect = 'deny l', headers = { X-RateLimit-Remaining-Hour = '0' } },",
    ),
    promise(
        "`X-RateLimit-Reset-After: 1.25` on every answer",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], bucket = '4/s burst 5' }",
        "{ send = 'GET / user=u', times = 5, expect = 'allow', headers = { X-RateLimit-Reset-After = '1.25' } },
         { at = '200ms', send = 'GET / user=u', expect = 'deny l', headers = { X-RateLimit-Reset-After = '1.05' } },",
    ),
    promise(
        "`Retry-After-Ms: 250` on denials",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], bucket = '4/s burst 1' }",
        "{ send = 'GET / user=u', expect = 'allow', headers = { Retry-After-Ms = false } },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After-Ms = '250', Retry-After = '1' } },",
    ),
    promise(
        "denials have no `Retry-After`",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '1/min' }",
        "{ send = 'GET / user=u', expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = false, Cache-Control = 'no-store' } },",
    ),
    promise(
        "`Retry-After` is a date",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '1/min' }",
        "{ send = 'GET / user=u', expect = 'allow', headers = { Retry-After = false } },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = 'Fri, 03 May 2024 00:01:00 GMT' } },",
    ),
    promise(
        "headers show whichever of the two limits is closer to its end",
        "[api.a]\n{0}\n{1}\n[api.a.limit]\nall = { fixed = '5/min' }\n\
         images = { meter = 'images', fixed = '10/min' }\nvideos = { meter = 'videos', fixed = '20/min' }",
        "{ send = 'GET /', cost = { images = 1, videos = 2 }, expect = 'allow', headers = { X-RateLimit-Limit = '10' } },
         { send = 'GET /', cost = { videos = 1 }, expect = 'allow', headers = { X-RateLimit-Limit = '20' } },
         { send = 'GET /', cost = { images = 10 }, expect = 'deny images', headers = { X-RateLimit-Limit = '10' } },
         { send = 'GET /', times = 3, expect = 'allow' },
         { send = 'GET /', expect = 'deny all', headers = { X-RateLimit-Limit = '20', X-RateLimit-Remaining = '17' } },",
    ),
    promise(
        "`X-Quota-Warning` when 80 % are used",
        "[api.a]\n{1}\n[api.a.limit]\nl = { per = ['user'], {0}, fixed = '100/day' }",
        "{ send = 'GET / user=u', times = 79, expect = 'allow', headers = { X-Quota-Warning = false } },
         { send = 'GET / user=u', expect = 'allow', headers = { X-Quota-Warning = 'close to your quota' } },
         { send = 'GET / user=v', expect = 'allow', headers = { X-Quota-Warning = false } },
         { send = 'GET / user=u', times = 20, expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l', headers = { X-Quota-Warning = 'close to your quota' } },",
    ),
    promise(
        "`{\"message\": \"Too Many Attempts.\"}`",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '1/min' }",
        "{ send = 'GET / user=u', expect = 'allow', body = false },
         { send = 'GET / user=u', expect = 'deny l', body = '{\"message\": \"Too Many Attempts.\"}' },",
    ),
    promise(
        "denials say `Retry later`, as plain text",
        "[api.a]\n{0}\n{1}\n[api.a.limit]\nl = { per = ['user'], fixed = '1/min' }",
        "{ send = 'GET / user=u', expect = 'allow', body = false },
         { send = 'GET / user=u', expect = 'deny l', body = 'Retry later' },",
    ),
    promise(
        "errors have status 200, as with GraphQL",
        "[api.a]\n{1}\n[api.a.limit]\nl = { per = ['user'], fixed = '1/min', {0} }",
        "{ send = 'GET / user=u', expect = 'allow', body = false },
         { send = 'GET / user=u', expect = 'deny l', status = 200, body = '{\"errors\": [{\"message\": \"Throttled\"}]}' },",
    ),
    promise(
        "a request that can never pass gets another error",
        "[api.a]\n{0}\n[api.a.limit]\nl = { per = ['user'], fixed = '2/min' }",
        "{ send = 'GET / user=u', cost = 3, expect = 'deny l', body = '{\"code\": \"too_large\"}' },
         { send = 'GET / user=u', cost = 2, expect = 'allow' },
         { send = 'GET / user=u', cost = 2, expect = 'deny l', body = '{\"code\": \"slow_down\"}' },",
    ),
    promise(
        "`X-RateLimit-Type: minute` or `daily`",
        "[api.a]\n{0}\n{1}\n[api.a.limit]\nl = { per = ['user'], fixed = '2/min, 3/day' }",
        "{ send = 'GET / user=u', times = 2, expect = 'allow', headers = { X-RateLimit-Type = false } },
         { send = 'GET / user=u', expect = 'deny l.minute', headers = { X-RateLimit-Type = 'minute' } },
         { at = '60s', send = 'GET / user=u', expect = 'allow' },
         { send = 'GET / user=u', expect = 'deny l.day', headers = { X-RateLimit-Type = 'daily' } },",
    ),
    promise(
        "requests beyond 10 a second wait, for up to 2 seconds",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 10, expect = 'allow', delay = '0s' },
         { send = 'GET / user=u', times = 20, expect = 'allow', delay = '2s' },
         { send = 'GET / user=u', expect = 'deny l', headers = { Retry-After = '1' } },
         { at = '100ms', send = 'GET / user=u', expect = 'allow', delay = '2s' },",
    ),
    promise(
        "nginx: `rate=5r/s`, `limit_req burst=10`",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 2, expect = 'allow', delay = '200ms' },
         { send = 'GET / user=u', times = 9, expect = 'allow', delay = '2s' },
         { at = '199ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '200ms', send = 'GET / user=u', expect = 'allow' },",
    ),
    promise(
        "nginx: `rate=5r/s`, `limit_req burst=10 nodelay`",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 11, expect = 'allow', delay = '0s' },
         { at = '199ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '200ms', send = 'GET / user=u', expect = 'allow' },",
    ),
    promise(
        "nginx: `rate=5r/s`, `limit_req burst=10 delay=4`",
        "[api.a.limit]\nl = { per = ['user'], {0} }",
        "{ send = 'GET / user=u', times = 5, expect = 'allow', delay = '0s' },
         { send = 'GET / user=u', times = 6, expect = 'allow', delay = '1200ms' },
         { at = '199ms', send = 'GET / user=u', expect = 'deny l' },
         { at = '200ms', send = 'GET / user=u', expect = 'allow' },",
    ),
    promise(
        "we will enforce this from June",
        "[api.a.limit]\nl = { per = ['user'], fixed = '2/min', {0} }",
        "{ send = 'GET / user=u', expect = 'allow', remaining = { l = 1 } },
         { send = 'GET / user=u', times = 9, expect = 'allow', remaining = { l = 0 } },",
    ),
    promise(
        "coming soon",
        "[api.a.limit]\nl = { per = ['user'], fixed = '2/min', {0} }",
        "{ send = 'GET / user=u', times = 9, expect = 'allow' },",
    ),
];

/// An API for shops, with GraphQL. Its page promises points that come back continuously, and errors
/// that show the cost of the query.
const SHOP: &str = r#"schema = 1
[api.shop.limit]
points = { per = ["app"], meter = "points", bucket = "50/s burst 1000", status = 200 }
[api.shop.headers]
denied.Retry-After = false
[api.shop.denied.body]
never = '{"errors": [{"message": "Query cost is {points.cost}, which exceeds the maximum of {points.limit}"}]}'
"*"   = '{"errors": [{"message": "Throttled"}], "extensions": {"cost": {"requestedQueryCost": {points.cost}, "throttleStatus": {"maximumAvailable": {points.limit}, "currentlyAvailable": {points.remaining}, "restoreRate": {points.rate_s}}}}}'
[[test]]
api = "shop"
steps = [
  { send = "POST /graphql app=a", cost = { points = 101 }, expect = "allow", body = false },
  { send = "POST /graphql app=a", cost = { points = 900 }, expect = "deny points", status = 200, headers = { Retry-After = false }, body = '{"errors": [{"message": "Throttled"}], "extensions": {"cost": {"requestedQueryCost": 900, "throttleStatus": {"maximumAvailable": 1000, "currentlyAvailable": 899, "restoreRate": 50}}}}' },
  { at = "20ms", send = "POST /graphql app=a", cost = { points = 900 }, expect = "allow" },
  { send = "POST /graphql app=a", cost = { points = 1001 }, expect = "deny points", status = 200, body = '{"errors": [{"message": "Query cost is 1001, which exceeds the maximum of 1000"}]}' },
]
"#;

/// A chat service. Its page promises times with decimals, the id of the bucket that a request fell
/// into, and whether a limit is global.
const TALK: &str = r#"schema = 1
[api.talk.limit]
everything = { per = ["user"], bucket = "50/s" }
messages   = { on = "POST /channels/:id/messages", per = ["user", ":id"], bucket = "5/4s" }
reactions  = { on = "PUT /channels/:id/reactions", per = ["user", ":id"], bucket = "1/250ms" }
[api.talk.headers]
preset = "x-ratelimit"
from   = ["messages", "reactions"]
reset  = "reset_epoch_decimal"
always.X-RateLimit-Reset-After = "{from.reset_decimal}"
always.X-RateLimit-Bucket      = "{from.name}"
denied.X-RateLimit-Scope       = "{text.scope}"
[api.talk.text.scope]
everything = "global"
"*"        = "user"
[api.talk.denied.body]
everything = '{"message": "You are being rate limited.", "retry_after": {retry_after_decimal}, "global": true}'
"*"        = '{"message": "You are being rate limited.", "retry_after": {retry_after_decimal}, "global": false}'
[[test]]
api   = "talk"
start = "2024-05-03T15:28:20Z"
steps = [
  { send = "POST /channels/7/messages user=u", expect = "allow", headers = { X-RateLimit-Limit = "5", X-RateLimit-Remaining = "4", X-RateLimit-Reset = "1714750100.8", X-RateLimit-Reset-After = "0.8", X-RateLimit-Bucket = "messages", X-RateLimit-Scope = false } },
  { send = "POST /channels/7/messages user=u", times = 4, expect = "allow" },
  { at = "250ms", send = "POST /channels/7/messages user=u", expect = "deny messages", headers = { Retry-After = "1", X-RateLimit-Reset = "1714750104", X-RateLimit-Reset-After = "3.75", X-RateLimit-Scope = "user" }, body = '{"message": "You are being rate limited.", "retry_after": 0.55, "global": false}' },
  { send = "PUT /channels/7/reactions user=u", expect = "allow", headers = { X-RateLimit-Bucket = "reactions", X-RateLimit-Reset-After = "0.25" } },
  { send = "GET /channels/7 user=u", times = 49, expect = "allow", headers = { X-RateLimit-Bucket = false } },
  { send = "GET /channels/7 user=u", expect = "deny everything", headers = { X-RateLimit-Scope = "global" }, body = '{"message": "You are being rate limited.", "retry_after": 0.02, "global": true}' },
]
"#;

/// The API of a language model. Its page promises headers for the most restrictive of the token
/// limits, waits in milliseconds, and a warning.
const MODEL: &str = r#"schema = 1
[api.model.limit]
requests  = { per = ["org"], bucket = "60/min" }
org       = { per = ["org"], meter = "tokens", bucket = "60000/min" }
workspace = { per = ["org", "workspace"], meter = "tokens", bucket = "30000/min", warn = "80%" }
[api.model.headers]
from.requests       = "requests"
from.tokens.binding = ["org", "workspace"]
always.requests-remaining = "{from.requests.remaining}"
always.tokens-limit       = "{from.tokens.limit}"
always.tokens-remaining   = "{from.tokens.remaining}"
always.tokens-limited-by  = "{from.tokens.name}"
warned.warning            = "{workspace.remaining} tokens left"
denied.retry-after-ms     = "{retry_after_ms}"
[api.model.denied.body]
never = '{"error": {"type": "invalid_request", "message": "{binding.cost} tokens are more than your limit of {binding.limit}"}}'
"*"   = '{"error": {"type": "rate_limit", "message": "Try again in {retry_after}s"}}'
[[test]]
api = "model"
steps = [
  { send = "POST /v1/messages org=o workspace=a", cost = { tokens = 1000 }, expect = "allow", headers = { requests-remaining = "59", tokens-limit = "30000", tokens-remaining = "29000", tokens-limited-by = "workspace", warning = false } },
  { send = "POST /v1/messages org=o workspace=b", cost = { tokens = 28000 }, expect = "allow", headers = { tokens-remaining = "2000", warning = "2000 tokens left" } },
  { send = "POST /v1/messages org=o workspace=c", cost = { tokens = 20000 }, expect = "allow", headers = { tokens-limit = "60000", tokens-remaining = "11000", tokens-limited-by = "org" } },
  { send = "POST /v1/messages org=o workspace=a", cost = { tokens = 11250 }, expect = "deny org", headers = { retry-after-ms = "250", tokens-limited-by = "org" }, body = '{"error": {"type": "rate_limit", "message": "Try again in 1s"}}' },
  { send = "POST /v1/messages org=o workspace=a", cost = { tokens = 30001 }, expect = "deny workspace", headers = { Retry-After = false, retry-after-ms = false, tokens-limited-by = "workspace" }, body = '{"error": {"type": "invalid_request", "message": "30001 tokens are more than your limit of 30000"}}' },
]
"#;

/// Replies that real pages promise can be said, and none has a text with gaps.
#[test]
fn replies_of_a_shop_a_chat_service_and_a_language_model() {
    for text in [SHOP, TALK, MODEL] {
        let policy = Policy::compile(&[Source { name: "page", text }], &Seed::new([7; 16]));
        let policy = policy.unwrap_or_else(|errors| panic!("{errors}"));
        assert!(policy.warnings().is_empty(), "{:?}", policy.warnings());
        let report = policy.run_tests();
        assert_eq!(report.failed(), 0, "{}", crate::render_report(&report));
    }
}

/// The rows of the cookbook: the first column, and the code in the second.
fn rows() -> Vec<(&'static str, Vec<&'static str>)> {
    let cookbook = include_str!("../../../../docs/guides/cookbook.md");
    let rows = cookbook.lines().skip_while(|line| !line.starts_with("| ---")).skip(1);
    rows.take_while(|line| line.starts_with('|'))
        .map(|row| {
            let (description, write) = row.trim_matches('|').split_once('|').unwrap();
            let spans = write.split('`').skip(1).step_by(2);
            (description.trim(), spans.filter(|span| !WORDS.contains(span)).collect())
        })
        .collect()
}

impl Promise {
    /// Returns the policy and its test, with this code.
    fn text(&self, spans: &[String]) -> String {
        let mut text = format!("schema = 1\n{}\n", self.policy);
        for (place, span) in spans.iter().enumerate() {
            let marker = format!("{{{place}}}");
            if span.is_empty() {
                // The comma goes with it, so that the rest is valid TOML.
                text = text.replace(&format!("{marker}, "), "").replace(&format!(", {marker}"), "");
            }
            text = text.replace(&marker, span);
        }
        text.push_str(&format!("[[test]]\napi = 'a'\n{}\nsteps = [{}]\n", self.test, self.steps));
        text
    }

    /// Runs the promise with this code. The error says why it was not kept.
    fn kept(&self, spans: &[String]) -> Result<(), String> {
        let text = self.text(spans);
        let policy = Policy::compile(&[Source { name: "row", text: &text }], &Seed::new([7; 16]));
        let report = policy.map_err(|errors| errors.to_string())?.run_tests();
        match (report.failed(), report.passed()) {
            (0, 1..) => Ok(()),
            _ => Err(crate::render_report(&report)),
        }
    }

    fn has(&self, span: usize) -> bool {
        self.policy.contains(&format!("{{{span}}}"))
    }
}

/// Each row keeps its promise. It does not if any of its code is left out, or if any number changes
/// by one.
#[test]
fn every_row_of_the_cookbook_keeps_its_promise_by_its_own_numbers() {
    let (mut numbers_changed, rows) = (0, rows());
    for promise in &PROMISES {
        let row = promise.row;
        let spans = rows.iter().find(|(description, _)| *description == row);
        let (_, spans) = spans.unwrap_or_else(|| panic!("there is no row {row:?}"));
        let spans: Vec<String> = spans.iter().map(|span| (*span).to_owned()).collect();
        promise.kept(&spans).unwrap_or_else(|why| panic!("{row}: {why}"));
        for at in (0..spans.len()).filter(|at| promise.has(*at)) {
            let with = |text: String| {
                let mut spans = spans.clone();
                spans[at] = text;
                spans
            };
            let none = promise.kept(&with(String::new()));
            assert!(none.is_err(), "{row}: nobody misses {}", spans[at]);
            for range in numbers(&spans[at]) {
                let number: u64 = spans[at][range.clone()].parse().unwrap();
                for other in [Some(number + 1), number.checked_sub(1)].into_iter().flatten() {
                    let mut changed = spans[at].clone();
                    changed.replace_range(range.clone(), &other.to_string());
                    let kept = promise.kept(&with(changed.clone()));
                    assert!(kept.is_err(), "{row}: {changed} does as well");
                    numbers_changed += 1;
                }
            }
        }
    }
    assert!(numbers_changed >= 50, "{numbers_changed}");
}

#[test]
fn no_row_of_the_cookbook_raises_an_alarm_under_the_requests_of_its_test() {
    let rows = rows();
    let kind = SampleKind::Check;
    let sample = Sample { kind, weight: 1, now: 0, role_of: &|_| AddressRole::Client };
    for promise in &PROMISES {
        let (row, spans) = rows.iter().find(|(row, _)| *row == promise.row).unwrap();
        let spans: Vec<String> = spans.iter().map(|span| (*span).to_owned()).collect();
        let policy = compile_text(&promise.text(&spans));
        let api = policy.find_handle("a", None).unwrap();

        let mut coverage = PolicyCoverage::new(api);
        policy.tests()[0].for_each_check(&mut |request, context| {
            for _ in 0..50 {
                api.slots().with_attributes(request, |request| {
                    let part = RequestPart { request: *request, limits: None };
                    coverage.observe(api, &part, kind, context, &mut Scratch::default());
                });
                coverage.finish_sample(&sample, &mut |_| {});
            }
        });

        let mut alarms = coverage.findings(api, 100, &|_| None);
        alarms.retain(|finding| finding.kind != FindingKind::Info);
        assert!(coverage.checks() > 0 && alarms.is_empty(), "{row}: {alarms:?}");
    }
}

/// Every row has a promise, or says why not, and all of its code is used.
#[test]
fn every_row_of_the_cookbook_is_tested_or_says_why_not() {
    for (description, spans) in rows() {
        let mut promises = PROMISES.iter().filter(|promise| promise.row == description).peekable();
        let reason = NOTHING_TO_RUN.iter().find(|(row, _)| *row == description);
        assert_eq!(promises.peek().is_none(), reason.is_some(), "{description}");
        let promises: Vec<&Promise> = promises.collect();
        for (at, span) in spans.iter().enumerate() {
            let used = promises.iter().any(|promise| promise.has(at));
            assert!(used || reason.is_some(), "{description}: {span} is not run");
        }
    }
    for (row, _) in NOTHING_TO_RUN {
        assert!(rows().iter().any(|(description, _)| *description == row), "{row}");
    }
}

/// Every policy in the reference compiles and passes its test.
#[test]
fn every_example_in_the_reference_works() {
    let reference = concat!(
        include_str!("../../../../docs/reference/policy.md"),
        include_str!("../../../../docs/reference/limits.md"),
        include_str!("../../../../docs/reference/policy-tests.md"),
    );
    let samples = reference.split("```toml\n").skip(1);
    let samples: Vec<&str> = samples.filter_map(|rest| Some(rest.split_once("```")?.0)).collect();
    let [first, suffixes, tables, weights, test] = *samples else {
        panic!("{} samples", samples.len())
    };
    let run = |text: &str| {
        let policy = Policy::compile(&[Source { name: "sample", text }], &Seed::new([7; 16]));
        policy.unwrap_or_else(|errors| panic!("{errors}")).run_tests()
    };
    let report = run(&format!("{first}{test}"));
    assert_eq!((report.failed(), report.passed()), (0, 126), "{}", crate::render_report(&report));
    run(weights);
    run(&format!("schema = 1\n{suffixes}"));
    // Each of these limits may have one kind only, but any cost.
    let examples_of = |kinds: &[&str]| -> String {
        let is = |line: &&str| kinds.iter().any(|kind| line.starts_with(kind));
        tables.lines().filter(is).map(|line| format!("{line}\n")).collect()
    };
    let (fixed, cap, bucket) =
        (examples_of(&["fixed"]), examples_of(&["cap"]), examples_of(&["bucket", "cost"]));
    run(&format!(
        "schema = 1\n[api.a]\ntiers = ['basic', 'premium']\n\
         class.image = ['/image']\nclass.text = ['/text']\n\
         [api.a.limit.f]\n{fixed}[api.a.limit.c]\nmeter = 'file_bytes'\n{cap}\
         [api.a.limit.b]\n{bucket}"
    ));
    let lines = |text: &str| text.lines().filter(|line| !line.is_empty()).count();
    assert_eq!(lines(&fixed) + lines(&cap) + lines(&bucket), lines(tables));
}

#[test]
fn the_lines_for_unknown_keys_work_as_they_stand() {
    let page = include_str!("../../../../docs/guides/api-keys.md");
    let (_, section) = page.split_once("## Unknown keys").unwrap();
    let lines = section.split("```").nth(1).unwrap().strip_prefix("text").unwrap();
    let promise = Promise {
        row: "",
        policy: "[api.a]{0}",
        test: "identities = [{ api_key = 'k', account = 'a' }]",
        steps:
            "{ send = 'GET / api_key=k', expect = 'allow', remaining = { plan = 999 } },
         { send = 'GET / api_key=x', expect = 'deny bad_key', status = 401 },
         { send = 'GET /', expect = 'deny no_key', headers = { WWW-Authenticate = 'Bearer' } },
         { send = 'GET /public/a ip=192.0.2.1', expect = 'allow', remaining = { anonymous = 59 } },",
    };
    assert_eq!(promise.kept(&[lines.to_owned()]), Ok(()));
}

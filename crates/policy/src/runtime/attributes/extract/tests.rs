//! Tests of declared attributes: extraction, normalization, and the handling of ambiguous values.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::runtime::attributes::request::Request;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::scratch::Scratch;
use crate::testing::{compile_text, errors_of};

use super::case;

const AMBIGUOUS: &str = "(ambiguous value)";
const UNREADABLE: &str = "(unreadable value)";
const NONE: &str = "(none)";

/// Checks the value that an attribute with this declaration has for each value of `slot`.
fn reads(declaration: &str, slot: &str, cases: &[(&str, &str)]) {
    let policy = compile_text(&format!(
        "schema = 1\n[api.a]\nattribute.v = {{ {declaration} }}\n\
         limit.l = {{ per = ['v'], bucket = '1/s' }}"
    ));
    let handle = policy.find_handle("a", None).unwrap();
    for (given, expected) in cases {
        let mut values = vec![None; handle.slots().len()];
        values[handle.slot(slot).unwrap()] = Some(given.as_bytes());
        handle.slots.with_attributes(&Request { values: &values, costs: &[] }, |once| {
            let found = once.values[handle.slot("v").unwrap()];
            assert_eq!(
                found.map_or(NONE.into(), String::from_utf8_lossy),
                *expected,
                "{given:.99}"
            );
            handle.slots.with_attributes(once, |twice| assert_eq!(once.values, twice.values));
        });
    }
}

#[test]
fn a_parameter_has_one_value_or_is_ambiguous() {
    let mut cases = vec![
        ("/a?x=1&api_key=k", "k"),
        ("http://h/a?api%5Fkey=%6b&api_key=k", "k"),
        ("/?api_key=a+b%2B%zz=", "a b+%zz="),
        ("/?api_key", ""),
        ("/?x=1;y=2&api_key=k&z=#", "k"),
        ("/?api_keys=k&xapi_key=k&x=api_key&x=%26api_key=k", NONE),
        ("/api_key=k", NONE),
    ];
    let others = "api_key api%5fkey API_KEY api.key api+key api[key +api_key api_key[] [api_key] \
                  api_key%5B0%5D api_key%00x x;api_key x#api_key";
    let twice = others.split(' ').map(|name| format!("/?api_key=k&{name}=other"));
    let odd = ["/?api_key=k;x", "/?api_key=k#x", "/?#&api_key=k", "/#?api_key=k", "/?api_key[]=k"];
    let all: Vec<String> = twice.chain(odd.map(str::to_owned)).collect();
    cases.extend(all.iter().map(|target| (&**target, AMBIGUOUS)));
    reads("query = 'api_key'", "path", &cases);
    reads("query = 'q', ignore_case = true", "@query", &[("q=A&q=+a", "a"), ("q=a&q", AMBIGUOUS)]);
    reads("query = 'f[id]'", "path", &[("/?f%5Bid%5D=1&f[x]=2", "1")]);
    let lists = [("/?a[]=1", "1"), ("/?a%5B%5d=1", "1"), ("/?a[]=1&a%5B%5D=2", AMBIGUOUS)];
    reads("query = 'a[]'", "path", &lists);
    reads("query = 'a b%'", "path", &[("/?a+b%=1", "1"), ("/?a%20b%25=1", "1")]);
    reads("cookie = 'a[]'", "@cookie", &[("a[]=1", "1"), ("a%5B%5D=1", "1")]);
}

#[test]
fn a_cookie_has_one_value_or_is_ambiguous() {
    let cases = [
        ("a=1; sid=s+t=; b=2", "s+t="),
        ("sid=\"s\";sid = %73", "s"),
        ("a=1,sid=s,b=2", "s"),
        ("sid={\"a\":1,\"b\":\"=\"}", "{\"a\":1,\"b\":\"=\"}"),
        ("a=some text; sid2=s; b=sid", NONE),
        ("sid=s; sid=t", AMBIGUOUS),
        ("sid=s,sid=t", AMBIGUOUS),
        ("sid=s,x1", AMBIGUOUS),
        ("sid=s,a{=1", AMBIGUOUS),
        ("sid={\"a\":1},x1", AMBIGUOUS),
        ("sid=s; %73id=t", AMBIGUOUS),
        ("SID=s", AMBIGUOUS),
        ("a=1 sid=s", AMBIGUOUS),
        ("sid=s b=1", AMBIGUOUS),
        ("sid=\"\\163\"", AMBIGUOUS),
        ("sid=\"s;t\"", AMBIGUOUS),
        (UNREADABLE, UNREADABLE),
    ];
    reads("cookie = 'sid'", "@cookie", &cases);
}

/// Regression: Python strips these, so each padding was a new counter for one session.
#[test]
fn a_cookie_that_some_server_would_trim_is_ambiguous() {
    let is_padding = |char: &char| case::is_space(*char) && !char.is_ascii_whitespace();
    for space in ('\0'..='\u{feff}').filter(is_padding) {
        let cookies = ["sid=s#", "sid=#s", "#sid=s", "sid#=s"]
            .map(|text| text.replace('#', &space.to_string()));
        let cases = cookies.each_ref().map(|cookie| (&**cookie, AMBIGUOUS));
        reads("cookie = 'sid'", "@cookie", &cases);
    }
    reads("cookie = 'sid'", "@cookie", &[("sid=é; a=\u{a0}", "é")]);
}

#[test]
fn a_bearer_token_has_one_spelling() {
    let cases = [
        ("Bearer sk-1", "sk-1"),
        (" bEARER \t sk-1 ", "sk-1"),
        ("Bearer sk-1,bearer sk-1", "sk-1"),
        ("Bearer SK-1==", "SK-1=="),
        ("Basic eA==", NONE),
        ("sk-1", NONE),
        ("Bearer", NONE),
        ("", NONE),
        ("Bearer sk-1, Bearer sk-2", AMBIGUOUS),
        ("Basic eA==, Bearer sk-1", AMBIGUOUS),
        ("Bearer sk-1 x", AMBIGUOUS),
        ("Bearer sk-1,x", AMBIGUOUS),
        ("Bearer Bearer sk-1", AMBIGUOUS),
        ("Bearersk-1", AMBIGUOUS),
        ("Bearer\u{a0}sk-1", AMBIGUOUS),
        ("\u{a0}Bearer sk-1", AMBIGUOUS),
        ("Bearer sk-1\u{85}", AMBIGUOUS),
        ("Bearer \"sk-1\"", AMBIGUOUS),
        (UNREADABLE, UNREADABLE),
    ];
    reads("bearer = true", "@authorization", &cases);
    reads("bearer = true", "v", &[("sk-1", "sk-1"), ("bearer  sk-1", "sk-1")]);
}

#[test]
fn a_condition_fits_a_list_of_roles_if_one_fits_and_a_key_cannot_be_a_list() {
    let steps = [
        (r#"["user","staff"]"#, "/", "expect = 'bypass'"),
        (r#"["user","banned"]"#, "/", "expect = 'deny', status = 403"),
        (r#"["user","BULK-1"]"#, "/", "expect = 'allow', remaining = { bulk = 0 }"),
        (r#"["bulk-2","x","y"]"#, "/", "expect = 'deny bulk', status = 429"),
        (r#"["user","other"]"#, "/", "expect = 'allow'"),
        (r#"["user","other"]"#, "/key", "expect = 'deny key', status = 400"),
        (r#"["user","user"]"#, "/key", "expect = 'allow'"),
        (r#"["user","x\tstaff"]"#, "/", "expect = 'deny', status = 400"),
        (r#""(several values)\tstaff""#, "/", "expect = 'deny', status = 400"),
        (r#"["user"],"roles":["staff","x"]"#, "/", "expect = 'deny', status = 400"),
    ]
    .map(|(roles, path, expected)| {
        let payload = URL_SAFE_NO_PAD.encode(format!(r#"{{"roles":{roles}}}"#));
        format!(
            "{{ send = 'GET {path} @authorization=\"Bearer e30.{payload}.c2ln\"', {expected} }},"
        )
    });
    let policy = compile_text(&format!(
        "schema = 1\n[api.a]\n\
         attribute.role = {{ claim = 'roles', verified_by_gateway = true, ignore_case = true }}\n\
         deny = [{{ when = {{ role = 'banned' }} }}]\nbypass = [{{ when = {{ role = 'staff' }} }}]\n\
         limit.bulk = {{ on = {{ role = 'bulk-*' }}, bucket = '1/hour' }}\n\
         limit.key = {{ on = '/key', per = ['role'], bucket = '1/hour' }}\n\
         [[test]]\napi = 'a'\nsteps = [{}]",
        steps.concat()
    ));
    let report = policy.run_tests();
    assert_eq!((report.failed(), report.passed() > 0), (0, true), "{:?}", report.tests);
}

#[test]
fn a_host_has_one_spelling() {
    let cases = [
        ("Shop.Example.:8443", "shop.example"),
        ("shop.example:", "shop.example"),
        ("192.0.2.1.:80", "192.0.2.1"),
        ("[2001:DB8:0::1]:80", "2001:db8::1"),
        ("[::1]:99999", "::1"),
        ("a@b", UNREADABLE),
        ("a:b", UNREADABLE),
        ("%61", UNREADABLE),
        (".", UNREADABLE),
    ];
    reads("host = true", "@host", &cases);
    reads("host = true", "v", &cases);
    reads("host = true", "@host", &[("a, A:80", "a"), ("a, b", AMBIGUOUS), ("", NONE)]);
}

#[test]
fn a_claim_is_text_however_it_is_written() {
    let token = |payload: &str| format!("eyJ9.{}.c2ln", URL_SAFE_NO_PAD.encode(payload));
    let claim = "claim = 'org.id', verified_by_gateway = true";
    let huge = format!(r#"{{"org.id":"{}"}}"#, "x".repeat(50_000));
    let deep = format!(r#"{{"a":{}{},"org.id":1}}"#, "[".repeat(9000), "]".repeat(9000));
    for (payload, expected) in [
        (r#" { "a" : [ { } ] , "org" : { "id" : "x" } } "#, "x"),
        (r#"{"org\u002eid":"\u0078","org":{"id":["x"]}}"#, "x"),
        (r#"{"org.id":123456789012345678901234567890}"#, "123456789012345678901234567890"),
        (r#"{"org.id":4.2e1,"org.id":"42"}"#, "42"),
        (r#"{"org.id":true}"#, "true"),
        (&deep, "1"),
        (r#"{"org.id":null,"id":1,"org":"id","a":{"org.id":1}}"#, NONE),
        ("{}", NONE),
        (r#"{"org":{"id":1,"\u0069d":2}}"#, AMBIGUOUS),
        (r#"{"org.id":[1,2]}"#, "(several values)\t1\t2"),
        (r#"{"org.id":{}}"#, UNREADABLE),
        (r#"{"org.id":1}x"#, UNREADABLE),
        ("[]", UNREADABLE),
        (&huge, UNREADABLE),
    ] {
        reads(claim, "@authorization", &[(&format!("Bearer {}", token(payload)), expected)]);
    }
    for (header, expected) in [
        ("bEARER \t@", "1"),
        ("Bearer @,bearer @", "1"),
        ("Bearer @,Bearer @x", AMBIGUOUS),
        ("Basic eA==, Bearer @", AMBIGUOUS),
        ("@", UNREADABLE),
        ("xBearer @", UNREADABLE),
        ("Bearer @.x", UNREADABLE),
        ("Basic eA==", NONE),
        ("Bearer sk-1", NONE),
    ] {
        let header = header.replace('@', &token(r#"{"org.id":1}"#));
        reads(claim, "@authorization", &[(&header, expected)]);
    }
}

#[test]
fn case_and_outer_spaces_make_no_difference() {
    let cases =
        [(" Ann@X.org\t\0", "ann@x.org"), ("\u{a0}É ẞς\u{feff}", "é ssσ"), ("İı\u{212a}", "iik")];
    reads("ignore_case = true", "v", &cases);
    let fold = |text: String| {
        let mut out = Vec::new();
        case::fold(text.as_bytes(), &mut out);
        String::from_utf8(out).unwrap()
    };
    for char in '\0'..'\u{1f000}' {
        let folded = fold(char.into());
        for other in [char.to_uppercase().collect(), char.to_lowercase().collect(), folded.clone()]
        {
            assert_eq!(fold(other), folded, "{char:?}");
        }
    }
}

#[test]
fn an_unclear_value_is_refused_only_where_it_matters() {
    let policy = compile_text(
        r#"schema = 1
[api.a]
attribute = { k = { query = "k" }, m = { query = "m", ignore_case = true }, site = { host = true } }
deny = [{ when = { route = "/rule", k = "x", m = "Y" } }]
bypass = [{ when = "/free" }]
[api.a.limit]
key = { on = ["/key", "/free"], per = ["k"], bucket = "1/hour", missing = "skip" }
on = { on = { route = "/on", m = "BIG*" }, bucket = "1/hour" }
table = { on = "/table", bucket.attr.m = { Few = "1/hour", "*" = "9/hour" } }
trial = { on = "/trial", per = ["k"], bucket = "1/hour", mode = "shadow" }
site = { on = { site = "*.Example." }, bucket = "1/hour" }
[[test]]
api = "a"
steps = [
  { send = "GET /key?k=1", expect = "allow" },
  { send = "GET /key k=1", expect = "deny key", status = 429 },
  { send = "GET /key?k=2&k=3", expect = "deny key", status = 400 },
  { send = "GET /on?m=small&m=big", expect = "deny on", status = 400 },
  { send = "GET /on?m=Bigger", expect = "allow", remaining = { on = 0 } },
  { send = "GET /table?m=FEW", expect = "allow", remaining = { table = 0 } },
  { send = "GET /table?m=a&m=few", expect = "deny table", status = 400 },
  { send = "GET /rule?k=x&m=y", expect = "deny", status = 403 },
  { send = "GET /rule?k=x&m=y&k=z&m=z", expect = "deny", status = 400 },
  { send = "GET /free?k=2&k=3", expect = "bypass" },
  { send = "GET /trial?k=2&k=3", expect = "allow" },
  { send = "GET /other?k=2&k=3&m=1&m=2", expect = "allow" },
  { send = "GET / @host=A.example:80", expect = "allow", remaining = { site = 0 } },
]"#,
    );
    let report = policy.run_tests();
    assert_eq!(report.failed(), 0, "{:?}", report.tests);
}

#[test]
fn an_unclear_value_neither_stops_a_free_request_nor_makes_one() {
    let policy = compile_text(
        r#"schema = 1
[api.a]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["k"]
attribute = { k.query = "k", m.query = "m" }
headers.always.Left = "{binding.remaining}"
[api.a.limit]
key = { on = "/k/*", per = ["k"], bucket = "5/hour", cost.route = { "/k/u" = 0, "*" = 1 } }
nested = { on = "/n/*", bucket = "5/hour", cost.route = { "/n/u" = 0, "*".attr.m = { big = 1, "*" = 0 } } }
plan = { on = "/t", bucket = "5/hour", cost.tier = { free = 0, pro = 1 } }
[[test]]
api = "a"
steps = [
  { send = "GET /k/u?k=1", expect = "allow", headers = { Left = "5" } },
  { send = "GET /k/u?k=1&k=2", expect = "allow", headers = { Left = false } },
  { send = "GET /k/x?k=1&k=2", expect = "deny key", status = 400 },
  { send = "GET /n/u?m=big&m=x", expect = "allow", remaining = { nested = 5 } },
  { send = "GET /n/x?m=big&m=x", expect = "deny nested", status = 400 },
  { send = "GET /n/x?m=x&k=1&k=2", expect = "allow", remaining = { nested = 5 } },
  { send = "GET /t?k=1&k=2", expect = "deny plan", status = 400 },
]"#,
    );
    let report = policy.run_tests();
    assert_eq!(report.failed(), 0, "{:?}", report.tests);
}

#[test]
fn usage_says_why_an_unclear_value_has_no_counter() {
    let policy = compile_text(
        "schema = 1\n[api.a]\nattribute = { s.cookie = 'sid', site.host = true }\n\
         limit.a = { per = ['s'], bucket = '1/s' }\nlimit.b = { per = ['site'], bucket = '2/s' }\n\
         limit.c = { on = { s = 'a' }, bucket = '3/s' }",
    );
    let handle = policy.find_handle("a", None).unwrap();
    let usage = |cookie: &str, host: &str| -> Vec<String> {
        let mut values = vec![None; handle.slots().len()];
        values[handle.slot("@cookie").unwrap()] = Some(cookie.as_bytes());
        values[handle.slot("@host").unwrap()] = Some(host.as_bytes());
        let request = Request { values: &values, costs: &[] };
        let counters =
            handle.usage(&request, &Context::default(), &mut Scratch::default()).counters;
        let charges = counters.into_iter().map(|counter| counter.charge);
        charges
            .map(|counter| {
                counter.map_or_else(|value| value.reason, |value| value.quota.limit().to_string())
            })
            .collect()
    };
    let twice = "attribute `s` (the cookie `sid`) has several values, or is ambiguous";
    assert_eq!(usage("sid=a; sid=b", "h"), [twice, "2", twice]);
    let no_host = "attribute `site` (the host) has a value that is not allowed";
    assert_eq!(usage("sid=a", "https://h"), ["1", no_host, "3"]);
}

#[test]
fn wrong_declarations_do_not_load() {
    let table = "limit.l.bucket.attr.v = { a = '1/s', A = '2/s', '*' = '3/s' }";
    for (declaration, more, words) in [
        ("v = { claim = 'sub' }", "", "does not verify tokens"),
        ("v = { claim = 'sub', verified_by_gateway = false }", "", "does not verify tokens"),
        ("v = { query = 'a', verified_by_gateway = true }", "", "only for `claim`"),
        ("v = { query = 'a', host = true }", "", "and from the host"),
        ("v = { cookie = 'a b' }", "", "not a valid name"),
        ("v = { query = 'a%5B%5D' }", "", "the name `a%5B%5D` in `query` is URL-encoded"),
        ("v = { query = 'a+b' }", "", "is URL-encoded"),
        ("v = { cookie = 'a%5b' }", "", "is URL-encoded"),
        ("v = { host = 'yes' }", "", "`true` or `false`"),
        ("v = { bearer = true, cookie = 'a' }", "", "and from the bearer token"),
        ("v = {}", "", "is empty"),
        ("ip = { query = 'ip' }", "", "is a reserved name"),
        ("v = { host = true }", "deny = [{ when = { v = 'a:80' } }]", "not a normalized host name"),
        ("v = { ignore_case = true }", table, "`a` twice"),
        ("tier = { ignore_case = true }", "tiers = ['Pro']", "no request can match the tier"),
    ] {
        let errors = errors_of(&format!("schema = 1\n[api.a]\nattribute.{declaration}\n{more}"));
        assert!(matches!(&errors[..], [only] if only.contains(words)), "{declaration}: {errors:?}");
    }
}

#[test]
fn a_declaration_is_not_for_a_segment_and_the_warning_says_so() {
    let warnings = |per: &str| -> Vec<String> {
        let policy = compile_text(&format!(
            "schema = 1\n[api.a]\nattribute.id.ignore_case = true\n\
             limit.l = {{ on = '/login/:id', per = [{per}], bucket = '1/s' }}"
        ));
        policy.warnings().iter().map(|warning| warning.message.clone()).collect()
    };
    let segment = "`:id` in `per` is a path segment, not this attribute, and stays case-sensitive";
    assert_eq!(warnings("':id'"), [segment]);
    assert_eq!(warnings(""), ["the attribute `id` is never used"]);
    assert!(warnings("'id'").is_empty());
}

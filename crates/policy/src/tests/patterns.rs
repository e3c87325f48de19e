//! Tests of route parameters, regular expressions, numeric ranges, header attributes and scaled
//! quotas, and of the warnings for strings that only look like patterns.

use proptest::prelude::*;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::quota::Quota;

use crate::testing::{SEED, compile_text};
use crate::*;

fn text_of(api: &str) -> String {
    format!("schema = 1\n[api.a]\n{api}\n")
}

fn limit_on(on: &str) -> String {
    format!("limit.l = {{ on = {on}, fixed = '9/day' }}")
}

fn with_help(warning: &LoadError) -> String {
    format!("{warning}; {}", warning.help.as_deref().unwrap_or_default())
}

/// All errors of an API, or else its warnings.
fn findings(api: &str) -> Result<String, String> {
    match Policy::compile(&[Source { name: "p", text: &text_of(api) }], &SEED) {
        Ok(policy) => Ok(policy.warnings().iter().map(with_help).collect()),
        Err(errors) => Err(errors.to_string()),
    }
}

#[derive(Debug, PartialEq)]
struct Charged {
    key: Key,
    quota: Quota,
    cost: u64,
}

/// The charges of a request for `path`, with the attribute `n` if there is a value.
fn charges(api: &str, path: &str, value: Option<&str>) -> Result<Vec<Charged>, String> {
    let policy = compile_text(&text_of(api));
    let handle = policy.find_handle("a", None).unwrap();
    let values = handle.slots().iter().map(|slot| match &*slot.name {
        "method" => Some("GET"),
        "path" => Some(path),
        "n" => value,
        _ => None,
    });
    let values: Vec<_> = values.map(|value| value.map(str::as_bytes)).collect();

    let mut charges = Vec::new();
    let resolved =
        handle.slots.with_attributes(&Request { values: &values, costs: &[] }, |request| {
            let scratch = &mut Scratch::default();
            handle.resolve_matching(
                request,
                &Context::default(),
                scratch,
                &mut charges,
                &mut Vec::new(),
            )
        });
    resolved.map_err(|error| error.describe(handle).to_string())?;
    Ok(charges
        .iter()
        .map(|one| Charged { key: one.key, quota: one.quota, cost: one.cost })
        .collect())
}

fn applies(on: &str, path: &str, value: &str) -> bool {
    !charges(&limit_on(on), path, Some(value)).unwrap().is_empty()
}

#[test]
fn every_recipe_passes_its_test() {
    let page = include_str!("../../../../docs/guides/numbers.md");
    let recipes: Vec<_> = page.split("```toml\n").skip(1).collect();
    assert_eq!(recipes.len(), 4);
    for recipe in recipes {
        let policy = compile_text(recipe.split_once("```").unwrap().0);
        let report = policy.run_tests();
        assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
        assert!(policy.warnings().is_empty(), "{:?}", policy.warnings());
    }
}

#[test]
fn a_policy_knows_whether_a_route_has_braces() {
    for (api, has_braces) in [
        ("class.c = ['/a/{id}']", true),
        ("deny = [{ when = { route = '/a/{id}.json' } }]", true),
        ("class.c = ['/a/:id']", false),
    ] {
        let policy = compile_text(&text_of(&format!("{api}\nlimit.all.fixed = '1/s'")));
        assert_eq!(policy.has_braced_routes(), has_braces, "{api}");
    }
}

#[test]
fn a_parameter_has_one_counter_whatever_stands_beside_it() {
    let api = "limit.l = { per = [':id'], fixed.route = { '/users/:id' = '9/day', \
               '/users/{id}.{format}' = '9/day', '/v{version}/u-{id}.json' = '9/day' } }";
    let key = |path| charges(api, path, None).unwrap()[0].key;
    for path in ["/users/20.json", "/users/20.tar.gz", "/users/20%2Exml", "/V2/U-20.JSON"] {
        assert_eq!(key(path), key("/users/20"), "{path}");
    }
    assert_ne!(key("/users/21.json"), key("/users/20"));
    assert_eq!(charges(api, "/v2/u-.json", None), Ok(Vec::new()));
}

#[test]
fn spellings_of_an_endpoint_share_the_counter_of_the_one_in_lower_case() {
    let old = "limit.l = { per = ['endpoint'], fixed = '9/day' }";
    let new = &format!("{old}\nattribute.endpoint.ignore_case = true");
    let key = |api, path| charges(api, path, None).unwrap()[0].key;
    assert_eq!(key(new, "/Caf%c3%a9S/7"), key(old, "/caf%C3%A9s/8"));
    assert_ne!(key(old, "/Search"), key(old, "/search"));

    assert!(findings(old).unwrap().contains("attribute.endpoint.ignore_case = true"));
    assert_eq!(findings(new), Ok(String::new()));
    assert_eq!(findings(&new.replace("true", "false")), Ok(String::new()));
}

#[test]
fn an_expression_matches_any_part_of_a_value() {
    for (regex, value, is_found) in [
        ("bot|crawler", "a crawler/2", true),
        ("bot", "Bot", false),
        ("(?i)\\bbot\\b", "é BOT", true),
        ("^a.*z$", "a\né z", true),
        ("^a$", "a\n", false),
        ("café", "un café", true),
        ("^(a+)+$", &format!("{}b", "a".repeat(50_000)), false),
    ] {
        assert_eq!(applies(&format!("{{ n.regex = '{regex}' }}"), "/", value), is_found, "{regex}");
    }
    assert!(applies("{ path.regex = '^/a/\\d+$' }", "/b/..//a/%37/?q", ""));

    let api = format!("attribute.n.ignore_case = true\n{}", limit_on("{ n.regex = '^Bot' }"));
    assert_eq!(charges(&api, "/", Some("BOT")).unwrap().len(), 1);
}

#[test]
fn a_malformed_number_is_refused_only_where_it_matters() {
    let table = "limit.l = { on = '/a', fixed = '9/day', cost.range.n = { '5..' = 2, '*' = 0 } }";
    let rule = "deny = [{ when = { route = '/a', n.min = 5 } }]\nlimit.l.fixed = '9/day'";
    let scale = "limit.l = { on = '/a', cap = 1, scale = { by = 'n', default = 1, max = 9 } }";
    for api in [&limit_on("{ route = '/a', n.min = 5 }"), table, rule, scale] {
        for value in ["+7", "7x", " 7", "-1", "7.0", "7e0", "0x7", "٧", "5..", "(ambiguous value)"]
        {
            let error = charges(api, "/a", Some(value)).unwrap_err();
            assert!(error.contains("`n` must be a whole number"), "{api}: {error}");
            assert!(charges(api, "/b", Some(value)).is_ok(), "{api}");
        }
        assert_eq!(charges(api, "/a", Some("")), charges(api, "/a", None));
    }

    assert!(applies("{ n = [{ min = 5 }, 'last'] }", "/", "last"));
    assert!(!applies("{ n.min = 5 }, except = { n = 'first' }", "/", "first"));
    assert!(applies("{ n.min = 5 }", "/", &"9".repeat(40)));
}

#[test]
fn a_text_that_looks_like_a_pattern_gets_the_right_form() {
    for (on, form) in [
        ("{ path = '/api/.*' }", "path = \"/api/*\""),
        ("{ path = '/api/v1.*' }", "path = \"/api/v1*\""),
        ("{ path = '/api/.+' }", "regex = '^(?:/api/.+)$'"),
        ("{ path = '/api/(.*)' }", "regex = '^(?:/api/(.*))$'"),
        ("{ path = '/login$' }", "regex = '^(?:/login)$'"),
        ("{ path = '/a,/b' }", "[\"/a\", \"/b\"]"),
        ("{ path = '/v:version/a' }", "route = \"/v{version}/a\""),
        ("'/v:n/users'", "\"/v{n}/users\""),
        ("'/report.:ext'", "\"/report.{ext}\""),
        ("'POST /login(.:format)'", "[\"POST /login\", \"POST /login.{format}\"]"),
        ("'POST /login$'", "`POST /login`"),
        ("'/users/+/posts'", "/users/:name/posts"),
        ("'/api/...'", "/api/*"),
        ("{ n = 'bot|crawler' }", "[\"bot\", \"crawler\"]"),
        ("{ n = 'DE, FR' }", "[\"DE\", \"FR\"]"),
        ("{ n = 'gpt-{4,5}' }", "[\"gpt-4\", \"gpt-5\"]"),
        ("{ n = '.*bot.*' }", "\"*bot*\""),
        ("{ n = '%bot%' }", "\"*bot*\""),
        ("{ n = '~*bot' }", "regex = '(?i)bot'"),
        ("{ n = '/bot/i' }", "regex = '(?i)bot'"),
        ("{ n = 'v[0-9]' }", "regex = '^(?:v[0-9])$'"),
        ("{ n = 'gpt-?' }", "regex = '^gpt-.$'"),
        ("{ path = '/**/*.js' }", "\"/*.js\""),
        ("{ n = '{\"CN\" \"RU\"}' }", "[\"CN\", \"RU\"]"),
        ("'*', charge = { status = '5xx' }", "{ min = 500, max = 599 }"),
        ("{ n = '>500' }", "{ min = 501 }"),
        ("{ n = '<= 9' }", "{ max = 9 }"),
        ("{ n = '500+' }", "{ min = 500 }"),
        ("{ n = '1-100' }", "{ min = 1, max = 100 }"),
        ("{ n = '${TOKEN}' }", "no variables"),
        ("'*', cost.attr.n = { '1..9' = 2, '*' = 1 }", ".range.n = { \"1..9\""),
        ("{ n.regex = '/bot/i' }", "remove the enclosing slashes"),
        ("{ n.regex = 'bot|' }", "every value"),
        ("{ path.regex = '^api' }", "begins with `/`"),
        ("{ path.regex = '/a\\?b' }", "no query"),
    ] {
        let warnings = findings(&limit_on(on)).unwrap();
        assert!(warnings.contains(form), "{on}: {warnings}");
    }
}

#[test]
fn common_values_get_no_warning() {
    for on in [
        "['/v1/models:predict', '/v1/models/{model}:countTokens', '/$batch', '/Products(1)', '/c++']",
        "['POST /images', { path = '/images.*' }]",
        "{ ip = '10.0.*', host = 'api.*' }",
        "{ n = ['gpt-4.*', '*.shop.*', '2024-05', '2024-05-03', 'auth0|5f7c8ec7c33c', '7', '-1', ''] }",
        "{ n = ['dependabot[bot]', '*(KHTML, like Gecko)*', 'application/ld+json', '100%', '?1'] }",
        "{ path.regex = '^/$' }",
    ] {
        assert_eq!(findings(&limit_on(on)), Ok(String::new()), "{on}");
    }
}

#[test]
fn a_wrong_form_is_refused_with_its_reason() {
    let long = format!("{{ n.regex = '{}' }}", "a".repeat(maxima::REGEX_BYTES_MAX + 1));
    for (on, reason) in [
        ("'/users/:id.json'", "`{id}.json`"),
        ("'/users/:id(\\d+)/:tab'", "'^/users/(\\d+)/[^/]+$'"),
        ("'~/v\\d+/x'", "'^/v\\d+/x$'"),
        ("'/files/*path'", "`*` alone"),
        ("{ path = '/v[12]/*' }", "[\"/v1/*\", \"/v2/*\"]"),
        ("{ path = '*.{css,js}' }", "[\"*.css\", \"*.js\"]"),
        ("'/users/:id?'", "[\"/users\", \"/users/:id\"]"),
        ("'/flights/:from-:to'", "`{from}-{to}`"),
        ("'/api/'", "`/api/*`"),
        ("'/a/{b}{c}'", "matches no request"),
        ("'/a/{b}.json/'", "`/a/{b}.json`"),
        ("'/(a|b)'", "regex = '^/(a|b)$'"),
        ("['/{a}.json', '/v{b}']", "/vx.json"),
        ("{ n.regex = '(?!a)' }", "look-around"),
        ("{ n.regex = '(a{999}){999}' }", "once it is compiled"),
        (&long, "1024"),
        ("{ route.regex = 'a' }", "`path`"),
        ("{ n = { min = 9, max = 1 } }", "9"),
        ("{ n.gt = 5 }", "write `min`"),
        ("{ n = {} }", "either"),
        ("'*', cost.range.n = { '1..5' = 1, '5..' = 2, '*' = 1 }", "both contain 5"),
        ("'*', cost.range.n = { '1-5' = 1, '*' = 1 }", "\"1..5\""),
        ("'*', scale = { by = 'n', default = 1 }", "needs `by`, `default` and `max`"),
        ("'*', scale = { by = 'n', default = 1, max = 9000000000000000 }", "lower `max`"),
        ("'*', scale = { by = 'n', default = 1, max = 9 }, answer = 'memory'", "it has `scale`"),
    ] {
        let errors = findings(&limit_on(on)).unwrap_err();
        assert!(errors.contains(reason), "{on}: {errors}");
    }
}

#[test]
fn only_a_verified_header_gives_a_tier_an_account_or_a_quota() {
    let scaled = "limit.l = { fixed = '1/s', scale = { by = 'n', default = 1, max = 9 } }";
    for (name, rest) in [
        ("tier", "tiers = ['a']\nlimit.l.fixed.tier.a = '1/s'"),
        ("account", "limit.l = { per = ['account'], fixed = '1/s' }"),
        ("n", "limit.l.fixed.attr.n = { a = '9/s', '*' = '1/s' }"),
        ("n", "limit.l = { calendar = '9/day', tz = 'attr.n' }"),
        ("n", scaled),
    ] {
        let api = format!("{rest}\nattribute.{name}.header = 'X-N'");
        assert!(findings(&api).unwrap_err().contains("choose their own"), "{api}");
        let verified = format!("{api}\nattribute.{name}.verified_by_gateway = true");
        assert_eq!(findings(&verified), Ok(String::new()));
    }

    let address = "attribute.ip = { header = 'X-Real-Ip', verified_by_gateway = true }";
    assert!(findings(address).unwrap_err().contains("--http-trusted"));
    let query = format!("{scaled}\nattribute.n.query = 'n'");
    assert!(findings(&query).unwrap_err().contains("choose their own"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn conditions_and_tables_find_the_range_of_a_number(
        ends in prop::collection::btree_set(0..30_u64, 2..9), number in 0..32_u64, width in 1..4_usize,
    ) {
        let ends = Vec::from_iter(ends);
        let ranges = ends.as_chunks::<2>().0;
        let expected = ranges.iter().position(|[min, max]| (*min..=*max).contains(&number));
        let value = format!("{number:0width$}");

        let list: Vec<_> = ranges.iter().map(|[min, max]| format!("{{ min = {min}, max = {max} }}")).collect();
        prop_assert_eq!(applies(&format!("{{ n = [{}] }}", list.join(", ")), "/", &value), expected.is_some());

        let entries = ranges.iter().zip(2..).map(|([min, max], cost)| format!("'{min}..{max}' = {cost}"));
        let table = format!("'*', cost.range.n = {{ {}, '*' = 1 }}", Vec::from_iter(entries).join(", "));
        let cost = charges(&limit_on(&table), "/", Some(&value)).unwrap()[0].cost;
        prop_assert_eq!(cost, expected.map_or(1, |index| index as u64 + 2));
    }

    #[test]
    fn a_scaled_quota_equals_the_one_that_is_written_out(
        kind in prop::sample::select(vec![
            "bucket = 'A/7min burst B'", "sliding = 'A/min', block = '1h'", "fixed = 'A/s, B/min, unlimited/day'",
            "calendar = 'A/day, B/month'", "concurrent = A, lease = '1s'", "level = A", "cap = A",
        ]),
        units in 1..5000_u64, sent in prop::option::of(1..150_u64),
    ) {
        let quota = |units: u64| kind.replace('A', &units.to_string()).replace('B', &(3 * units).to_string());
        let scaled = format!("limit.l = {{ {}, scale = {{ by = 'n', default = 7, max = 100 }} }}", quota(units));
        let written = format!("limit.l = {{ {} }}", quota(units * sent.unwrap_or(7).min(100)));
        let value = sent.map(|sent| sent.to_string());
        prop_assert_eq!(charges(&scaled, "/", value.as_deref()).unwrap(), charges(&written, "/", None).unwrap());
    }
}

/// Regression: the help implied that the route with the suffix could simply be removed.
#[test]
fn a_list_with_and_without_a_suffix_is_refused_with_the_table_that_works() {
    for (plain, suffixed) in [
        ("GET /t/{id}", "GET /t/{id}.{format}"),
        ("/t/:id", "/t/{id}.json"),
        ("GET /t/{id}", "/t/{id}.json"),
    ] {
        for list in [format!("['{plain}', '{suffixed}']"), format!("['{suffixed}', '{plain}']")] {
            for api in [limit_on(&list), format!("class.c = {list}")] {
                let error = findings(&api).unwrap_err();
                assert!(error.contains(&format!(" `{suffixed}`. For such a limit")), "{error}");
                let table = error.split('`').find(|code| code.starts_with("sliding.route"));
                let table = table.unwrap_or_else(|| panic!("{error}")).replace('…', "1/day");
                let fixed = format!("limit.l = {{ per = [':id'], {table} }}");
                assert_eq!(charges(&fixed, "/t/7.json", None), charges(&fixed, "/t/7", None));
                assert_eq!(charges(&fixed, "/t/7", None).unwrap().len(), 1);
            }
        }
    }
    let rule = findings("deny = [{ when = ['/t/{id}', '/t/{id}.{format}'] }]").unwrap_err();
    assert!(rule.contains("delete `/t/{id}.{format}`"), "{rule}");
    assert!(findings(&limit_on("'/t/:id(.:format)'")).unwrap_err().contains("table of routes"));
    assert!(!findings(&limit_on("['/t/*', '/t/{id}.json']")).unwrap_err().contains("table"));
}

/// Regression: `page[size]=100` was rejected as an ambiguous value of `page`.
#[test]
fn a_member_in_brackets_is_another_parameter_than_a_number() {
    let deep = "attribute.n.query = 'page'\nlimit.l = { on.n.min = 501, fixed = '9/day' }";
    let count = |api: &str, query: &str| {
        charges(api, &format!("/?{query}"), None).ok().map(|charges| charges.len())
    };
    for (query, expected) in [
        ("page[size]=600&page[after]=abc", Some(0)),
        ("page%5Bsize%5D=600", Some(0)),
        ("page[cursor][id]=600&page=2", Some(0)),
        ("page[size]=1&page=600", Some(1)),
        // Servers read these as a list, whose only element can pass for the number.
        ("page[]=600", None),
        ("page[0]=600", None),
        ("page=1&page[]=600", None),
        ("page[size=600", None),
    ] {
        assert_eq!(count(deep, query), expected, "{query}");
    }

    // Some backends look up the first member of a map, so a key must not be ignored.
    let keyed = deep.replace("fixed", "per = ['n'], fixed");
    for api in [&keyed, &deep.replace("on.n.min = 501", "on.n = 'a'")] {
        let error = charges(api, "/?page[a]=600", None).unwrap_err();
        assert!(error.contains("no similar name such as `page[]` or `page[0]`"), "{error}");
    }
}

#[test]
fn a_network_among_plain_keys_gets_a_warning_unless_envoy_sends_it_as_text() {
    let plain = |rest: &str| findings(&format!("envoy.keys = 'plain'\n{rest}"));
    for api in [
        "bypass = [{ when = { remote_address = '192.0.2.0/24' } }]",
        "deny = [{ unless = { remote_address = ['192.0.3.1', '192.0.2.0/24'] } }]",
        &limit_on("{ remote_address = '192.0.2.0/24' }"),
    ] {
        assert!(plain(api).unwrap().ends_with("`remote_address = \"192.0.2.*\"`"), "{api}");
    }
    let table = "limit.l.fixed.attr.n = { '192.0.2.0/24' = '1/s', '*' = '2/s' }";
    assert!(plain(table).unwrap_err().contains("`n = \"192.0.2.*\"`"));

    for on in [
        "{ masked_remote_address = '192.0.2.0/24' }",
        "{ descriptor = 'masked_remote_address', entry_1 = '192.0.2.0/24' }",
        "{ remote_address = '192.0.2.*' }",
    ] {
        assert_eq!(plain(&limit_on(on)), Ok(String::new()), "{on}");
    }
}

/// Regression: `"?*"` loaded without a warning, and matched only values that begin with `?`.
#[test]
fn a_table_key_in_another_pattern_syntax_gets_a_warning() {
    let table = |name: &str, key: &str| {
        format!("limit.l.fixed.attr.{name} = {{ '{key}' = '1/s', '*' = '2/s' }}")
    };
    for keys in ["special", "plain"] {
        for key in ["?*", ".+", ".*", "%"] {
            let found = findings(&format!("envoy.keys = '{keys}'\n{}", table("n", key))).unwrap();
            assert!(found.ends_with("`on = { n = false }`"), "{key}: {found}");
            let on = limit_on(&format!("{{ n = '{key}' }}"));
            let found = findings(&format!("envoy.keys = '{keys}'\n{on}")).unwrap();
            assert!(found.contains("`n = \"*\"`"), "{key}: {found}");
        }
    }
    for key in ["?", "??", "??-*", "v?"] {
        assert!(findings(&table("n", key)).unwrap().contains("matched literally"), "{key}");
    }
    assert!(findings(&table("ip", "2001:DB8:*")).unwrap().contains("canonical form"));
    for key in ["+*", "?debug", "a-*"] {
        assert_eq!(findings(&table("n", key)), Ok(String::new()), "{key}");
    }
}

/// Regression: a success that the policy priced at 0 left the lockout in place.
#[test]
fn a_report_that_only_its_status_makes_free_clears_the_counter() {
    let policy = compile_text(&text_of(
        "limit.l = { sliding = '2/day', clear = { status = '2*' }, \
         cost.route = { '/help' = 0, '*'.attr.status = { '2*' = 0, '*' = 1 } } }
[[test]]
api = 'a'
steps = [
  { send = 'POST /login', times = 2, expect = 'allow' },
  { report = 'GET /help status=200' },
  { send = 'POST /login', expect = 'deny l' },
  { report = 'POST /login status=200' },
  { send = 'POST /login', times = 2, expect = 'allow' },
  { report = 'POST /login status=200', cost = 0 },
  { send = 'POST /login', expect = 'allow', remaining = { l = 1 } },
]",
    ));
    let report = policy.run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{}", render_report(&report));
    assert!(policy.warnings().is_empty(), "{:?}", policy.warnings());
}

#[test]
fn a_clear_for_free_requests_gets_a_warning() {
    let success = "{ status = '2*' }";
    for (clear, cost, warns) in [
        (success, "cost = 0", true),
        (success, "cost.attr.status = { '401' = 1, '*' = 0 }", true),
        (success, "charge = 'reported', cost.attr.status = { '401' = 1, '*' = 0 }", false),
        (success, "cost.route = { '/help' = 0 }", false),
        (success, "cost.route = { '/login' = 1, '*' = 0 }", false),
        ("'POST /reset'", "cost.route = { '/reset' = 0 }", true),
        ("{ route = '/a/b', status = '2*' }", "cost.route = { '/a/*' = 0 }", true),
        ("{ route = '/a/b', status = '2*' }", "cost.route = { '/a/*' = 0, '/a/b' = 1 }", false),
        ("{ outcome = 'ok' }", "cost.attr.outcome = { ok = 0, '*' = 1 }", true),
        ("{ outcome = 'ok' }", "cost.attr.outcome = { probe = 0, '*' = 1 }", false),
    ] {
        let api = format!("limit.l = {{ sliding = '2/day', clear = {clear}, {cost} }}");
        assert_eq!(findings(&api).unwrap().contains("never reset the counter"), warns, "{api}");
    }
}

fn assert_steps_pass(api: &str, steps: &str) {
    let text = text_of(&format!("{api}\n[[test]]\napi = 'a'\nsteps = [{steps}]"));
    let report = compile_text(&text).run_tests();
    assert!(report.failed() == 0 && report.passed() > 0, "{api}\n{}", render_report(&report));
}

/// Regression: a check has no status, so it took the cost of `"*"`, and a cost of 0 always passed.
#[test]
fn a_limit_that_charges_reports_by_status_denies_checks_and_is_cleared() {
    for cost in [
        "cost.attr.status = { '401' = 1, '*' = 0 }",
        "cost.attr.status = { '4*' = 1, '*' = 0 }",
        "cost.attr.status = { '2*' = 0, '*' = 1 }",
        "cost.range.status = { '400..499' = 1, '*' = 0 }",
        "cost.route = { '/l'.attr.status = { '401' = 1, '*' = 0 }, '*' = 0 }",
        "cost.attr.status = { '401'.route = { '/l' = 1, '*' = 0 }, '*' = 0 }",
    ] {
        for window in ["calendar = '2/month'", "sliding = '2/day', block = '1day'"] {
            assert_steps_pass(
                &format!(
                    "limit.l = {{ {window}, charge = 'reported', \
                     clear.status = '200', {cost} }}"
                ),
                "{ report = 'GET /l status=401' }, { report = 'GET /l status=204' },
                 { send = 'GET /l', expect = 'allow', remaining = { l = 1 } },
                 { report = 'GET /l status=401' }, { send = 'GET /l', expect = 'deny l' },
                 { report = 'GET /l status=200' },
                 { send = 'GET /l', expect = 'allow', remaining = { l = 2 } }",
            );
        }
    }
}

/// Regression: a limit that only meters rejected the checks of callers that are not yet known.
#[test]
fn only_an_unlimited_limit_with_free_statuses_lets_a_check_omit_its_key() {
    let free = "cost.attr.status = { '2*' = 1, '*' = 0 }";
    let by_account = "calendar.attr.account = { trial = '9/month', '*' = 'unlimited/month' }";
    let by_plan = "calendar.attr.plan = { trial = '9/month', '*' = 'unlimited/month' }";
    for (options, request, status) in [
        (format!("calendar = 'unlimited/month', charge = 'reported', {free}"), "", 200),
        (format!("bucket = 'unlimited', charge = 'debt', {free}"), "", 200),
        (format!("{by_plan}, charge = 'reported', {free}"), "plan=pro", 200),
        (format!("{by_plan}, charge = 'reported', {free}"), "plan=trial", 400),
        (format!("{by_account}, charge = 'reported', {free}"), "", 400),
        (format!("calendar = '9/month', charge = 'reported', {free}"), "", 400),
        (format!("calendar = '9/day, unlimited/month', charge = 'reported', {free}"), "", 400),
        (format!("calendar = 'unlimited/month', charge = 'debt', {free}"), "status=200", 400),
        ("calendar = 'unlimited/month', charge = { status = '2*' }".to_owned(), "", 400),
    ] {
        let expected = if status == 200 { "allow" } else { "deny" };
        assert_steps_pass(
            &format!("limit.l = {{ per = ['account'], {options} }}"),
            &format!("{{ send = 'GET / {request}', expect = '{expected}', status = {status} }}"),
        );
    }
}

#[test]
fn a_check_that_is_free_for_every_status_passes_and_does_not_clear() {
    assert_steps_pass(
        "limit.l = { sliding = '1/day', charge = 'reported', clear.status = '200', \
         cost.attr.status = { '401'.route = { '/help' = 0 }, '*' = 0 } }",
        "{ report = 'GET /l status=401' }, { send = 'GET /help', expect = 'allow' },
         { report = 'GET /help status=200' }, { send = 'GET /l', expect = 'deny l' }",
    );
}

#[test]
fn a_limit_that_charges_debt_by_status_denies_checks() {
    assert_steps_pass(
        "limit.l = { fixed = '1/day', charge = 'debt', cost.attr.status = { '2*' = 1, '*' = 0 } }",
        "{ send = 'GET /', times = 2, expect = 'allow' },
         { send = 'GET / status=200', expect = 'allow' }, { send = 'GET /', expect = 'deny l' }",
    );
}

#[test]
fn the_help_for_a_suffix_in_a_table_key_has_a_condition_that_works() {
    let error = findings("limit.l.fixed.attr.n = { '*.a-b' = '1/s', '*' = '2/s' }").unwrap_err();
    let on = error.split('`').find_map(|code| code.strip_prefix("on = "));
    let fixed = limit_on(on.unwrap_or_else(|| panic!("{error}")));
    for (value, count) in [("x.a-b", 1), ("xa-b", 0), ("x.a-bc", 0)] {
        assert_eq!(charges(&fixed, "/", Some(value)).unwrap().len(), count, "{value}");
    }
}

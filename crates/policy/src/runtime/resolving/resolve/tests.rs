//! Tests how checks resolve to charges.

use tollkeeper_engine::time::UtcTime;

use super::*;
use crate::runtime::attributes::request::ValueProblem;
use proptest::prelude::*;
use tollkeeper_engine::quota::UNITS_MAX;

use crate::maxima::KEY_VALUE_BYTES_MAX;
use crate::path::tests::disguise;
use crate::runtime::limit::overrides::Overrides;
use crate::testing::{BUILT_IN, EXAMPLES, OverrideText, compile, compile_text};

const NOW: Context<'static> = Context::at(UtcTime::from_nanos(0));

type Outcome = Result<(Vec<Charge>, Vec<u16>, bool), ResolveError>;

fn resolve(handle: &Handle, values: &[Option<&[u8]>], costs: &[u64]) -> Outcome {
    let (mut charges, mut limits) = (Vec::new(), Vec::new());
    let request = Request { values, costs };
    let resolved = handle.resolve_matching(
        &request,
        &NOW,
        &mut Scratch::default(),
        &mut charges,
        &mut limits,
    )?;
    assert_eq!(charges[resolved.charges()].len(), charges.len());
    Ok((charges, limits, resolved.unmatched))
}

const POLICY: &str = r#"schema = 1
[api.a]
class.x = ["POST /x", "/w/*"]
class.y = ["/y/:id"]
[api.a.limit]
z = { bucket = "9/s", per = ["user"] }
b = { on = ["x", "GET /b"], fixed = "2/day, 1/min", per = ["user", "ip"] }
c = { on = "y", except = "/y/free", bucket = "9/s", meter = "tokens", cost = 3 }
d = { on = "y", bucket = "9/s", per = ["plan"], missing = "skip" }
o = { on = "/off", bucket = "9/s", per = ["other"], mode = "off" }
"#;

fn names(handle: &Handle, limits: &[u16]) -> Vec<String> {
    let name = |index: &u16| {
        let limit = &handle.limits()[usize::from(*index)];
        format!("{}.{}", limit.name, limit.window)
    };
    limits.iter().map(name).collect()
}

#[test]
fn limits_match_independently_and_are_sorted_by_name() {
    let policy = compile_text(POLICY);
    let api = policy.find_handle("a", None).unwrap();
    let slots: Vec<&str> = api.slots().iter().map(|slot| &*slot.name).collect();
    assert_eq!(slots, ["method", "path", "user", "ip", "plan", "other"]);
    assert_eq!(api.meters().join(" "), "requests tokens");
    let at = |method: &'static str, path: &'static str| {
        let value = |text: &'static str| Some(text.as_bytes());
        let values = [value(method), value(path), value("u"), value("i"), value("p")];
        names(api, &resolve(api, &values, &[]).unwrap().1)
    };
    assert_eq!(at("POST", "/x/"), ["b.minute", "b.day", "z."]);
    assert_eq!(at("HEAD", "/b"), ["b.minute", "b.day", "z."]);
    assert_eq!(at("PUT", "/y/1"), ["c.", "d.", "z."]);
    assert_eq!(at("PUT", "/y/free"), ["d.", "z."]);
    assert_eq!(at("PUT", "/w/1/2"), ["b.minute", "b.day", "z."]);
    assert_eq!(at("GET", "/off"), ["z."]);
}

#[test]
fn a_class_has_its_own_limits_and_those_for_all_requests() {
    let policy = compile_text(POLICY);
    let numbers_for = |class| {
        let handle = policy.find_handle("a", Some(class)).unwrap();
        let slots: Vec<&str> = handle.slots().iter().map(|slot| &*slot.name).collect();
        let values = vec![Some(&b"v"[..]); slots.len()];
        (slots.join(" "), names(handle, &resolve(handle, &values, &[]).unwrap().1).join(" "))
    };
    assert_eq!(numbers_for("x"), ("user ip".into(), "b.minute b.day z.".into()));
    // One limit leaves out some of the class, so that this handle routes.
    let handle = policy.find_handle("a", Some("y")).unwrap();
    let slots: Vec<&str> = handle.slots().iter().map(|slot| &*slot.name).collect();
    assert_eq!(slots, ["method", "path", "user", "plan"]);
    let at = |path: &'static str| {
        let values = [Some(&b"GET"[..]), Some(path.as_bytes()), Some(b"u"), Some(b"p")];
        names(handle, &resolve(handle, &values, &[]).unwrap().1).join(" ")
    };
    assert_eq!(at("/y/1"), "c. d. z.");
    assert_eq!(at("/y/free"), "d. z.");
}

#[test]
fn a_missing_or_wrong_value_is_an_error_unless_the_limit_skips_it() {
    let policy = compile_text(POLICY);
    let api = policy.find_handle("a", None).unwrap();
    let (post, x) = (Some(&b"POST"[..]), Some(&b"/x"[..]));
    let bad = |limit, slot, problem| Err(ResolveError::BadAttribute { limit, slot, problem });
    let problem = resolve(api, &[post, x, Some(b"u")], &[]).map(|_| ());
    assert_eq!(problem, bad(Some(0), 3, ValueProblem::Missing));
    let problem = resolve(api, &[post, x, None, Some(b"i")], &[]).map(|_| ());
    assert_eq!(problem, bad(Some(0), 2, ValueProblem::Missing));
    let error = problem.unwrap_err();
    let described = error.describe(api).to_string();
    assert_eq!(described, "attribute `user` is missing; limit `b` needs it");
    assert_eq!(error.missing_attribute(api), Some("user"));
    let long = [b'u'; KEY_VALUE_BYTES_MAX + 1];
    let problem = resolve(api, &[post, x, Some(&long), Some(b"i")], &[]).map(|_| ());
    let too_long = ValueProblem::TooLong { bytes: 65_537, bytes_max: 65_536 };
    assert_eq!(problem, bad(Some(0), 2, too_long));
    assert_eq!(problem.unwrap_err().missing_attribute(api), None);
    let problem = resolve(api, &[post], &[]).map(|_| ());
    assert_eq!(problem, bad(None, 1, ValueProblem::Missing));
    // One limit opts out of requests that do not name a plan.
    let y = Some(&b"/y/1"[..]);
    let (_, limits, _) = resolve(api, &[post, y, Some(b"u"), Some(b"i")], &[]).unwrap();
    assert_eq!(names(api, &limits), ["c.", "z."]);
}

/// A limit that denies nothing must not deny for lack of an attribute either. An operator may
/// have turned it off for all keys, and a request without the attribute has no key.
#[test]
fn only_an_active_limit_denies_for_a_missing_value() {
    let policy = compile_text(
        "schema = 1\n[api.a.limit]\n\
             on = { bucket = '9/s', per = ['user'] }\n\
             trial = { bucket = '9/s', per = ['user', 'plan'], mode = 'shadow' }\n",
    );
    let api = policy.find_handle("a", None).unwrap();
    let route = [Some(&b"GET"[..]), Some(&b"/"[..])];
    let outcomes = |overridden: &[(&str, Mode)]| {
        let mut overrides = Overrides::default();
        for (limit, mode) in overridden {
            let mode = Some(*mode);
            let text = OverrideText { api: "a", limit, key: None, quota: None, mode, until: None };
            overrides.add(&policy, &text).unwrap();
        }
        let context = Context { overrides: Some(&overrides), ..NOW };
        let values = [&route[..], &route[..1], &[route[0], route[1], route[0]]];
        values.map(|values| {
            let (request, scratch) = (Request { values, costs: &[] }, &mut Scratch::default());
            let (mut charges, mut limits) = (Vec::new(), Vec::new());
            let found =
                api.resolve_matching(&request, &context, scratch, &mut charges, &mut limits);
            let found = match found {
                Ok(resolved) => Ok(resolved.unusable_attribute),
                Err(ResolveError::BadAttribute { limit, .. }) => Err(limit),
                Err(error) => panic!("{error:?}"),
            };
            (found, charges.len())
        })
    };
    // Without a user, without a path, and without a plan.
    let unusable = |limit, slot| Ok(Some(UnusableAttribute { limit, slot }));
    assert_eq!(outcomes(&[]), [(Err(Some(0)), 0), (Err(None), 0), (unusable(1, 3), 1)]);
    let off = outcomes(&[("on", Mode::Off)]);
    assert_eq!(off, [(unusable(1, 2), 0), (unusable(1, 2), 0), (unusable(1, 3), 0)]);
    let shadow = outcomes(&[("on", Mode::Shadow)]);
    assert_eq!(shadow, [(unusable(0, 2), 0), (unusable(0, 2), 0), (unusable(1, 3), 1)]);
    let enforced = outcomes(&[("trial", Mode::Enforce)]);
    assert_eq!(enforced, [(Err(Some(0)), 0), (Err(None), 0), (Err(Some(1)), 0)]);
}

#[test]
fn costs_are_per_meter_and_multiply() {
    let policy = compile_text(POLICY);
    let handle = policy.find_handle("a", Some("y")).unwrap();
    let costs_of = |costs: &[u64]| {
        let values = [Some(&b"GET"[..]), Some(b"/y/1"), Some(b"u"), Some(b"p")];
        let outcome = resolve(handle, &values, costs);
        outcome.map(|(charges, ..)| charges.iter().map(|c| c.cost).collect::<Vec<_>>())
    };
    assert_eq!(costs_of(&[]).unwrap(), [0, 1, 1]);
    assert_eq!(costs_of(&[2, 5]).unwrap(), [15, 2, 2]);
    assert_eq!(
        costs_of(&[1, UNITS_MAX]),
        Err(ResolveError::CostTooLarge { limit: 0, found: UNITS_MAX })
    );
    assert!(costs_of(&[1, u64::MAX]).is_err());
}

#[test]
fn an_error_leaves_the_buffers_unchanged() {
    let policy = compile_text(POLICY);
    let handle = policy.find_handle("a", Some("x")).unwrap();
    let (mut charges, mut limits, mut scratch) = (Vec::new(), Vec::new(), Scratch::default());
    let mut add = |values: &[Option<&[u8]>]| {
        let request = Request { values, costs: &[] };
        let result =
            handle.resolve_matching(&request, &NOW, &mut scratch, &mut charges, &mut limits);
        (result.map(|resolved| (resolved.charges(), resolved.limits())), charges.len())
    };
    assert_eq!(add(&[Some(b"u"), Some(b"i")]), (Ok((0..3, 0..3)), 3));
    let (result, count) = add(&[Some(b"u")]);
    assert!(result.is_err());
    assert_eq!(count, 3);
    assert_eq!(add(&[Some(b"w"), Some(b"i")]), (Ok((3..6, 3..6)), 6));
}

#[test]
fn requests_are_unmatched_only_if_no_limit_is_for_them() {
    let policy = compile_text(BUILT_IN.text);
    let api = policy.find_handle("media", None).unwrap();
    let unmatched = |method: &'static [u8], path: &'static [u8]| {
        let (charges, _, unmatched) =
            resolve(api, &[Some(method), Some(path), Some(b"t")], &[]).unwrap();
        (charges.len(), unmatched)
    };
    assert_eq!(unmatched(b"DELETE", b"/v1/images"), (0, true));
    assert_eq!(unmatched(b"POST", b"/v1/files"), (0, false));
    assert_eq!(unmatched(b"GET", b"/v1/files"), (1, false));
}

proptest! {
    /// A path with a different spelling or letter case is charged like any other request.
    #[test]
    fn a_disguised_path_is_charged_like_the_plain_one(
        (method, path) in prop::sample::select(vec![
            ("POST", "/x"), ("PUT", "/w/a/b"), ("GET", "/y/7"), ("GET", "/y/free"),
            ("GET", "/b"), ("GET", "/off"), ("GET", "/"), ("GET", "/keys/a%2Fb:c/%C3%A9"),
        ]),
        choices in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let keys = "k = { on = \"/keys/*\", bucket = \"9/s\", per = [\"path\", \"method\"] }\n";
        let policy = compile_text(&format!("{POLICY}{keys}"));
        let api = policy.find_handle("a", None).unwrap();
        let charged = |method: &str, path: &str| {
            let request = [method, path, "u", "i", "p"].map(|value| Some(value.as_bytes()));
            format!("{:?}", resolve(api, &request, &[]).unwrap())
        };
        let plain = charged(method, path);
        let disguised = disguise(path, &choices);
        prop_assert_eq!(charged(method, &disguised), &*plain, "{}", disguised);
        if !path.starts_with("/keys") {
            let shouted = path.to_uppercase();
            prop_assert_eq!(charged(&method.to_lowercase(), &shouted), plain, "{}", shouted);
        }
    }

    #[test]
    fn no_request_panics(
        values in prop::collection::vec(
            prop::option::of(prop::collection::vec(any::<u8>(), 0..40)), 0..8),
        path in "/(x|y|b)?(/[a-z%.]{0,3}){0,3}",
        costs in prop::collection::vec(any::<u64>(), 0..4),
    ) {
        let policy = compile_text(POLICY);
        let mut values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
        if let [_, slot, ..] = values.as_mut_slice() {
            *slot = Some(path.as_bytes());
        }
        for handle in policy.handles() {
            match resolve(handle, &values, &costs) {
                Ok((charges, limits, _)) => prop_assert_eq!(charges.len(), limits.len()),
                Err(error) => { error.describe(handle).to_string(); }
            }
        }
    }
}

/// For any request, an example's class charges what the API's own handle would, and neither panics.
#[test]
fn a_class_charges_what_its_api_does() {
    const WITHIN: [(&str, &str, &str, &str); 12] = [
        ("media", "images_post", "POST", "/v1/images/7/cancel"),
        ("media", "read", "HEAD", "/v1/usage"),
        ("media", "files_post", "POST", "/v1/files"),
        ("chat", "jobs", "GET", "/mave/chat"),
        ("generate", "heavy", "POST", "/aud2video"),
        ("generate", "text", "POST", "/prompt/a/b"),
        ("vault", "upload", "POST", "/upload/stream"),
        ("vault", "batch", "POST", "/upload/stream-batch"),
        ("studio", "auth", "POST", "/auth/login"),
        ("llm", "models", "POST", "/v1/responses"),
        ("github", "search", "GET", "/search/code"),
        ("github", "content", "POST", "/repos/o/r/pulls"),
    ];
    const VALUES: [&str; 14] = [
        "",
        "free",
        "pro",
        "basic",
        "premium",
        "vip",
        "enterprise",
        "session",
        "api_key",
        "192.0.2.1",
        "2001:db8::1",
        "token",
        "image",
        "x",
    ];
    let policy = compile(&EXAMPLES);
    let value = prop::option::of(prop::sample::select(&VALUES[..]));
    proptest!(|(values in prop::collection::vec(value, 24))| {
    for (api, class, method, path) in WITHIN {
        let of = |handle: &Handle| {
            let value = |slot: &crate::runtime::handle::slots::AttributeSlot| match &*slot.name {
                "method" => Some(method.as_bytes()),
                "path" => Some(path.as_bytes()),
                name => {
                    let index = name.bytes().map(usize::from).sum::<usize>() % 24;
                    values[index].map(str::as_bytes)
                }
            };
            let values: Vec<Option<&[u8]>> = handle.slots().iter().map(value).collect();
            let (charges, limits, _) = resolve(handle, &values, &[]).ok()?;
            let names = limits.iter().map(|limit| &handle.limits()[usize::from(*limit)]);
            let charges = names.zip(&charges).map(|(limit, charge)| {
                (limit.id, charge.key, charge.quota, charge.cost, charge.effect)
            });
            Some(charges.collect::<Vec<_>>())
        };
        let by_class = of(policy.find_handle(api, Some(class)).unwrap());
        prop_assert_eq!(by_class, of(policy.find_handle(api, None).unwrap()), "{}", class);
    }
    });
}

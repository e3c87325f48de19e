//! Fuzz targets for policy files and for the small languages inside them.

use core::cell::OnceCell;

use tollkeeper_engine::batch::{Command, CommandDetails, Operands, Outcome};
use tollkeeper_engine::charge::Charge;
use tollkeeper_engine::decision::Decision;
use tollkeeper_engine::fuzzing::Choices;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::quota::{Align, Kind};
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Nanos, Now, Timestamp, UtcTime};

use super::datetime::{Anchor, Zone, boundaries, parse_rfc3339, write_rfc3339};
use super::path::normalize;
use super::runtime::address;
use super::runtime::scratch::RouteBuffers;
use super::text::amount::{Measure, parse_amount_in, parse_duration};
use super::text::code::ErrorCode;
use super::text::quota::{QuotaContext, QuotaText, format_quota};
use super::text::route::Route;
use super::{
    Account, Applicability, Context, Handle, Identities, Identity, Mode, OverrideText, Overrides,
    Policy, RenderedReply, Request, Scratch, Source, Test, diff, parse_time, render_report,
};

const SEED: Seed = Seed::new([7; 16]);

const SECOND: u64 = 1_000_000_000;

/// Attribute values that are likely to match a policy or to hit an edge case.
const VALUES: [&[u8]; 20] = [
    b"GET",
    b"POST",
    b"/v1/images",
    b"/",
    b"/v1/things/7",
    b"t1",
    b"",
    b"free",
    b"pro",
    b"10.1.2.3",
    b"2001:db8::1",
    b"Europe/Berlin",
    b"UTC",
    b"\xff\x00",
    b"//a/../b/./%2e%2E/%41?x",
    b"HEAD",
    b"/a/b/c",
    b"0",
    b"18446744073709551615",
    b"DELETE",
];

fn compile(text: &str) -> Result<Policy, String> {
    Policy::compile(&[Source { name: "f", text }], &SEED).map_err(|errors| errors.to_string())
}

fn now_at(nanos: u64) -> Now {
    let utc = UtcTime::from_nanos(1_714_752_900 * SECOND + nanos);
    Now::new(Timestamp::from_nanos(nanos), utc)
}

/// Compiles the input up to the first zero byte as a policy, and exercises it with requests derived
/// from the rest.
pub fn policy(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let Ok(text) = core::str::from_utf8(parts.next().unwrap_or_default()) else { return };
    let Ok(policy) = compile(text) else { return };
    World::new(&policy, text, parts.next().unwrap_or_default()).run();

    let requests: u64 = policy.tests().iter().map(Test::requests).sum();
    if requests < 2000 && policy.tests().len() < 8 {
        render_report(&policy.run_tests());
    }
}

/// Compiles `text` and checks the invariants of the resulting policy. Returns the compiler's errors
/// if `text` is invalid.
pub fn compile_and_check(text: &str) -> Result<(), String> {
    World::new(&compile(text)?, text, &[]).run();
    Ok(())
}

/// A policy under test, with the counters and operator records that its requests use.
struct World<'a> {
    policy: &'a Policy,
    text: &'a str,
    choices: Choices<'a>,
    state: State,
    scratch: Scratch,
    identities: Identities,
    overrides: Overrides,
    nanos: u64,
}

/// A limit's name, and its charge as text.
type NamedCharge = (String, String);

fn named_charge(handle: &Handle, limit: u16, charge: &Charge) -> NamedCharge {
    (handle.limits()[usize::from(limit)].qualified_name(), format!("{charge:?}"))
}

/// Returns the rule that decides the request, if any, and its charges. Returns `None` if resolving
/// fails.
fn resolve(
    handle: &Handle,
    request: &Request<'_>,
    context: &Context<'_>,
    scratch: &mut Scratch,
) -> Option<(Option<u16>, Vec<NamedCharge>)> {
    let (mut charges, mut limits) = (Vec::new(), Vec::new());
    let resolved =
        handle.resolve_matching(request, context, scratch, &mut charges, &mut limits).ok()?;
    let all =
        charges.iter().zip(&limits).map(|(charge, limit)| named_charge(handle, *limit, charge));
    Some((resolved.rule, all.collect()))
}

/// Returns `None` if the engine rejects the command.
fn decide_charges(
    state: &State,
    charges: &[Charge],
    now: Now,
    details: &mut CommandDetails,
) -> Option<Decision> {
    let command = Command::Check { charges: charges.len() as u16, id: None };
    let operands = Operands { charges, ..Operands::default() };
    match state.apply_at(command, operands, now, details) {
        Outcome::Decided(decision) => Some(decision),
        _ => None,
    }
}

/// A JSON body must be valid, unless the compiler has warned that it may not be.
fn assert_valid_reply(policy: &Policy, handle: &Handle, rendered: &RenderedReply) {
    let has_warning = policy.warnings().iter().any(|warning| warning.code == ErrorCode::Json);
    let is_json = handle.reply.body_type == crate::text::keywords::BodyType::Json;
    if let Some(body) = rendered.body().filter(|_| is_json && !has_warning) {
        let read: Result<serde_json::Value, _> = serde_json::from_str(body);
        // A number such as 2e26040 is valid JSON, although it overflows a float.
        let is_huge = |error: serde_json::Error| error.to_string().contains("out of range");
        assert!(read.err().is_none_or(is_huge), "a body that is not JSON: {body}");
    }

    for value in rendered.headers().map(|(_, value)| value).chain(rendered.content_type()) {
        let is_plain = !value.bytes().any(|byte| byte.is_ascii_control());
        assert!(is_plain, "a header with control characters: {value:?}");
    }
}

impl<'a> World<'a> {
    fn new(policy: &'a Policy, text: &'a str, choices: &'a [u8]) -> Self {
        Self {
            policy,
            text,
            choices: Choices(choices),
            state: State::new(64, &SEED),
            scratch: Scratch::default(),
            identities: Identities::default(),
            overrides: Overrides::default(),
            nanos: SECOND,
        }
    }

    fn run(mut self) {
        let (policy, text) = (self.policy, self.text);
        policy.summary();
        policy.show();
        policy.example_requests();
        let changes = diff(policy, policy);
        assert!(changes.is_empty(), "a policy differs from itself: {changes:?}");
        for (_, limit) in policy.api_limits() {
            assert_eq!(limit.share.is_some(), limit.no_share_reason().is_none(), "{limit:?}");
        }

        let handles = policy.handles();
        for round in 0..12 {
            if handles.is_empty() || (self.choices.is_empty() && round > 3) {
                return;
            }
            let handle = &handles[usize::from(self.choices.u8()) % handles.len()];
            let values = self.values(handle);
            let costs = match self.choices.u8() {
                0..200 => 0,
                many => handle.meters().len().min(usize::from(many & 7)),
            };
            let costs: Vec<u64> = (0..costs).map(|_| self.choices.number(1 << 54)).collect();
            let request = Request { values: &values, costs: &costs };
            // Extract the declared attributes, as the service does for each request.
            handle.slots.with_attributes(&request, |request| {
                self.check_request(handle, request);
                self.check_class_equivalence(handle, request, text);
            });
            self.apply_random_change(handle);
        }
    }

    /// Chooses a value for each slot. Some values are slices of the policy's text or of the
    /// fuzzer's input, so that they can match ranges, regular expressions and parameters.
    fn values(&mut self, handle: &Handle) -> Vec<Option<&'a [u8]>> {
        let (text, choices) = (self.text.as_bytes(), &mut self.choices);
        let value = |name: &str| match (name, choices.u8()) {
            ("method", choice @ 0..128) => Some(VALUES[usize::from(choice & 1)]),
            ("path", choice @ 0..128) => Some(VALUES[2 + usize::from(choice & 1) * 2]),
            (_, 250..) => None,
            (_, 200..) => {
                let from = usize::from(choices.u16()) % text.len().max(1);
                let bytes = usize::from(choices.u8() & 31);
                Some(&text[from..text.len().min(from + bytes)])
            }
            (_, choice @ 160..) => choices.0.split_off(..usize::from(choice - 160)),
            (_, choice) => Some(VALUES[usize::from(choice) % VALUES.len()]),
        };
        handle.slots().iter().map(|slot| &*slot.name).map(value).collect()
    }

    /// Decides `request`, and checks that the reply is well-formed and that `explain` agrees with
    /// `resolve`.
    fn check_request(&mut self, handle: &Handle, request: &Request<'_>) {
        let now = now_at(self.nanos);
        let context = Context {
            now: now.utc,
            calendar: now.utc,
            identities: Some(&self.identities).filter(|known| known.count() > 0),
            overrides: Some(&self.overrides).filter(|known| !known.is_empty()),
        };

        let (scratch, mut rendered) = (&mut self.scratch, RenderedReply::default());
        let mut charges = Vec::new();
        let mut limits = Vec::new();
        let mut details = CommandDetails::default();
        handle.configure_payment_totals(&self.state, now.utc);
        match handle.resolve_matching(request, &context, scratch, &mut charges, &mut limits) {
            Ok(resolved) => {
                let ruled = handle.rules.decision(&resolved, now);
                let decision =
                    ruled.or_else(|| decide_charges(&self.state, &charges, now, &mut details));
                if let Some(decision) = decision {
                    handle.render(
                        &resolved,
                        &limits,
                        crate::Requester { request, identities: &self.identities },
                        &decision,
                        &details.readings,
                        &mut rendered,
                    );
                }
            }
            Err(error) => {
                let _ = error.describe(handle).to_string();
                handle.render_bad_request(request, &self.identities, &mut rendered);
            }
        }
        assert_valid_reply(self.policy, handle, &rendered);

        if let Ok(explained) = handle.explain(request, &context, scratch)
            && let Some((None, mut resolved_charges)) = resolve(handle, request, &context, scratch)
        {
            let explained_charges =
                explained.limits.iter().filter_map(|limit| match &limit.applicability {
                    Applicability::Charged(charge) => {
                        Some(named_charge(handle, limit.limit, charge))
                    }
                    _ => None,
                });
            let explained_charges: Vec<NamedCharge> = explained_charges.collect();
            if handle.limits.has_chains() {
                // `resolve` appends fallback limits last, whereas `explain` uses the handle's
                // order. Sorting loses nothing, because each charge includes its position in the
                // chain.
                resolved_charges.sort_by_key(|(name, _)| {
                    handle.limits().iter().position(|limit| limit.qualified_name() == *name)
                });
            }
            assert_eq!(
                explained_charges, resolved_charges,
                "explained otherwise than resolved: {}",
                self.text
            );
        }

        if handle.class().is_none() {
            let _ = handle.usage(request, &context, scratch);
            let picked = [0, u16::from(self.choices.u8())];
            let (charges, limits) = (&mut Vec::new(), &mut Vec::new());
            let _ = handle.resolve_named(&picked, request, &context, scratch, charges, limits);
        }
    }

    /// Checks that the handle of each matching class resolves `request` to the same charges as the
    /// API's handle.
    fn check_class_equivalence(&mut self, api: &Handle, request: &Request<'_>, text: &str) {
        if api.class().is_some() || !request.costs.is_empty() {
            return;
        }
        let context = Context {
            now: now_at(self.nanos).utc,
            calendar: now_at(self.nanos).utc,
            identities: Some(&self.identities).filter(|known| known.count() > 0),
            overrides: Some(&self.overrides).filter(|known| !known.is_empty()),
        };

        let (mut route, scratch) = (RouteBuffers::default(), &mut self.scratch);
        if api.facts(request, &context, &mut route).is_err() {
            return;
        }

        let whole = resolve(api, request, &context, scratch);
        for (number, class) in self.policy.classes(api.api()).enumerate() {
            if route.matched.get(number / 64).is_none_or(|word| word >> (number % 64) & 1 == 0) {
                continue;
            }
            let handle =
                self.policy.find_handle(api.api(), Some(class)).expect("a class has a handle");
            let value = |name: &str| api.slot(name).and_then(|slot| request.values[slot]);
            let values: Vec<_> = handle.slots().iter().map(|slot| value(&slot.name)).collect();
            let part = resolve(handle, &Request { values: &values, costs: &[] }, &context, scratch);
            assert_eq!(whole, part, "class `{class}` asks otherwise: {text}\n{values:?}");
        }
    }

    /// Records identities, adds an override or advances the clock.
    fn apply_random_change(&mut self, handle: &Handle) {
        const QUOTAS: [&str; 6] =
            ["600/min burst 1200", "5/day", "unlimited", "block", "3/min, 9/day", "1/month"];

        let choices = &mut self.choices;
        match choices.u8() % 6 {
            0 => {
                for name in handle.identities() {
                    let tier = handle.tiers().next().map(Into::into);
                    let account = Account { account: "a1".into(), tier };
                    let value = self.policy.identity_hash(handle.api(), name, b"t1");
                    let (api, attribute) = (handle.api().into(), name.into());
                    self.identities.put(&Identity { api, attribute, value, account });
                }
                for name in handle.account_attributes() {
                    let value = choices.number(u64::MAX).to_string();
                    if handle.check_value(name, &value).is_ok() {
                        let record = self.policy.attribute_record(handle.api(), "a1", name, &value);
                        self.identities.put(&record);
                    }
                }
            }
            1 | 2 => {
                let first = handle.limits().first().filter(|_| choices.u8() & 1 == 0);
                let limit = first.map_or("*".to_owned(), |limit| limit.qualified_name());
                let per = handle.limits().first().map_or(&[][..], |limit| &limit.keys.names);
                let key: Vec<(&str, &[u8])> =
                    per.iter().map(|name| (&**name, &b"t1"[..])).collect();
                let text = OverrideText {
                    api: handle.api(),
                    limit: &limit,
                    key: (choices.u8() & 1 == 0).then_some(&key),
                    quota: first.map(|_| QUOTAS[usize::from(choices.u8()) % QUOTAS.len()]),
                    mode: (choices.u8() & 1 == 0).then_some(Mode::Off),
                    until: None,
                };
                let _ = self.overrides.add(self.policy, &text);
            }
            3 => self.nanos += choices.number(400 * 86_400 * SECOND),
            _ => self.nanos += 1_000_000,
        }
    }
}

/// Fuzzes one of the small parsers, selected by the first byte.
pub fn texts(input: &[u8]) {
    let Some((kind, rest)) = input.split_first() else { return };
    let text = core::str::from_utf8(rest).ok();
    match (kind & 7, text) {
        (0 | 1, Some(text)) => check_quota(text),
        (2, Some(text)) => check_times(text),
        (3, _) => check_calendar(rest),
        (4, _) => check_route(rest),
        (5, Some(text)) => check_template(text),
        (6 | 7, _) => {
            let _ = address::parse(rest);
            if let Some(net) = text.and_then(address::IpNetwork::parse) {
                net.matches(b"1.2.3.4");
                net.matches(b"::1");
            }
        }
        _ => {}
    }
}

/// Checks that quotas round-trip through formatting, and that errors point into `text`.
fn check_quota(text: &str) {
    let kinds = [
        Kind::Bucket,
        Kind::Sliding,
        Kind::Fixed,
        Kind::Calendar,
        Kind::Concurrent,
        Kind::Level,
        Kind::Cap,
    ];
    let measures = [Measure::Count, Measure::Bytes, Measure::Seconds, Measure::Millis];
    let has_location = |at| assert!(text.get(at).is_some(), "an error outside {text:?}");

    for (measure, kind) in measures.into_iter().flat_map(|m| kinds.map(|kind| (m, kind))) {
        for align in [Align::Clock, Align::First] {
            let (lease, block) = (Nanos::from_secs(60), Nanos::ZERO);
            let context = QuotaContext { kind, measure, align, lease, block };
            let windows = match context.read(text) {
                Ok(QuotaText::Windows(windows)) => windows,
                Ok(QuotaText::Unlimited | QuotaText::Blocked | QuotaText::Zero) => continue,
                Err(error) => {
                    has_location(error.at);
                    continue;
                }
            };

            for window in windows {
                let again = format_quota(&window.quota, measure);
                match context.read(&again) {
                    Ok(QuotaText::Windows(read)) => {
                        assert_eq!(read[0].quota, window.quota, "{text:?} is written {again:?}");
                    }
                    Ok(QuotaText::Unlimited | QuotaText::Blocked | QuotaText::Zero) => {}
                    Err(error) => panic!("{text:?} is written {again:?}: {error:?}"),
                }
            }
        }
        if let Err(error) = parse_amount_in(text, measure) {
            has_location(error.at);
        }
    }

    if let Err(error) = parse_duration(text) {
        has_location(error.at);
    }
}

fn check_times(text: &str) {
    if let Some(at) = parse_rfc3339(text) {
        let (secs, mut out) = (at.as_nanos() / SECOND, String::new());
        write_rfc3339(secs, &mut out).expect("a text takes all");
        assert_eq!(parse_rfc3339(&out).map(|again| again.as_nanos() / SECOND), Some(secs), "{out}");
    }
    let _ = parse_time(text);
    Zone::from_name(text);
    for period in Period::ALL {
        let _ = Anchor::parse(period, text);
    }
}

/// Checks that calendar windows contain their time, and neither overlap nor leave gaps.
fn check_calendar(input: &[u8]) {
    thread_local!(static ZONES: OnceCell<Vec<String>> = const { OnceCell::new() });
    let mut choices = Choices(input);
    let (period, number) = (choices.u8(), choices.u8());
    let (period, anchor) = match period % 6 {
        0 => (Period::Day, Anchor::Hour(number % 24)),
        1 => (Period::Week, Anchor::Weekday(number % 7 + 1)),
        2 => (Period::Month, Anchor::Day(number % 31 + 1)),
        3 => (Period::Day, Anchor::Minute(number % 24, period / 6 + number / 24)),
        4 => (Period::Quarter, Anchor::Date(period / 6 % 12 + 1, number % 31 + 1)),
        _ => (Period::Year, Anchor::Date(period / 6 % 12 + 1, number % 31 + 1)),
    };
    let secs = u32::from(choices.u16()) | u32::from(choices.u16()) << 16;

    let named = core::str::from_utf8(choices.0).ok().and_then(Zone::from_name);
    let zone = named.or_else(|| {
        let place = usize::from(choices.u16());
        ZONES.with(|zones| {
            let zones = zones.get_or_init(Zone::names);
            Zone::from_name(&zones[place % zones.len()])
        })
    });
    let Some(zone) = zone else { return };

    let window = |secs: u32| {
        boundaries(&zone, period, anchor, UtcTime::from_nanos(u64::from(secs) * SECOND))
    };
    match window(secs) {
        Some(at) => {
            assert!(at.opens_at <= secs && secs < at.ends_at, "{at:?} does not hold {secs}");
            assert!(at.ends_at < at.next_ends_at, "{at:?}");
            if let Some(next) = window(at.ends_at) {
                assert_eq!((next.opens_at, next.ends_at), (at.ends_at, at.next_ends_at), "{secs}");
            }
        }
        None => assert!(secs > 4_000_000_000, "no window at {secs}"),
    }
}

/// Checks that path normalization is idempotent, and that routes round-trip through their text.
fn check_route(input: &[u8]) {
    let (mut scratch, mut again) = (Vec::new(), Vec::new());
    let normal = normalize(input, &mut scratch);
    assert_eq!(normalize(normal, &mut again), normal, "a normal path is changed");
    let pattern = core::str::from_utf8(&input[..input.len() / 2]);
    if let Some(route) = pattern.ok().and_then(|pattern| Route::parse(pattern).ok()) {
        let text = route.text();
        let read = Route::parse(text).expect("a route reads as it is written");
        assert_eq!(read.text(), text);
        assert!(route.covers(&route), "{text} does not cover itself");
    }
}

/// Uses `text` as a header template and as the body of a denial.
fn check_template(text: &str) {
    let quote = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        c if c.is_control() => format!("\\u{:04X}", u32::from(c)),
        c => c.to_string(),
    };
    let quoted: String = text.chars().map(quote).collect();
    for place in ["[api.a.headers]\nX-A", "[api.a.denied]\nbody"] {
        let text = format!(
            "schema = 1\n[api.a]\n[api.a.limit]\nx = {{ per = [\"team\"], bucket = \"1/min\" }}\n\
             y = {{ per = [\"user\"], fixed = \"2/day\" }}\n{place} = \"{quoted}\"\n"
        );
        if let Ok(policy) = compile(&text) {
            World::new(&policy, &text, &[]).run();
        }
    }
}

#[cfg(test)]
mod corpus {
    use tollkeeper_engine::fuzzing::{corpus, replay};

    use crate::maxima::LANGUAGE_MAX;

    #[test]
    fn carried() {
        replay("carried", crate::fuzz_carried);
    }

    #[test]
    fn policy() {
        replay("policy", super::policy);
    }

    /// Each `seed-language-*` input uses one feature of the language, and has a test which shows
    /// that requests reach the feature.
    #[test]
    fn the_language_seeds_compile_and_pass_their_tests() {
        let mut has_newest = false;
        for (path, input) in corpus("policy") {
            if !path.contains("/seed-language-") {
                continue;
            }
            let text = input.split(|byte| *byte == 0).next().unwrap();
            let policy = super::compile(str::from_utf8(text).unwrap())
                .unwrap_or_else(|errors| panic!("{path}: {errors}"));
            let report = policy.run_tests();
            let is_passed = report.passed() > 0 && report.failed() == 0;
            assert!(is_passed, "{path}: {}", crate::render_report(&report));
            has_newest |= path.contains(&format!("/seed-language-{LANGUAGE_MAX}-"));
        }
        assert!(has_newest, "fuzz/corpus/policy needs seeds for the newest language");
    }

    #[test]
    fn texts() {
        replay("texts", super::texts);
    }
}

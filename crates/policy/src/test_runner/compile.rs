//! Compiles a policy's tests against the compiled policy.
//!
//! Names of limits, attributes, meters and headers are resolved here, so that a typo is a load
//! error rather than a test that checks nothing.

use tollkeeper_engine::charge::Amend;
use tollkeeper_engine::quota::UNITS_MAX;

use crate::compiled::{Policy, Source};
use crate::compiled_test::{
    AdjustStep, Expected, GrantStep, ReservationStep, StepAction, Test, TestStep,
};
use crate::runtime::handle::Handle;
use crate::runtime::identities::{ACCOUNT, Account, Identities, Identity};
use crate::runtime::limit::strip_window;
use crate::runtime::request::Request;
use crate::runtime::slots::SlotUse;
use crate::text::amount::{Measure, parse_amount_in};
use crate::text::code::ErrorCode;
use crate::text::document::{ActionText, IdentityText, REQUESTS, StepText, TestText};
use crate::text::error::{Errors, did_you_mean, suggest_or_list};
use crate::text::tree::{Text, TomlNode, TomlValue};

use super::words::QuoteMode;

/// A map from byte offsets in one source file to line numbers, which count from 1. It avoids
/// rescanning the source for each of what may be thousands of steps.
pub(crate) struct LineIndex<'a> {
    name: &'a str,
    /// The offset of each newline.
    ends: Vec<u32>,
}

impl<'a> LineIndex<'a> {
    pub(crate) fn from_source(source: &Source<'a>) -> Self {
        let ends = source.text.match_indices('\n').map(|(at, _)| at as u32);
        Self { name: source.name, ends: ends.collect() }
    }

    fn line(&self, at: u32) -> usize {
        self.ends.partition_point(|end| *end < at) + 1
    }
}

/// Compiles one test, and adds any problems to `errors`. The result may be incomplete if there are
/// problems.
pub(crate) fn compile(
    text: &TestText,
    policy: &Policy,
    sources: &[LineIndex<'_>],
    errors: &mut Errors,
) -> Option<Test> {
    let Some(handle) = policy.find_handle(&text.api.value, None) else {
        let help = suggest_or_list(&text.api.value, "APIs are", policy.apis());
        let message = format!("unknown API `{}`", text.api.value);
        errors.push_with_help(ErrorCode::UnknownApi, text.api.span, message, help);
        return None;
    };
    let source = sources.get(text.span.source as usize)?;

    let mut identities = Identities::default();
    for identity in &text.identities {
        record_identity(identity, handle, policy, &mut identities, errors);
    }

    let requests = text.steps.iter().filter_map(|step| match &step.action {
        ActionText::Send { send, .. }
        | ActionText::Adjust { send, .. }
        | ActionText::Grant { send, .. }
        | ActionText::Report { report: send, .. } => Some(send.value.as_str()),
        ActionText::FollowUp { .. } | ActionText::Release(_) => None,
    });
    let quote_mode = QuoteMode::detect(requests, handle);

    let mut permits: Vec<&str> = Vec::new();
    let mut steps = Vec::new();
    for step in &text.steps {
        if errors.is_full() {
            break;
        }
        match &step.action {
            ActionText::Send { permit: Some(permit), .. } => permits.push(&permit.value),
            ActionText::Release(permit) if !permits.contains(&permit.value.as_str()) => {
                let message = format!("no earlier step acquires a permit named `{}`", permit.value);
                let help = "name the permit in the step that acquires it: `permit = \"a\"`";
                errors.push_with_help(ErrorCode::UnknownPermit, permit.span, message, help);
            }
            _ => {}
        }
        steps.extend(compile_step(step, handle, quote_mode, source.line(step.span.start), errors));
    }

    Some(Test {
        name: text.name.clone(),
        source: source.name.to_owned(),
        line: source.line(text.span.start),
        api: text.api.value.clone(),
        start: text.start,
        identities,
        steps,
    })
}

/// Records a test's identity, along with the tier and attributes of its account.
fn record_identity(
    IdentityText { values, account, tier }: &IdentityText,
    handle: &Handle,
    policy: &Policy,
    identities: &mut Identities,
    errors: &mut Errors,
) {
    let api = handle.api();
    let mut has_identity = false;
    for (attribute, value) in values {
        let name = attribute.value.as_str();
        if handle.account_attributes().any(|known| known == name) {
            if let Err(error) = handle.check_value(name, value) {
                errors.push(ErrorCode::Identity, attribute.span, error.to_string());
            }
            identities.put(&policy.attribute_record(api, account, name, value));
            continue;
        }

        if has_identity {
            errors.push(ErrorCode::Identity, attribute.span, "an identity has only one attribute");
        } else if !handle.identities().any(|known| known == name) {
            let message = format!("`{name}` does not identify an account");
            let help = match handle.identities().collect::<Vec<_>>().as_slice() {
                [] => "declare the API's identifying attributes: `subject.account = [\"api_key\", \
                       …]`"
                .to_owned(),
                names => format!("identities are {}", names.join(", ")),
            };
            errors.push_with_help(ErrorCode::UnknownAttribute, attribute.span, message, help);
        }
        has_identity = true;

        let account =
            Account { account: policy.normalize_text(api, ACCOUNT, account).into(), tier: None };
        let value = policy.identity_hash(api, name, value.as_bytes());
        identities.put(&Identity { api: api.into(), attribute: name.into(), value, account });
    }
    if let Some(tier) = tier {
        identities.put(&policy.account_record(api, account, tier));
    }
}

fn compile_step(
    text: &StepText,
    handle: &Handle,
    quote_mode: QuoteMode,
    line: usize,
    errors: &mut Errors,
) -> Option<TestStep> {
    let before = errors.len();
    let written = match &text.action {
        ActionText::Send { costs, .. }
        | ActionText::Report { costs, .. }
        | ActionText::FollowUp { costs, .. } => &costs[..],
        _ => &[],
    };
    let named = by_meter(written, text, handle, errors);
    let costs = named.iter().zip(handle.meters.default_costs());
    let costs = costs.map(|(cost, default)| cost.unwrap_or(default)).collect();

    let reservation = text.reservation.as_ref().map(|written| ReservationStep {
        verb: written.op,
        name: written.name.value.clone(),
        costs: named,
        at_least: by_meter(&written.at_least, text, handle, errors),
        granted: by_meter(&written.granted, text, handle, errors),
    });
    let CompiledAction { action, description, values } =
        compile_action(text, handle, quote_mode, errors)?;

    let expect = text.expect.as_ref().and_then(|expect| compile_expect(expect, handle, errors));
    let headers = expected_headers(text, handle, errors);
    let mut remaining = Vec::new();
    for (limit, amount) in &text.remaining {
        let named = resolve_limit(limit, handle, errors);
        remaining.extend(named.zip(read_unsigned(amount, measure_of(limit, handle), errors)));
    }

    let values = values?;
    let values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
    let values =
        handle.slots.with_attributes(&Request { values: &values, costs: &[] }, |request| {
            request.values.iter().map(|value| value.map(<[u8]>::to_vec)).collect()
        });
    (errors.len() == before).then(|| TestStep {
        line,
        at: text.at,
        action,
        reservation,
        description,
        values,
        costs,
        times: text.times,
        expect,
        status: text.status,
        headers,
        remaining,
        body: text.body.clone(),
        delay: text.delay,
    })
}

/// Returns the index and expected value of each header that the step checks. `None` expects the
/// header to be absent.
fn expected_headers(
    text: &StepText,
    handle: &Handle,
    errors: &mut Errors,
) -> Vec<(usize, Option<String>)> {
    let mut headers = Vec::new();
    for (name, value) in &text.headers {
        let same = |known: &str| known.eq_ignore_ascii_case(&name.value);
        match handle.header_names().position(same) {
            Some(index) => headers.push((index, value.clone())),
            None => {
                let help = suggest_or_list(&name.value, "headers are", handle.header_names());
                let message = format!("the API never sends the header `{}`", name.value);
                errors.push_with_help(ErrorCode::UnknownName, name.span, message, help);
            }
        }
    }
    headers
}

struct CompiledAction {
    action: StepAction,
    /// How the test report refers to the step.
    description: String,
    /// The request's attributes by slot, or `None` if the request could not be parsed.
    values: Option<Vec<Option<Vec<u8>>>>,
}

fn compile_action(
    text: &StepText,
    handle: &Handle,
    quote_mode: QuoteMode,
    errors: &mut Errors,
) -> Option<CompiledAction> {
    let (action, description, values) = match &text.action {
        ActionText::Send { send, permit, .. } => {
            let permit = permit.as_ref().map(|permit| permit.value.clone());
            (
                StepAction::Send { permit },
                &send.value,
                compile_send(send, handle, quote_mode, errors),
            )
        }
        ActionText::Report { report, .. } => {
            (StepAction::Report, &report.value, compile_send(report, handle, quote_mode, errors))
        }
        ActionText::FollowUp { description, .. } => {
            (StepAction::FollowUp, description, Some(Vec::new()))
        }
        ActionText::Release(permit) => {
            (StepAction::Release(permit.value.clone()), &permit.value, Some(Vec::new()))
        }
        ActionText::Grant { limit, send, amount, expires } => {
            let amount = read_unsigned(amount, measure_of(limit, handle), errors)?;
            let limit = prepaid_index(limit, handle, errors)?;
            let action = StepAction::Grant(GrantStep { limit, amount, expires: *expires });
            (action, &send.value, compile_send(send, handle, quote_mode, errors))
        }
        ActionText::Adjust { limit, send, by, only } => {
            let amend = compile_amendment(limit, by, handle, errors).unwrap_or(Amend::Add(0));
            let limit = resolve_limit(limit, handle, errors).unwrap_or_default();
            let is_single_limit = *only == Some(true);
            let action = StepAction::Adjust(AdjustStep { limit, amend, is_single_limit });
            (action, &send.value, compile_send(send, handle, quote_mode, errors))
        }
    };

    let description = match &action {
        StepAction::Send { .. } | StepAction::FollowUp => description.clone(),
        StepAction::Report => format!("report {description}"),
        StepAction::Grant(_) => format!("grant {description}"),
        StepAction::Release(_) => format!("release {description}"),
        StepAction::Adjust(step) => format!("adjust {}: {description}", strip_window(&step.limit)),
    };
    Some(CompiledAction { action, description, values })
}

/// Arranges the amounts by meter index, with `None` for a meter that the step does not name. An
/// amount without a meter name is for `requests`.
fn by_meter(
    written: &[(Option<Text>, TomlNode)],
    text: &StepText,
    handle: &Handle,
    errors: &mut Errors,
) -> Vec<Option<u64>> {
    let mut amounts = vec![None; handle.meters().len()];
    for (meter, amount) in written {
        let (name, span) =
            meter.as_ref().map_or((REQUESTS, text.span), |meter| (&meter.value, meter.span));
        match handle.meter(name) {
            Some(index) => amounts[index] = read_unsigned(amount, Measure::for_meter(name), errors),
            None => {
                let message = format!("no limit reads the meter `{name}`");
                let help = format!("meters are {}", handle.meters().join(", "));
                errors.push_with_help(ErrorCode::UnknownMeter, span, message, help);
            }
        }
    }
    amounts
}

fn read_unsigned(node: &TomlNode, measure: Measure, errors: &mut Errors) -> Option<u64> {
    let SignedAmount { amount, is_negative } = read_signed(node, measure, errors)?;
    if is_negative {
        let message = format!("expected an amount from 0 to 2^53, but found -{amount}");
        errors.push(ErrorCode::Type, node.span, message);
        return None;
    }
    Some(amount)
}

struct SignedAmount {
    amount: u64,
    is_negative: bool,
}

fn read_signed(node: &TomlNode, measure: Measure, errors: &mut Errors) -> Option<SignedAmount> {
    let found = match &node.value {
        TomlValue::Integer(Some(number)) => {
            Some(SignedAmount { amount: number.unsigned_abs(), is_negative: *number < 0 })
        }
        TomlValue::Text(text) => {
            let (rest, is_negative) = match text.value.strip_prefix('-') {
                Some(rest) => (rest, true),
                None => (text.value.as_str(), false),
            };
            match parse_amount_in(rest, measure) {
                Ok(amount) => Some(SignedAmount { amount, is_negative }),
                Err(error) => {
                    errors.push(ErrorCode::Quota, text.span, error.to_string());
                    return None;
                }
            }
        }
        _ => None,
    };

    let found = found.filter(|found| found.amount <= UNITS_MAX);
    if found.is_none() {
        let message = format!("expected an amount up to 2^53, but found {}", node.value.kind());
        match node.value {
            TomlValue::Table(_) => {
                let help = "quote a name that includes a window, as in `\"api.minute\" = 4`";
                errors.push_with_help(ErrorCode::Type, node.span, message, help);
            }
            _ => errors.push(ErrorCode::Type, node.span, message),
        }
    }
    found
}

/// Returns the measure of the limit's meter, which determines the units that an amount may have.
fn measure_of(limit: &Text, handle: &Handle) -> Measure {
    let known = handle.limits().iter().find(|known| *known.name == *strip_window(&limit.value));
    let meter = known.and_then(|limit| handle.meters().get(usize::from(limit.pricing.meter)));
    meter.map_or(Measure::Count, |meter| Measure::for_meter(meter))
}

fn compile_amendment(
    limit: &Text,
    by: &TomlNode,
    handle: &Handle,
    errors: &mut Errors,
) -> Option<Amend> {
    let SignedAmount { amount, is_negative } = read_signed(by, measure_of(limit, handle), errors)?;
    Some(if is_negative { Amend::Subtract(amount) } else { Amend::Add(amount) })
}

fn prepaid_index(text: &Text, handle: &Handle, errors: &mut Errors) -> Option<usize> {
    let name = resolve_limit(text, handle, errors)?;
    let index =
        handle.limits().iter().position(|limit| limit.is_prepaid() && limit.is_named(&name));
    if index.is_none() {
        let message = format!("limit `{name}` is not prepaid");
        let help = "`adjust` changes the counters of other kinds";
        errors.push_with_help(ErrorCode::Misplaced, text.span, message, help);
    }
    index
}

/// Checks that `text` names a limit or one of its windows, and returns the name.
fn resolve_limit(text: &Text, handle: &Handle, errors: &mut Errors) -> Option<String> {
    let limit = text.value.as_str();
    if !handle.limits().iter().any(|known| known.is_named(limit)) {
        let names = || handle.limits().iter().map(|limit| &*limit.name);
        let mut all: Vec<&str> = names().collect();
        all.dedup();
        let help = did_you_mean(strip_window(limit), names())
            .unwrap_or_else(|| format!("limits are {}", all.join(", ")));
        let message = format!("unknown limit `{limit}`");
        errors.push_with_help(ErrorCode::UnknownLimit, text.span, message, help);
        return None;
    }
    Some(limit.to_owned())
}

/// Parses a request such as `POST /v1/images team=t1` into attribute values by slot.
fn compile_send(
    text: &Text,
    handle: &Handle,
    quote_mode: QuoteMode,
    errors: &mut Errors,
) -> Option<Vec<Option<Vec<u8>>>> {
    // `word` must be a substring of `text.value`.
    let location = |word: &str| {
        let start = word.as_ptr() as usize - text.value.as_ptr() as usize;
        text.span_of(start..start + word.len())
    };

    // An Envoy descriptor with plain keys has no route, so its test may omit the route.
    let first = text.value.split_whitespace().next();
    let is_descriptor =
        handle.envoy.has_plain_keys() && first.is_some_and(|word| word.contains('='));
    let no_route: &[&str] = if is_descriptor { &["GET", "/"] } else { &[] };
    let mut words = no_route.iter().copied().chain(quote_mode.words(&text.value));
    let Some((method, path)) = words.next().zip(words.next()) else {
        let help = "a request is written as \"POST /v1/images team=t1\"";
        errors.push_with_help(ErrorCode::Test, text.span, "no request", help);
        return None;
    };
    if !path.starts_with('/') {
        errors.push(ErrorCode::Test, location(path), format!("`{path}` is not a path"));
    }

    let mut values: Vec<Option<Vec<u8>>> = vec![None; handle.slots().len()];
    for (slot, value) in values.iter_mut().zip([method, path]) {
        *slot = Some(value.as_bytes().to_vec());
    }

    for word in words {
        let Some((name, value)) = word.split_once('=') else {
            let help = "an attribute is written as `name=value`, or `name=\"two words\"`";
            let message = format!("`{word}` is not an attribute");
            errors.push_with_help(ErrorCode::Test, location(word), message, help);
            continue;
        };

        let attributes = || handle.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route);
        let is_read = attributes().any(|slot| *slot.name == *name);
        let slot = if is_read { handle.slot(name) } else { None };
        match slot {
            Some(slot) if values[slot].is_some() => {
                let message = format!("`{name}` is listed twice");
                errors.push(ErrorCode::Duplicate, location(word), message);
            }
            Some(slot) => values[slot] = Some(quote_mode.value(value).as_bytes().to_vec()),
            None => {
                let help =
                    suggest_or_list(name, "attributes are", attributes().map(|slot| &*slot.name));
                let message = format!("no limit reads the attribute `{name}`");
                errors.push_with_help(ErrorCode::UnknownAttribute, location(name), message, help);
            }
        }
    }
    Some(values)
}

fn compile_expect(text: &Text, handle: &Handle, errors: &mut Errors) -> Option<Expected> {
    let mut words = text.value.split_whitespace();
    let expected = match (words.next(), words.next(), words.next()) {
        (Some("allow"), None, None) => Expected::Allow,
        (Some("allow"), Some(name), None)
            if handle
                .limits()
                .iter()
                .any(|limit| limit.chain.is_in_chain() && *limit.name == *name) =>
        {
            Expected::PaidBy(name.to_owned())
        }
        (Some("deny"), None, None) => Expected::Deny(None),
        (Some("bypass"), None, None) => Expected::Bypass,
        (Some("deny"), Some(code), None) => {
            if handle.rules().iter().any(|rule| *rule.code == *code) {
                return Some(Expected::Deny(Some(code.to_owned())));
            }
            Expected::Deny(Some(resolve_limit(&text.with_value(code), handle, errors)?))
        }
        _ => {
            let message = format!("`{}` is not a decision", text.value);
            let help = if handle.limits.has_chains() {
                "write `allow`, `allow LINK`, `deny`, `deny LIMIT` or `bypass`"
            } else {
                "write `allow`, `deny`, `deny LIMIT` or `bypass`; a status goes into `status = 429`"
            };
            errors.push_with_help(ErrorCode::Test, text.span, message, help);
            return None;
        }
    };
    Some(expected)
}

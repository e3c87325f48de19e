//! Reads `[api.NAME]`: tiers, classes, rules, limits and replies of one API.

use std::sync::Arc;

use crate::maxima::{LIST_ENTRIES_MAX, SLOTS_MAX};

use super::code::ErrorCode;
use super::document::{ApiText, ClassText, HeadersText, RuleText, TextsByDenial, TierText};
use super::error::Errors;
use super::keys::{
    Hints, Keys, check_name, choice, entries, entries_or, report_if_too_many, status, table_or,
    text, texts,
};
use super::matching::matches;
use super::matching::route;
use super::tree::{Text, TomlEntry, TomlNode, TomlValue};
use super::words::{BodyType, DescriptorKeys, RuleEffect};
use super::{attribute, envoy, limit, reply};

/// The name under which metrics count limits that callers bring themselves. No API may have it.
const INLINE: &str = "inline";

const HINTS: Hints = Hints {
    words: &[
        ("allow allowlist whitelist exempt skip", "write `bypass = [{ when = \"/health\" }]`"),
        ("block blocklist denylist blacklist forbid", "write `deny = [{ when = \"/admin/*\" }]`"),
        ("plans default_tier", "write `tiers = [\"free\", \"pro\"]` and `tier_default = \"free\"`"),
        ("log", "write `log_attrs = [\"user\"]`"),
    ],
    others: None,
};

/// The keys of an API, except `envoy`, `answer`, `attribute` and `meter`: APIs had these names
/// before they were keys.
const SETTINGS: [&str; 11] = [
    "tiers",
    "tier_default",
    "subject",
    "log_attrs",
    "class",
    "deny",
    "bypass",
    "limit",
    "headers",
    "text",
    "denied",
];

/// Whether a name has another meaning, so that an imported API does not get it.
pub(crate) fn is_reserved(name: &str) -> bool {
    name == INLINE || SETTINGS.contains(&name)
}

/// Whether an entry such as `[api.limit]` is a setting whose API was left out. It is an API of that
/// name if it is empty or has a key of an API.
fn lacks_api(entry: &TomlEntry) -> bool {
    let is_setting = |entry: &TomlEntry| SETTINGS.contains(&entry.key.value.as_str());
    let is_api = matches!(&entry.node.value, TomlValue::Table(table)
        if table.entries.is_empty() || table.entries.iter().any(is_setting));
    is_setting(entry) && !is_api
}

pub(super) fn api(entry: &TomlEntry, errors: &mut Errors) -> Option<ApiText> {
    check_name("API", &entry.key, errors);
    if entry.key.value == INLINE {
        let message = format!("`{INLINE}` is the name of limits that callers bring themselves");
        errors.push(ErrorCode::ReservedName, entry.key.span, message);
    }
    if lacks_api(entry) {
        let message = format!("`{}` is a setting of an API, and not its name", entry.key.value);
        let help = format!("give the API a name, as in `[api.shop.{}]`", entry.key.value);
        errors.push_with_help(ErrorCode::ReservedName, entry.key.span, message, help);
        return None;
    }

    let help = "an API is written as `[api.NAME]`";
    let mut keys = Keys::with_hints(table_or(&entry.node, help, errors)?, HINTS);
    let mut api = ApiText {
        name: entry.key.clone(),
        tiers: Vec::new(),
        tier_default: None,
        identities: Vec::new(),
        log_attributes: Vec::new(),
        attributes: Vec::new(),
        answer: None,
        classes: Vec::new(),
        rules: Vec::new(),
        limits: Vec::new(),
        incomplete: false,
        headers: HeadersText::default(),
        texts: Vec::new(),
        body: TextsByDenial::new(),
        body_type: BodyType::default(),
        envoy: Arc::new(
            keys.take("envoy").map(|entry| envoy::envoy(entry, errors)).unwrap_or_default(),
        ),
    };

    read_settings(&mut keys, &mut api, errors);
    read_rules_and_limits(&mut keys, &mut api, errors);
    read_reply(&mut keys, &mut api, errors);
    keys.finish(errors);
    Some(api)
}

/// Reads what applies to all limits of an API.
fn read_settings(keys: &mut Keys<'_>, api: &mut ApiText, errors: &mut Errors) {
    if let Some(entry) = keys.take("tiers") {
        api.tiers = tiers(&entry.node, errors);
    }
    if let Some(entry) = keys.take("tier_default") {
        api.tier_default = text(&entry.node, errors).cloned();
    }
    if let Some(entry) = keys.take("subject") {
        api.identities = identities(&entry.node, errors);
    }
    if let Some(entry) = keys.take("log_attrs") {
        api.log_attributes = logged(&entry.node, errors);
    }
    if let Some(entry) = keys.take("attribute") {
        api.attributes = attribute::attributes(&entry.node, errors);
    }
    if let Some(entry) = keys.take("answer") {
        api.answer = limit::answer(&entry.node, errors);
    }
}

/// Reads classes, rules, limits and meters, and checks the limits against each other.
fn read_rules_and_limits(keys: &mut Keys<'_>, api: &mut ApiText, errors: &mut Errors) {
    if let Some(entry) = keys.take("class") {
        let help = "each class has a name, as in `class.read = [\"GET *\"]`";
        for entry in entries_or(&entry.node, help, errors) {
            api.classes.push(class(entry, errors));
        }
    }

    for effect in [RuleEffect::Deny, RuleEffect::Bypass] {
        if let Some(entry) = keys.take(effect.name()) {
            api.rules.extend(rules(&entry.node, effect, api.envoy.keys, errors));
        }
    }

    if let Some(entry) = keys.take("limit") {
        let help = "each limit has a name, as in `[api.shop.limit.orders]`";
        for entry in entries_or(&entry.node, help, errors) {
            match limit::limit(entry, api.envoy.keys, errors) {
                Some(limit) => api.limits.push(limit),
                None => api.incomplete = true,
            }
        }
    }
    if let Some(entry) = keys.take("meter") {
        super::sum::read_sums(&entry.node, api, errors);
    }

    super::prepaid::check_balances(&api.limits, errors);
    super::split::join_links(&mut api.limits, errors);
    super::warnings::check_delays(&api.limits, errors);
    super::warnings::check_lockouts(&api.limits, errors);
    super::warnings::check_kept_names(api, errors);
}

/// Reads the headers, texts and bodies of replies.
fn read_reply(keys: &mut Keys<'_>, api: &mut ApiText, errors: &mut Errors) {
    if let Some(entry) = keys.take("headers") {
        api.headers = reply::headers(&entry.node, errors);
    }

    if let Some(entry) = keys.take("text") {
        for entry in entries(&entry.node, errors) {
            check_name("text", &entry.key, errors);
            api.texts.push((entry.key.clone(), reply::keyed(&entry.node, errors)));
        }
    }

    if let Some(entry) = keys.take("denied")
        && let Some(denied) = table_or(&entry.node, "write `denied.body = '{}'`", errors)
    {
        let others =
            Some("only `body` and `type` are here; headers of denials are in `headers.denied`");
        let mut keys = Keys::with_hints(denied, Hints { words: &[], others });
        if let Some(entry) = keys.take("body") {
            api.body = reply::keyed(&entry.node, errors);
        }
        if let Some(entry) = keys.take("type") {
            let known = BodyType::ALL.map(|body_type| (body_type.name(), body_type));
            api.body_type = choice(&entry.node, &known, errors).unwrap_or_default();
        }
        keys.finish(errors);
    }
}

/// Reads `log_attrs`: a list of attributes without duplicates.
fn logged(node: &TomlNode, errors: &mut Errors) -> Vec<Text> {
    let names = texts(node, errors);
    report_if_too_many("attributes", names.len(), SLOTS_MAX, node.span, errors);

    let mut known: Vec<Text> = Vec::new();
    for name in names.iter().take(SLOTS_MAX) {
        check_name("attribute", name, errors);
        if known.iter().any(|before| before.value == name.value) {
            let message = format!("attribute `{}` is listed twice", name.value);
            errors.push(ErrorCode::Duplicate, name.span, message);
        } else {
            known.push((*name).clone());
        }
    }
    known
}

/// Reads `tiers`: a list of names, or a table that also has a name for people for each.
fn tiers(node: &TomlNode, errors: &mut Errors) -> Vec<TierText> {
    let mut tiers: Vec<TierText> = Vec::new();
    let count = match &node.value {
        TomlValue::Table(table) => {
            for entry in table.entries.iter().take(LIST_ENTRIES_MAX) {
                let display = text(&entry.node, errors).map(|text| text.value.clone());
                add_tier(&mut tiers, &entry.key, display, errors);
            }
            table.entries.len()
        }
        _ => {
            let list = texts(node, errors);
            for name in list.iter().take(LIST_ENTRIES_MAX) {
                add_tier(&mut tiers, name, None, errors);
            }
            list.len()
        }
    };

    report_if_too_many("tiers", count, LIST_ENTRIES_MAX, node.span, errors);
    if count == 0 {
        errors.push(ErrorCode::Empty, node.span, "`tiers` is empty");
    }
    tiers
}

fn add_tier(tiers: &mut Vec<TierText>, name: &Text, display: Option<String>, errors: &mut Errors) {
    check_name("tier", name, errors);
    if tiers.iter().any(|known| known.name.value == name.value) {
        let message = format!("tier `{}` is listed twice", name.value);
        errors.push(ErrorCode::Duplicate, name.span, message);
    }
    tiers.push(TierText { name: name.clone(), display });
}

/// Reads `subject.account`: the attributes that identify an account.
fn identities(node: &TomlNode, errors: &mut Errors) -> Vec<Text> {
    let help = "write `subject.account = [\"api_key\"]`";
    let Some(subject) = table_or(node, help, errors) else { return Vec::new() };

    let mut keys = Keys::new(subject);
    let mut found: Vec<Text> = Vec::new();
    if let Some(entry) = keys.take("account") {
        let names = texts(&entry.node, errors);
        report_if_too_many("attributes", names.len(), SLOTS_MAX, entry.node.span, errors);
        for name in names.into_iter().take(SLOTS_MAX) {
            check_name("attribute", name, errors);
            let is_repeated = found.iter().any(|known| known.value == name.value);
            let is_built_in = matches!(name.value.as_str(), "account" | "tier" | "method" | "path");
            if is_repeated || is_built_in {
                let message = format!("`{}` cannot be one of the identities", name.value);
                errors.push(ErrorCode::Misplaced, name.span, message);
            } else {
                found.push(name.clone());
            }
        }
        if found.is_empty() {
            let message = "`account` needs at least one attribute";
            errors.push(ErrorCode::Missing, entry.node.span, message);
        }
    }
    keys.finish(errors);
    found
}

fn class(entry: &TomlEntry, errors: &mut Errors) -> ClassText {
    check_name("class", &entry.key, errors);
    let routes = texts(&entry.node, errors);
    if routes.is_empty() {
        let message = format!("class `{}` is empty", entry.key.value);
        errors.push(ErrorCode::Empty, entry.key.span, message);
    }
    report_if_too_many("entries", routes.len(), LIST_ENTRIES_MAX, entry.key.span, errors);

    let routes =
        routes.into_iter().take(LIST_ENTRIES_MAX).filter_map(|text| route(text, errors)).collect();
    ClassText { name: entry.key.clone(), routes }
}

const RULE_HINTS: Hints = Hints {
    words: &[
        ("status", "only a rule in `deny` has a status"),
        ("message body", "bodies are in `[api.NAME.denied]`, by the `code` of the rule"),
    ],
    others: Some("conditions go into `when`, as in `when = { tier = \"free\" }`"),
};

/// The HTTP status of a rule that names none.
const FORBIDDEN: u16 = 403;

/// Reads `deny` or `bypass`.
fn rules(
    node: &TomlNode,
    effect: RuleEffect,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> Vec<RuleText> {
    let nodes = node.as_list();
    report_if_too_many("rules", nodes.len(), LIST_ENTRIES_MAX, node.span, errors);
    nodes
        .iter()
        .take(LIST_ENTRIES_MAX)
        .filter_map(|node| rule(node, effect, form, errors))
        .collect()
}

fn rule(
    node: &TomlNode,
    effect: RuleEffect,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> Option<RuleText> {
    let help = "a rule is a table, as in `{ when = \"/admin/*\" }`";
    let mut keys = Keys::with_hints(table_or(node, help, errors)?, RULE_HINTS);
    let when = keys.take("when").map(|entry| matches(&entry.node, form, errors));
    let unless =
        keys.take("unless").map_or_else(Vec::new, |entry| matches(&entry.node, form, errors));
    let status = match effect {
        RuleEffect::Deny => keys.take("status").and_then(|entry| status(&entry.node, errors)),
        RuleEffect::Bypass => None,
    };
    let code = keys.take("code").and_then(|entry| text(&entry.node, errors)).cloned();
    if let Some(code) = &code {
        check_name("code", code, errors);
    }
    keys.finish(errors);

    if when.is_none() && unless.is_empty() {
        let help = "`when = { tier = \"free\" }` is one way to say which requests it is for";
        let message = "a rule needs `when`, `unless` or both";
        errors.push_with_help(ErrorCode::Missing, node.span, message, help);
    }
    Some(RuleText {
        denies: effect == RuleEffect::Deny,
        when: when.unwrap_or_default(),
        unless,
        status: status.unwrap_or(FORBIDDEN),
        code,
    })
}

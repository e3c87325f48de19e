//! Parses an `[api.NAME]` table: its tiers, classes, rules, limits and reply settings.

use std::sync::Arc;

use crate::maxima::{LIST_ENTRIES_MAX, SLOTS_MAX};

use super::code::ErrorCode;
use super::document::{ApiText, ClassText, HeadersText, RuleText, TextsByDenial, TierText};
use super::error::Errors;
use super::keywords::{BodyType, DescriptorKeys, RuleEffect};
use super::matching::read_matches;
use super::matching::read_route;
use super::table_reader::{
    Hints, TableReader, check_name, read_choice, read_entries, read_entries_with_help, read_status,
    read_table_with_help, read_text, read_texts, report_if_too_many,
};
use super::tree::{Text, TomlEntry, TomlNode, TomlValue};
use super::{attribute, envoy, limit, reply};

/// The API name under which metrics count inline limits, which callers define in the request. No
/// API may have this name.
const INLINE: &str = "inline";

const HINTS: Hints = Hints {
    words: &[
        ("allow allowlist whitelist exempt skip", "write `bypass = [{ when = \"/health\" }]`"),
        ("block blocklist denylist blacklist forbid", "write `deny = [{ when = \"/admin/*\" }]`"),
        ("plans default_tier", "write `tiers = [\"free\", \"pro\"]` and `tier_default = \"free\"`"),
        ("log", "write `log_attrs = [\"user\"]`"),
    ],
    fallback: None,
};

/// The keys of an API table. `envoy`, `answer`, `attribute` and `meter` are omitted for
/// compatibility with existing APIs that have those names.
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

/// Returns whether `name` has another meaning, so that an imported API must not be given it.
pub(crate) fn is_reserved(name: &str) -> bool {
    name == INLINE || SETTINGS.contains(&name)
}

/// Returns whether the API's name was left out, as in `[api.limit]`. A table that is empty or
/// contains a setting is treated as an API with that name.
fn is_misplaced_setting(entry: &TomlEntry) -> bool {
    let is_setting = |entry: &TomlEntry| SETTINGS.contains(&entry.key.value.as_str());
    let is_api = matches!(&entry.node.value, TomlValue::Table(table)
        if table.entries.is_empty() || table.entries.iter().any(is_setting));
    is_setting(entry) && !is_api
}

pub(super) fn read_api(entry: &TomlEntry, errors: &mut Errors) -> Option<ApiText> {
    check_name("API", &entry.key, errors);
    if entry.key.value == INLINE {
        let message =
            format!("`{INLINE}` is reserved for limits that callers define in the request");
        errors.push(ErrorCode::ReservedName, entry.key.span, message);
    }
    if is_misplaced_setting(entry) {
        let message = format!("`{}` is an API setting, not an API name", entry.key.value);
        let help = format!("give the API a name, as in `[api.shop.{}]`", entry.key.value);
        errors.push_with_help(ErrorCode::ReservedName, entry.key.span, message, help);
        return None;
    }

    let help = "an API is written as `[api.NAME]`";
    let mut table_reader =
        TableReader::with_hints(read_table_with_help(&entry.node, help, errors)?, HINTS);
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
            table_reader
                .lookup("envoy")
                .map(|entry| envoy::read_envoy(entry, errors))
                .unwrap_or_default(),
        ),
    };

    read_settings(&mut table_reader, &mut api, errors);
    read_rules_and_limits(&mut table_reader, &mut api, errors);
    read_reply(&mut table_reader, &mut api, errors);
    table_reader.finish(errors);
    Some(api)
}

fn read_settings(table_reader: &mut TableReader<'_>, api: &mut ApiText, errors: &mut Errors) {
    if let Some(entry) = table_reader.lookup("tiers") {
        api.tiers = read_tiers(&entry.node, errors);
    }
    if let Some(entry) = table_reader.lookup("tier_default") {
        api.tier_default = read_text(&entry.node, errors).cloned();
    }
    if let Some(entry) = table_reader.lookup("subject") {
        api.identities = read_identities(&entry.node, errors);
    }
    if let Some(entry) = table_reader.lookup("log_attrs") {
        api.log_attributes = read_log_attrs(&entry.node, errors);
    }
    if let Some(entry) = table_reader.lookup("attribute") {
        api.attributes = attribute::read_attributes(&entry.node, errors);
    }
    if let Some(entry) = table_reader.lookup("answer") {
        api.answer = limit::read_answer(&entry.node, errors);
    }
}

fn read_rules_and_limits(
    table_reader: &mut TableReader<'_>,
    api: &mut ApiText,
    errors: &mut Errors,
) {
    if let Some(entry) = table_reader.lookup("class") {
        let help = "each class has a name, as in `class.read = [\"GET *\"]`";
        for entry in read_entries_with_help(&entry.node, help, errors) {
            api.classes.push(read_class(entry, errors));
        }
    }

    for effect in [RuleEffect::Deny, RuleEffect::Bypass] {
        if let Some(entry) = table_reader.lookup(effect.name()) {
            api.rules.extend(read_rules(&entry.node, effect, api.envoy.keys, errors));
        }
    }

    if let Some(entry) = table_reader.lookup("limit") {
        let help = "each limit has a name, as in `[api.shop.limit.orders]`";
        for entry in read_entries_with_help(&entry.node, help, errors) {
            match limit::read_limit(entry, api.envoy.keys, errors) {
                Some(limit) => api.limits.push(limit),
                None => api.incomplete = true,
            }
        }
    }
    if let Some(entry) = table_reader.lookup("meter") {
        super::sum::read_sums(&entry.node, api, errors);
    }

    super::prepaid::check_balances(&api.limits, errors);
    super::split::link_split_chains(&mut api.limits, errors);
    super::warnings::check_delays(&api.limits, errors);
    super::warnings::check_lockouts(&api.limits, errors);
    api.limits.iter().for_each(|limit| super::free_clears::check_limit(limit, errors));
    super::warnings::check_totals_are_named(api, errors);
}

fn read_reply(table_reader: &mut TableReader<'_>, api: &mut ApiText, errors: &mut Errors) {
    if let Some(entry) = table_reader.lookup("headers") {
        api.headers = reply::read_headers(&entry.node, errors);
    }

    if let Some(entry) = table_reader.lookup("text") {
        for entry in read_entries(&entry.node, errors) {
            check_name("text", &entry.key, errors);
            api.texts.push((entry.key.clone(), reply::read_texts_by_denial(&entry.node, errors)));
        }
    }

    if let Some(entry) = table_reader.lookup("denied")
        && let Some(denied) =
            read_table_with_help(&entry.node, "write `denied.body = '{}'`", errors)
    {
        let fallback =
            Some("`denied` only accepts `body` and `type`; denial headers go in `headers.denied`");
        let mut table_reader = TableReader::with_hints(denied, Hints { words: &[], fallback });
        if let Some(entry) = table_reader.lookup("body") {
            api.body = reply::read_texts_by_denial(&entry.node, errors);
        }
        if let Some(entry) = table_reader.lookup("type") {
            let known = BodyType::ALL.map(|body_type| (body_type.name(), body_type));
            api.body_type = read_choice(&entry.node, &known, errors).unwrap_or_default();
        }
        table_reader.finish(errors);
    }
}

fn read_log_attrs(node: &TomlNode, errors: &mut Errors) -> Vec<Text> {
    let names = read_texts(node, errors);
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

/// Reads `tiers`, which is a list of names or a table from names to display names.
fn read_tiers(node: &TomlNode, errors: &mut Errors) -> Vec<TierText> {
    let mut tiers: Vec<TierText> = Vec::new();
    let count = match &node.value {
        TomlValue::Table(table) => {
            for entry in table.entries.iter().take(LIST_ENTRIES_MAX) {
                let display = read_text(&entry.node, errors).map(|text| text.value.clone());
                add_tier(&mut tiers, &entry.key, display, errors);
            }
            table.entries.len()
        }
        _ => {
            let list = read_texts(node, errors);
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

/// Reads `subject.account`, the attributes that identify an account.
fn read_identities(node: &TomlNode, errors: &mut Errors) -> Vec<Text> {
    let help = "write `subject.account = [\"api_key\"]`";
    let Some(subject) = read_table_with_help(node, help, errors) else { return Vec::new() };

    let mut table_reader = TableReader::new(subject);
    let mut found: Vec<Text> = Vec::new();
    if let Some(entry) = table_reader.lookup("account") {
        let names = read_texts(&entry.node, errors);
        report_if_too_many("attributes", names.len(), SLOTS_MAX, entry.node.span, errors);
        for name in names.into_iter().take(SLOTS_MAX) {
            check_name("attribute", name, errors);
            let is_repeated = found.iter().any(|known| known.value == name.value);
            let is_built_in = matches!(name.value.as_str(), "account" | "tier" | "method" | "path");
            if is_repeated || is_built_in {
                let message = format!(
                    "`{}` cannot identify an account: the attribute is built in or listed twice",
                    name.value
                );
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
    table_reader.finish(errors);
    found
}

fn read_class(entry: &TomlEntry, errors: &mut Errors) -> ClassText {
    check_name("class", &entry.key, errors);
    let routes = read_texts(&entry.node, errors);
    if routes.is_empty() {
        let message = format!("class `{}` is empty", entry.key.value);
        errors.push(ErrorCode::Empty, entry.key.span, message);
    }
    report_if_too_many("entries", routes.len(), LIST_ENTRIES_MAX, entry.key.span, errors);

    let routes = routes
        .into_iter()
        .take(LIST_ENTRIES_MAX)
        .filter_map(|text| read_route(text, errors))
        .collect();
    ClassText { name: entry.key.clone(), routes }
}

const RULE_HINTS: Hints = Hints {
    words: &[
        ("status", "only a rule in `deny` has a status"),
        ("message body", "bodies go in `[api.NAME.denied]`, keyed by the rule's `code`"),
    ],
    fallback: Some("conditions go into `when`, as in `when = { tier = \"free\" }`"),
};

/// The default HTTP status of a `deny` rule.
const FORBIDDEN: u16 = 403;

fn read_rules(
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
        .filter_map(|node| read_rule(node, effect, form, errors))
        .collect()
}

fn read_rule(
    node: &TomlNode,
    effect: RuleEffect,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> Option<RuleText> {
    let help = "a rule is a table, as in `{ when = \"/admin/*\" }`";
    let mut table_reader =
        TableReader::with_hints(read_table_with_help(node, help, errors)?, RULE_HINTS);
    let when = table_reader.lookup("when").map(|entry| read_matches(&entry.node, form, errors));
    let unless = table_reader
        .lookup("unless")
        .map_or_else(Vec::new, |entry| read_matches(&entry.node, form, errors));
    let status = match effect {
        RuleEffect::Deny => {
            table_reader.lookup("status").and_then(|entry| read_status(&entry.node, errors))
        }
        RuleEffect::Bypass => None,
    };
    let code =
        table_reader.lookup("code").and_then(|entry| read_text(&entry.node, errors)).cloned();
    if let Some(code) = &code {
        check_name("code", code, errors);
    }
    table_reader.finish(errors);

    if when.is_none() && unless.is_empty() {
        let help = "specify which requests the rule applies to, as in `when = { tier = \"free\" }`";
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

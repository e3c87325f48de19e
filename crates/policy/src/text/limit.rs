//! Parses a limit's table, and checks that its settings are valid for its kind.

use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::delay::MaxDelay;
use tollkeeper_engine::quota::{Align, Kind, UNITS_MAX, WINDOW_MAX, WINDOW_MIN, check_lease};
use tollkeeper_engine::reservation::UnsettledAction;
use tollkeeper_engine::time::Nanos;

use crate::maxima::{KEY_ATTRIBUTES_MAX, NESTED_TABLES_MAX};

use super::amount::Measure;
use super::code::ErrorCode;
use super::document::{LimitText, MatchText};
use super::error::{Errors, Span};
use super::keywords::{AnswerFrom, DescriptorKeys, Mode, WhenUnavailable};
use super::limit_hints::LIMIT_HINTS;
use super::matching::read_matches;
use super::prepaid;
use super::quota::{self, QuotaContext, QuotaText};
use super::scale;
use super::table_reader::{
    TableReader, check_name, push_value_error, read_choice, read_duration, read_integer,
    read_status, read_table_with_help, read_text, read_texts, report_expected_with_help,
    report_if_too_many,
};
use super::tables::read_value_tree;
use super::tree::{Text, TomlEntry, TomlNode, TomlTable, TomlValue};
use super::value_tree::ValueTree;
use super::warnings;

/// Names that a limit cannot have, because templates and tests use them.
pub const RESERVED_LIMIT_NAMES: [&str; 5] = ["binding", "attr", "text", "tier", "retry_after"];

/// Names that lose their built-in meaning in an API's templates if one of its limits has the name.
pub const SHADOWED_BY_LIMITS: [&str; 2] = ["from", "never"];

const KINDS: [(Kind, &str); 8] = [
    (Kind::Bucket, "bucket"),
    (Kind::Sliding, "sliding"),
    (Kind::Fixed, "fixed"),
    (Kind::Calendar, "calendar"),
    (Kind::Concurrent, "concurrent"),
    (Kind::Level, "level"),
    (Kind::Cap, "cap"),
    (Kind::Prepaid, "prepaid"),
];

const DAY_SECS: u64 = 86_400;

/// The minimum retention period. A total must still exist when it becomes final.
const KEEP_DAYS_MIN: u64 = 1;
const KEEP_DAYS_MAX: u64 = 3660;

const FINAL_AFTER_MIN: Nanos = Nanos::from_secs(60);
const FINAL_AFTER_MAX: Nanos = Nanos::from_secs(7 * DAY_SECS);

/// The default HTTP status of a denial.
const TOO_MANY_REQUESTS: u16 = 429;

/// Reads one limit. Returns `None` if its kind or quota cannot be determined.
pub(super) fn read_limit(
    entry: &TomlEntry,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> Option<LimitText> {
    let name = &entry.key;
    check_name("limit", name, errors);
    if RESERVED_LIMIT_NAMES.contains(&name.value.as_str()) {
        let message =
            format!("`{}` cannot be the name of a limit: it is reserved for templates", name.value);
        errors.push(ErrorCode::ReservedName, name.span, message);
    }

    let help = "a limit is a table with a name, as in `orders = { fixed = \"60/min\" }`";
    let table = read_table_with_help(&entry.node, help, errors)?;
    let mut table_reader = TableReader::with_hints(table, LIMIT_HINTS);
    let counting = read_counting(&mut table_reader, form, errors);
    let charging = read_charging(&mut table_reader, form, errors);
    let output = read_output(&mut table_reader, errors);
    let serving = read_serving(&mut table_reader, errors);
    let kind = read_kind(name, &mut table_reader, errors);
    let timing = read_timing(&mut table_reader, errors);
    let payment =
        prepaid::read_payment_settings(&mut table_reader, kind.map(|(kind, _)| kind), errors);
    let scale =
        table_reader.lookup("scale").and_then(|entry| scale::read_scale(&entry.node, errors));
    table_reader.finish(errors);

    let (kind, quota_entry) = kind?;
    check_time_keys(table, kind, charging.charge, errors);
    check_counter_keys(table, kind, &counting.per, &charging, errors);
    check_lease_key(table, kind, quota_entry, timing.lease, errors);
    let quota_context = quota_context(kind, counting.meter.as_ref(), &timing);
    let quotas = read_quotas(table, quota_entry, &quota_context, errors)?;

    Some(LimitText {
        name: name.clone(),
        on: counting.on,
        except: counting.except,
        per: counting.per,
        kind,
        quotas,
        scale,
        quota_span: quota_entry.node.span,
        quota_context,
        tz: timing.tz,
        anchor: timing.anchor,
        meter: counting.meter,
        summands: Vec::new().into(),
        costs: counting.costs.unwrap_or(ValueTree::Leaf(1)),
        mode: charging.mode.unwrap_or(Mode::Enforce),
        charge: charging.charge,
        reports: charging.reports,
        clears: charging.clears,
        unsettled: charging.unsettled,
        retry_after: timing.retry_after,
        delay: timing.delay,
        status: output.status.unwrap_or(TOO_MANY_REQUESTS),
        warn: output.warn,
        notify: output.notify,
        keep: output.keep,
        final_after: output.final_after,
        keys_max: serving.keys_max,
        when_unavailable: serving.when_unavailable,
        skip_missing: serving.skip_missing.unwrap_or(false),
        answer: serving.answer,
        otherwise: serving.otherwise,
        payment,
    })
}

/// Which requests a limit counts, under which key and at what cost.
struct CountingSettings {
    on: Option<Vec<MatchText>>,
    except: Vec<MatchText>,
    per: Vec<Text>,
    meter: Option<Text>,
    costs: Option<ValueTree<u64>>,
}

fn read_counting(
    table_reader: &mut TableReader<'_>,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> CountingSettings {
    let on = table_reader.lookup("on").map(|entry| read_matches(&entry.node, form, errors));
    if form == DescriptorKeys::Special {
        warnings::check_on(on.as_deref().unwrap_or_default(), errors);
    }
    let except = table_reader
        .lookup("except")
        .map_or_else(Vec::new, |entry| read_matches(&entry.node, form, errors));

    let per =
        table_reader.lookup("per").map_or_else(Vec::new, |entry| read_per(&entry.node, errors));
    let meter =
        table_reader.lookup("meter").and_then(|entry| read_text(&entry.node, errors)).cloned();
    if let Some(meter) = &meter {
        check_name("meter", meter, errors);
        warnings::check_meter(meter, errors);
    }

    let costs = table_reader.lookup("cost").and_then(|entry| {
        let mut leaf =
            |node: &TomlNode, errors: &mut Errors| read_integer(node, 0, UNITS_MAX, errors);
        read_value_tree(&entry.node, NESTED_TABLES_MAX, &mut leaf, errors)
    });
    CountingSettings { on, except, per, meter, costs }
}

/// When a limit is enforced, charged and reset.
struct ChargingSettings {
    mode: Option<Mode>,
    charge: ChargeOn,
    reports: Option<Vec<MatchText>>,
    clears: Option<Vec<MatchText>>,
    unsettled: Option<UnsettledAction>,
}

fn read_charging(
    table_reader: &mut TableReader<'_>,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> ChargingSettings {
    let mode = table_reader.lookup("mode").and_then(|entry| {
        let known = [("enforce", Mode::Enforce), ("shadow", Mode::Shadow), ("off", Mode::Off)];
        read_choice(&entry.node, &known, errors)
    });
    let (charge, reports) = table_reader
        .lookup("charge")
        .map_or_else(Default::default, |entry| read_charge(&entry.node, form, errors));
    let clears = table_reader.lookup("clear").map(|entry| read_matches(&entry.node, form, errors));
    let unsettled = table_reader.lookup("unsettled").and_then(|entry| {
        read_choice(
            &entry.node,
            &[("kept", UnsettledAction::Kept), ("returned", UnsettledAction::Returned)],
            errors,
        )
    });
    ChargingSettings { mode, charge, reports, clears, unsettled }
}

/// What a limit reports in responses, webhook events and totals.
struct OutputSettings {
    status: Option<u16>,
    warn: Option<u8>,
    notify: Vec<u8>,
    keep: Option<Nanos>,
    final_after: Option<Nanos>,
}

fn read_output(table_reader: &mut TableReader<'_>, errors: &mut Errors) -> OutputSettings {
    let status = table_reader.lookup("status").and_then(|entry| read_status(&entry.node, errors));
    let warn = table_reader.lookup("warn").and_then(|entry| read_percent(&entry.node, errors));
    let notify = table_reader
        .lookup("notify")
        .map_or_else(Vec::new, |entry| read_notify(&entry.node, errors));
    let keep = table_reader.lookup("keep").and_then(|entry| read_keep(&entry.node, errors));
    let final_after = table_reader
        .lookup("final_after")
        .and_then(|entry| read_final_after(&entry.node, keep, errors));
    OutputSettings { status, warn, notify, keep, final_after }
}

/// How a limit is decided, and what happens when it cannot be.
struct ServingSettings {
    keys_max: Option<u64>,
    when_unavailable: Option<WhenUnavailable>,
    skip_missing: Option<bool>,
    answer: Option<(AnswerFrom, Span)>,
    otherwise: Option<Text>,
}

fn read_serving(table_reader: &mut TableReader<'_>, errors: &mut Errors) -> ServingSettings {
    let keys_max = table_reader
        .lookup("max_keys")
        .and_then(|entry| read_integer(&entry.node, 1, UNITS_MAX, errors));
    let when_unavailable = table_reader.lookup("when_unavailable").and_then(|entry| {
        let known = [WhenUnavailable::Local, WhenUnavailable::Allow, WhenUnavailable::Deny];
        let known = known.map(|word| (word.name(), word));
        read_choice(&entry.node, &known, errors)
    });
    let skip_missing = table_reader.lookup("missing").and_then(|entry| {
        let known = [("deny", false), ("skip", true)];
        read_choice(&entry.node, &known, errors)
    });
    let answer = table_reader
        .lookup("answer")
        .and_then(|entry| Some((read_answer(&entry.node, errors)?, entry.node.span)));
    let otherwise =
        table_reader.lookup("otherwise").and_then(|entry| read_text(&entry.node, errors)).cloned();
    ServingSettings { keys_max, when_unavailable, skip_missing, answer, otherwise }
}

struct TimingSettings {
    align: Option<Align>,
    tz: Option<Text>,
    anchor: Option<Text>,
    block: Option<Nanos>,
    lease: Option<Nanos>,
    retry_after: Option<Nanos>,
    delay: Option<Nanos>,
}

fn read_timing(table_reader: &mut TableReader<'_>, errors: &mut Errors) -> TimingSettings {
    let align = table_reader.lookup("align").and_then(|entry| {
        let known = [("clock", Align::Clock), ("first", Align::First)];
        read_choice(&entry.node, &known, errors)
    });
    let tz = table_reader.lookup("tz").and_then(|entry| read_text(&entry.node, errors)).cloned();
    let anchor = table_reader.lookup("anchor").and_then(|entry| read_anchor(&entry.node, errors));
    let block = table_reader.lookup("block").and_then(|entry| read_block(&entry.node, errors));
    let lease = table_reader.lookup("lease").and_then(|entry| read_duration(&entry.node, errors));
    let retry_after =
        table_reader.lookup("retry_after").and_then(|entry| read_duration(&entry.node, errors));
    let delay = table_reader.lookup("delay").and_then(|entry| read_delay(&entry.node, errors));
    TimingSettings { align, tz, anchor, block, lease, retry_after, delay }
}

/// Reports `message` if `table` has `key` and `is_allowed` is false.
fn check_key_allowed(
    table: &TomlTable,
    key: &str,
    is_allowed: bool,
    message: &str,
    errors: &mut Errors,
) {
    if !is_allowed && let Some(entry) = table.find(key) {
        errors.push(ErrorCode::Misplaced, entry.key.span, message);
    }
}

/// Rejects time-related keys that do not apply to this limit.
fn check_time_keys(table: &TomlTable, kind: Kind, charge: ChargeOn, errors: &mut Errors) {
    let mut only_for =
        |key, is_allowed, message| check_key_allowed(table, key, is_allowed, message, errors);

    let message = match kind {
        Kind::Bucket => "a bucket has no windows to align",
        _ => "`align` is only for `fixed`",
    };
    only_for("align", kind == Kind::Fixed, message);

    only_for("tz", kind == Kind::Calendar, "`tz` is only for `calendar`");
    only_for(
        "keep",
        matches!(kind, Kind::Calendar | Kind::Prepaid),
        "`keep` is only for `calendar` and `prepaid`",
    );
    only_for(
        "final_after",
        table.find("keep").is_some(),
        "`final_after` is only for a limit with `keep`",
    );
    only_for("anchor", kind == Kind::Calendar, "`anchor` is only for `calendar`");

    only_for(
        "block",
        kind == Kind::Sliding,
        "`block` is only for `sliding`, as in `sliding = \"5/10min\", block = \"30min\"`",
    );
    only_for("lease", kind == Kind::Concurrent, "`lease` is only for `concurrent`");

    only_for(
        "delay",
        matches!(kind, Kind::Bucket | Kind::Concurrent),
        "`delay` is only for `bucket` and `concurrent`",
    );
    only_for(
        "delay",
        charge == ChargeOn::Allow,
        "only a limit with `charge = \"allowed\"` can delay requests",
    );

    let waits_on_others = matches!(kind, Kind::Concurrent | Kind::Level | Kind::Prepaid);
    only_for(
        "retry_after",
        waits_on_others,
        "`retry_after` is only for `concurrent`, `level` and `prepaid`",
    );
}

/// Rejects counter-related keys that do not apply to this limit.
fn check_counter_keys(
    table: &TomlTable,
    kind: Kind,
    per: &[Text],
    charging: &ChargingSettings,
    errors: &mut Errors,
) {
    let ChargingSettings { charge, unsettled, .. } = *charging;
    let mut only_for =
        |key, is_allowed, message| check_key_allowed(table, key, is_allowed, message, errors);

    only_for(
        "per",
        kind != Kind::Cap || per.is_empty(),
        "a cap applies to a single request, so it cannot have `per`",
    );
    for key in ["warn", "notify"] {
        only_for(key, kind != Kind::Cap, "a cap has no counter that could fill up");
    }

    let accumulates = !matches!(kind, Kind::Concurrent | Kind::Cap);
    only_for("clear", accumulates, "`clear` cannot be used with `concurrent` or `cap`");
    let message = match kind {
        Kind::Concurrent => "permits are only given to requests that are allowed",
        _ => "a cap charges nothing",
    };
    only_for("charge", accumulates || charge == ChargeOn::Allow, message);

    only_for(
        "unsettled",
        accumulates && charge != ChargeOn::Report,
        "`unsettled` does not apply, because a reservation holds no units of this limit",
    );
    only_for(
        "unsettled",
        kind != Kind::Level || unsettled != Some(UnsettledAction::Kept),
        "a level cannot keep unsettled reservations: a failed upload would hold its units forever",
    );
}

fn check_lease_key(
    table: &TomlTable,
    kind: Kind,
    quota_entry: &TomlEntry,
    lease: Option<Nanos>,
    errors: &mut Errors,
) {
    let lease_entry = table.find("lease");
    if kind == Kind::Concurrent && lease_entry.is_none() {
        let help = "a permit that is never released expires after the lease: `lease = \"2min\"`";
        let message = "`lease` is missing";
        errors.push_with_help(ErrorCode::MissingLease, quota_entry.key.span, message, help);
    }

    if let Some(lease) = lease
        && let Some(entry) = lease_entry
        && let Err(error) = check_lease(lease)
    {
        errors.push(ErrorCode::Range, entry.node.span, quota::describe_error(error));
    }
}

fn quota_context(kind: Kind, meter: Option<&Text>, timing: &TimingSettings) -> QuotaContext {
    let TimingSettings { align, lease, block, .. } = *timing;
    let measure = meter.map_or(Measure::Count, |meter| Measure::for_meter(&meter.value));
    QuotaContext {
        kind,
        measure,
        align: align.unwrap_or(Align::Clock),
        // A missing or invalid lease has been reported. Use a placeholder so that the quota can
        // still be checked.
        lease: lease.filter(|lease| check_lease(*lease).is_ok()).unwrap_or(Nanos::from_secs(60)),
        block: block.unwrap_or(Nanos::ZERO),
    }
}

fn read_quotas(
    table: &TomlTable,
    quota_entry: &TomlEntry,
    context: &QuotaContext,
    errors: &mut Errors,
) -> Option<ValueTree<QuotaText>> {
    let mut leaf = |node: &TomlNode, errors: &mut Errors| read_quota(node, context, errors);
    let quotas = match context.kind {
        Kind::Prepaid => prepaid::read(&quota_entry.node, errors)?,
        _ => read_value_tree(&quota_entry.node, NESTED_TABLES_MAX, &mut leaf, errors)?,
    };
    check_unlimited(&quotas, context, quota_entry, errors);

    let has_several_windows = quotas
        .leaves()
        .iter()
        .any(|leaf| matches!(leaf, QuotaText::Windows(windows) if windows.len() > 1));
    if has_several_windows && let Some(entry) = table.find("block") {
        let message = "`block` cannot be combined with multiple windows";
        let help = "the whole quota resets after a block, so use a separate limit for each window";
        errors.push_with_help(ErrorCode::Misplaced, entry.key.span, message, help);
    }
    Some(quotas)
}

pub(super) fn read_answer(node: &TomlNode, errors: &mut Errors) -> Option<AnswerFrom> {
    read_choice(node, &AnswerFrom::ALL.map(|answer| (answer.name(), answer)), errors)
}

/// Reads `charge`, which is either a keyword or a condition on the reports to charge.
fn read_charge(
    node: &TomlNode,
    form: DescriptorKeys,
    errors: &mut Errors,
) -> (ChargeOn, Option<Vec<MatchText>>) {
    if let TomlValue::Table(_) = node.value {
        return (ChargeOn::Report, Some(read_matches(node, form, errors)));
    }
    let known = [
        ("allowed", ChargeOn::Allow),
        ("always", ChargeOn::Always),
        ("reported", ChargeOn::Report),
        ("debt", ChargeOn::Retroactive),
    ];
    (read_choice(node, &known, errors).unwrap_or_default(), None)
}

fn read_block(node: &TomlNode, errors: &mut Errors) -> Option<Nanos> {
    let block = read_duration(node, errors)?;
    let is_allowed = (WINDOW_MIN..=WINDOW_MAX).contains(&block);
    if !is_allowed {
        let message = "a block must last between 1ms and 366day";
        errors.push(ErrorCode::Range, node.span, message);
    }
    is_allowed.then_some(block)
}

fn read_delay(node: &TomlNode, errors: &mut Errors) -> Option<Nanos> {
    let delay = read_duration(node, errors)?;
    let is_allowed = delay != Nanos::ZERO && MaxDelay::new(delay).duration() == delay;
    if !is_allowed {
        let message = "a delay must be a whole number of milliseconds, between 1ms and 10min";
        errors.push(ErrorCode::Range, node.span, message);
    }
    is_allowed.then_some(delay)
}

/// Returns the limit's kind and the entry that holds its quota. A limit must have exactly one kind.
fn read_kind<'t>(
    name: &Text,
    table_reader: &mut TableReader<'t>,
    errors: &mut Errors,
) -> Option<(Kind, &'t TomlEntry)> {
    let found: Vec<(Kind, &TomlEntry)> = KINDS
        .iter()
        .filter_map(|(kind, key)| table_reader.lookup(key).map(|entry| (*kind, entry)))
        .collect();
    match found.as_slice() {
        [single] => Some(*single),
        [] => {
            let message = format!("limit `{}` has no kind", name.value);
            let help = "add one, as in `bucket = \"60/min burst 120\"` or `fixed = \"5/min\"`";
            errors.push_with_help(ErrorCode::Kind, name.span, message, help);
            None
        }
        [_, (_, second), ..] => {
            let message = format!("limit `{}` has a second kind", name.value);
            let help = "a limit has exactly one kind";
            errors.push_with_help(ErrorCode::SecondKind, second.key.span, message, help);
            None
        }
    }
}

fn read_quota(
    node: &TomlNode,
    quota_context: &QuotaContext,
    errors: &mut Errors,
) -> Option<QuotaText> {
    let is_amount = matches!(quota_context.kind, Kind::Concurrent | Kind::Level | Kind::Cap);
    if is_amount && let TomlValue::Integer(_) = node.value {
        let units = read_integer(node, 0, UNITS_MAX, errors)?;
        return match quota_context.quota_from_units(units) {
            Ok(quota) => Some(quota),
            Err(error) => {
                errors.push(ErrorCode::Range, node.span, quota::describe_error(error));
                None
            }
        };
    }

    let written = match &node.value {
        TomlValue::Text(text) => text,
        TomlValue::Integer(Some(number)) if !is_amount => {
            let help = format!("a rate has a window, as in \"{number}/min\"");
            report_expected_with_help(node, "a rate", help, errors);
            return None;
        }
        _ => {
            let label = if is_amount { "an integer, or a string with a unit" } else { "a rate" };
            report_expected_with_help(node, label, quota_context.help(), errors);
            return None;
        }
    };

    match quota_context.read(&written.value) {
        Ok(quota) => Some(quota),
        Err(error) => {
            push_value_error(written, error, errors);
            None
        }
    }
}

/// Rejects a `fixed` or `calendar` limit that is unlimited and names no window.
fn check_unlimited(
    quotas: &ValueTree<QuotaText>,
    quota_context: &QuotaContext,
    entry: &TomlEntry,
    errors: &mut Errors,
) {
    let windowed = matches!(quota_context.kind, Kind::Fixed | Kind::Calendar);
    let leaves = quotas.leaves();
    let has_windows = leaves.iter().any(|leaf| matches!(leaf, QuotaText::Windows(_)));
    if windowed && !has_windows && leaves.contains(&&QuotaText::Unlimited) {
        let help = "specify the windows, as in \"unlimited/day\"";
        let message = "`unlimited` without a window";
        errors.push_with_help(ErrorCode::Unlimited, entry.node.span, message, help);
    }
}

/// Reads `anchor`: a day of the month or an hour as an integer, or a weekday or `attr.NAME` as a
/// string.
fn read_anchor(node: &TomlNode, errors: &mut Errors) -> Option<Text> {
    if let TomlValue::Integer(_) = node.value {
        let number = read_integer(node, 0, 31, errors)?;
        return Some(Text::synthetic(number.to_string(), node.span));
    }
    read_text(node, errors).cloned()
}

fn read_final_after(node: &TomlNode, keep: Option<Nanos>, errors: &mut Errors) -> Option<Nanos> {
    let after = read_duration(node, errors)?;
    let message = if !(FINAL_AFTER_MIN..=FINAL_AFTER_MAX).contains(&after) {
        "`final_after` must be from 1 minute to 7 days"
    } else if keep.is_some_and(|keep| after >= keep) {
        "`final_after` must be shorter than `keep`, or no total would be seen as final"
    } else {
        return Some(after);
    };
    errors.push_with_help(
        ErrorCode::Range,
        node.span,
        message,
        "write a duration such as \"10min\"",
    );
    None
}

fn read_keep(node: &TomlNode, errors: &mut Errors) -> Option<Nanos> {
    let min_retention = Nanos::from_secs(KEEP_DAYS_MIN * DAY_SECS);
    let max_retention = Nanos::from_secs(KEEP_DAYS_MAX * DAY_SECS);

    let keep = read_duration(node, errors)?;
    if !(min_retention..=max_retention).contains(&keep) {
        let message = format!("`keep` must be from {KEEP_DAYS_MIN} to {KEEP_DAYS_MAX} days");
        errors.push_with_help(
            ErrorCode::Range,
            node.span,
            message,
            "write a duration such as \"400day\"",
        );
        return None;
    }
    Some(keep)
}

/// Reads percentages, written as `80` or `"80%"`, and returns them sorted and deduplicated.
fn read_notify(node: &TomlNode, errors: &mut Errors) -> Vec<u8> {
    let mut percentages = Vec::new();
    for node in node.as_list() {
        percentages.extend(match node.value {
            TomlValue::Integer(_) => {
                read_integer(node, 1, 100, errors).map(|percent| percent as u8)
            }
            _ => read_percent(node, errors),
        });
    }

    percentages.cold_sort();
    percentages.dedup();
    percentages
}

fn read_percent(node: &TomlNode, errors: &mut Errors) -> Option<u8> {
    let (number, found) = match &node.value {
        TomlValue::Text(text) => (text.value.strip_suffix('%'), format!("`{}`", text.value)),
        other => (None, other.kind().to_owned()),
    };
    let percent = number.and_then(|number| number.parse::<u8>().ok());
    let percent = percent.filter(|percent| (1..=100).contains(percent));

    if percent.is_none() {
        let message = format!("expected a percentage from 1% to 100%, but found {found}");
        errors.push_with_help(
            ErrorCode::Range,
            node.span,
            message,
            "write a percentage such as \"80%\"",
        );
    }
    percent
}

fn read_per(node: &TomlNode, errors: &mut Errors) -> Vec<Text> {
    let mut names: Vec<Text> = Vec::new();
    let list = read_texts(node, errors);
    report_if_too_many("attributes", list.len(), KEY_ATTRIBUTES_MAX, node.span, errors);
    for text in list.into_iter().take(KEY_ATTRIBUTES_MAX) {
        let name = text.value.as_str();
        if names.iter().any(|known| known.value == name) {
            errors.push(ErrorCode::Duplicate, text.span, format!("`{name}` is in `per` twice"));
            continue;
        }

        // Validate only the name in forms such as `:id` and `ip/24`.
        let plain = name.strip_prefix(':').unwrap_or(name);
        let plain = plain.split_once('/').map_or(plain, |(name, _)| name);
        check_name("attribute", &text.with_value(plain), errors);
        names.push(text.clone());
    }
    names
}

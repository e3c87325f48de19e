//! Converts a limit to a page entry, listing each setting with its name, value and default.

use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::quota::{Align, Kind};
use tollkeeper_engine::reservation::{UnsettledAction, Weight};
use tollkeeper_engine::time::Nanos;

use crate::maxima::VALUE_BYTES_MAX;
use crate::runtime::handle::Handle;
use crate::runtime::limit::Limit;
use crate::text::amount::{Measure, format_duration};
use crate::text::document::{LimitText, MatchText, REQUESTS, SummandText};
use crate::text::keywords::{AnswerFrom, Mode, WhenUnavailable};
use crate::text::quota::{QuotaContext, QuotaText, format_quota};
use crate::text::tree::Text;
use crate::text::value_tree::{DEFAULT_KEY, Selector, ValueTree};

use super::entry::{
    NONE, PageEntry, PageSection, PageSetting, Row, class_label, describe_matches, join_ordered,
    value_or_none,
};

#[expect(clippy::too_many_lines, reason = "one table, which must name every setting of a limit")]
pub(super) fn limit_entry<'a>(text: &'a LimitText, handle: &'a Handle) -> PageEntry<'a> {
    // There is no `..`, so a new field does not compile until it is described here.
    let LimitText {
        name,
        on,
        except,
        per,
        kind,
        quotas,
        quota_span: _,
        quota_context,
        tz,
        anchor,
        meter,
        summands,
        costs,
        mode,
        charge,
        reports,
        clears,
        unsettled,
        retry_after,
        delay,
        status,
        warn,
        notify,
        keep,
        final_after,
        keys_max,
        when_unavailable,
        skip_missing,
        answer,
        otherwise,
        payment,
        scale,
    } = text;
    let QuotaContext { kind: _, measure, align, lease, block } = quota_context;

    let windows: Vec<&Limit> =
        handle.limits().iter().filter(|limit| *limit.name == *name.value).collect();
    let quotas = quota_setting(*kind, quotas, *measure, &windows);
    let costs = rows(costs, &u64::to_string);
    let costs_one = costs.iter().all(|row| row.applies_to.is_empty() && row.value == "1");
    let duration = |span: Option<Nanos>| span.map_or(NONE.to_owned(), format_duration);
    let align = match align {
        Align::Clock => "clock",
        Align::First => "first",
    };
    let returns = *unsettled == Some(UnsettledAction::Returned) && *kind != Kind::Level;
    let answers = answer_setting(answer.map(|(answer, _)| answer), &windows);
    let share = |window: &Limit| {
        window.share.map_or(NONE.to_owned(), |share| measure.format_amount(share.units))
    };
    let is_head_apart = handle.routing.normalize_method(b"HEAD") == b"HEAD"
        && per.iter().any(|part| matches!(&*part.value, "method" | "endpoint"));

    let settings = vec![
        quotas,
        PageSetting::new(
            "scale",
            scale.as_ref().map_or(NONE.to_owned(), ToString::to_string),
            NONE,
        ),
        PageSetting::new("meter", meter.as_ref().map_or(REQUESTS, |meter| &meter.value), REQUESTS),
        weights(summands),
        match per.as_slice() {
            // A cap applies to each request separately.
            [] if *kind == Kind::Cap => PageSetting::new("per", "request", "request"),
            [] => PageSetting::new("", "all callers together", ""),
            per => PageSetting::new("per", join_ordered(per, ""), ""),
        },
        PageSetting::new(
            "HEAD",
            if is_head_apart { "separate from GET" } else { "as GET" },
            "as GET",
        ),
        PageSetting::new("otherwise", value_or_none(otherwise.as_ref()), NONE),
        PageSetting::new("split", payment.split_span.is_some().to_string(), "false"),
        PageSetting::new("was", value_or_none(payment.was.as_ref()), NONE),
        PageSetting::new("low", payment.low.map_or(NONE.to_owned(), |low| low.to_string()), NONE),
        PageSetting::list("pays only for", limits_falling_back_to(name, handle), NONE),
        PageSetting::list(
            "on",
            on.as_deref().map_or(Vec::new(), describe_matches),
            "every request",
        ),
        PageSetting::list("except", describe_matches(except), NONE),
        PageSetting { name: "cost", rows: costs, is_default: costs_one },
        PageSetting::new("align", align, "clock"),
        PageSetting::new("tz", tz.as_ref().map_or("UTC", |tz| &tz.value), "UTC"),
        PageSetting::new("anchor", value_or_none(anchor.as_ref()), NONE),
        PageSetting::new("lease", duration((*kind == Kind::Concurrent).then_some(*lease)), NONE),
        PageSetting::new("block", duration((*block != Nanos::ZERO).then_some(*block)), NONE),
        PageSetting::new("delay", duration(*delay), NONE),
        PageSetting::new("retry_after", duration(*retry_after), NONE),
        PageSetting::new("charge", charge_text(*charge, reports.as_deref()), "allowed"),
        PageSetting::list("clear", clears.as_deref().map_or(Vec::new(), describe_matches), NONE),
        PageSetting::new("unsettled", if returns { "returned" } else { "kept" }, "kept"),
        PageSetting::new("status", status.to_string(), "429"),
        PageSetting::new("warn", warn.map_or(NONE.to_owned(), |warn| format!("{warn}%")), NONE),
        PageSetting::list(
            "notify",
            notify.iter().map(|percent| format!("{percent}%")).collect(),
            NONE,
        ),
        PageSetting::new("keep", duration(*keep), NONE),
        PageSetting::new("final_after", duration(*final_after), NONE),
        PageSetting::new("max_keys", keys_max.map_or(NONE.to_owned(), |max| max.to_string()), NONE),
        PageSetting::new(
            "when_unavailable",
            when_unavailable.unwrap_or_default().name(),
            WhenUnavailable::default().name(),
        ),
        PageSetting::new("missing", if *skip_missing { "skip" } else { "deny" }, "deny"),
        answers,
        by_window("share", &windows, share, NONE),
        PageSetting::new("mode", mode.name(), Mode::Enforce.name()),
    ];

    let has_counters = *mode != Mode::Off && *kind != Kind::Cap;
    PageEntry {
        windows: if has_counters { windows } else { Vec::new() },
        ..PageEntry::new(PageSection::Limit, &name.value, settings)
    }
}

/// Returns the effective `answer` of each window. `written` is the limit's own setting.
fn answer_setting(written: Option<AnswerFrom>, windows: &[&Limit]) -> PageSetting {
    let from =
        |window: &Limit| window.share.map_or(AnswerFrom::Log, |_| AnswerFrom::Memory).name().into();
    let mut setting = by_window("answer", windows, from, AnswerFrom::Log.name());

    // Show the default, `log`, if the limit sets it explicitly, or if a window uses the log
    // although its API asks for `memory`.
    setting.is_default &=
        written.is_none() && windows.iter().all(|window| window.unmet_share_request().is_none());
    setting
}

fn quota_setting(
    kind: Kind,
    quotas: &ValueTree<QuotaText>,
    measure: Measure,
    windows: &[&Limit],
) -> PageSetting {
    let rows = rows(quotas, &|quota| quota_text(quota, measure, windows));
    PageSetting { name: kind.name(), rows, is_default: false }
}

fn quota_text(quota: &QuotaText, measure: Measure, windows: &[&Limit]) -> String {
    match quota {
        QuotaText::Unlimited => "unlimited".to_owned(),
        QuotaText::Zero if windows.iter().any(|window| window.chain.is_in_chain()) => {
            "0".to_owned()
        }
        QuotaText::Blocked | QuotaText::Zero => "block".to_owned(),
        QuotaText::Windows(windows) => {
            let windows = windows.iter().map(|window| format_quota(&window.quota, measure));
            windows.collect::<Vec<_>>().join(", ")
        }
    }
}

fn charge_text(charge: ChargeOn, reports: Option<&[MatchText]>) -> String {
    match (charge, reports) {
        (ChargeOn::Allow | ChargeOn::Delay(_) | ChargeOn::Clear | ChargeOn::Chain(_), _) => {
            "allowed".to_owned()
        }
        (ChargeOn::Always, _) => "always".to_owned(),
        (ChargeOn::Retroactive, _) => "debt".to_owned(),
        (ChargeOn::Report, None) => "reported".to_owned(),
        (ChargeOn::Report, Some(reports)) => {
            format!("reported if {}", describe_matches(reports).join(" or "))
        }
    }
}

/// Returns the weights of a meter that is a weighted sum.
fn weights(parts: &[SummandText]) -> PageSetting {
    if parts.is_empty() {
        return PageSetting::new("weights", NONE, NONE);
    }
    let mut all = Vec::new();
    for part in parts {
        let meter = &part.meter.value;
        for row in rows(&part.weights, &Weight::to_string) {
            let applies_to = if row.applies_to.is_empty() {
                meter.clone()
            } else {
                format!("{meter} with {}", row.applies_to)
            };
            all.push(Row::new(applies_to, row.value));
        }
    }
    PageSetting { name: "weights", rows: all, is_default: false }
}

/// Returns a setting with one row per window, or with one value if all windows agree.
fn by_window(
    name: &'static str,
    windows: &[&Limit],
    value: impl Fn(&Limit) -> String,
    default: &str,
) -> PageSetting {
    let rows: Vec<Row> =
        windows.iter().map(|window| Row::new(&*window.window, value(window))).collect();
    let first = rows.first().map_or(default, |row| &row.value);
    if rows.iter().all(|row| row.value == first) {
        return PageSetting::new(name, first, default);
    }
    PageSetting { name, rows, is_default: false }
}

/// Returns the limits whose `otherwise` is `name`.
fn limits_falling_back_to(name: &Text, handle: &Handle) -> Vec<String> {
    let names_it = |limit: &&Limit| {
        handle.limits.fallback_of(limit).any(|(_, next)| *next.name == *name.value)
    };
    let links = handle.limits().iter().filter(|limit| limit.chain.otherwise.is_some());
    let mut names: Vec<String> =
        links.filter(names_it).map(|limit| limit.name.to_string()).collect();
    names.dedup();
    names
}

/// Flattens nested tables into one row per leaf.
fn rows<T>(tree: &ValueTree<T>, write: &impl Fn(&T) -> String) -> Vec<Row> {
    let table = match tree {
        ValueTree::Leaf(value) => return vec![Row::new("", write(value))],
        ValueTree::Table(table) => table,
    };

    let mut all = Vec::new();
    for (key, tree) in &table.entries {
        // No request can have a longer value.
        let name: String = key.value.chars().take(VALUE_BYTES_MAX).collect();
        let case = match (table.by, name.as_str()) {
            (Selector::Tier, DEFAULT_KEY) => "other tiers".to_owned(),
            (Selector::Attribute | Selector::Range, DEFAULT_KEY) => {
                format!("other {}", table.selector_key.value)
            }
            (Selector::Class | Selector::Route, DEFAULT_KEY) => "other requests".to_owned(),
            (Selector::Tier | Selector::Route, _) => name,
            (Selector::Class, _) => class_label(&name),
            (Selector::Range, _) => format!("{} in {name}", table.selector_key.value),
            (Selector::Attribute, _) => format!("{}={name}", table.selector_key.value),
        };

        all.extend(rows(tree, write).into_iter().map(|row| match &*row.applies_to {
            "" => Row::new(case.clone(), row.value),
            inner => Row::new(format!("{case}, {inner}"), row.value),
        }));
    }
    all
}

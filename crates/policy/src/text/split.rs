//! Validates split chains (spillover billing), and propagates their shared settings.
//!
//! A fallback chain is a sequence of limits, its *links*, joined by `otherwise`. In a split chain
//! each link pays what it can of a request's cost, so the links' units must be interchangeable: all
//! need the same window, `per` and `cost`. A prepaid balance outside a chain is treated as a split
//! chain with one link.
//!
//! The compiler checks the rules that apply to all chains.

use std::collections::{BTreeMap, BTreeSet};

use tollkeeper_engine::chain::LINKS_MAX;
use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::kinds::Period;
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::reservation::UnsettledAction;

use super::code::ErrorCode;
use super::document::{LimitText, MatchText};
use super::error::Errors;
use super::prepaid;
use super::quota::QuotaText;
use super::tree::Text;
use super::value_tree::ValueTree;

/// The settings that all links of a split chain share.
#[derive(Clone, PartialEq)]
struct ChainTerms {
    window: ChainWindow,
    /// Only the first link determines which reports are charged.
    charge: ChargeOn,
    unsettled: UnsettledAction,
}

#[derive(Clone, PartialEq)]
struct ChainWindow {
    period: Period,
    /// `None` for UTC.
    zone: Option<String>,
    anchor: Option<String>,
}

impl ChainWindow {
    /// The window of a chain that has no calendar limit.
    const MONTH_IN_UTC: Self = Self { period: Period::Month, zone: None, anchor: None };

    /// Returns `None` unless `limit` is a calendar limit with exactly one period.
    fn from_limit(limit: &LimitText) -> Option<Self> {
        let mut periods = Vec::new();
        for leaf in limit.quotas.leaves() {
            let QuotaText::Windows(windows) = leaf else { continue };
            for window in windows {
                let Quota::Calendar(calendar) = window.quota else { return None };
                periods.push(calendar.period());
            }
        }
        periods.dedup();
        let [period] = periods[..] else { return None };

        let zone = limit.tz.as_ref().map(|zone| zone.value.clone()).filter(|zone| zone != "UTC");
        let anchor = limit.anchor.as_ref().map(|anchor| anchor.value.clone());
        Some(Self { period, zone, anchor })
    }
}

/// Validates each split chain, and copies its shared settings to its links.
pub(super) fn link_split_chains(limits: &mut [LimitText], errors: &mut Errors) {
    let mut terms_by_link: BTreeMap<usize, Option<ChainTerms>> = BTreeMap::new();
    let mut warned_links = BTreeSet::new();
    for chain in chains(limits) {
        let links: Vec<&LimitText> = chain.iter().map(|index| &limits[*index]).collect();
        check_split_key(&links, errors);
        let terms = check_chain_terms(&links, errors);
        let retained = links.iter().copied().find(|link| terms.is_some() && link.keep.is_some());

        for (index, link) in chain.into_iter().zip(links) {
            if let Some(retained) = retained
                && link.keep.is_none()
                && warned_links.insert(index)
            {
                warn_of_missing_keep(link, retained, errors);
            }
            if *terms_by_link.entry(index).or_insert_with(|| terms.clone()) != terms {
                let message =
                    format!("limit `{}` is in two chains with different settings", link.name.value);
                let help = "give both chains the same `split`, window, `tz`, `anchor`, `charge` \
                            and `unsettled`, or use separate limits in each chain";
                errors.push_with_help(ErrorCode::Misplaced, link.name.span, message, help);
            }
        }
    }

    for (index, terms) in terms_by_link {
        if let Some(terms) = terms {
            inherit(&mut limits[index], terms);
        }
    }
}

/// Returns each chain as indexes into `limits`. A limit outside any chain is a chain of one. Chains
/// are truncated to `LINKS_MAX`, so a cycle cannot cause an endless loop.
fn chains(limits: &[LimitText]) -> Vec<Vec<usize>> {
    let names = limits.iter().map(|limit| limit.name.value.as_str());
    let indexes: BTreeMap<&str, usize> = names.zip(0..).collect();
    let next: Vec<Option<usize>> = limits
        .iter()
        .map(|limit| indexes.get(limit.otherwise.as_ref()?.value.as_str()).copied())
        .collect();
    let fallbacks: BTreeSet<usize> = next.iter().flatten().copied().collect();

    let mut all = Vec::new();
    for first_link in (0..limits.len()).filter(|index| !fallbacks.contains(index)) {
        let links = core::iter::successors(Some(first_link), |index| next[*index]);
        all.push(links.take(LINKS_MAX.into()).collect());
    }
    all
}

/// Warns that `link` records no usage totals, although `retained` in the same split chain does.
fn warn_of_missing_keep(link: &LimitText, retained: &LimitText, errors: &mut Errors) {
    let name = &link.name.value;
    let message = format!(
        "limit `{name}` has no `keep`, although `{}` in the same split chain does",
        retained.name.value
    );
    let help = format!(
        "the usage totals omit the units that `{name}` pays: give every limit of the chain a `keep`"
    );
    errors.warn(ErrorCode::Misplaced, link.name.span, message, help);
}

fn check_split_key(links: &[&LimitText], errors: &mut Errors) {
    for (rank, link) in links.iter().enumerate() {
        let Some(span) = link.payment.split_span else { continue };
        if rank > 0 {
            let message = "`split` is only for the first limit of a chain";
            let help = format!("move it to limit `{}`", links[0].name.value);
            errors.push_with_help(ErrorCode::Misplaced, span, message, help);
        } else if link.otherwise.is_none() {
            let help = "name the limit that is charged the remainder: `otherwise = \"overage\"`";
            errors.push_with_help(ErrorCode::Misplaced, span, "`split` needs `otherwise`", help);
        }
    }
}

/// Returns the chain's shared settings, after checking each link against them. Returns `None` if
/// the chain is not split.
fn check_chain_terms(links: &[&LimitText], errors: &mut Errors) -> Option<ChainTerms> {
    let first_link = links[0];
    let splits = match first_link.otherwise {
        Some(_) => first_link.payment.split_span.is_some(),
        None => first_link.kind == Kind::Prepaid,
    };
    if !splits {
        return None;
    }

    let window = links.iter().copied().find_map(ChainWindow::from_limit);
    let terms = ChainTerms {
        window: window.unwrap_or(ChainWindow::MONTH_IN_UTC),
        charge: if first_link.charge.is_charged_after_serving() {
            first_link.charge
        } else {
            ChargeOn::Allow
        },
        unsettled: links.iter().find_map(|link| link.unsettled).unwrap_or(UnsettledAction::Kept),
    };
    for link in links {
        check_link(link, first_link, &terms, errors);
    }
    Some(terms)
}

fn check_link(link: &LimitText, first_link: &LimitText, terms: &ChainTerms, errors: &mut Errors) {
    const SAME_SETTINGS_HELP: &str =
        "use the same value for all limits in the chain, so that their units are interchangeable";
    let window = ChainWindow::from_limit(link);
    let is_calendar = link.kind == Kind::Calendar;

    let (reason, help) = if !is_calendar && link.kind != Kind::Prepaid {
        ("it is neither `calendar` nor `prepaid`", "change its kind, or remove `split`")
    } else if is_calendar && window.is_none() {
        (
            "it does not have exactly one window",
            "give it one period, and at least one quota above 0",
        )
    } else if window.is_some_and(|window| window != terms.window) {
        ("it has a different window, `tz` or `anchor`", SAME_SETTINGS_HELP)
    } else if !link.has_same_per(first_link) {
        ("it has a different `per`", SAME_SETTINGS_HELP)
    } else if !are_same_costs(&link.costs, &first_link.costs) {
        ("it has a different `cost`", SAME_SETTINGS_HELP)
    } else if link.unsettled.is_some_and(|unsettled| unsettled != terms.unsettled) {
        ("it has a different `unsettled`", "set `unsettled` once: it applies to the whole chain")
    } else if link.charge == ChargeOn::Retroactive && terms.charge != ChargeOn::Retroactive {
        (
            "it has `charge = \"debt\"`, and the first limit does not",
            "move `charge` to the first limit",
        )
    } else if link.charge == ChargeOn::Report && !has_same_reports(link, first_link) {
        (
            "it counts different reports than the first limit",
            "set `charge` once, on the first limit",
        )
    } else if is_calendar && link.clears.is_some() {
        ("it has `clear`", "remove `clear`: a report must not erase what a limit has been charged")
    } else {
        return;
    };
    let message = format!(
        "limit `{}` cannot be in the split chain of `{}`: {reason}",
        link.name.value, first_link.name.value
    );
    errors.push_with_help(ErrorCode::Misplaced, link.name.span, message, help);
}

/// Returns whether `link` charges the same reports as the first link.
fn has_same_reports(link: &LimitText, first_link: &LimitText) -> bool {
    if link.name.value == first_link.name.value {
        return true;
    }
    match (&link.reports, &first_link.reports) {
        (None, None) => first_link.charge == ChargeOn::Report,
        (Some(link_reports), Some(first)) => {
            link_reports.len() == first.len()
                && link_reports.iter().zip(first).all(|(link_reports, first)| {
                    normalized_condition(link_reports)
                        .is_some_and(|table| Some(table) == normalized_condition(first))
                })
        }
        _ => false,
    }
}

/// Returns a condition in a form that can be compared regardless of order, or `None` for a route or
/// class.
fn normalized_condition(entry: &MatchText) -> Option<BTreeMap<&str, BTreeSet<&str>>> {
    let MatchText::All(keys) = entry else { return None };
    let mut table = BTreeMap::new();
    for (key, values) in keys {
        table.insert(&*key.value, values.iter().map(|value| &*value.text.value).collect());
    }
    Some(table)
}

/// Compares two cost trees, ignoring the order of their entries.
fn are_same_costs(one: &ValueTree<u64>, other: &ValueTree<u64>) -> bool {
    match (one, other) {
        (ValueTree::Leaf(one), ValueTree::Leaf(other)) => one == other,
        (ValueTree::Table(one), ValueTree::Table(other)) => {
            let others: BTreeMap<&str, &ValueTree<u64>> =
                other.entries.iter().map(|(key, costs)| (key.value.as_str(), costs)).collect();
            one.by == other.by
                && one.selector_key.value == other.selector_key.value
                && one.entries.len() == others.len()
                && one.entries.iter().all(|(key, costs)| {
                    others.get(key.value.as_str()).is_some_and(|found| are_same_costs(costs, found))
                })
        }
        _ => false,
    }
}

/// Applies the chain's settings to `link`. A balance also adopts the chain's window.
fn inherit(link: &mut LimitText, terms: ChainTerms) {
    link.payment.is_split = true;
    link.unsettled = Some(terms.unsettled);
    if link.charge == ChargeOn::Allow {
        link.charge = terms.charge;
    }
    if link.kind == Kind::Prepaid {
        let span = link.name.span;
        link.quotas = prepaid::quotas(terms.window.period);
        link.tz = terms.window.zone.map(|zone| Text::synthetic(zone, span));
        link.anchor = terms.window.anchor.map(|anchor| Text::synthetic(anchor, span));
    }
}

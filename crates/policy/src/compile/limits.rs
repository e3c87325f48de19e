//! Compiles a limit: its windows, calendar and key.
//!
//! Each window becomes a separate [`Limit`]. For example, `calendar = "100/day, 2000/month"`
//! becomes two with the same name and `number` but different ids. Conditions, keys and costs are
//! compiled once for both.
//!
//! An [`Anchor`] sets where a calendar window begins: with `anchor = 28`, a month runs from one
//! 28th to the next. Each entry of `per`, such as `user` or `ip/64`, becomes one [`KeyPart`].

use std::collections::{BTreeMap, HashSet};

use tollkeeper_engine::billing::totals::UNLISTED_KEEP;
use tollkeeper_engine::charge::{ChargeOn, LimitId};
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::key::LimitSpace;
use tollkeeper_engine::kinds::{Period, UNLIMITED};
use tollkeeper_engine::quota::{Align, Kind, Quota};
use tollkeeper_engine::reservation::UnsettledAction;
use tollkeeper_engine::shares::Share;
use tollkeeper_engine::time::Nanos;

use crate::compiled::{LimitInfo, Policy};
use crate::datetime::{Anchor, Zone};
use crate::fingerprint::Fingerprint;
use crate::maxima::LIMITS_MAX;
use crate::runtime::address::KeyBits;
use crate::runtime::bit_set::BitSet;
use crate::runtime::calendar::{CalendarWindow, Setting};
use crate::runtime::capacity::Capacity;
use crate::runtime::entries::{ENTRY_SUFFIX, Entries};
use crate::runtime::identities::{TRANSITION_PREFIX, identity_index_number};
use crate::runtime::key::{KeyPart, NamedSets};
use crate::runtime::key_scheme::KeyScheme;
use crate::runtime::limit::{Alerts, ChainRole, Charging, Limit, Retention};
use crate::runtime::matcher::{Condition, Matcher};
use crate::runtime::name::shown_parts;
use crate::runtime::no_share::NoShareReason;
use crate::runtime::pricing::Pricing;
use crate::runtime::router::RouteSetId;
use crate::runtime::scale::{Scale, scale_quota};
use crate::runtime::scope::Scope;
use crate::runtime::sum::Summand;
use crate::runtime::values::Values;
use crate::text::attribute::ENDPOINT;
use crate::text::code::ErrorCode;
use crate::text::comparison::Comparison;
use crate::text::document::{LimitText, MatchText, REQUESTS};
use crate::text::error::{Span, TextProblem, did_you_mean};
use crate::text::keywords::AnswerFrom;
use crate::text::quota::{QuotaText, WindowKind, period_name};
use crate::text::route::Route;
use crate::text::table_reader::is_name;
use crate::text::tree::Text;
use crate::text::value_tree::{DEFAULT_KEY, Selector, ValueTree};

use super::billing::ChainMembership;
use super::budget::{ENTRY_STEPS, KEY_STEPS};
use super::customers::CustomerAttributes;
use super::handles::RouteNeeds;
use super::routes::RouteSetMention;
use super::values::ResolvedTree;
use super::{ApiLimit, Compiler, TIER};

const ZONE_DEFAULT: &str = "UTC";

/// Marks a `tz` or `anchor` that is read from an attribute.
pub(super) const ATTRIBUTE_PREFIX: &str = "attr.";

/// The compiled parts that all windows of a limit have in common. See also the fields of [`Limit`].
struct SharedWindowParts<'a> {
    text: &'a LimitText,
    number: u16,
    on: Option<Matcher>,
    except: Matcher,
    reports: Option<Matcher>,
    clears: Option<Matcher>,
    summands: Vec<Summand>,
    per: Box<[KeyPart]>,
    /// The index of the first limit with the same key parts. Such limits share one hash of the
    /// values.
    key_group: u16,
    role: ChainMembership,
    /// Which entries of the quota table are `block`. `None` without `otherwise`.
    blocks: Option<Values<bool>>,
    costs: Values<u64>,
    status_slot: Option<u16>,
    scale: Option<Scale>,
    tier_slot: u16,
    answer: AnswerFrom,
    periods: Vec<Period>,
    anchor: Option<Box<str>>,
}

impl SharedWindowParts<'_> {
    /// Returns the window's quota share, or `None` if the window is decided through the log.
    fn share(&self, id: LimitId, window: &LimitWindow) -> Option<Share> {
        let may_share = self.answer == AnswerFrom::Memory
            && self.text.charge == ChargeOn::Allow
            && self.text.delay.is_none()
            && self.clears.is_none()
            && self.scale.is_none()
            && !self.text.is_payment()
            && !self.role.is_in_chain();
        if may_share { Share::for_limit(id, window.quotas.all().iter().flatten()) } else { None }
    }

    fn pricing(&self) -> Pricing {
        Pricing {
            // Assigned when the limit is copied into a handle.
            meter: 0,
            summands: self.summands.as_slice().into(),
            counts_requests: self.text.meter.as_ref().is_none_or(|meter| meter.value == REQUESTS),
            costs: self.costs.clone(),
            status_slot: self.status_slot,
        }
    }

    fn charging(&self) -> Charging {
        let text = self.text;
        let unsettled = match text.kind {
            Kind::Level => UnsettledAction::Returned,
            _ => text.unsettled.unwrap_or(UnsettledAction::Kept),
        };

        Charging {
            on: text.charge,
            answer: self.answer,
            reports: self.reports.clone(),
            clears: self.clears.clone(),
            unsettled,
            retry_after: text.retry_after,
            delay: text.bucket_delay(),
            permit_wait: text.permit_wait(),
        }
    }
}

impl Compiler<'_> {
    /// Compiles `self.limit_texts[number]`, and adds its windows to `self.limits` and `policy`.
    pub(super) fn read_limit(
        &mut self,
        number: usize,
        attributes: &CustomerAttributes<'_>,
        policy: &mut Policy,
    ) {
        let text = self.limit_texts[number];
        let name = text.name.value.as_str();
        let on = text.on.as_ref().map(|on| self.read_matches(on));
        let except = self.read_matches(&text.except);
        let reports = text.reports.as_ref().map(|reports| self.read_matches(reports));
        let clears = text.clears.as_ref().map(|clears| self.read_matches(clears));
        self.check_reachable(text, on.as_ref(), &except);

        let label = format!("limit `{name}`");
        let quotas = self.read_tree(&text.quotas, &label);
        let costs = self.read_tree(&text.costs, &format!("the cost of {label}"));
        let Some(quotas) = quotas else { return };
        let Some(costs) = costs else { return };
        let Some(summands) = self.read_summands(text) else { return };

        let per = self.read_per(text, &quotas, &costs);
        let same_key = self.limits.iter().position(|known| known.limit.keys.parts == per);
        let key_group = same_key.unwrap_or(self.limits.len());

        let role = self.roles[number];
        self.check_units(text, role, &quotas, &costs);
        let tier_slot = self.intern_tier(text);
        let scale = self.read_scale(text);
        let quotas = quotas.with_scale_dependency(scale);

        let Some(windows) = self.read_windows(text, &quotas) else { return };
        let periods: Vec<Period> =
            windows.iter().filter_map(|window| period_of(window.kind)).collect();
        let anchor = self.read_anchor(text, &periods);

        let common = SharedWindowParts {
            text,
            number: number as u16,
            on,
            except,
            reports,
            clears,
            summands,
            per,
            key_group: key_group as u16,
            role,
            blocks: role.otherwise.map(|_| quotas.flatten(&mut |leaf| *leaf == QuotaText::Blocked)),
            costs: costs.flatten(&mut |cost| *cost),
            status_slot: self.intern_status(text),
            scale,
            tier_slot,
            answer: text.answer.map(|(answer, _)| answer).or(self.text.answer).unwrap_or_default(),
            periods,
            anchor,
        };
        self.add_windows(&common, windows, attributes, policy);
    }

    /// Returns the index of the tier attribute, or 0 if the limit has no table by tier.
    fn intern_tier(&mut self, text: &LimitText) -> u16 {
        let has_table = text.quotas.branches().iter().any(|branch| branch.by == Selector::Tier)
            || text.costs.branches().iter().any(|branch| branch.by == Selector::Tier);
        if has_table { self.intern_attribute(TIER) } else { 0 }
    }

    /// Returns the index of `status`, if the limit charges a cost by status after the response.
    fn intern_status(&mut self, text: &LimitText) -> Option<u16> {
        let has_table = text.costs.branches().iter().any(|by| by.selector_key.value == "status");
        (has_table && text.charges_after_response()).then(|| self.intern_attribute("status"))
    }

    fn add_windows(
        &mut self,
        common: &SharedWindowParts<'_>,
        windows: Vec<LimitWindow>,
        attributes: &CustomerAttributes<'_>,
        policy: &mut Policy,
    ) {
        let text = common.text;
        let first_window = self.limits.len();
        for window in windows {
            if policy.limits.len() >= LIMITS_MAX {
                let message = format!("more than {LIMITS_MAX} limits in the policy");
                self.errors.push(ErrorCode::Maximum, text.name.span, message);
                return;
            }

            let id = LimitId(policy.limits.len() as u16 + 1);
            policy.limits.push(LimitInfo {
                id,
                api: self.text.name.value.as_str().into(),
                name: text.name.value.as_str().into(),
                window: window.name.as_str().into(),
                kind: text.kind,
                mode: text.mode,
                keys_max: text.keys_max,
            });

            let limit = self.window_limit(common, window, id, attributes);
            let meter = text.meter.as_ref().map_or(REQUESTS, |meter| &meter.value).to_owned();
            let index = self.limits.len();
            let needs = RouteNeeds::for_limit(&limit);
            self.limits.push(ApiLimit { limit, index, meter, needs });
        }
        self.check_answer(text, first_window);
    }

    fn window_limit(
        &mut self,
        common: &SharedWindowParts<'_>,
        window: LimitWindow,
        id: LimitId,
        attributes: &CustomerAttributes<'_>,
    ) -> Limit {
        let text = common.text;
        let calendar = self.read_calendar(text, window.kind, common.anchor.as_deref());
        let quota = window.quotas.all().iter().flatten().next().copied();
        let quota = common.scale.map_or(quota, |scale| scale_quota(quota?, scale.default.max(1)));
        let identity = match text.kind {
            Kind::Prepaid => self.balance_identity(text),
            _ => window_identity(text, window.kind, &common.periods),
        };
        let unlisted_keep = text.is_payment().then_some(Nanos::from_secs(UNLISTED_KEEP.into()));

        Limit {
            name: text.name.value.as_str().into(),
            window: window.name.as_str().into(),
            quota: quota.unwrap_or(Quota::Unlimited(text.kind)),
            id,
            number: common.number,
            mode: text.mode,
            status: text.status,
            when_unavailable: text.when_unavailable.unwrap_or_default(),
            share: common.share(id, &window),
            scope: Scope {
                on: common.on.clone(),
                except: common.except.clone(),
                skip_missing: text.skip_missing,
            },
            keys: self.key_scheme(common, &identity, attributes),
            capacity: Capacity {
                quotas: window.quotas,
                scale: common.scale,
                tier_slot: common.tier_slot,
                calendar,
                window_kind: window.kind,
                window_identity: identity.into(),
                quota_context: text.quota_context,
            },
            pricing: common.pricing(),
            charging: common.charging(),
            chain: ChainRole {
                is_split: text.payment.is_split,
                otherwise: common.role.otherwise,
                is_fallback: common.role.is_fallback,
                is_blocked: common.blocks.clone(),
            },
            alerts: Alerts {
                warn: text.warn,
                notify: text.notify.as_slice().into(),
                low_balance_threshold: text.payment.low,
            },
            retention: Retention {
                keep: text.keep.or(unlisted_keep),
                final_after: text.final_after,
            },
        }
    }

    fn key_scheme(
        &self,
        common: &SharedWindowParts<'_>,
        identity: &str,
        attributes: &CustomerAttributes<'_>,
    ) -> KeyScheme {
        let text = common.text;
        let names: Vec<&str> = text.per.iter().map(|name| name.value.as_str()).collect();

        KeyScheme {
            parts: common.per.clone(),
            fingerprint: Fingerprint::new().update(names.join(" ").as_bytes()).finish(),
            names: names.into_iter().map(Box::from).collect(),
            group: common.key_group,
            space: self.key_space(text, identity),
            shown_parts: shown_parts(&common.per, |position| self.text.logs(&text.per[position])),
            customer_parts: attributes.customer_parts(text, &common.per),
            is_customer_guessed: attributes.is_guess(text),
        }
    }

    /// Derives the namespace of the limit's counter keys. Changing any input resets the counters.
    fn key_space(&self, text: &LimitText, identity: &str) -> LimitSpace {
        let api = self.text.name.value.as_str();
        let fixed = ["policy", api, text.key_name(), identity, text.kind.name()];
        let names = text.per.iter().map(|name| name.value.as_str());
        LimitSpace::derive(self.seed, fixed.into_iter().chain(names).map(str::as_bytes))
    }

    /// Reports a limit that has `answer = "memory"` itself, if one of its windows cannot have a
    /// quota share. `first_window` is an index into `self.limits`.
    fn check_answer(&mut self, text: &LimitText, first_window: usize) {
        let Some((AnswerFrom::Memory, span)) = text.answer else { return };
        let mut windows = self.limits[first_window..].iter().map(|compiled| &compiled.limit);
        let Some((limit, NoShareReason { reason, help })) =
            windows.find_map(|window| Some((window, window.no_share_reason()?)))
        else {
            return;
        };

        let message =
            format!("limit `{}` cannot answer from memory: {reason}", limit.qualified_name());
        self.errors.push_with_help(ErrorCode::Misplaced, span, message, help);
    }

    /// Reports a limit whose `except` excludes all of its `on`.
    fn check_reachable(&mut self, text: &LimitText, on: Option<&Matcher>, except: &Matcher) {
        let Some(on) = on.filter(|on| !on.is_empty() && !except.sets.is_empty()) else { return };
        let routes = &self.routes;
        let steps = &mut self.budget.reachability_steps;
        let mut leaves_out = |sets: &BitSet| routes.are_within(sets, &except.sets, steps);
        let mut is_left_out =
            |all: &Condition| all.sets().any(|sets| !sets.is_empty() && leaves_out(sets));
        if !on.conditions.iter().all(&mut is_left_out) || !leaves_out(&on.sets) {
            return;
        }

        let code = ErrorCode::UnreachableLimit;
        let span = text.name.span;
        let message = format!("no request can reach limit `{}`", text.name.value);
        let help = "`except` excludes everything in `on`";
        let is_class = |set| usize::from(set) < self.classes.len() && except.sets.contains(set);
        if on.conditions.is_empty() && on.sets.ids().all(is_class) {
            self.errors.push_with_help(code, span, message, help);
        } else {
            // Only a warning, because servers already run such policies and must be able to
            // restart.
            self.errors.warn(code, span, message, help);
        }
    }

    /// Reports a limit whose quotas are all 0, and a cost that can never fit, because such requests
    /// would always be denied. Chains are exempt because another link may pay. The cost check also
    /// skips payment limits, and limits charged after serving, because a report is never refused.
    fn check_units(
        &mut self,
        text: &LimitText,
        role: ChainMembership,
        quotas: &ResolvedTree<QuotaText>,
        costs: &ResolvedTree<u64>,
    ) {
        let is_empty = |leaf: &QuotaText| matches!(leaf, QuotaText::Blocked | QuotaText::Zero);
        if !role.is_in_chain() && text.quotas.leaves().into_iter().all(is_empty) {
            let help = "to forbid requests, write a rule: `deny = [{ when = … }]`";
            let message = "the quota is 0 for all requests";
            self.errors.push_with_help(ErrorCode::Quota, text.quota_span, message, help);
        }

        if role.is_in_chain() || text.is_payment() || text.charge.is_charged_after_serving() {
            return;
        }
        let largest_cost = costs.leaves().into_iter().copied().max().unwrap_or(1);
        let windows = quotas.leaves().into_iter().flat_map(|leaf| match leaf {
            QuotaText::Unlimited | QuotaText::Blocked | QuotaText::Zero => &[][..],
            QuotaText::Windows(windows) => windows,
        });
        let units = windows.map(|window| window.quota.limit()).min().unwrap_or(UNLIMITED);
        let units = units.saturating_mul(text.scale.as_ref().map_or(1, |scale| scale.max));

        if largest_cost > units {
            let name = &text.name.value;
            let message = format!(
                "a cost of {largest_cost} can never be allowed: limit `{name}` has only \
                     {units} units"
            );
            self.errors.push(ErrorCode::Cost, text.quota_span, message);
        }
    }
}

pub(super) struct LimitWindow {
    pub(super) kind: WindowKind,
    pub(super) name: String,
    /// `None` for a table entry that does not have this window.
    pub(super) quotas: Values<Option<Quota>>,
}

impl Compiler<'_> {
    /// Splits `quotas` by window. Returns `None` if the budget is exhausted.
    fn read_windows(
        &mut self,
        text: &LimitText,
        quotas: &ResolvedTree<QuotaText>,
    ) -> Option<Vec<LimitWindow>> {
        let name = &text.name.value;
        let kinds = window_kinds(quotas);
        let values = quotas.leaves().len();

        let help = || {
            format!(
                "limit `{name}` has {} windows, and each has {values} values; move quotas with \
                 different windows to separate limits",
                kinds.len()
            )
        };
        if !self.budget.try_consume(kinds.len() * values * ENTRY_STEPS, text.name.span, help) {
            return None;
        }
        Some(limit_windows(text, quotas, kinds))
    }

    /// Returns the limit's `anchor`, or `None` if it has none or it is invalid for `periods`.
    pub(super) fn read_anchor(&mut self, text: &LimitText, periods: &[Period]) -> Option<Box<str>> {
        let anchor = text.anchor.as_ref()?;
        let value = anchor.value.as_str();

        if let Some(name) = value.strip_prefix(ATTRIBUTE_PREFIX) {
            // One date can anchor months, quarters and years together, but not days or weeks.
            let has_short_period =
                periods.iter().any(|period| matches!(period, Period::Day | Period::Week));
            if periods.len() > 1 && has_short_period {
                let message = format!(
                    "a request has one value for `{name}`, but this limit has {} periods",
                    periods.len()
                );
                let help = "use a separate limit for each period";
                self.errors.push_with_help(ErrorCode::Anchor, anchor.span, message, help);
            }

            if !is_name(name) {
                self.errors.push(
                    ErrorCode::Name,
                    anchor.span,
                    format!("`{name}` is not a valid attribute name"),
                );
                return None;
            }
            return Some(value.into());
        }

        if periods.iter().any(|period| period.is_long())
            && periods.contains(&Period::Month)
            && let Some(Anchor::Day(day)) = Anchor::parse(Period::Month, value)
        {
            let message =
                format!("`{day}` does not specify the month in which a quarter or year begins");
            let help = format!("write \"january {day}\"");
            self.errors.push_with_help(ErrorCode::Anchor, anchor.span, message, help);
            return None;
        }

        if periods.iter().all(|period| Anchor::parse(*period, value).is_none()) {
            let message = format!("`{value}` is not a valid anchor for these windows");
            let help = "a month begins on a day 1 to 31, a week on a weekday such as \"monday\", \
                        a day at an hour 0 to 23 or a time such as \"13:40\", a quarter or year on \
                        a date such as \"april 6\"";
            self.errors.push_with_help(ErrorCode::Anchor, anchor.span, message, help);
            return None;
        }
        Some(value.into())
    }

    /// Returns `None` if `kind` is not a calendar period or the time zone is unknown.
    pub(super) fn read_calendar(
        &mut self,
        text: &LimitText,
        kind: WindowKind,
        anchor: Option<&str>,
    ) -> Option<CalendarWindow> {
        let period = period_of(kind)?;
        let zone_name = text.tz.as_ref().map_or(ZONE_DEFAULT, |tz| &tz.value);
        let zone = self.read_zone(text, zone_name)?;

        let fixed = anchor.and_then(|anchor| Anchor::parse(period, anchor));
        let anchor_at = match anchor.and_then(|anchor| anchor.strip_prefix(ATTRIBUTE_PREFIX)) {
            Some(name) => Setting::Slot(self.intern_attribute(name)),
            None => Setting::Fixed(fixed.unwrap_or(Anchor::default_for(period))),
        };

        let mut spec = Fingerprint::new();
        spec.update(&[period as u8]).update(zone_name.as_bytes());
        spec.update(format!("{anchor_at:?}").as_bytes());

        let anchor_name = match &anchor_at {
            Setting::Fixed(fixed) => fixed.canonical_text(period),
            Setting::Slot(_) => anchor.unwrap_or_default().to_owned(),
        };
        let identity_index_name =
            format!("{TRANSITION_PREFIX}{} {zone_name} {anchor_name}", period_name(period));
        Some(CalendarWindow {
            spec_hash: spec.finish(),
            period,
            zone,
            anchor: anchor_at,
            identity_index: identity_index_number(&self.text.name.value, &identity_index_name),
            identity_index_name: identity_index_name.into(),
        })
    }

    fn read_zone(&mut self, text: &LimitText, name: &str) -> Option<Setting<Zone>> {
        const ABBREVIATION_BYTES_MAX: usize = 4;
        const HELP: &str = "use an IANA name such as \"America/New_York\" or \"UTC\", or \
                            \"attr.NAME\" to read the time zone from the request";

        if let Some(attribute) = name.strip_prefix(ATTRIBUTE_PREFIX)
            && is_name(attribute)
        {
            return Some(Setting::Slot(self.intern_attribute(attribute)));
        }
        if let Some(zone) = Zone::from_name(name) {
            return Some(Setting::Fixed(zone));
        }

        // Suggest nothing for abbreviations: `PST` is not a misspelling of `EST`.
        let similar = did_you_mean(name, Zone::names().iter().map(String::as_str))
            .filter(|_| name.len() > ABBREVIATION_BYTES_MAX);
        let help = similar.unwrap_or_else(|| HELP.to_owned());

        let span = text.tz.as_ref().map_or(text.name.span, |tz| tz.span);
        let message = format!("unknown time zone `{name}`");
        self.errors.push_with_help(ErrorCode::UnknownZone, span, message, help);
        None
    }
}

fn period_of(kind: WindowKind) -> Option<Period> {
    let WindowKind::Period(number) = kind else { return None };
    Period::from_number(number.into())
}

/// Returns every window that occurs in `quotas` with its name, shortest first, or one unnamed
/// window if there is none.
fn window_kinds(quotas: &ResolvedTree<QuotaText>) -> BTreeMap<WindowKind, String> {
    let mut kinds = BTreeMap::new();
    for leaf in quotas.leaves() {
        let QuotaText::Windows(windows) = leaf else { continue };
        for window in windows {
            kinds.entry(window.kind).or_insert_with(|| window.name.clone());
        }
    }
    if kinds.is_empty() {
        kinds.insert(WindowKind::None, String::new());
    }
    kinds
}

fn limit_windows(
    text: &LimitText,
    quotas: &ResolvedTree<QuotaText>,
    kinds: BTreeMap<WindowKind, String>,
) -> Vec<LimitWindow> {
    let mut windows = Vec::new();
    for (kind, name) in kinds {
        let quotas = quotas.flatten(&mut |leaf| quota_in_window(text, leaf, kind));
        windows.push(LimitWindow { kind, name, quotas });
    }
    windows
}

fn quota_in_window(text: &LimitText, value: &QuotaText, kind: WindowKind) -> Option<Quota> {
    match value {
        QuotaText::Unlimited => Some(text.quota_context.unlimited(kind)),
        QuotaText::Blocked | QuotaText::Zero => Some(Quota::Blocked(text.kind)),
        QuotaText::Windows(windows) => {
            windows.iter().find(|window| window.kind == kind).map(|window| window.quota)
        }
    }
}

/// Returns the text that identifies a window in counter keys. Changing it resets existing counters.
///
/// It covers the length, alignment, time zone and anchor. It omits the quota, so a new quota keeps
/// the usage. It also omits the names and order of windows, so adding a window keeps the others.
pub(super) fn window_identity(text: &LimitText, kind: WindowKind, periods: &[Period]) -> String {
    match kind {
        WindowKind::None => String::new(),
        WindowKind::Length(length) if text.kind == Kind::Fixed => {
            let align = match text.quota_context.align {
                Align::Clock => "clock",
                Align::First => "first",
            };
            format!("{} ns {align}", length.get())
        }
        WindowKind::Length(length) => format!("{} ns", length.get()),
        WindowKind::Period(_) => {
            let Some(period) = period_of(kind) else { return String::new() };
            let zone = text.tz.as_ref().map_or(ZONE_DEFAULT, |tz| &tz.value);
            let anchor = text.anchor.as_ref().map_or("", |anchor| &anchor.value);
            let anchor = anchor_identity(anchor, period, periods);
            format!("{} {zone} {anchor}", period_name(period)).trim_end().to_owned()
        }
    }
}

/// Returns the anchor's part of the identity of the `period` window, in a limit with `periods`.
///
/// The keys of stored day, week and month counters include a number, weekday or attribute exactly
/// as written, even if it does not apply to their period. Those anchors are therefore left
/// unchanged. A time or date becomes the equivalent number, if there is one.
fn anchor_identity(text: &str, period: Period, periods: &[Period]) -> String {
    let is_time_or_date = periods.iter().any(|period| {
        matches!(Anchor::parse(*period, text), Some(Anchor::Minute(..) | Anchor::Date(..)))
    });
    let stays_as_written =
        text.starts_with(ATTRIBUTE_PREFIX) || !(period.is_long() || is_time_or_date);
    if stays_as_written {
        return text.to_owned();
    }

    if let Some(anchor) = Anchor::parse(period, text) {
        return anchor.canonical_text(period);
    }
    if period.is_long() {
        return String::new();
    }

    // The anchor belongs to another window. In a limit with days and months, `may 28` must give the
    // day the same identity as `28`. But `may 13` must differ from `13`, which would also make days
    // begin at 13:00.
    let mut spellings = periods
        .iter()
        .filter_map(|other| Some(Anchor::parse(*other, text)?.canonical_text(*other)));
    let number = spellings
        .find(|number| number.parse::<u8>().is_ok() && Anchor::parse(period, number).is_none());
    number.unwrap_or_default()
}

impl Compiler<'_> {
    fn read_per(
        &mut self,
        text: &LimitText,
        quotas: &ResolvedTree<QuotaText>,
        costs: &ResolvedTree<u64>,
    ) -> Box<[KeyPart]> {
        let mut parts = Vec::new();
        for part in &text.per {
            parts.extend(match part.value.split_once('/') {
                Some((name, ENTRY_SUFFIX)) => self.read_entry_part(part, name, text, quotas, costs),
                Some((name, bits)) => self.read_network_part(part, name, bits),
                None => self.read_key_part(part, text),
            });
        }
        parts.into()
    }

    /// Compiles a key part such as `ip/64`.
    fn read_network_part(&mut self, part: &Text, name: &str, bits: &str) -> Option<KeyPart> {
        if bits == "32" {
            let message =
                format!("`{name}/32` gives all IPv6 addresses of a provider one shared counter");
            let help = format!("write `{name}/64`, or `{name}/32/32` if you mean that");
            self.errors.warn(ErrorCode::AddressKey, part.span, message, help);
        }

        let bits = key_bits(name, bits).map_err(|problem| {
            self.errors.push_problem(ErrorCode::AddressKey, part.span, problem);
        });
        Some(KeyPart::Address { slot: self.intern_attribute(name), bits: bits.ok()? })
    }

    fn read_key_part(&mut self, part: &Text, text: &LimitText) -> Option<KeyPart> {
        let name = part.value.as_str();

        if let Some(segment) = name.strip_prefix(':') {
            return self.read_segment_part(part, segment, text);
        }

        Some(match name {
            "method" => KeyPart::Method,
            "path" => KeyPart::Path,
            ENDPOINT => {
                if self.declaration(ENDPOINT).is_none() {
                    let message = "`/search` and `/Search` get separate counters, although many \
                                   servers treat them as one route";
                    let help = "add `attribute.endpoint.ignore_case = true` to the API, or `false` \
                                if your server's paths are case-sensitive";
                    self.errors.warn(ErrorCode::Key, part.span, message, help);
                }
                KeyPart::Endpoint
            }
            TIER => {
                if self.tiers.list.is_empty() {
                    let help = "declare tiers with `tiers = [\"free\", …]`";
                    self.errors.push_with_help(
                        ErrorCode::UnknownTier,
                        part.span,
                        "the API has no tiers",
                        help,
                    );
                }
                KeyPart::Tier { slot: self.intern_attribute(TIER) }
            }
            "class" => {
                let sets = self.classes_of(text);
                KeyPart::Set(self.sets_with_counters(part, sets, text)?)
            }
            "route" => {
                let sets = self.routes_of(text);
                KeyPart::Set(self.sets_with_counters(part, sets, text)?)
            }
            name if self.is_address(name) => KeyPart::Ip(self.intern_attribute(name)),
            name => KeyPart::Slot(self.intern_attribute(name)),
        })
    }

    /// Compiles `NAME/entry`, under which all values that select the same table entry share a
    /// counter. Uses the quota's tables by `NAME`, or else the cost's.
    fn read_entry_part(
        &mut self,
        part: &Text,
        name: &str,
        text: &LimitText,
        quotas: &ResolvedTree<QuotaText>,
        costs: &ResolvedTree<u64>,
    ) -> Option<KeyPart> {
        let slot = self.intern_attribute(name);
        let others = DEFAULT_KEY.as_bytes().into();
        let names = if has_table_by(&text.quotas, name) {
            quotas.entry_names(slot, &others)
        } else if has_table_by(&text.costs, name) {
            costs.entry_names(slot, &others)
        } else {
            let message = format!("`{}` in `per` needs a table by `{name}`", part.value);
            let help = format!(
                "write `{}.attr.{name} = {{ \"a-*\" = …, \"*\" = … }}`; for a table by tier, class \
                 or route, put `tier`, `class` or `route` in `per`",
                text.kind.name()
            );
            self.errors.push_with_help(ErrorCode::Key, part.span, message, help);
            return None;
        };

        Some(KeyPart::Entry(Box::new(Entries { slot, names: names.flatten(&mut Clone::clone) })))
    }

    /// Orders the classes or routes that each get a counter, narrowest first.
    fn sets_with_counters(
        &mut self,
        part: &Text,
        sets: Vec<(RouteSetId, String)>,
        text: &LimitText,
    ) -> Option<NamedSets> {
        if sets.is_empty() {
            let name = &part.value;
            let message = format!("`{name}` in `per` needs a {name}, but there is none");
            let help = "list routes in `on`, or define a class; \"endpoint\" needs neither";
            self.errors.push_with_help(ErrorCode::Key, part.span, message, help);
            return None;
        }

        let order = self.narrowest_first(&sets, part.span, text)?;
        let named = order.into_iter().map(|index| {
            let (set, name) = &sets[index];
            (*set, name.as_bytes().into())
        });
        Some(named.collect())
    }

    fn narrowest_first(
        &mut self,
        sets: &[(RouteSetId, String)],
        span: Span,
        text: &LimitText,
    ) -> Option<Vec<usize>> {
        let name = &text.name.value;
        let help = || {
            format!(
                "`per` of limit `{name}` distinguishes {} classes or routes, and other limits do \
                 the same; list in `on` only those that the limit applies to",
                sets.len()
            )
        };
        if !self.budget.try_consume(sets.len() * KEY_STEPS, text.name.span, help) {
            return None;
        }

        let sets: Vec<_> = sets
            .iter()
            .map(|(set, name)| RouteSetMention { set: *set, span, name: name.clone() })
            .collect();
        Some(self.routes.narrowest_first(&sets, &mut self.budget.steps, self.errors))
    }

    /// Compiles `:segment`, which must be a parameter of every route of the limit.
    fn read_segment_part(
        &mut self,
        part: &Text,
        segment: &str,
        text: &LimitText,
    ) -> Option<KeyPart> {
        let sets = self.routes_of(text);
        let mut segments = Vec::new();
        for (set, name) in &sets {
            let route = self.routes.routes_of(*set).first();
            match route.and_then(|route| route.parameter(segment)) {
                Some(parameter) => segments.push((*set, parameter)),
                None => {
                    let message = format!("route `{name}` has no segment `:{segment}`");
                    let help = "every route of the limit must have the segment";
                    self.errors.push_with_help(ErrorCode::Segment, part.span, message, help);
                    return None;
                }
            }
        }

        if segments.is_empty() {
            let message = format!("`:{segment}` is a route segment, but the limit has no routes");
            let help = format!("list the routes: `on = \"/things/:{segment}\"`");
            self.errors.push_with_help(ErrorCode::Segment, part.span, message, help);
            return None;
        }

        let order = self.narrowest_first(&sets, part.span, text)?;
        Some(KeyPart::Segment(order.into_iter().map(|index| segments[index].clone()).collect()))
    }

    /// Returns the classes that the limit names in `on` or its quota tables, or all classes if it
    /// names none.
    fn classes_of(&mut self, text: &LimitText) -> Vec<(RouteSetId, String)> {
        let mut names: Vec<&str> = Vec::new();
        for entry in text.on.iter().flatten() {
            match entry {
                MatchText::Class(name) => names.push(&name.value),
                MatchText::Route(_) => {}
                MatchText::All(all) => names.extend(condition_values(all, "class")),
            }
        }
        for branch in text.quotas.branches() {
            if branch.by == Selector::Class {
                names.extend(branch.entries.iter().map(|(key, _)| key.value.as_str()));
            }
        }

        if names.is_empty() {
            names = self.classes.clone();
        }

        names.cold_sort();
        names.dedup();
        let find = |name: &str| self.classes.binary_search(&name).ok();
        names
            .into_iter()
            .filter_map(|name| find(name).map(|set| (set as RouteSetId, name.to_owned())))
            .collect()
    }

    /// Returns a set for each route that the limit names, directly or through a class. If it names
    /// none, uses the routes of all classes.
    fn routes_of(&mut self, text: &LimitText) -> Vec<(RouteSetId, String)> {
        let mut routes: Vec<Route> = Vec::new();
        for entry in text.on.iter().flatten() {
            match entry {
                MatchText::Class(_) => {}
                MatchText::Route(route) => routes.push(route.route.clone()),
                MatchText::All(all) => routes.extend(
                    condition_values(all, "route").filter_map(|route| Route::parse(route).ok()),
                ),
            }
        }

        for branch in text.quotas.branches() {
            if branch.by == Selector::Route {
                let keys = branch.entries.iter().filter(|(key, _)| key.value != DEFAULT_KEY);
                routes.extend(keys.filter_map(|(key, _)| Route::parse(&key.value).ok()));
            }
        }

        if references_class(text) || routes.is_empty() {
            for (class, _) in self.classes_of(text) {
                routes.extend(self.routes.routes_of(class).iter().cloned());
            }
        }

        let mut known = HashSet::new();
        let mut found: Vec<(RouteSetId, String)> = Vec::new();
        for route in routes {
            let set = self.routes.intern_route(&route, text.name.span, self.errors);
            if known.insert(set) {
                found.push((set, route.text().to_owned()));
            }
        }
        found
    }
}

fn references_class(text: &LimitText) -> bool {
    let in_condition = text.on.iter().flatten().any(|entry| match entry {
        MatchText::Class(_) => true,
        MatchText::Route(_) => false,
        MatchText::All(all) => condition_values(all, "class").next().is_some(),
    });
    in_condition || text.quotas.branches().iter().any(|table| table.by == Selector::Class)
}

/// Parses the prefix lengths after `name/`: `64` for IPv6 only, or `24/56` for IPv4 and IPv6.
fn key_bits(name: &str, text: &str) -> Result<KeyBits, TextProblem> {
    let bits: Vec<Option<u8>> = text.split('/').map(|bits| bits.parse().ok()).collect();
    match *bits {
        // Such a short prefix must be meant for IPv4. For IPv6 it would merge all customers of a
        // provider.
        [Some(v4 @ 1..=31)] => Err(TextProblem::new(format!(
            "`{name}/{v4}` does not specify a prefix length for IPv6 addresses"
        ))
        .with_help(format!(
            "write `{name}/{v4}/56` for {v4} bits of IPv4 addresses, and 56 of IPv6 addresses"
        ))),
        [Some(v6 @ 32..=128)] => Ok(KeyBits { v4: 32, v6 }),
        [Some(v4 @ 1..=32), Some(v6 @ 1..=128)] => Ok(KeyBits { v4, v6 }),
        _ => Err(TextProblem::new(format!("`{name}/{text}` does not have a valid prefix length"))
            .with_help(format!(
                "`{name}/64` uses all of an IPv4 address and 64 bits of an IPv6 address; \
                     `{name}/24/56` uses 24 and 56 bits"
            ))),
    }
}

pub(super) fn has_table_by<T>(tree: &ValueTree<T>, attribute: &str) -> bool {
    tree.branches().iter().any(|table| {
        matches!(table.by, Selector::Attribute | Selector::Range)
            && table.selector_key.value == attribute
    })
}

/// Returns the values that a condition lists for `key`.
fn condition_values<'t>(
    all: &'t [(Text, Vec<Comparison>)],
    key: &str,
) -> impl Iterator<Item = &'t str> {
    let of_key = all.iter().filter(move |(known, _)| known.value == key).collect::<Vec<_>>();
    of_key.into_iter().flat_map(|(_, values)| values.iter().map(|value| value.text.value.as_str()))
}

//! Compiles limits. Each window of a limit becomes a limit of its own.
//!
//! For example, `calendar = "100/day, 2000/month"` becomes two [`Limit`]s with the same name and
//! `number`, and different ids. Conditions, keys and costs are compiled once for both.

use tollkeeper_engine::charge::{ChargeOn, LimitId};
use tollkeeper_engine::key::LimitSpace;
use tollkeeper_engine::kinds::{Period, UNLIMITED};
use tollkeeper_engine::memory::Share;
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::reservation::Unsettled;
use tollkeeper_engine::time::Nanos;
use tollkeeper_engine::totals::UNLISTED_KEEP;

use crate::compiled::{LimitInfo, Policy};
use crate::fingerprint::Fingerprint;
use crate::maxima::LIMITS_MAX;
use crate::runtime::answer::NoShare;
use crate::runtime::bit_set::BitSet;
use crate::runtime::capacity::Capacity;
use crate::runtime::key::KeyPart;
use crate::runtime::key_scheme::KeyScheme;
use crate::runtime::limit::{Alerts, ChainRole, Charging, Limit, Retention};
use crate::runtime::matcher::{Condition, Matcher};
use crate::runtime::name::shown_parts;
use crate::runtime::pricing::Pricing;
use crate::runtime::scale::{Scale, multiplied};
use crate::runtime::scope::Scope;
use crate::runtime::sum::Summand;
use crate::runtime::values::Values;
use crate::text::code::ErrorCode;
use crate::text::document::{LimitText, REQUESTS};
use crate::text::quota::QuotaText;
use crate::text::value_tree::Selector;
use crate::text::words::AnswerFrom;

use super::chains::ChainPosition;
use super::customers::Customers;
use super::handles::RouteNeeds;
use super::values::ResolvedTree;
use super::windows::{LimitWindow, period_of, window_identity};
use super::{ApiLimit, Compiler, TIER};

/// What is compiled once for all windows of a limit. [`Limit`] explains the fields.
struct CommonToWindows<'a> {
    text: &'a LimitText,
    number: u16,
    on: Option<Matcher>,
    except: Matcher,
    reports: Option<Matcher>,
    clears: Option<Matcher>,
    summands: Vec<Summand>,
    per: Box<[KeyPart]>,
    key_group: u16,
    role: ChainPosition,
    blocks: Option<Values<bool>>,
    costs: Values<u64>,
    scale: Option<Scale>,
    tier_slot: u16,
    answer: AnswerFrom,
    /// The periods of its calendar windows.
    periods: Vec<Period>,
    anchor: Option<Box<str>>,
}

impl CommonToWindows<'_> {
    /// The share of a window, if the limit's settings let nodes answer from memory.
    fn share(&self, id: LimitId, window: &LimitWindow) -> Option<Share> {
        let may_share = self.answer == AnswerFrom::Memory
            && self.text.charge == ChargeOn::Allow
            && self.text.delay.is_none()
            && self.clears.is_none()
            && self.scale.is_none()
            && !self.text.is_payment()
            && !self.role.is_link();
        if may_share { Share::of(id, window.quotas.all().iter().flatten()) } else { None }
    }

    fn pricing(&self) -> Pricing {
        Pricing {
            // Each handle numbers its own meters.
            meter: 0,
            summands: self.summands.as_slice().into(),
            counts_requests: self.text.meter.as_ref().is_none_or(|meter| meter.value == REQUESTS),
            costs: self.costs.clone(),
        }
    }

    fn charging(&self) -> Charging {
        let text = self.text;
        let unsettled = match text.kind {
            Kind::Level => Unsettled::Returned,
            _ => text.unsettled.unwrap_or(Unsettled::Kept),
        };

        Charging {
            on: text.charge,
            answer: self.answer,
            reports: self.reports.clone(),
            clears: self.clears.clone(),
            unsettled,
            retry_after: text.retry_after,
            delay: text.delay,
        }
    }
}

impl Compiler<'_> {
    /// Compiles the limit with this position in [`Compiler::limit_texts`].
    pub(super) fn read_limit(
        &mut self,
        number: usize,
        customers: &Customers<'_>,
        policy: &mut Policy,
    ) {
        let text = self.limit_texts[number];
        let name = text.name.value.as_str();
        let on = text.on.as_ref().map(|on| self.read_matches(on));
        let except = self.read_matches(&text.except);
        let reports = text.reports.as_ref().map(|reports| self.read_matches(reports));
        let clears = text.clears.as_ref().map(|clears| self.read_matches(clears));
        self.check_reach(text, on.as_ref(), &except);

        let what = format!("limit `{name}`");
        let quotas = self.read_tree(&text.quotas, &what);
        let costs = self.read_tree(&text.costs, &format!("the cost of {what}"));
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
        let quotas = quotas.depending_on(scale);

        let Some(windows) = self.windows(text, &quotas) else { return };
        let periods: Vec<Period> =
            windows.iter().filter_map(|window| period_of(window.kind)).collect();
        let anchor = self.anchor(text, &periods);

        let common = CommonToWindows {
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
            blocks: role.otherwise.map(|_| quotas.values(&mut |leaf| *leaf == QuotaText::Blocked)),
            costs: costs.values(&mut |cost| *cost),
            scale,
            tier_slot,
            answer: text.answer.map(|(answer, _)| answer).or(self.text.answer).unwrap_or_default(),
            periods,
            anchor,
        };
        self.add_windows(&common, windows, customers, policy);
    }

    /// If the limit has a table by tier, adds `tier` to the attributes of the API and returns its
    /// index. Otherwise returns 0.
    fn intern_tier(&mut self, text: &LimitText) -> u16 {
        let has_table = text.quotas.branches().iter().any(|branch| branch.by == Selector::Tier)
            || text.costs.branches().iter().any(|branch| branch.by == Selector::Tier);
        if has_table { self.intern_attribute(TIER) } else { 0 }
    }

    /// Adds each window to the policy and to the API, as a limit of its own.
    fn add_windows(
        &mut self,
        common: &CommonToWindows<'_>,
        windows: Vec<LimitWindow>,
        customers: &Customers<'_>,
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

            let limit = self.window_limit(common, window, id, customers);
            let meter = text.meter.as_ref().map_or(REQUESTS, |meter| &meter.value).to_owned();
            let index = self.limits.len();
            let needs = RouteNeeds::of_limit(&limit);
            self.limits.push(ApiLimit { limit, index, meter, needs });
        }
        self.check_answer(text, first_window);
    }

    fn window_limit(
        &mut self,
        common: &CommonToWindows<'_>,
        window: LimitWindow,
        id: LimitId,
        customers: &Customers<'_>,
    ) -> Limit {
        let text = common.text;
        let calendar = self.calendar(text, window.kind, common.anchor.as_deref());
        let quota = window.quotas.all().iter().flatten().next().copied();
        let quota = common.scale.map_or(quota, |scale| multiplied(quota?, scale.default.max(1)));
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
            keys: self.key_scheme(common, &identity, customers),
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
                blocks: common.blocks.clone(),
            },
            alerts: Alerts {
                warn: text.warn,
                notify: text.notify.as_slice().into(),
                low: text.payment.low,
            },
            retention: Retention {
                keep: text.keep.or(unlisted_keep),
                final_after: text.final_after,
            },
        }
    }

    fn key_scheme(
        &self,
        common: &CommonToWindows<'_>,
        identity: &str,
        customers: &Customers<'_>,
    ) -> KeyScheme {
        let text = common.text;
        let names: Vec<&str> = text.per.iter().map(|name| name.value.as_str()).collect();

        KeyScheme {
            parts: common.per.clone(),
            fingerprint: Fingerprint::new().part(names.join(" ").as_bytes()).finish(),
            names: names.into_iter().map(Box::from).collect(),
            group: common.key_group,
            space: self.key_space(text, identity),
            shown: shown_parts(&common.per, |position| self.text.logs(&text.per[position])),
            customer_parts: customers.parts(text, &common.per),
            is_customer_guessed: customers.is_guess(text),
        }
    }

    /// The space of a window's keys. If one of its inputs changes, the counters start anew.
    fn key_space(&self, text: &LimitText, identity: &str) -> LimitSpace {
        let api = self.text.name.value.as_str();
        let fixed = ["policy", api, text.key_name(), identity, text.kind.name()];
        let names = text.per.iter().map(|name| name.value.as_str());
        LimitSpace::derive(self.seed, fixed.into_iter().chain(names).map(str::as_bytes))
    }

    /// Reports a limit that itself has `answer = "memory"`, if one of its windows cannot answer so.
    /// `first_window` is a position in [`Compiler::limits`].
    fn check_answer(&mut self, text: &LimitText, first_window: usize) {
        let Some((AnswerFrom::Memory, span)) = text.answer else { return };
        let mut windows = self.limits[first_window..].iter().map(|compiled| &compiled.limit);
        let Some((limit, NoShare { why, help })) =
            windows.find_map(|window| Some((window, window.no_share()?)))
        else {
            return;
        };

        let message =
            format!("limit `{}` cannot answer from memory: {why}", limit.qualified_name());
        self.errors.push_with_help(ErrorCode::Misplaced, span, message, help);
    }

    /// Reports a limit that no request can reach.
    fn check_reach(&mut self, text: &LimitText, on: Option<&Matcher>, except: &Matcher) {
        let Some(on) = on.filter(|on| !on.is_empty() && !except.sets.is_empty()) else { return };
        let routes = &self.routes;
        let steps = &mut self.budget.reach_steps;
        let mut leaves_out = |sets: &BitSet| routes.are_within(sets, &except.sets, steps);
        let mut is_left_out =
            |all: &Condition| all.sets().any(|sets| !sets.is_empty() && leaves_out(sets));
        if !on.conditions.iter().all(&mut is_left_out) || !leaves_out(&on.sets) {
            return;
        }

        let code = ErrorCode::UnreachableLimit;
        let span = text.name.span;
        let message = format!("no request can reach limit `{}`", text.name.value);
        let help = "`except` leaves out everything in `on`";
        let is_class = |set| usize::from(set) < self.classes.len() && except.sets.has(set);
        if on.conditions.is_empty() && on.sets.ids().all(is_class) {
            self.errors.push_with_help(code, span, message, help);
        } else {
            // Only a warning, because servers run with such policies and must start again.
            self.errors.warn(code, span, message, help);
        }
    }

    /// Reports a limit without units, and a cost that never fits, since the limit would deny such
    /// requests for ever. In a chain another link may pay, and a report is never refused.
    fn check_units(
        &mut self,
        text: &LimitText,
        role: ChainPosition,
        quotas: &ResolvedTree<QuotaText>,
        costs: &ResolvedTree<u64>,
    ) {
        let is_empty = |leaf: &QuotaText| matches!(leaf, QuotaText::Blocked | QuotaText::Zero);
        if !role.is_link() && text.quotas.leaves().into_iter().all(is_empty) {
            let help = "to forbid requests, write a rule: `deny = [{ when = … }]`";
            let message = "a limit of 0 units for everybody";
            self.errors.push_with_help(ErrorCode::Quota, text.quota_span, message, help);
        }

        if role.is_link() || text.is_payment() || text.charge.is_afterwards() {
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
            let message =
                format!("a cost of {largest_cost} never fits: limit `{name}` has {units} units");
            self.errors.push(ErrorCode::Cost, text.quota_span, message);
        }
    }
}

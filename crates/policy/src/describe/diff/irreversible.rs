//! Finds the effects of a policy change that restoring the old policy does not undo.
//!
//! A rollback restores the policy's text, but not the state that the newer policy has produced. For
//! example, a cost of 50 instead of 5 stays in the counters and on the invoices.

use core::fmt;

use tollkeeper_engine::billing::totals::FINAL_AFTER;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::time::Nanos;

use crate::compiled::Policy;
use crate::describe::entry::PageSection;
use crate::runtime::limit::Limit;
use crate::text::amount::format_duration;
use crate::text::keywords::Mode;

/// The settings of a limit that determine which requests are charged, and how much.
const CHARGE_SETTINGS: [&str; 14] = [
    "meter",
    "weights",
    "HEAD",
    "otherwise",
    "split",
    "pays only for",
    "on",
    "except",
    "cost",
    "charge",
    "clear",
    "unsettled",
    "missing",
    "mode",
];

/// The settings of an API that determine whose counters a request is charged to.
const KEY_SETTINGS: [&str; 5] =
    ["subject.account", "attribute", "envoy.keys", "envoy.descriptors", "envoy.replaces"];

/// An effect of a policy change that a rollback does not undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IrreversibleEffect {
    /// The new `keep`.
    ShorterKeep(Nanos),
    EarlierFinality,
    Gap,
    NewTotals,
    NewBalances,
    Charges,
    UncountedUsage,
    Lockouts,
    Leases,
    WebhookEvents,
    LoggedAttributes,
}

impl IrreversibleEffect {
    /// The name of [`Self::ShorterKeep`].
    pub const DELETION: &'static str = "deletion";

    /// Returns the effect's name in JSON output.
    pub fn name(self) -> &'static str {
        match self {
            Self::ShorterKeep(_) => Self::DELETION,
            Self::EarlierFinality => "earlier_finality",
            Self::Gap => "gap",
            Self::NewTotals => "new_totals",
            Self::NewBalances => "new_balances",
            Self::Charges => "charges",
            Self::UncountedUsage => "uncounted_usage",
            Self::Lockouts => "lockouts",
            Self::Leases => "leases",
            Self::WebhookEvents => "webhook_events",
            Self::LoggedAttributes => "logged_attributes",
        }
    }

    pub fn is_deletion(self) -> bool {
        matches!(self, Self::ShorterKeep(_))
    }
}

impl fmt::Display for IrreversibleEffect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ShorterKeep(keep) => {
                let keep = format_duration(*keep);
                return write!(
                    f,
                    "usage totals older than {keep} are deleted seven days after the change, or \
                     immediately with --delete-now or while a node runs 0.6.0 or earlier"
                );
            }
            Self::EarlierFinality => {
                "usage totals become final earlier, and stay final after a rollback"
            }
            Self::Gap => "the current usage totals get a gap, and stay incomplete after a rollback",
            Self::NewTotals => "a rollback does not delete the new usage totals",
            Self::NewBalances => "a rollback is rejected once the limit has prepaid balances",
            Self::Charges => {
                "a rollback does not correct what requests are charged in the meantime"
            }
            Self::UncountedUsage => {
                "a rollback brings back the old counters without the usage in the meantime"
            }
            Self::Lockouts => "a rollback does not lift the lockouts that start in the meantime",
            Self::Leases => "permits keep the new `lease` after a rollback",
            Self::WebhookEvents => "a rollback does not recall webhook events",
            Self::LoggedAttributes => {
                "a rollback does not correct the attributes that are stored with usage totals and \
                 denials in the meantime"
            }
        })
    }
}

/// One changed entry of an API, with the API's limits before and after the change.
pub(super) struct ChangedEntry<'a> {
    old: &'a [Limit],
    new: &'a [Limit],
    name: &'a str,
    /// The names of the settings that differ.
    settings: &'a [&'static str],
}

impl<'a> ChangedEntry<'a> {
    pub(super) fn new(
        [old, new]: [&'a Policy; 2],
        api: &str,
        name: &'a str,
        settings: &'a [&'static str],
    ) -> Self {
        let limits = |policy: &'a Policy| {
            policy.find_handle(api, None).map_or(&[][..], |handle| &handle.limits().list[..])
        };
        Self { old: limits(old), new: limits(new), name, settings }
    }

    /// Returns the effects of changing an entry of the section with this name. `moves_keys` says
    /// whether some keys of a limit get another counter.
    pub(super) fn effects(&self, section: &str, moves_keys: bool) -> Vec<IrreversibleEffect> {
        let mut effects = Vec::new();
        let mut add = |applies: bool, effect| {
            if applies && !effects.contains(&effect) {
                effects.push(effect);
            }
        };

        if section == PageSection::Limit.name() {
            self.add_totals_effects(&mut add);
            self.add_counter_effects(moves_keys, &mut add);
        } else if !self.old.is_empty() && !self.new.is_empty() {
            let is_billed = self.old.iter().any(Limit::is_billed);
            let selects_limits = [PageSection::Bypass.name(), "rules"].contains(&section)
                || section == PageSection::Class.name() && !self.settings.is_empty();
            let changes_plans = is_billed && self.changes(&["tiers", "tier_default"]);
            add(
                selects_limits || changes_plans || self.changes(&KEY_SETTINGS),
                IrreversibleEffect::Charges,
            );
            add(self.changes(&["log_attrs"]), IrreversibleEffect::LoggedAttributes);
        }
        effects
    }

    fn add_totals_effects(&self, add: &mut impl FnMut(bool, IrreversibleEffect)) {
        let is_exported = |limit: &Limit| limit.retention.configured_keep().is_some();
        for old in self.windows(self.old).filter(|old| is_exported(old)) {
            let new = self.successor(old).filter(|new| new.retention.keep.is_some());
            add(new.is_none() || self.changes(&["meter"]), IrreversibleEffect::Gap);
        }

        for new in self.windows(self.new) {
            let old = self.old.iter().find(|old| continues(old, new));
            add(old.is_none() && new.is_prepaid(), IrreversibleEffect::NewBalances);
            // A link that is off also leaves a gap in the totals of its fallbacks.
            let is_billed = is_exported(new)
                || new.chain.is_in_chain()
                    && self.new.iter().any(|link| link.chain.is_fallback && is_exported(link));
            let stops_enforcing = self.changes(&["mode"]) && new.mode != Mode::Enforce;
            add(is_billed && stops_enforcing, IrreversibleEffect::Gap);

            let Some(old) = old.filter(|old| is_exported(old)) else {
                add(is_exported(new), IrreversibleEffect::NewTotals);
                continue;
            };
            if let Some(keep) = new.retention.configured_keep() {
                add(Some(keep) < old.retention.keep, IrreversibleEffect::ShorterKeep(keep));
            }
            add(
                new.retention.keep.is_some() && final_after(new) < final_after(old),
                IrreversibleEffect::EarlierFinality,
            );
        }
    }

    fn add_counter_effects(
        &self,
        moves_keys: bool,
        add: &mut impl FnMut(bool, IrreversibleEffect),
    ) {
        let counts = |limit: &&Limit| limit.mode != Mode::Off && limit.kind() != Kind::Cap;
        let changes_charges = self.changes(&CHARGE_SETTINGS);
        let changes_quota = |limit: &Limit| self.changes(&[limit.kind().name(), "scale"]);

        for old in self.windows(self.old).filter(counts) {
            let Some(new) = self.successor(old).filter(counts) else {
                add(old.chain.is_in_chain(), IrreversibleEffect::Charges);
                add(!old.is_prepaid(), IrreversibleEffect::UncountedUsage);
                continue;
            };
            // The quota of a link determines what its fallbacks pay.
            let changes_payer = old.chain.is_in_chain() && (changes_quota(new) || moves_keys);
            add(changes_charges || changes_payer, IrreversibleEffect::Charges);
            add(moves_keys, IrreversibleEffect::UncountedUsage);

            let has_block = new.capacity.quota_context.block != Nanos::ZERO;
            let locks_out = changes_charges || changes_quota(new) || self.changes(&["block"]);
            add(has_block && locks_out, IrreversibleEffect::Lockouts);
            add(self.changes(&["lease"]), IrreversibleEffect::Leases);
        }

        for new in self.windows(self.new).filter(counts) {
            let is_new = !self.old.iter().filter(counts).any(|old| continues(old, new));
            add(is_new && new.chain.is_in_chain(), IrreversibleEffect::Charges);

            let alerts = &new.alerts;
            let notifies = !alerts.notify.is_empty() || alerts.low_balance_threshold.is_some();
            let moves_thresholds =
                is_new || changes_charges || changes_quota(new) || self.changes(&["notify", "low"]);
            add(notifies && moves_thresholds, IrreversibleEffect::WebhookEvents);
        }
    }

    fn changes(&self, settings: &[&str]) -> bool {
        self.settings.iter().any(|changed| settings.contains(changed))
    }

    /// Returns the windows of the changed limit in `limits`.
    fn windows(&self, limits: &'a [Limit]) -> impl Iterator<Item = &'a Limit> {
        limits.iter().filter(|limit| *limit.name == *self.name)
    }

    fn successor(&self, old: &Limit) -> Option<&'a Limit> {
        self.new.iter().find(|new| continues(old, new))
    }
}

/// Returns whether `new` has the counters and the totals of `old`. Only a prepaid limit keeps them
/// under another name.
fn continues(old: &Limit, new: &Limit) -> bool {
    (old.name == new.name || old.is_prepaid()) && new.inherits_counters_from(old)
}

fn final_after(limit: &Limit) -> Nanos {
    limit.retention.final_after.unwrap_or(Nanos::from_secs(FINAL_AFTER.into()))
}

#[cfg(test)]
mod tests {
    use crate::diff;
    use crate::testing::compile_text;

    const POLICY: &str = "schema = 1
        [api.a]
        log_attrs = ['u']
        class.read = ['GET *']
        [api.a.limit]
        login = { per = ['u'], sliding = '5/min', block = '1h', on = 'read' }
        jobs = { per = ['u'], concurrent = 2, lease = '1min' }
        rate = { per = ['u'], fixed = '5/min, 90/day', status = 429 }
        daily = { per = ['u'], calendar = '70/day', keep = '90day', notify = [80] }
        plan = { per = ['u'], calendar = '9/month', split = true, otherwise = 'credits' }
        credits = { per = ['u'], prepaid = true, keep = '400day' }";

    #[test]
    fn a_change_names_what_a_rollback_does_not_undo() {
        for (from, to, expected) in [
            ("'90day'", "'9day'", "deletion"),
            ("'90day'", "'900day'", ""),
            ("'400day'", "'40day'", "deletion"),
            ("'90day'", "'90day', final_after = '1h'", "earlier_finality"),
            ("'90day'", "'90day', final_after = '1day'", ""),
            ("keep = '90day',", "", "gap"),
            (", keep = '400day'", "", ""),
            ("'90day'", "'90day', meter = 'tokens'", "gap charges webhook_events"),
            ("'90day'", "'90day', mode = 'off'", "gap uncounted_usage"),
            ("daily =", "day =", "new_totals webhook_events gap uncounted_usage"),
            ("'70/day'", "'7/day'", "webhook_events"),
            ("'9/month'", "'1/month'", "charges"),
            ("'5/min', block", "'1/min', block", "lockouts"),
            ("lease = '1min'", "lease = '1h'", "leases"),
            ("'5/min, 90/day'", "'5/min'", "uncounted_usage"),
            ("'5/min, 90/day'", "'1/s, 6/min, 90/day'", ""),
            ("status = 429", "status = 403", ""),
            ("status = 429", "cost = 2", "charges"),
            ("['GET *']", "['POST *']", "charges"),
            ("log_attrs = ['u']", "", "logged_attributes"),
            ("log_attrs", "bypass = { when = '/ok' }\nlog_attrs", "charges"),
            ("log_attrs", "deny = { when = '/no' }\nlog_attrs", ""),
            ("jobs =", "more = { per = ['u'], prepaid = true }\njobs =", "new_balances charges"),
        ] {
            let changes = diff(&compile_text(POLICY), &compile_text(&POLICY.replace(from, to)));
            assert!(!changes.is_empty(), "{to}");
            let effects = changes.iter().flat_map(|change| &change.irreversible);
            let names: Vec<_> = effects.map(|effect| effect.name()).collect();
            assert_eq!(names.join(" "), expected, "{from} → {to}");
        }
    }

    #[test]
    fn a_renamed_balance_keeps_its_totals() {
        let renamed = POLICY
            .replace("credits", "wallet")
            .replace("keep = '400day'", "keep = '40day', was = 'credits'");
        let changes = diff(&compile_text(POLICY), &compile_text(&renamed));
        let balances = changes.iter().filter(|change| change.name != "plan");
        let effects = balances.flat_map(|change| &change.irreversible);
        assert_eq!(effects.map(|effect| effect.name()).collect::<Vec<_>>(), ["deletion"]);
    }
}

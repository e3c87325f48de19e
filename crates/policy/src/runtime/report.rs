//! Resolves a report: the outcome of a request that was already served.
//!
//! A report can be usable for some limits and not for others. With `status=timeout`, a limit on
//! tokens can charge the reported cost, but a limit that bills `status = "2*"` cannot tell whether
//! the call was billable. Rejecting the report would lose the tokens, and treating the status as a
//! mismatch would let a misconfigured gateway make every call free. So the report is applied to the
//! limits that can use it, and the others are returned as [`SkippedLimit`]s.
//!
//! An error means that nothing is charged, so the caller may correct the report and send it again.
//! A report is an error if no limit can use it and an enforced limit that applies is skipped. It is
//! also an error if a check with the same values would be, for example for a missing key attribute.

use tollkeeper_engine::charge::Charge;

use crate::text::words::Mode;

use super::chains::OwnCharges;
use super::charge::{Context, RequestCache};
use super::handle::Handle;
use super::limit::Limit;
use super::partly_known::{PartlyKnown, Truth, Unknown};
use super::request::{BadSlot, Facts, Request, ValueProblem};
use super::resolve::without_charge;
use super::resolved::{ResolveError, Resolved};
use super::scratch::Scratch;

/// A report that can be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedReport {
    /// The positions of the report's charges.
    pub resolved: Resolved,
    /// The limits that cannot use the report.
    pub skipped: Vec<SkippedLimit>,
}

/// A limit that cannot tell whether a report counts, or how much the report costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SkippedLimit {
    /// Index in [`Handle::limits`].
    pub limit: u16,
    /// Index in [`Handle::slots`] of the attribute that the limit needs.
    pub slot: u16,
    /// What is wrong with the attribute.
    pub found: ValueProblem,
}

impl SkippedLimit {
    /// Returns the error that the report would get if this were its only limit.
    pub fn error(self) -> ResolveError {
        ResolveError::BadAttribute { limit: Some(self.limit), slot: self.slot, found: self.found }
    }
}

impl Handle {
    /// Resolves a report on the limits that count reports, or on those of them in `named`. Rules
    /// come first, so a request that bypasses the limits is not counted.
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    pub fn resolve_report(
        &self,
        named: Option<&[u16]>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<ResolvedReport, ResolveError> {
        let start = Resolved::empty(charges.len(), limits.len());
        self.append_report(named, request, context, scratch, charges, limits)
            .inspect_err(|_| start.discard(charges, limits))
    }

    fn append_report(
        &self,
        named: Option<&[u16]>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<ResolvedReport, ResolveError> {
        let Scratch { route, calendars } = scratch;
        let facts = self.facts_with_optional_route(request, context, route)?;
        let is_named = named.is_some();
        if self.slots.declares_attributes() {
            let is_skipped =
                |limit: &Limit| self.malformed_number_for(limit, is_named, &facts).is_some();
            self.check_unclear_except(named, &facts, context, &is_skipped)?;
        }

        let rule = self.rules.rule_for(&facts)?;
        let empty = Resolved::empty(charges.len(), limits.len());
        let mut resolved = Resolved { unmatched: false, rule, tier: facts.tier, ..empty };
        let mut skipped = Vec::new();
        if rule.is_some() {
            return Ok(ResolvedReport { resolved, skipped });
        }

        let mut cache = RequestCache::new(calendars);
        let mut rejection = None;
        let unnamed = 0..if is_named { 0 } else { self.limits.len() as u16 };
        for index in named.unwrap_or_default().iter().copied().chain(unnamed) {
            let Some(limit) = self.limits.get(usize::from(index)) else { continue };
            if let Some(BadSlot { slot, found }) = self.reason_to_skip(limit, is_named, &facts) {
                let skip = SkippedLimit { limit: index, slot, found };
                match limit.mode_despite(found, &facts, context) {
                    Mode::Off => resolved.is_unbilled |= limit.may_miss_totals(&facts, context),
                    Mode::Enforce if limit.is_for(&facts) && !limit.pricing.is_free_for(&facts) => {
                        skipped.push(skip);
                        rejection.get_or_insert(skip.error());
                    }
                    Mode::Enforce | Mode::Shadow => skipped.push(skip),
                }
                continue;
            }

            let applies = is_named || limit.scope.includes(&facts);
            match if applies {
                limit.reported_charge(&facts, context, &mut cache)
            } else {
                Ok(None)
            } {
                Ok(Some(charge)) => {
                    resolved.has_free |= limit.pricing.is_free(charge.effect, charge.cost);
                    charges.push(charge);
                    limits.push(index);
                }
                Ok(None) => resolved.is_unbilled |= limit.may_miss_totals(&facts, context),
                Err(error) => {
                    let lack = without_charge(limit, index, error, &facts, context)?;
                    resolved.lacks = resolved.lacks.or(lack);
                }
            }
        }

        let count = charges.len() - resolved.charges_at;
        if let Some(error) = rejection.filter(|_| count == 0) {
            return Err(error);
        }
        if self.limits.has_chains() {
            let mut own = OwnCharges { count, charges, limits };
            self.limits.append_reported_links(&facts, context, &mut cache, &mut own)?;
        }

        resolved.count = charges.len() - resolved.charges_at;
        resolved.has_skipped = !skipped.is_empty();
        Ok(ResolvedReport { resolved, skipped })
    }

    /// Returns the attribute that keeps a limit from using a report, if there is one.
    fn reason_to_skip(&self, limit: &Limit, is_named: bool, facts: &Facts<'_>) -> Option<BadSlot> {
        // The first link of a chain decides for its fallbacks.
        let uses_reports =
            limit.charging.counts_reports() || limit.charging.is_cleared_by_reports();
        if !uses_reports || limit.chain.is_fallback {
            return None;
        }

        self.malformed_number_for(limit, is_named, facts)
            .or_else(|| self.malformed_number_in_fallbacks(limit, facts))
            .or_else(|| self.unusable_billing_attribute(limit, facts))
    }

    /// Returns a malformed number that decides how a chain divides the cost of a report.
    fn malformed_number_in_fallbacks(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        if !limit.chain.is_split || !limit.scope.includes(facts) {
            return None;
        }
        self.limits.fallback_of(limit).find_map(|(_, next)| {
            self.malformed_number_for(next, false, facts)
                .or_else(|| self.malformed_number_in_fallbacks(next, facts))
        })
    }

    /// Returns a missing or malformed attribute that would make a report free on a limit that
    /// bills. For other limits, such an attribute just does not match.
    fn unusable_billing_attribute(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        let bills = limit.chain.is_split || limit.retention.keep.is_some();
        let is_cleared = limit.charging.clears.as_ref().is_some_and(|clear| clear.matches(facts));
        if !bills || !limit.charging.counts_reports() || is_cleared {
            return None;
        }

        let condition = limit.charging.reports.as_ref();
        let applies = limit.is_for(facts) && !limit.pricing.is_free_for(facts);
        if applies && condition.is_none_or(|condition| condition.matches(facts)) {
            return None;
        }
        if let Some(status) = self.unusable_status(limit, facts)
            && self.could_charge(limit, status.slot, facts)
        {
            return Some(status);
        }

        // A split chain also needs at least one of the attributes that its condition reads.
        let condition = condition.filter(|_| applies && limit.chain.is_split)?;
        let has_none = condition.attributes().all(|slot| facts.value(slot).is_none());
        let slot = condition.attributes().next().filter(|_| has_none)?;
        Some(BadSlot { slot, found: ValueProblem::Missing })
    }

    /// Returns the status if it is missing, or is a word where the limit expects a number.
    fn unusable_status(&self, limit: &Limit, facts: &Facts<'_>) -> Option<BadSlot> {
        let slot = self.slot("status")? as u16;
        let expects_number = || {
            let mut matchers = limit.charging.reports.iter().chain(&limit.scope.on);
            let mut cost_tables = limit.pricing.costs.choices_for(facts);
            matchers.any(|matcher| matcher.expects_number(slot))
                || cost_tables.any(|table| table.expects_number(slot))
        };
        let found = match facts.value(slot) {
            None | Some([]) => ValueProblem::Missing,
            Some(value) if value.iter().all(u8::is_ascii_digit) => return None,
            Some(_) if expects_number() => ValueProblem::Invalid,
            Some(_) => return None,
        };
        Some(BadSlot { slot, found })
    }

    /// Whether the limit could charge the report if the attribute in `slot` had another value. A
    /// report that the limit's `except` matches is free on purpose.
    fn could_charge(&self, limit: &Limit, slot: u16, facts: &Facts<'_>) -> bool {
        let report = PartlyKnown { handle: self, facts, unknown: Unknown::Values(1 << slot) };
        let mut matchers = limit.charging.reports.iter().chain(&limit.scope.on);
        let could_cost = !limit.pricing.is_free_for(facts)
            || limit.pricing.attributes().any(|priced| priced == slot);

        could_cost
            && matchers.all(|matcher| report.matches(matcher) != Truth::No)
            && !limit.scope.except.matches(facts)
            && matches!(limit.capacity.quotas.find(facts), Ok(Some(Some(_))))
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::time::UtcTime;

    use super::*;
    use crate::testing::compile_text;

    const TOKENS: &str =
        "tokens = { per = ['account'], meter = 'tokens', fixed = '99/day', charge = 'reported' }";

    /// The names of the charged limits and of the skipped limits, or the error message.
    #[derive(Debug, PartialEq)]
    enum Outcome {
        Applied { charged: String, skipped: String },
        Rejected(String),
    }

    fn applied(charged: &str, skipped: &str) -> Outcome {
        Outcome::Applied { charged: charged.into(), skipped: skipped.into() }
    }

    fn calls(options: &str) -> String {
        format!("calls = {{ per = ['account'], calendar = '9/month', keep = '90day', {options} }}")
    }

    fn report(limits: &[&str], attributes: &[(&str, &str)]) -> Outcome {
        let policy = compile_text(&format!("schema = 1\n[api.a.limit]\n{}", limits.join("\n")));
        let handle = policy.handle_of("a", None).unwrap();
        let mut values = vec![None; handle.slots().len()];
        for (name, value) in [("method", "GET"), ("path", "/")].iter().chain(attributes) {
            values[handle.slot(name).unwrap()] = Some(value.as_bytes());
        }

        let request = Request { values: &values, costs: &[] };
        let context = Context::at(UtcTime::from_nanos(0));
        let mut charges = Vec::new();
        let mut indexes = Vec::new();
        let scratch = &mut Scratch::default();
        let names = |indexes: &[u16]| {
            let names = indexes.iter().map(|index| &*handle.limits()[usize::from(*index)].name);
            names.collect::<Vec<_>>().join(" ")
        };
        match handle.resolve_report(None, &request, &context, scratch, &mut charges, &mut indexes) {
            Ok(report) => {
                let skipped: Vec<u16> = report.skipped.iter().map(|skip| skip.limit).collect();
                assert_eq!(report.resolved.has_skipped, !skipped.is_empty());
                applied(&names(&indexes), &names(&skipped))
            }
            Err(error) => {
                assert!(charges.is_empty() && indexes.is_empty());
                Outcome::Rejected(error.describe(handle).to_string())
            }
        }
    }

    fn with_status(limits: &[&str], status: &str) -> Outcome {
        report(limits, &[("account", "a"), ("status", status)])
    }

    #[test]
    fn an_unusable_status_skips_only_the_limits_that_need_it() {
        let conditions = ["'2*'", "['200', '204']", "{ min = 200, max = 299 }"];
        for condition in conditions {
            let calls = calls(&format!("charge = {{ status = {condition} }}"));
            let limits = [&calls, TOKENS];
            assert_eq!(with_status(&limits, "200"), applied("calls tokens", ""));
            assert_eq!(with_status(&limits, "500"), applied("tokens", ""));
            assert_eq!(report(&limits, &[("account", "a")]), applied("tokens", "calls"));
            for status in ["", "timeout", "$status", "-1", "+200"] {
                assert_eq!(with_status(&limits, status), applied("tokens", "calls"), "{status}");
            }
        }
    }

    #[test]
    fn a_missing_status_is_never_free_however_the_limit_reads_it() {
        for options in [
            "charge = { status = ['2*', 'ok'] }",
            "charge = 'reported', on = { status = '2*' }",
            "charge = 'reported', on = { status = { min = 200, max = 299 } }",
            "charge = 'reported', cost.attr.status = { '2*' = 1, '*' = 0 }",
            "charge = 'reported', cost.range.status = { '200..299' = 1, '*' = 0 }",
        ] {
            let limits = [&calls(options), TOKENS];
            assert_eq!(with_status(&limits, "200"), applied("calls tokens", ""), "{options}");
            assert_eq!(with_status(&limits, "500"), applied("tokens", ""), "{options}");
            let without_status = report(&limits, &[("account", "a")]);
            assert_eq!(without_status, applied("tokens", "calls"), "{options}");
        }
    }

    #[test]
    fn a_word_is_free_only_if_the_cost_table_has_words() {
        let numbers = calls("charge = 'reported', cost.attr.status = { '2*' = 1, '*' = 0 }");
        assert_eq!(with_status(&[&numbers, TOKENS], "$status"), applied("tokens", "calls"));
        assert_eq!(with_status(&[&numbers], "$status"), applied("", "calls"));

        let words = numbers.replace("'*' = 0", "timeout = 0, '*' = 0");
        assert_eq!(with_status(&[&words, TOKENS], "timeout"), applied("tokens", ""));
    }

    #[test]
    fn a_limit_that_no_status_could_make_charge_is_not_skipped() {
        let limits = [&calls("charge = { status = '2*', kind = 'paid' }"), TOKENS];
        let of_kind = |kind| report(&limits, &[("account", "a"), ("kind", kind)]);
        assert_eq!(of_kind("free"), applied("tokens", ""));
        assert_eq!(of_kind("paid"), applied("tokens", "calls"));

        let limits = [&calls("charge = { status = '2*' }, on = '/other'"), TOKENS];
        assert_eq!(with_status(&limits, "timeout"), applied("tokens", ""));
    }

    #[test]
    fn a_range_of_a_limit_that_does_not_bill_is_skipped_too() {
        let errors = "errors = { fixed = '9/day', charge = { status = { min = 400 } } }";
        assert_eq!(with_status(&[errors, TOKENS], "timeout"), applied("tokens", "errors"));
        assert_eq!(with_status(&[errors, TOKENS], "404"), applied("errors tokens", ""));
    }

    #[test]
    fn a_chain_is_skipped_as_a_whole() {
        let plan = calls("charge = { outcome = 'ok' }, split = true, otherwise = 'extra'");
        let extra = "extra = { per = ['account'], calendar = 'unlimited/month', keep = '90day' }";
        let limits = [&plan, extra, TOKENS];
        assert_eq!(report(&limits, &[("account", "a")]), applied("tokens", "calls"));
        let succeeded = [("account", "a"), ("outcome", "ok")];
        assert_eq!(report(&limits, &succeeded), applied("calls tokens extra", ""));
    }

    #[test]
    fn a_report_that_no_limit_can_use_is_rejected_only_by_an_enforced_limit() {
        let in_mode = |mode| calls(&format!("charge = {{ status = '2*' }}, mode = '{mode}'"));
        let message = "attribute `status` has a value that is not allowed; limit `calls` needs it";
        assert_eq!(with_status(&[&in_mode("enforce")], "x"), Outcome::Rejected(message.into()));
        assert_eq!(with_status(&[&in_mode("shadow")], "x"), applied("", "calls"));
        assert_eq!(with_status(&[&in_mode("off")], "x"), applied("", ""));
    }

    #[test]
    fn a_status_that_the_limit_excepts_is_not_billed_and_not_skipped() {
        let calls = calls("charge = { status = '2*' }, except = { status = 'timeout' }");
        assert_eq!(with_status(&[&calls], "timeout"), applied("", ""));
        assert_eq!(with_status(&[&calls, TOKENS], "timeout"), applied("tokens", ""));
    }

    #[test]
    fn a_missing_key_attribute_rejects_the_whole_report() {
        let total = "total = { fixed = '9/day', charge = 'reported' }";
        let message = "attribute `account` is missing; limit `tokens` needs it";
        assert_eq!(report(&[TOKENS, total], &[]), Outcome::Rejected(message.into()));
    }
}

//! Compiles and checks fallback chains, prepaid balances and meters that are weighted sums.
//!
//! A [chain](tollkeeper_engine::chain) is a sequence of limits connected by `otherwise`, and a
//! *link* is one of its limits. Chains that the engine could not enforce exactly are rejected.
//!
//! A sum combines meters, its *summands*. If `tokens` is `input` with weight 1 plus `output` with
//! weight 4, then an input of 100 and an output of 10 cost 140 tokens.

use tollkeeper_engine::chain::LINKS_MAX;
use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::reservation::Weight;
use tollkeeper_engine::time::Nanos;

use crate::runtime::limit::Limit;
use crate::runtime::matcher::{Clause, Matcher, Pattern};
use crate::runtime::sum::Summand;
use crate::runtime::values::Values;
use crate::text::attribute::Origin;
use crate::text::code::ErrorCode;
use crate::text::document::{LimitText, REQUESTS};
use crate::text::error::suggest_or_list;
use crate::text::keywords::Mode;

use super::Compiler;
use super::budget::ENTRY_STEPS;

#[derive(Clone, Copy, Default)]
pub(super) struct ChainMembership {
    /// The number of the next limit in the chain.
    pub(super) otherwise: Option<u16>,
    /// Whether another limit names this one in `otherwise`.
    pub(super) is_fallback: bool,
}

impl ChainMembership {
    pub(super) fn is_in_chain(self) -> bool {
        self.otherwise.is_some() || self.is_fallback
    }
}

impl Compiler<'_> {
    /// Resolves each `otherwise` into `self.roles`, and checks the resulting chains.
    pub(super) fn read_chains(&mut self) {
        let texts = self.limit_texts.clone();
        self.roles = vec![ChainMembership::default(); texts.len()];

        for (number, text) in texts.iter().enumerate() {
            let Some(name) = &text.otherwise else { continue };
            match texts.binary_search_by(|other| other.name.value.cmp(&name.value)) {
                Ok(next) => {
                    self.roles[number].otherwise = Some(next as u16);
                    self.roles[next].is_fallback = true;
                    self.check_links_agree(text, texts[next]);
                }
                // The name may belong to a limit that failed to parse.
                Err(_) if self.text.incomplete || self.errors.is_full() => {}
                Err(_) => {
                    let names = texts.iter().map(|other| other.name.value.as_str());
                    let help = suggest_or_list(&name.value, "limits are", names);
                    let message = format!("unknown limit `{}`", name.value);
                    self.errors.push_with_help(ErrorCode::UnknownLimit, name.span, message, help);
                }
            }
        }

        for (number, text) in texts.iter().enumerate() {
            if self.roles[number].is_in_chain() {
                self.check_link(text);
                self.check_chain_length(number as u16, &texts);
            }
        }
    }

    /// Returns the limits that follow limit `number` in its chain. Stops after `LINKS_MAX`, so it
    /// terminates on a cycle.
    fn fallbacks(&self, number: u16) -> Vec<u16> {
        let next = |number: &u16| self.roles.get(usize::from(*number))?.otherwise;
        core::iter::successors(next(&number), next).take(LINKS_MAX.into()).collect()
    }

    /// Reports a cycle, or a chain that is too long, starting at limit `number`.
    fn check_chain_length(&mut self, number: u16, texts: &[&LimitText]) {
        let later = self.fallbacks(number);
        let text = texts[usize::from(number)];
        let Some(name) = text.otherwise.as_ref().filter(|_| later.len() >= LINKS_MAX.into()) else {
            return;
        };

        let cycle_at = later.iter().position(|other| *other == number);
        // Show a cycle with this limit at both ends: `a, then b, then a`.
        let shown_max = cycle_at.map_or(usize::MAX, |position| position + 2);
        let links = [number].into_iter().chain(later).take(shown_max);
        let names: Vec<&str> = links.map(|link| &*texts[usize::from(link)].name.value).collect();
        let (code, description) = match cycle_at {
            Some(_) => (ErrorCode::Misplaced, "`otherwise` forms a cycle".to_owned()),
            None => (ErrorCode::Maximum, format!("a chain may have at most {LINKS_MAX} limits")),
        };
        self.errors.push(code, name.span, format!("{description}: {}", names.join(", then ")));
    }

    fn check_link(&mut self, text: &LimitText) {
        let Some(reason) = unchainable_reason(text) else { return };

        let message = format!("limit `{}` cannot be part of a chain: {reason}", text.name.value);
        let help =
            "move that setting to a separate limit outside the chain; a request must pass both";
        self.errors.push_with_help(ErrorCode::Misplaced, text.name.span, message, help);
    }

    fn check_links_agree(&mut self, text: &LimitText, next: &LimitText) {
        let meters =
            [text, next].map(|link| link.meter.as_ref().map_or(REQUESTS, |name| &name.value));
        let when_unavailable =
            [text, next].map(|link| link.when_unavailable.unwrap_or_default().name());

        for (key, [own, other]) in [("meter", meters), ("when_unavailable", when_unavailable)] {
            if own == other {
                continue;
            }

            let name = &text.name.value;
            let next = &next.name.value;
            let message = format!(
                "limit `{name}` has `{key} = \"{own}\"`, but falls back to `{next}`, which has \
                 \"{other}\""
            );
            let span = text.otherwise.as_ref().map_or(text.name.span, |name| name.span);
            let help = format!("give all limits of a chain the same `{key}`");
            self.errors.push_with_help(ErrorCode::Misplaced, span, message, help);
        }
    }

    /// Reports two chains that can apply to the same request and reach the same limit.
    pub(super) fn check_shared_links(&mut self) {
        let limits = self.limits.iter().map(|compiled| &compiled.limit);
        let mut first_links: Vec<Limit> = limits
            .filter(|limit| limit.chain.otherwise.is_some() && !limit.chain.is_fallback)
            .cloned()
            .collect();
        first_links.dedup_by_key(|limit| limit.number);
        let reached: Vec<Vec<u16>> =
            first_links.iter().map(|first_link| self.fallbacks(first_link.number)).collect();

        for (position, (first_link, links)) in first_links.iter().zip(&reached).enumerate() {
            for (other, others) in first_links.iter().zip(&reached).take(position) {
                let Some(shared) = links.iter().find(|link| others.contains(link)) else {
                    continue;
                };
                if self.budget.is_exhausted() || self.errors.is_full() {
                    return;
                }
                if self.are_disjoint(first_link, other) {
                    continue;
                }

                let text = self.limit_texts[usize::from(first_link.number)];
                let shared = self.limit_texts[usize::from(*shared)];
                let message = format!(
                    "limits `{}` and `{}` can apply to the same request, and both fall back to \
                     `{}`",
                    other.name, first_link.name, shared.name.value
                );
                let help = "give them different routes, tiers or values in `on`, or make them \
                            windows of one limit, as in `fixed = \"5/min, 50/day\"`";
                self.errors.push_with_help(ErrorCode::Overlap, text.name.span, message, help);
                break;
            }
        }
    }

    /// Returns `true` if no request can match both limits. The test is conservative: `false` means
    /// only that there is no proof.
    fn are_disjoint(&mut self, one: &Limit, other: &Limit) -> bool {
        let ones = match_cases(one.scope.on.as_ref());
        let others = match_cases(other.scope.on.as_ref());
        self.budget.steps += (ones.len() * others.len()) as u64;

        ones.iter().all(|own| {
            others.iter().all(|case| {
                own.iter()
                    .any(|clause| case.iter().any(|with| self.are_contradictory(clause, with)))
                    || self.excludes_case(&other.scope.except, own, one.number)
                    || self.excludes_case(&one.scope.except, case, other.number)
            })
        })
    }

    /// Returns `true` if no request can satisfy both clauses.
    fn are_contradictory(&mut self, one: &Clause, other: &Clause) -> bool {
        match (one, other) {
            (Clause::Routes(ones), Clause::Routes(others)) => ones.ids().all(|set| {
                !others.intersects(&self.routes.overlapping(set, &mut self.budget.steps))
            }),
            (Clause::Tier(ones), Clause::Tier(others)) => !ones.intersects(others.words()),
            (Clause::Method(ones), Clause::Method(others)) => patterns_are_disjoint(ones, others),
            (Clause::Attribute(slot, ones), Clause::Attribute(other, others)) => {
                slot == other && patterns_are_disjoint(ones, others)
            }
            (Clause::Absent(slot), Clause::Attribute(other, _))
            | (Clause::Attribute(other, _), Clause::Absent(slot)) => slot == other,
            _ => false,
        }
    }

    /// Returns `true` if `except` matches every request that reaches limit `number` through `case`.
    fn excludes_case(&mut self, except: &Matcher, case: &[Clause], number: u16) -> bool {
        for clause in case {
            if let Clause::Routes(sets) = clause
                && self.routes.are_within(sets, &except.sets, &mut self.budget.steps)
            {
                return true;
            }
        }

        let follows = |clause: &Clause| {
            case.contains(clause)
                || matches!(clause, Clause::Limits(limits) if limits.contains(number))
        };
        except.conditions.iter().any(|condition| condition.clauses.iter().all(follows))
    }
}

fn unchainable_reason(text: &LimitText) -> Option<&'static str> {
    let is_booked_later = text.payment.is_split && text.charge.is_charged_after_serving();

    Some(match text.kind {
        Kind::Concurrent => "it is of the kind `concurrent`",
        Kind::Cap => "it is a `cap`",
        _ if text.delay.is_some() => "it has `delay`",
        _ if text.quota_context.block != Nanos::ZERO => "it has `block`",
        _ if text.charge != ChargeOn::Allow && !is_booked_later => {
            "it does not have `charge = \"allowed\"`"
        }
        _ if text.mode == Mode::Shadow => "it is in shadow mode",
        _ => return None,
    })
}

fn patterns_are_disjoint(ones: &[Pattern], others: &[Pattern]) -> bool {
    ones.iter().all(|one| others.iter().all(|other| one.is_disjoint(other)))
}

/// Returns `on` in disjunctive normal form: a request matches if it satisfies all clauses of one
/// case.
fn match_cases(on: Option<&Matcher>) -> Vec<Vec<Clause>> {
    let Some(on) = on else { return vec![Vec::new()] };
    let by_route = (!on.sets.is_empty()).then(|| vec![Clause::Routes(on.sets.clone())]);
    on.conditions.iter().map(|condition| condition.clauses.to_vec()).chain(by_route).collect()
}

impl Compiler<'_> {
    /// Returns the text that replaces the window identity in a prepaid limit's keys: the limit's
    /// original name, its meter, and the normal form of each part of `per`. A different normal form
    /// would give a customer a different key.
    ///
    /// Stored balances depend on this text, so its format must never change.
    pub(super) fn balance_identity(&self, text: &LimitText) -> String {
        let meter = text.meter.as_ref().map_or(REQUESTS, |meter| &meter.value);
        let mut words = vec![text.key_name(), meter];

        for part in &text.per {
            words.push(match self.declaration(&part.value) {
                Some(declared) if declared.origin == Some(Origin::Host) => "host",
                Some(declared) if declared.ignores_case => "lowercase",
                _ if self.is_address(&part.value) => "address",
                _ => "verbatim",
            });
        }
        words.join(" ")
    }
}

impl Compiler<'_> {
    /// Compiles the summands of the limit's meter. Returns an empty list if the meter is not a sum,
    /// and `None` after an error. Each summand's `meter` is 0 until a handle numbers its meters.
    pub(super) fn read_summands(&mut self, text: &LimitText) -> Option<Vec<Summand>> {
        let Some(sum) = text.meter.as_ref().filter(|_| !text.summands.is_empty()) else {
            return Some(Vec::new());
        };

        let label = format!("meter `{}`", sum.value);
        let count: usize = text.summands.iter().map(|summand| summand.weights.leaves().len()).sum();
        let help = || format!("{label} has {count} weights, and each of its limits has a copy");
        if !self.budget.try_consume(count * ENTRY_STEPS, text.name.span, help) {
            return None;
        }

        // A request may also give an amount of the sum itself, which has weight 1.
        let weights = Values::Constant(Weight::ONE);
        let mut summands = vec![Summand { name: sum.value.as_str().into(), meter: 0, weights }];
        for part in &*text.summands {
            let weights = self.read_tree(&part.weights, &label)?.flatten(&mut |weight| *weight);
            summands.push(Summand { name: part.meter.value.as_str().into(), meter: 0, weights });
        }
        Some(summands)
    }
}

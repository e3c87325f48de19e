//! Compiles `on`, `except`, `when` and `unless`.

use std::sync::Arc;

use crate::maxima::REGEX_AUTOMATON_BYTES_MAX;
use crate::runtime::address::IP;
use crate::runtime::bit_set::BitSet;
use crate::runtime::matcher::{Clause, Condition, Matcher, Pattern};
use crate::runtime::regex::{Regex, RegexError};
use crate::runtime::router::RouteSetId;
use crate::text::code::ErrorCode;
use crate::text::comparison::{Comparison, ComparisonForm};
use crate::text::document::MatchText;
use crate::text::error::{did_you_mean, similar_or_all};
use crate::text::lookalikes;
use crate::text::matching;
use crate::text::route::Route;
use crate::text::tree::Text;
use crate::text::words::DescriptorKeys;

use super::budget::REGEX_STEPS;
use super::{Compiler, TIER};

impl<'a> Compiler<'a> {
    /// Compiles a list of entries. A request matches it if it matches any of them.
    pub(super) fn read_matches(&mut self, list: &[MatchText]) -> Matcher {
        let mut sets: Vec<RouteSetId> = Vec::new();
        let mut routes = Vec::new();
        let mut conditions = Vec::new();

        for entry in list {
            if self.errors.is_full() {
                break;
            }
            match entry {
                MatchText::Class(name) => {
                    let class = self.class_named(name);
                    if class.is_some_and(|class| sets.contains(&class)) {
                        let message = format!("class `{}` is listed twice", name.value);
                        self.errors.push(ErrorCode::Duplicate, name.span, message);
                    }
                    sets.extend(class);
                }
                MatchText::Route(route) => routes.push(route),
                MatchText::All(all) => conditions.push(self.read_condition(all)),
            }
        }

        if !routes.is_empty() {
            sets.push(self.routes.add_list(routes, &mut self.budget.steps, self.errors));
        }
        Matcher { sets: BitSet::new(sets), conditions: conditions.into() }
    }

    fn read_condition(&mut self, all: &[(Text, Vec<Comparison>)]) -> Condition {
        let mut clauses = Vec::new();
        for (key, comparisons) in all {
            let patterns: Arc<[Pattern]> =
                comparisons.iter().filter_map(|one| self.read_pattern(&key.value, one)).collect();
            let values: Vec<&Text> = comparisons.iter().map(|one| &one.text).collect();
            self.tests_absence |= values.is_empty();

            clauses.push(match key.value.as_str() {
                TIER if values.is_empty() => {
                    self.intern_attribute(TIER);
                    Clause::LacksTier
                }
                name if values.is_empty() => Clause::Lacks(self.intern_attribute(name)),
                "class" => {
                    let classes: Vec<RouteSetId> =
                        values.iter().filter_map(|name| self.class_named(name)).collect();
                    Clause::Routes(BitSet::new(classes))
                }
                "route" => {
                    let routes: Vec<_> = values
                        .iter()
                        .filter_map(|text| matching::route(text, self.errors))
                        .collect();
                    let steps = &mut self.budget.steps;
                    let set = self.routes.add_list(&routes, steps, self.errors);
                    Clause::Routes(BitSet::new([set]))
                }
                TIER => {
                    let tiers: Vec<u16> =
                        values.iter().filter_map(|name| self.tier_named(name)).collect();
                    self.intern_attribute(TIER);
                    Clause::Tier(BitSet::new(tiers))
                }
                "method" => self.method_clause(&values, &patterns),
                "path" => Clause::Path(patterns),
                "limit" => {
                    let limits: Vec<u16> =
                        values.iter().filter_map(|name| self.limit_named(name)).collect();
                    Clause::Limits(BitSet::new(limits))
                }
                name if self.is_address(name) => {
                    Clause::Address(self.intern_attribute(name), patterns)
                }
                name if self.is_claim(name) => Clause::Claim(self.intern_attribute(name), patterns),
                name => Clause::Attribute(self.intern_attribute(name), patterns),
            });
        }
        Condition { clauses: clauses.into() }
    }

    fn method_clause(&mut self, values: &[&Text], patterns: &[Pattern]) -> Clause {
        let names_head = values.iter().any(|value| value.value == "HEAD")
            || patterns.iter().any(Pattern::is_regex_for_head);
        if names_head {
            self.routes.note_head_method();
        }

        // What fits `GET` fits `HEAD`, too.
        let mut methods = patterns.to_vec();
        if methods.iter().any(|method| method.matches(b"GET")) {
            methods.push(Pattern::plain("HEAD"));
        }
        Clause::Method(methods.into())
    }

    fn read_pattern(&mut self, key: &str, comparison: &Comparison) -> Option<Pattern> {
        Some(match &comparison.form {
            ComparisonForm::Text => {
                let normal = self.normal_text(key, &comparison.text);
                match self.text.envoy.keys {
                    DescriptorKeys::Special => Pattern::parse(&normal),
                    DescriptorKeys::Plain => Pattern::plain(&normal),
                }
            }
            ComparisonForm::Range(range) => {
                self.ranged.insert(key.to_owned());
                Pattern::Range(*range)
            }
            ComparisonForm::Regex(source) => {
                Pattern::Regex(Arc::new(self.read_regex(key, source)?))
            }
        })
    }

    fn read_regex(&mut self, key: &str, source: &Text) -> Option<Regex> {
        if self.budget.is_spent() {
            return None;
        }
        lookalikes::check_regex(key, source, self.errors);

        let compiled = Regex::new(&source.value, self.case_of(key));
        let bytes = match &compiled {
            Ok(regex) => regex.bytes(),
            Err(RegexError::Syntax(_)) => 0,
            Err(RegexError::TooLarge) => REGEX_AUTOMATON_BYTES_MAX,
        };
        let help = || "use fewer or simpler regular expressions".to_owned();
        self.budget.take(REGEX_STEPS + bytes, source.span, help);

        match &compiled {
            Ok(regex) if regex.matches_all() => {
                let help = "an expression may match any part of a value, unless it has `^` and `$`";
                self.errors.warn(ErrorCode::NoMatch, source.span, "this matches every value", help);
            }
            Ok(_) => {}
            Err(error @ RegexError::Syntax(_)) => {
                self.errors.push(ErrorCode::NoMatch, source.span, error.to_string());
            }
            Err(error @ RegexError::TooLarge) => {
                let help =
                    "begin it with `^`, write `+` for long repetitions, or split it into a list";
                self.errors.push_with_help(
                    ErrorCode::Maximum,
                    source.span,
                    error.to_string(),
                    help,
                );
            }
        }
        compiled.ok()
    }

    /// Whether the values of an attribute are addresses, so that their spelling does not count.
    pub(super) fn is_address(&self, attribute: &str) -> bool {
        attribute == IP && self.text.envoy.keys == DescriptorKeys::Special
    }

    /// The number of a limit that a condition names. Such a limit must not name others itself. So
    /// there are no circles, and to ask one limit is enough.
    fn limit_named(&mut self, name: &Text) -> Option<u16> {
        let known = &self.limit_texts;
        match known.binary_search_by(|limit| limit.name.value.cmp(&name.value)) {
            Ok(index) if !self.names_other_limits[index] => return Some(index as u16),
            Ok(_) => {
                let message =
                    format!("limit `{}` is itself for the requests of other limits", name.value);
                let help = "name those limits here, too";
                self.errors.push_with_help(ErrorCode::Misplaced, name.span, message, help);
            }
            // The limit may be one that could not be read.
            Err(_) if self.text.incomplete || self.errors.is_full() => {}
            Err(_) => {
                let names = known.iter().map(|limit| limit.name.value.as_str());
                let help = similar_or_all(&name.value, "limits are", names);
                let message = format!("unknown limit `{}`", name.value);
                self.errors.push_with_help(ErrorCode::UnknownLimit, name.span, message, help);
            }
        }
        None
    }

    pub(super) fn class_named(&mut self, name: &Text) -> Option<RouteSetId> {
        if let Ok(index) = self.classes.binary_search(&name.value.as_str()) {
            return Some(index as RouteSetId);
        }

        if self.errors.is_full() {
            return None;
        }
        let help = did_you_mean(&name.value, self.classes.iter().copied()).unwrap_or_else(|| {
            match self.classes.as_slice() {
                _ if Route::parse(&format!("{} *", name.value)).is_ok() => {
                    format!("a route has a path, too: `{} *`", name.value)
                }
                [] => "the API has no classes; a route begins with `/` or a method".to_owned(),
                classes => format!("classes are {}", classes.join(", ")),
            }
        });

        self.errors.push_with_help(
            ErrorCode::UnknownClass,
            name.span,
            format!("unknown class `{}`", name.value),
            help,
        );
        None
    }

    pub(super) fn tier_named(&mut self, name: &Text) -> Option<u16> {
        let known = self.tiers.list.iter().position(|tier| *tier.name == *name.value);
        if known.is_none() && !self.errors.is_full() {
            let names = || self.tiers.list.iter().map(|tier| &*tier.name);
            let help = did_you_mean(&name.value, names()).unwrap_or_else(|| {
                match names().collect::<Vec<_>>().as_slice() {
                    [] => "the API has no tiers: `tiers = [\"free\", …]`".to_owned(),
                    tiers => format!("tiers are {}", tiers.join(", ")),
                }
            });
            self.errors.push_with_help(
                ErrorCode::UnknownTier,
                name.span,
                format!("unknown tier `{}`", name.value),
                help,
            );
        }
        known.map(|index| index as u16)
    }
}

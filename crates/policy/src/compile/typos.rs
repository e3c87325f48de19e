//! Warns about attribute names that are probably misspelled.
//!
//! A policy need not declare its attributes, so `per = ["acount"]` compiles, and then fails every
//! request. The only evidence in the text is a similar name: another attribute of any API, or
//! `account`, which has a meaning in every policy. The warning is on the name with fewer mentions.

use core::cmp::Reverse;
use std::collections::BTreeMap;

use crate::compiled::Policy;
use crate::runtime::identities::ACCOUNT;
use crate::runtime::slots::SlotUse;
use crate::text::code::ErrorCode;
use crate::text::document::{ApiText, MatchText};
use crate::text::error::{Errors, Span, is_one_edit_apart};
use crate::text::tree::Text;

/// How many distinct names are compared, because the work is quadratic.
const NAMES_MAX: usize = 256;

/// Words of up to this length differ on purpose, as in `user_id` and `user_ip`.
const SHORT_WORD_BYTES_MAX: usize = 2;

/// How a policy uses one attribute name.
struct NameUsage {
    /// The first mention, or else the name of the API.
    span: Span,
    mentions: usize,
    /// Whether the name is in an `attribute` table.
    is_declared: bool,
}

pub(super) fn check_attribute_names(policy: &Policy, errors: &mut Errors) {
    let usages = name_usages(policy);
    for (name, usage) in usages.iter().filter(|(name, _)| **name != ACCOUNT) {
        let is_more_likely = |other: &NameUsage| {
            other.rank() > usage.rank() && !(other.is_declared && usage.is_declared)
        };
        let others = usages.iter().filter(|(_, other)| is_more_likely(other));
        let account = (!usage.is_declared).then_some(ACCOUNT);
        let mut candidates = account.into_iter().chain(others.map(|(other, _)| *other));
        if let Some(intended) = candidates.find(|other| is_likely_typo(name, other)) {
            let message = format!("the attribute `{name}` is one typo away from `{intended}`");
            let help = format!("did you mean `{intended}`? If not, callers must send `{name}`");
            errors.warn(ErrorCode::UnknownAttribute, usage.span, message, help);
        }
    }
}

impl NameUsage {
    /// Returns a value that is greater for the name that is more likely to be correct.
    fn rank(&self) -> impl Ord {
        (self.mentions, Reverse((self.span.source, self.span.start)))
    }
}

fn name_usages(policy: &Policy) -> BTreeMap<&str, NameUsage> {
    let mut usages = BTreeMap::new();
    for api in &policy.texts {
        let Some(handle) = policy.find_handle(&api.name.value, None) else { continue };
        let all_mentions = mentions(api);
        let slots = handle.slots().iter().filter(|slot| slot.slot_use != SlotUse::Route);
        for name in slots.map(|slot| &*slot.name) {
            if usages.len() >= NAMES_MAX {
                return usages;
            }
            // An entry of `per` can have a suffix, as in `ip/24/56`.
            let is_mention = |text: &&&Text| text.value.split('/').next() == Some(name);
            let mut found = all_mentions.iter().filter(is_mention).peekable();
            let span = found.peek().map_or(api.name.span, |text| text.span);
            let usage =
                usages.entry(name).or_insert(NameUsage { span, mentions: 0, is_declared: false });
            usage.mentions += found.count().max(1);
            usage.is_declared |= api.attributes.iter().any(|known| known.name.value == name);
        }
    }
    usages
}

/// Returns the texts in which keys, conditions and settings of `api` name attributes.
fn mentions(api: &ApiText) -> Vec<&Text> {
    let mut found: Vec<&Text> = api.limits.iter().flat_map(|limit| &limit.per).collect();
    let of_limits =
        api.limits.iter().flat_map(|limit| limit.on.iter().flatten().chain(&limit.except));
    let of_rules = api.rules.iter().flat_map(|rule| rule.when.iter().chain(&rule.unless));
    for entry in of_limits.chain(of_rules) {
        if let MatchText::All(all) = entry {
            found.extend(all.iter().map(|(key, _)| key));
        }
    }
    found.extend(api.identities.iter().chain(&api.log_attributes));
    found.extend(api.attributes.iter().map(|declared| &declared.name));
    found
}

/// Returns whether the names are one edit apart, unless they differ in a number or a short word.
fn is_likely_typo(one: &str, other: &str) -> bool {
    if !is_one_edit_apart(one, other) {
        return false;
    }
    let [one_letters, other_letters] =
        [one, other].map(|name| name.replace(|c: char| c.is_ascii_digit(), ""));
    let mut words = one.split(['_', '-', '.']).zip(other.split(['_', '-', '.']));
    let differs_in_short_word = words.any(|(a, b)| {
        let is_reversed = a.bytes().rev().eq(b.bytes());
        a.len().max(b.len()) <= SHORT_WORD_BYTES_MAX && !a.eq_ignore_ascii_case(b) && !is_reversed
    });
    one_letters != other_letters && !differs_in_short_word
}

#[cfg(test)]
mod tests {
    use crate::testing::compile_text;

    fn warnings(apis: &str) -> Vec<String> {
        let policy = compile_text(&format!("schema = 1\n{apis}\n"));
        let all = policy.warnings().iter();
        all.map(|warning| format!("{}: {}", warning.line, warning.message)).collect()
    }

    fn limits(names: &[&str]) -> String {
        let line =
            |(at, name)| format!("api.a.limit.l{at} = {{ per = ['{name}'], fixed = '1/s' }}\n");
        names.iter().enumerate().map(line).collect()
    }

    #[test]
    fn the_rarer_or_later_name_gets_the_warning() {
        for (names, line, typo, intended) in [
            (&["user", "usr"][..], 3, "usr", "user"),
            (&["usre", "user", "user"], 2, "usre", "user"),
            (&["api_key", "apikey"], 3, "apikey", "api_key"),
            (&["team", "Team"], 3, "Team", "team"),
            (&["ip/24/56", "pi"], 3, "pi", "ip"),
            (&["acount", "account"], 2, "acount", "account"),
            (&["acount"], 2, "acount", "account"),
        ] {
            let expected =
                format!("{line}: the attribute `{typo}` is one typo away from `{intended}`");
            assert_eq!(warnings(&limits(names)), [expected]);
        }
    }

    #[test]
    fn conditions_and_other_apis_are_compared() {
        let other = "api.b.limit.l = { on = { tenent = 'x' }, fixed = '1/s' }";
        let found = warnings(&(limits(&["tenant"]) + other));
        assert_eq!(found, ["3: the attribute `tenent` is one typo away from `tenant`"]);
    }

    #[test]
    fn names_that_differ_on_purpose_get_no_warning() {
        for names in [["ip", "id"], ["user_id", "user_ip"], ["key1", "key2"], ["patch", "team"]] {
            assert_eq!(warnings(&limits(&names)), [""; 0], "{names:?}");
        }
        let declared = "api.a.attribute = { user.header = 'x-a', users.header = 'x-b' }";
        assert_eq!(warnings(&(limits(&["user", "users"]) + declared)), [""; 0]);
    }
}

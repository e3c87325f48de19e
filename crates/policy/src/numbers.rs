//! Gives limits, APIs and handles numbers that stay the same when the policy changes.
//!
//! Counters, metrics and clients use these numbers. A name keeps its number for as long as the
//! instance exists, so an edit of the policy does not mix up its counters.

use std::collections::HashMap;
use std::sync::Arc;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::quota::Kind;

use super::compiled::Policy;
use super::maxima::{HANDLE_NUMBERS_MAX, LIMITS_MAX, RULE_NUMBERS_MAX};
use super::runtime::handle::Rule;

/// The numbers of all names. They are given in the order in which names first appear, and are never
/// reused.
#[derive(Clone, Debug, Default)]
pub struct Numbers {
    /// By API, limit and window. Numbers begin at 1. The kind is the last one that the limit had.
    limits: HashMap<[Box<str>; 3], (u16, Kind)>,
    /// By API. Numbers begin at 0.
    apis: HashMap<Box<str>, u16>,
    /// By API and class. Numbers begin at 1.
    handles: HashMap<(Box<str>, Option<Box<str>>), u32>,
}

/// Operator: too many names were used since the instance exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "policies since the start have used more than {max} names of {what}, and each name \
     keeps its number; restart the server to load this policy"
)]
pub struct OutOfNumbers {
    /// What has no numbers left.
    pub what: &'static str,
    /// How many there are.
    pub max: usize,
}

impl Numbers {
    /// Gives everything in `policy` the number of its name. New names get new numbers.
    ///
    /// # Errors
    /// If there are no numbers left. Then both `self` and `policy` are half done, and the caller
    /// must drop them.
    pub fn assign(&mut self, policy: &mut Policy) -> Result<(), OutOfNumbers> {
        let apis = &mut self.apis;
        // By the number that a limit had before, which its copies in the handles still have.
        let mut renumbered = vec![LimitId::INLINE; usize::from(u16::MAX) + 1];
        for limit in &mut policy.limits {
            let before = limit.id;
            let name = [limit.api.clone(), limit.name.clone(), limit.window.clone()];
            let next = self.limits.len() + 1;
            let (number, kind) = self.limits.entry(name).or_insert((next as u16, limit.kind));
            *kind = limit.kind;
            limit.id = LimitId(*number);
            renumbered[usize::from(before.0)] = limit.id;
            let number = *number;
            if next > LIMITS_MAX && usize::from(number) == next {
                return Err(OutOfNumbers { what: "limits", max: LIMITS_MAX });
            }
        }
        for handle in &mut policy.handles {
            let next = self.handles.len() + 1;
            let name = (handle.api.clone(), handle.class.clone());
            handle.number = *self.handles.entry(name).or_insert(next as u32);
            if next > HANDLE_NUMBERS_MAX && handle.number as usize == next {
                return Err(OutOfNumbers { what: "APIs and classes", max: HANDLE_NUMBERS_MAX });
            }
            let next = apis.len() as u16;
            handle.api_number = *apis.entry(handle.api.clone()).or_insert(next);
            for limit in &mut handle.limits {
                limit.id = renumbered[usize::from(limit.id.0)];
                if let Some(share) = &mut limit.share {
                    share.limit = limit.id;
                }
            }
            handle.prepared.renumber(&handle.limits);
            if let Some(single) = &mut handle.single_limit
                && let Some(limit) = handle.limits.get(usize::from(single.limit_index))
            {
                single.limit = limit.id;
            }
        }
        policy.index_handles();
        Ok(())
    }

    /// Every limit that ever had a number, with its last kind, and the names of API, limit and
    /// window. In no particular order.
    pub fn limits(&self) -> impl Iterator<Item = (LimitId, Kind, &[Box<str>; 3])> {
        self.limits.iter().map(|(names, (number, kind))| (LimitId(*number), *kind, names))
    }
}

/// The indexes in metrics of rules, and of attributes that requests may lack. Only this process
/// knows them. So nodes of a cluster may differ, and a policy is never refused because they run out.
#[derive(Clone, Debug, Default)]
pub struct RuleNumbers(HashMap<(Box<str>, &'static str, String), u16>);

/// What attributes have in their name instead of an effect.
const ATTRIBUTE: &str = "attribute";

impl RuleNumbers {
    /// Gives every rule the index that it had before: the rule of the same API and effect with the
    /// same code, or with the same position if it has no code. Attributes have indexes by API and
    /// name. When the indexes run out, all new names share the last one.
    pub fn assign(&mut self, policy: &mut Policy) {
        let mut of_apis: HashMap<Box<str>, Arc<[Rule]>> = HashMap::new();
        for handle in policy.handles.iter_mut().filter(|handle| !handle.rules.is_empty()) {
            let rules = of_apis.entry(handle.api.clone()).or_insert_with(|| {
                let numbered = |rule: &Rule| {
                    let number = self.of(&handle.api, rule.effect.name(), rule.title());
                    Rule { number, ..rule.clone() }
                };
                handle.rules.iter().map(numbered).collect()
            });
            handle.rules = Arc::clone(rules);
        }
        for handle in &mut policy.handles {
            for slot in &mut handle.slots {
                slot.number = self.of(&handle.api, ATTRIBUTE, slot.name.to_string());
            }
        }
    }

    fn of(&mut self, api: &str, effect: &'static str, title: String) -> u16 {
        let next = self.0.len();
        let name = (Box::from(api), effect, title);
        match self.0.get(&name) {
            Some(number) => *number,
            None if next + 1 < RULE_NUMBERS_MAX => *self.0.entry(name).or_insert(next as u16),
            None => (RULE_NUMBERS_MAX - 1) as u16,
        }
    }
}

/// One name and its number, for snapshots and other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NumberedName {
    /// A limit: API, limit and window, and its last kind.
    Limit([Box<str>; 3], u16, Kind),
    /// An API.
    Api(Box<str>, u16),
    /// A handle: API and class.
    Handle(Box<str>, Option<Box<str>>, u32),
}

impl Numbers {
    /// Every name that ever had a number, ordered by number.
    pub fn all(&self) -> Vec<NumberedName> {
        let mut limits: Vec<_> = self.limits.iter().collect();
        let mut apis: Vec<_> = self.apis.iter().collect();
        let mut handles: Vec<_> = self.handles.iter().collect();
        limits.cold_sort_by_key(|(_, number)| **number);
        apis.cold_sort_by_key(|(_, number)| **number);
        handles.cold_sort_by_key(|(_, number)| **number);
        let limits = limits
            .into_iter()
            .map(|(name, (number, kind))| NumberedName::Limit(name.clone(), *number, *kind));
        let apis = apis.into_iter().map(|(name, number)| NumberedName::Api(name.clone(), *number));
        let handles = handles.into_iter().map(|((api, class), number)| {
            NumberedName::Handle(api.clone(), class.clone(), *number)
        });
        limits.chain(apis).chain(handles).collect()
    }

    /// Restores what [`Numbers::all`] returned.
    pub fn of(all: impl IntoIterator<Item = NumberedName>) -> Self {
        let mut numbers = Self::default();
        for numbered in all {
            match numbered {
                NumberedName::Limit(name, number, kind) => {
                    numbers.limits.insert(name, (number, kind));
                }
                NumberedName::Api(name, number) => _ = numbers.apis.insert(name, number),
                NumberedName::Handle(api, class, number) => {
                    numbers.handles.insert((api, class), number);
                }
            }
        }
        numbers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::runtime::handle::Handle;
    use crate::testing::compile_text;

    fn policy(text: &str) -> Policy {
        compile_text(&format!("schema = 1\n{text}"))
    }

    fn ids(policy: &Policy) -> Vec<(String, u16)> {
        let of = |limit: &crate::LimitInfo| {
            (format!("{}.{}.{}", limit.api, limit.name, limit.window), limit.id.0)
        };
        policy.limits().iter().map(of).collect()
    }

    #[test]
    fn a_removed_limit_keeps_its_number_and_kind() {
        let text = |limit: &str| {
            policy(&format!(
                "[api.m]\nclass.c = ['/c']\n[api.m.limit]\n{limit} = {{ on = 'c', per = ['u'], level = '9' }}\n"
            ))
        };
        let mut numbers = Numbers::default();
        for name in ["l", "k"] {
            numbers.assign(&mut text(name)).unwrap();
        }
        let mut all: Vec<_> = numbers
            .limits()
            .map(|(id, kind, [api, name, window])| (id.0, kind, [&**api, &**name, &**window]))
            .collect();
        all.sort();
        assert_eq!(all, [(1, Kind::Level, ["m", "l", ""]), (2, Kind::Level, ["m", "k", ""])]);
    }

    #[test]
    fn rules_keep_their_numbers_by_code_or_by_position() {
        let numbered = |numbers: &mut RuleNumbers, rules: &str| -> Vec<(String, u16)> {
            let mut policy = policy(&format!(
                "[api.m]\nclass.c = ['/c']\n{rules}\n[api.m.limit]\nl = {{ bucket = '1/s' }}\n"
            ));
            numbers.assign(&mut policy);
            let of = |class| policy.handle_of("m", class).unwrap().rules().to_vec();
            assert_eq!(of(None), of(Some("c")));
            let of = of(None).into_iter();
            of.map(|rule| (format!("{} {}", rule.effect.name(), rule.title()), rule.number))
                .collect()
        };
        let mut numbers = RuleNumbers::default();
        let first = "deny = [{ when = '/a', code = 'a' }, { when = '/b' }]\n\
                     bypass = [{ when = '/d', code = 'a' }]";
        assert_eq!(
            numbered(&mut numbers, first),
            [("deny a".into(), 0), ("deny #2".into(), 1), ("bypass a".into(), 2)]
        );
        let second =
            "deny = [{ when = '/x', code = 'x' }, { when = '/y' }, { when = '/a', code = 'a' }]";
        assert_eq!(
            numbered(&mut numbers, second),
            // 3 and 4 are the attributes `method` and `path`.
            [("deny x".into(), 5), ("deny #2".into(), 1), ("deny a".into(), 0)]
        );
        for round in 0..5 {
            let rule = |at| format!("{{ when = '/r', code = 'r{round}_{at}' }}");
            let rules: Vec<String> = (0..1000).map(rule).collect();
            let found = numbered(&mut numbers, &format!("deny = [{}]", rules.join(", ")));
            let last = (RULE_NUMBERS_MAX - 1) as u16;
            assert!(found.iter().all(|(_, number)| *number <= last));
            assert_eq!(found[999].1 == last, round == 4, "{:?}", found[999]);
        }
        assert_eq!(numbered(&mut numbers, first)[0].1, 0);
    }

    #[test]
    fn names_keep_their_numbers_when_the_policy_changes() {
        let mut numbers = Numbers::default();
        let mut first = policy(
            "[api.m]\nclass.c = ['/c']\n[api.m.limit]\nl = { on = 'c', per = ['u'], bucket = '1/s' }\n\
             n = { on = '/n', fixed = '1/min, 5/day' }",
        );
        let before = first.handle_of("m", Some("c")).unwrap().number();
        numbers.assign(&mut first).unwrap();
        assert_eq!(
            ids(&first),
            [("m.l.".into(), 1), ("m.n.minute".into(), 2), ("m.n.day".into(), 3)]
        );
        assert_eq!(first.handle_of("m", Some("c")).unwrap().number(), before);
        let mut second = policy(
            "[api.a.limit]\nx = { bucket = '1/s' }\n[api.m]\nclass.b = ['/b']\nclass.c = ['/c']\n\
             [api.m.limit]\na = { on = 'b', bucket = '2/s' }\n\
             l = { on = 'c', per = ['u'], bucket = '2/s' }\nn = { on = '/n', fixed = '5/day' }",
        );
        numbers.assign(&mut second).unwrap();
        assert_eq!(
            ids(&second),
            [("a.x.".into(), 4), ("m.a.".into(), 5), ("m.l.".into(), 1), ("m.n.day".into(), 3)]
        );
        let class = second.handle_of("m", Some("c")).unwrap();
        assert_eq!((class.number(), class.single_limit().unwrap().limit), (before, LimitId(1)));
        assert_eq!((class.api_number(), second.handle_of("a", None).unwrap().api_number()), (0, 1));
        for handle in second.handles() {
            let found = second.handle(handle.number()).map(Handle::layout);
            assert_eq!(found, Some(handle.layout()));
            for limit in handle.limits() {
                assert_eq!(second.limit(limit.id).unwrap().name, limit.name);
            }
        }
        // A name that is gone has no handle, and no other name gets its number.
        let mut third = policy("[api.a.limit]\nx = { bucket = '1/s' }");
        numbers.assign(&mut third).unwrap();
        assert!(third.handle(before).is_none());
    }

    #[test]
    fn numbers_run_out() {
        let mut numbers = Numbers::default();
        for round in 0..=LIMITS_MAX / 512 {
            let names = (0..512)
                .map(|name| format!("l{round}x{name} = {{ bucket = '1/s', mode = 'off' }}\n"));
            let mut policy = policy(&format!("[api.m.limit]\n{}", names.collect::<String>()));
            let result = numbers.clone().assign(&mut policy);
            let full = round == LIMITS_MAX / 512;
            assert_eq!(result.is_err(), full, "{round}");
            if !full {
                numbers.assign(&mut policy).unwrap();
            }
        }
    }
}

//! What each version of a node knows: rules for log entries, protocol between peers, and policy
//! language. Pure. `docs/internals/formats/cluster.md` says how nodes of two versions share a log.
//!
//! Whatever older nodes could not apply gets a new row in `VERSIONS`, unless the last row was
//! never released. The leader writes each entry with the lowest rules that describe it, so that old
//! nodes can read the log for as long as one of them is a member.
//!
//! *Rules* are the number in each entry that says by which version's behaviour all nodes apply it.
//! A group of commands states the rules that it needs in its *mark*: 0 stands for rules 1, and any
//! other mark counts from `UNMARKED_RULES`. For example, a group that needs rules 6 has the mark 3.

use tollkeeper_engine::charge::{Amend, Charge, ChargeOn};
use tollkeeper_engine::group::{Command, Group};
use tollkeeper_engine::memory::ShareholderStep;
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::session::RequestId;
use tollkeeper_policy::maxima::LANGUAGE_MAX;
use tollkeeper_policy::{OperatorChange, Rights};

use crate::formats::change::Change;

/// The number of the layout of entries. All versions have the same.
pub const FORMAT: u8 = 1;

/// What is new in one version.
struct Version {
    /// The number of the rules by which it applies entries.
    rules: u8,
    /// Its protocol version, from which its peers learn all the rest. The way in which keys derive
    /// from the seed is part of it: nodes with different keys would count on different counters.
    protocol: u16,
    /// The newest policy language that it knows.
    language: u8,
    /// Whether an operator change needs this version.
    change: fn(&OperatorChange) -> bool,
    /// Whether a command needs this version.
    command: fn(&Command) -> bool,
    /// Whether a charge needs this version.
    charge: fn(&Charge) -> bool,
    /// Whether a step of a reservation needs this version.
    step: fn(&Step) -> bool,
}

const FIRST: Version = Version {
    rules: 1,
    protocol: 2,
    language: 1,
    change: |_| false,
    command: |_| false,
    charge: |_| false,
    step: |_| false,
};

/// All versions, the oldest first.
const VERSIONS: &[Version] = &[
    FIRST,
    Version { rules: 2, protocol: CALLBACK_PROTOCOL, language: 2, ..FIRST },
    Version { rules: CLOCK_RULES, protocol: 4, language: 2, ..FIRST },
    Version {
        rules: 4,
        protocol: 5,
        language: 3,
        command: |command| match command {
            Command::Amend { amend, .. } => matches!(amend, Amend::Refund { .. }),
            _ => matches!(command, Command::Call { .. } | Command::Reservation { .. }),
        },
        charge: |charge| charge.on == ChargeOn::PastUse,
        ..FIRST
    },
    Version { rules: 5, protocol: 6, language: 4, ..FIRST },
    Version {
        rules: 6,
        protocol: 7,
        language: 5,
        change: |change| {
            matches!(change, OperatorChange::Batch(_))
                || change.gives(Rights::SCRIPTS)
                || change.has_long_period()
        },
        command: |command| {
            matches!(
                command,
                Command::Shareholder { .. } | Command::Evaluate { .. } | Command::Effects { .. }
            )
        },
        charge: |charge| matches!(charge.on, ChargeOn::Turn(_)) || charge.quota.has_long_period(),
        ..FIRST
    },
    Version {
        rules: SKIPS_RULES,
        protocol: INTRODUCTION_PROTOCOL,
        language: 6,
        command: |command| match command {
            Command::Shareholder { step: ShareholderStep::Hold(share), .. } => share.is_paid_late,
            Command::Shareholder { step, .. } => matches!(step, ShareholderStep::Forgive(_)),
            _ => matches!(
                command,
                Command::Amend { amend: Amend::Late(_), .. } | Command::Notes { .. }
            ),
        },
        charge: |charge| matches!(charge.on, ChargeOn::Clear | ChargeOn::Link(_)),
        change: OperatorChange::has_layer,
        ..FIRST
    },
    // Nodes send the new kinds of notes, and late charges on the limits of a chain, only once these
    // rules have begun. So this row need not look for them.
    Version {
        rules: BILLING_RULES,
        protocol: 9,
        language: 7,
        change: |change| {
            matches!(change, OperatorChange::Credits(_)) || change.gives(Rights::CREDITS)
        },
        step: Step::has_weights,
        command: |command| match command {
            Command::Revoke { .. }
            | Command::Amend { amend: Amend::Refund { charged_on: Some(_), .. }, .. } => true,
            _ => matches!(command.id(), Some(RequestId::Text(_))),
        },
        charge: Charge::is_payment,
    },
    Version {
        rules: HOLDS_RULES,
        protocol: 10,
        language: 8,
        change: OperatorChange::has_orders_of_format_7,
        ..FIRST
    },
];

const _: () = assert!(
    VERSIONS[VERSIONS.len() - 1].language == LANGUAGE_MAX,
    "a new policy language needs a new version"
);

/// The rules that every version knows.
pub(crate) const FIRST_RULES: u8 = FIRST.rules;
/// The newest rules that this program knows.
pub const RULES_MAX: u8 = VERSIONS[VERSIONS.len() - 1].rules;
pub(crate) const PROTOCOL_MIN: u16 = FIRST.protocol;
/// The newest protocol that it speaks.
pub const PROTOCOL_MAX: u16 = VERSIONS[VERSIONS.len() - 1].protocol;

/// From this protocol version on, nodes connect when they are asked.
pub(crate) const CALLBACK_PROTOCOL: u16 = 3;

/// From this protocol version on, both ends of a connection say how much of the log they have.
pub(crate) const INTRODUCTION_PROTOCOL: u16 = 8;

/// The rules of the release of format 3, which is the oldest that can be a member beside this one.
pub(crate) const OLDEST_RELEASED_RULES: u8 = 4;

/// The rules that entries need which set the clock or its lead.
pub(crate) const CLOCK_RULES: u8 = 3;

/// From these rules on, buckets keep the units used when their quota changes. That concerns all
/// entries, so all have these rules once every member knows them.
pub(crate) const UNITS_RULES: u8 = 6;

/// From these rules on, a refund allows for the skips of wall time since its charge. Any entry may
/// be a skip, so all have these rules too once every member knows them. They also have late
/// charges, and a bound on write-offs.
pub(crate) const SKIPS_RULES: u8 = 7;

/// From these rules on, totals are kept as [`tollkeeper_engine::billing::totals`] describes it, and not as
/// 0.3.0 kept them. Any entry may change a total, so all have these rules once every member knows
/// them.
pub const BILLING_RULES: u8 = 8;

/// From these rules on, reservations make holds. No command shows that, so all entries have these
/// rules once every member knows them.
pub const HOLDS_RULES: u8 = 9;

/// The rules that a batch of operator changes needs.
pub const BATCH_RULES: u8 = 6;

/// The rules that an override needs which is on top of another, or for a network. The bytes of a
/// change do not show the second, because it depends on the policy. So the node that is asked must
/// check it.
pub const OVERRIDE_RULES: u8 = 7;

/// The mark of a group that every version can apply.
const FIRST_RULES_MARK: u8 = 0;

/// The last rules that have nothing new for groups. The mark of a group counts from here.
const UNMARKED_RULES: u8 = 3;

/// The rules of the newest version that `matches`.
fn newest(matches: impl Fn(&Version) -> bool) -> u8 {
    VERSIONS.iter().rfind(|version| matches(version)).map_or(FIRST.rules, |version| version.rules)
}

/// The highest rules that a node with this protocol version knows.
pub fn rules_of_protocol(protocol: u16) -> u8 {
    newest(|version| version.protocol <= protocol)
}

/// The rules that an encoded [`Change`] needs.
pub fn rules_of_change(bytes: &[u8]) -> u8 {
    match Change::decode(bytes) {
        Ok(Change::Policy(policy)) => rules_of_language(policy.language),
        Ok(Change::Operator(change)) => newest(|version| (version.change)(&change)),
        // Nodes refuse it under any rules.
        Err(_) => FIRST_RULES,
    }
}

/// The rules that a policy in this language needs. They are above [`RULES_MAX`] if this program
/// does not know the language.
pub fn rules_of_language(language: u8) -> u8 {
    let oldest = VERSIONS.iter().find(|version| version.language >= language);
    oldest.map_or(RULES_MAX + 1, |version| version.rules)
}

/// The mark in the header of a group, which says what rules it needs.
pub(crate) fn mark_of(group: &Group) -> u8 {
    // Most groups have only plain checks, which every version knows.
    let is_plain_check = |command: &Command| {
        matches!(command, Command::Check { id: None | Some(RequestId::Numbered { .. }), .. })
    };
    let is_plain_charge =
        |charge: &Charge| charge.on == ChargeOn::Allow && !charge.quota.has_long_period();
    if group.commands.iter().all(is_plain_check) && group.charges.iter().all(is_plain_charge) {
        return FIRST_RULES_MARK;
    }

    let rules = newest(|version| {
        group.commands.iter().any(version.command)
            || group.steps.iter().any(version.step)
            || group.charges.iter().any(version.charge)
    });
    rules.saturating_sub(UNMARKED_RULES)
}

/// The rules that a group with this mark needs.
pub(crate) fn rules_of_mark(mark: u8) -> u8 {
    if mark == FIRST_RULES_MARK { FIRST.rules } else { mark.saturating_add(UNMARKED_RULES) }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::charge::LimitId;
    use tollkeeper_engine::key::Key;
    use tollkeeper_engine::kinds::{Boundaries, Period};
    use tollkeeper_engine::quota::Quota;
    use tollkeeper_engine::time::{Now, Timestamp, UtcTime};
    use tollkeeper_policy::{CreditOrders, OverrideRecord, Principal, SetCounter, SetCounters};

    use super::*;

    fn rules(change: OperatorChange) -> u8 {
        rules_of_change(&Change::encode_operator(&change))
    }

    #[test]
    fn each_version_follows_the_one_before() {
        for [old, new] in VERSIONS.array_windows() {
            assert!(new.rules == old.rules + 1 && new.protocol > old.protocol, "{}", new.rules);
            assert!(new.language >= old.language, "{}", new.rules);
        }
    }

    #[test]
    fn no_entry_of_this_version_has_the_rules_for_a_later_language() {
        for language in LANGUAGE_MAX + 1..=u8::MAX {
            assert!(rules_of_change(&[4, 1, language]) > RULES_MAX, "{language}");
        }
    }

    #[test]
    fn only_new_rights_without_admin_need_new_rules() {
        let rules = |rights| {
            let (name, rights) = ("a".into(), Rights::parse(rights).unwrap());
            let principal = Principal { name, token: Some([0xFF; 32]), rights, apis: [].into() };
            rules(OperatorChange::PutPrincipal(principal))
        };
        let rights = ["all", "admin,scripts", "check,inline", "scripts", "check,inline,scripts"];
        assert_eq!(rights.map(rules), [1, 1, 1, 6, 6]);
        assert_eq!(["admin,credits", "credits"].map(rules), [1, 8]);
    }

    #[test]
    fn quarters_and_years_need_new_rules() {
        let (key, set_at) = (Key::from_words([1, 2]), UtcTime::from_nanos(1));
        let names = ["day", "week", "month", "quarter", "year"];
        for ((period, name), needed) in Period::ALL.into_iter().zip(names).zip([1, 1, 1, 6, 6]) {
            let at = Boundaries { opens_at: 0, ends_at: 1, next_ends_at: 2 };
            let quota = Quota::calendar(5, period, at).unwrap();
            let (code, words) = quota.words();
            assert_eq!(Quota::from_words(code, words), Some(quota));
            let group = Group {
                commands: vec![Command::Check { charges: 1, id: None }],
                charges: vec![Charge::new(key, quota, 1, LimitId(1))],
                ..Group::default()
            };
            assert_eq!(rules_of_mark(mark_of(&group)), needed, "{name}");
            let (api, limit, window) = ("a".into(), "l".into(), name.into());
            let counters = vec![SetCounter { key, quota, api, limit, window }];
            let now = Now::new(Timestamp::from_nanos(1), set_at);
            let set = SetCounters { now, used: 1, id: None, counters };
            assert_eq!(rules(OperatorChange::SetCounters(set)), needed, "{name}");
            let [api, limit, who, reason] = ["a", "l", "me", "a year"].map(String::from);
            let (key, quota, mode, until) = (None, Some(format!("5/{name}")), None, None);
            let record = OverrideRecord {
                api,
                limit,
                key,
                quota,
                mode,
                until,
                set_at,
                who,
                reason,
                layer: 0,
            };
            assert_eq!(rules(OperatorChange::SetOverride(record)), needed, "{name}");
        }
    }

    /// Logs and running nodes have these numbers.
    #[test]
    fn released_numbers_stay() {
        assert_eq!([2, 3, 4, 5, 6, 7, 8, 9].map(rules_of_protocol), [1, 2, 3, 4, 5, 6, 7, 8]);
        for firsts in [[1, 129, 65, 33, 17, 9, 5], [3, 131, 67, 35, 19, 11, 7]] {
            assert_eq!(firsts.map(|first| rules_of_change(&[first])), [1, 2, 4, 5, 6, 7, 8]);
        }
        let changes = [
            OperatorChange::RemovePrincipal("a".into()),
            OperatorChange::Batch(Vec::new()),
            OperatorChange::SetOverride(OverrideRecord { layer: 1, ..OverrideRecord::default() }),
            OperatorChange::Credits(CreditOrders { at: 0, orders: Vec::new() }),
        ];
        assert_eq!(changes.map(rules), [1, 6, 7, 8]);
        assert_eq!([0, 1, 2, 3].map(rules_of_mark), [1, 4, 5, 6]);
        let mark = |command| mark_of(&Group { commands: vec![command], ..Group::default() });
        assert_eq!(mark(Command::Check { charges: 0, id: None }), 0);
        assert_eq!(mark(Command::Reservation { charges: 0, id: None }), 1);
    }
}

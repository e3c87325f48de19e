//! What each version of a node knows: rules for log entries, protocol between peers, and policy
//! language. Pure. `docs/internals/formats/cluster.md` says how nodes of two versions share a log.
//!
//! Whatever older nodes could not apply gets a new row in `VERSIONS`, unless the last row was
//! never released. The leader writes each entry with the lowest rules that describe it, so that old
//! nodes can read the log for as long as one of them is a member.
//!
//! *Rules* are the number in each entry that says by which version's behaviour all nodes apply it.
//! A *change* is an operator's command, as the host encodes it. A group of commands states the
//! rules that it needs in its *mark*: 0 stands for rules 1, and any other mark counts from
//! `UNMARKED_RULES`. For example, a group that needs rules 6 has the mark 3.

use tollkeeper_disk::decode_change;
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn};
use tollkeeper_engine::group::{Command, Group};
use tollkeeper_engine::memory::HolderStep;
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::session::RequestId;
use tollkeeper_policy::{OperatorChange, Rights};

/// What is new in one version.
struct Version {
    /// The number of the rules by which it applies entries.
    rules: u8,
    /// Its protocol version, from which its peers learn all the rest. The way in which keys derive
    /// from the seed is part of it: nodes with different keys would count on different counters.
    protocol: u16,
    /// A new policy language: its number, and its bit in the first byte of a change.
    language: Option<(u8, u8)>,
    /// Whether a change needs this version, apart from its language.
    change: fn(&[u8]) -> bool,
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
    language: None,
    change: |_| false,
    command: |_| false,
    charge: |_| false,
    step: |_| false,
};

/// All versions, the oldest first.
const VERSIONS: &[Version] = &[
    FIRST,
    Version {
        rules: 2,
        protocol: CALLBACK_PROTOCOL,
        language: Some((2, 0x80)),
        change: |change| !matches!(change, [] | [1..=3, ..]),
        ..FIRST
    },
    Version { rules: CLOCK_RULES, protocol: 4, ..FIRST },
    Version {
        rules: 4,
        protocol: 5,
        language: Some((3, 0x40)),
        command: |command| match command {
            Command::Amend { amend, .. } => matches!(amend, Amend::Refund { .. }),
            _ => matches!(command, Command::Call { .. } | Command::Reservation { .. }),
        },
        charge: |charge| charge.on == ChargeOn::Debt,
        ..FIRST
    },
    Version { rules: 5, protocol: 6, language: Some((4, 0x20)), ..FIRST },
    Version {
        rules: 6,
        protocol: 7,
        language: Some((5, 0x10)),
        change: |change| is_batch(change) || gives_scripts(change) || has_long_period(change),
        command: |command| {
            matches!(
                command,
                Command::Holder { .. } | Command::Evaluate { .. } | Command::Effects { .. }
            )
        },
        charge: |charge| matches!(charge.on, ChargeOn::Turn(_)) || is_long(&charge.quota),
        ..FIRST
    },
    Version {
        rules: SKIPS_RULES,
        protocol: INTRODUCTION_PROTOCOL,
        language: Some((6, 0x08)),
        command: |command| match command {
            Command::Holder { step: HolderStep::Hold(share), .. } => share.is_paid_late,
            Command::Holder { step, .. } => matches!(step, HolderStep::Forgive(_)),
            _ => matches!(
                command,
                Command::Amend { amend: Amend::Late(_), .. } | Command::Notes { .. }
            ),
        },
        charge: |charge| matches!(charge.on, ChargeOn::Clear | ChargeOn::Link(_)),
        change: has_layer,
        ..FIRST
    },
    // Nodes send new notes and late charges on links only once these rules have begun.
    Version {
        rules: BILLING_RULES,
        protocol: 9,
        language: Some((7, 0x04)),
        change: concerns_credits,
        step: Step::has_weights,
        command: |command| match command {
            Command::Revoke { .. }
            | Command::Amend { amend: Amend::Refund { charged_on: Some(_), .. }, .. } => true,
            _ => matches!(command.id(), Some(RequestId::Text(_))),
        },
        charge: Charge::is_payment,
    },
];

/// The rules that every version knows.
pub(super) const FIRST_RULES: u8 = FIRST.rules;
/// The newest rules that this program knows.
pub const RULES_MAX: u8 = VERSIONS[VERSIONS.len() - 1].rules;
pub(super) const PROTOCOL_MIN: u16 = FIRST.protocol;
/// The newest protocol that it speaks.
pub const PROTOCOL_MAX: u16 = VERSIONS[VERSIONS.len() - 1].protocol;

/// From this protocol version on, nodes connect when they are asked.
pub(super) const CALLBACK_PROTOCOL: u16 = 3;

/// From this protocol version on, both ends of a connection say how much of the log they have.
pub(super) const INTRODUCTION_PROTOCOL: u16 = 8;

/// The rules of the release of format 3, which is the oldest that can be a member beside this one.
pub(super) const OLDEST_RELEASED_RULES: u8 = 4;

/// The rules that entries need which set the clock or its lead.
pub(super) const CLOCK_RULES: u8 = 3;

/// From these rules on, buckets keep the units used when their quota changes. That concerns all
/// entries, so all have these rules once every member knows them.
pub(super) const UNITS_RULES: u8 = 6;

/// From these rules on, a refund allows for the skips of wall time since its charge. Any entry may
/// be a skip, so all have these rules too once every member knows them. They also have late
/// charges, and a bound on write-offs.
pub(super) const SKIPS_RULES: u8 = 7;

/// From these rules on, totals are kept as `engine::totals` describes it, and not as 0.3.0 kept
/// them. Any entry may change a total, so all have these rules once every member knows them.
pub const BILLING_RULES: u8 = 8;

/// The rules that a batch of operator changes needs.
pub const BATCH_RULES: u8 = 6;

/// The rules that an override needs which is on top of another, or for a network. The bytes of a
/// change do not show the second, because it depends on the policy. So the node that is asked must
/// check it.
pub const OVERRIDE_RULES: u8 = 7;

/// Whether an encoded change is a batch of operator changes.
fn is_batch(change: &[u8]) -> bool {
    change.starts_with(&[2, 8, 0])
}

/// Whether an encoded change has a principal with the bit of the right `scripts`.
fn gives_scripts(change: &[u8]) -> bool {
    change.starts_with(&[2, 6, 0])
        && matches!(decode_change(&change[1..]), Ok(OperatorChange::PutPrincipal(principal))
            if principal.rights.written().contains(Rights::SCRIPTS))
}

/// Whether an encoded change has orders for credits, or a principal with the bit of the right
/// `credits`.
fn concerns_credits(change: &[u8]) -> bool {
    match change {
        [2, 10, 0, ..] => true,
        [2, 6, 0, ..] => {
            matches!(decode_change(&change[1..]), Ok(OperatorChange::PutPrincipal(principal))
            if principal.rights.written().contains(Rights::CREDITS))
        }
        _ => false,
    }
}

/// Whether an encoded change concerns an override that is on top of another.
fn has_layer(change: &[u8]) -> bool {
    let [2, 1 | 2 | 8, 0, ..] = change else { return false };
    decode_change(&change[1..]).is_ok_and(|change| change.has_layer())
}

/// Whether a quota is for a calendar quarter or year.
fn is_long(quota: &Quota) -> bool {
    matches!(quota, Quota::Calendar(calendar) if calendar.period().is_long())
}

/// Whether an encoded change sets an override or a counter for a calendar quarter or year.
fn has_long_period(change: &[u8]) -> bool {
    let [2, 1 | 5, 0, ..] = change else { return false };
    match decode_change(&change[1..]) {
        Ok(OperatorChange::SetOverride(record)) => {
            record.quota.is_some_and(|text| text.contains("quarter") || text.contains("year"))
        }
        Ok(OperatorChange::SetCounters(set)) => {
            set.counters.iter().any(|counter| is_long(&counter.quota))
        }
        _ => false,
    }
}

/// The last rules that have nothing new for groups. The mark of a group counts from here.
const UNMARKED_RULES: u8 = 3;

/// The rules of the newest version for which `holds` is true.
fn newest(holds: impl Fn(&Version) -> bool) -> u8 {
    VERSIONS.iter().rfind(|version| holds(version)).map_or(FIRST.rules, |version| version.rules)
}

/// The highest rules that a node with this protocol version knows.
pub fn rules_of_protocol(protocol: u16) -> u8 {
    newest(|version| version.protocol <= protocol)
}

/// The rules that an encoded change needs.
pub fn rules_of_change(change: &[u8]) -> u8 {
    let has_bit = |(_, bit): (u8, u8)| change.first().is_some_and(|first| first & bit != 0);
    newest(|version| version.language.is_some_and(has_bit) || (version.change)(change))
}

/// The bit that the first byte of a change has if its policy needs this language; 0 for the first.
pub fn language_bit(language: u8) -> u8 {
    let mut languages = VERSIONS.iter().filter_map(|version| version.language);
    languages.rfind(|(number, _)| *number <= language).map_or(0, |(_, bit)| bit)
}

/// The first byte of a change, without the bit of its language.
pub fn kind_of_change(first: u8) -> u8 {
    let languages = VERSIONS.iter().filter_map(|version| version.language);
    languages.fold(first, |kind, (_, bit)| kind & !bit)
}

/// The mark in the header of a group, which says what rules it needs.
pub(super) fn mark_of(group: &Group) -> u8 {
    // Most groups have only plain checks, which every version knows.
    let is_plain_check = |command: &Command| {
        matches!(command, Command::Check { id: None | Some(RequestId::Numbered { .. }), .. })
    };
    let is_plain_charge = |charge: &Charge| charge.on == ChargeOn::Allow && !is_long(&charge.quota);
    if group.commands.iter().all(is_plain_check) && group.charges.iter().all(is_plain_charge) {
        return 0;
    }

    let rules = newest(|version| {
        group.commands.iter().any(version.command)
            || group.steps.iter().any(version.step)
            || group.charges.iter().any(version.charge)
    });
    rules.saturating_sub(UNMARKED_RULES)
}

/// The rules that a group with this mark needs.
pub(super) fn rules_of_mark(mark: u8) -> u8 {
    if mark == 0 { FIRST.rules } else { mark.saturating_add(UNMARKED_RULES) }
}

#[cfg(test)]
mod tests {
    use tollkeeper_disk::encode_change;
    use tollkeeper_engine::charge::LimitId;
    use tollkeeper_engine::key::Key;
    use tollkeeper_engine::kinds::{Boundaries, Period};
    use tollkeeper_engine::time::{Now, Timestamp, UtcTime};
    use tollkeeper_policy::{OverrideRecord, Principal, SetCounter, SetCounters};

    use super::*;

    #[test]
    fn each_version_follows_the_one_before() {
        for [old, new] in VERSIONS.array_windows() {
            assert!(new.rules == old.rules + 1 && new.protocol > old.protocol, "{}", new.rules);
        }
        for (language, bit) in VERSIONS.iter().filter_map(|version| version.language) {
            assert_eq!((language_bit(language), kind_of_change(bit | 3)), (bit, 3));
        }
    }

    #[test]
    fn only_scripts_without_admin_need_new_rules() {
        let rules = |rights| {
            let (name, rights) = ("a".into(), Rights::parse(rights).unwrap());
            let principal = Principal { name, token: Some([0xFF; 32]), rights, apis: [].into() };
            let change = encode_change(&OperatorChange::PutPrincipal(principal));
            rules_of_change(&[&[2], &change[..]].concat())
        };
        let rights = ["all", "admin,scripts", "check,inline", "scripts", "check,inline,scripts"];
        assert_eq!(rights.map(rules), [1, 1, 1, 6, 6]);
    }

    #[test]
    fn quarters_and_years_need_new_rules() {
        let rules = |change| rules_of_change(&[&[2], &encode_change(&change)[..]].concat());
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
        assert_eq!([2, 3, 4, 5, 6, 7].map(rules_of_protocol), [1, 2, 3, 4, 5, 6]);
        assert_eq!([1, 2, 3, 4].map(language_bit), [0, 0x80, 0x40, 0x20]);
        let firsts = [1, 2, 3, 0x81, 0x83, 0x41, 0x43, 0x21, 0x23];
        assert_eq!(firsts.map(|first| rules_of_change(&[first])), [1, 1, 1, 2, 2, 4, 4, 5, 5]);
        assert_eq!([7, 8].map(|kind| rules_of_change(&[2, kind, 0])), [1, BATCH_RULES]);
        assert_eq!([0, 1, 2, 3].map(rules_of_mark), [1, 4, 5, 6]);
        let mark = |command| mark_of(&Group { commands: vec![command], ..Group::default() });
        assert_eq!(mark(Command::Check { charges: 0, id: None }), 0);
        assert_eq!(mark(Command::Reservation { charges: 0, id: None }), 1);
    }
}

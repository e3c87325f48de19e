//! What each version of a node knows: rules for log entries, protocol between peers, and policy
//! language. Pure. `docs/internals/formats/cluster.md` says how nodes of two versions share a log.
//!
//! Whatever older nodes could not apply gets a new row in `VERSIONS`, unless the last row was
//! never released. The leader writes each entry with the lowest rules that describe it, so that old
//! nodes can read the log for as long as one of them is a member.
//!
//! *Rules* are the number in each entry that says by which version's behaviour all nodes apply it.
//! A group of commands states the rules that it needs in its *mark*: 0 stands for rules 1, and any
//! other mark counts from `VERSION_TAG_BASE`. For example, a group that needs rules 6 has the mark 3.

use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn};
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::ShareHolderStep;
use tollkeeper_policy::maxima::LANGUAGE_MAX;
use tollkeeper_policy::{OperatorChange, Permissions};

use crate::formats::change::Change;

/// The number of the layout of entries. All versions have the same.
pub const FORMAT: u8 = 1;

/// What is new in one version.
struct Version {
    /// The number of the rules by which it applies entries.
    apply_version: u8,
    /// Its protocol version, from which its peers learn all the rest. The way in which keys derive
    /// from the seed is part of it: nodes with different keys would count on different counters.
    protocol: u16,
    /// The newest policy language that it knows.
    language: u8,
    /// Whether an operator change needs this version.
    required_by_change: fn(&OperatorChange) -> bool,
    /// Whether a command needs this version.
    required_by_command: fn(&Command) -> bool,
    /// Whether a charge needs this version.
    required_by_charge: fn(&Charge) -> bool,
    /// Whether a step of a reservation needs this version.
    required_by_step: fn(&Step) -> bool,
}

const FIRST: Version = Version {
    apply_version: 1,
    protocol: 2,
    language: 1,
    required_by_change: |_| false,
    required_by_command: |_| false,
    required_by_charge: |_| false,
    required_by_step: |_| false,
};

/// All versions, the oldest first.
const VERSIONS: &[Version] = &[
    FIRST,
    Version { apply_version: 2, protocol: DIAL_BACK_PROTOCOL, language: 2, ..FIRST },
    Version { apply_version: CLOCK_APPLY_VERSION, protocol: 4, language: 2, ..FIRST },
    Version {
        apply_version: 4,
        protocol: 5,
        language: 3,
        required_by_command: |command| match command {
            Command::Amend { amend, .. } => matches!(amend, Amend::Refund { .. }),
            _ => matches!(command, Command::Call { .. } | Command::Reservation { .. }),
        },
        required_by_charge: |charge| charge.on == ChargeOn::Retroactive,
        ..FIRST
    },
    Version { apply_version: 5, protocol: 6, language: 4, ..FIRST },
    Version {
        apply_version: 6,
        protocol: 7,
        language: 5,
        required_by_change: |change| {
            matches!(change, OperatorChange::Batch(_))
                || change.grants_permission(Permissions::SCRIPTS)
                || change.has_long_period()
        },
        required_by_command: |command| {
            matches!(
                command,
                Command::ShareHolder { .. } | Command::Evaluate { .. } | Command::Effects { .. }
            )
        },
        required_by_charge: |charge| {
            matches!(charge.on, ChargeOn::Delay(_)) || charge.quota.has_long_period()
        },
        ..FIRST
    },
    Version {
        apply_version: WALL_TIME_STEPS_APPLY_VERSION,
        protocol: INTRODUCTION_PROTOCOL,
        language: 6,
        required_by_command: |command| match command {
            Command::ShareHolder { step: ShareHolderStep::Acquire(share), .. } => {
                share.is_paid_late
            }
            Command::ShareHolder { step, .. } => matches!(step, ShareHolderStep::Forgive(_)),
            _ => matches!(
                command,
                Command::Amend { amend: Amend::Late(_), .. } | Command::TotalsEvents { .. }
            ),
        },
        required_by_charge: |charge| matches!(charge.on, ChargeOn::Clear | ChargeOn::Chain(_)),
        required_by_change: OperatorChange::is_stacked_override,
        ..FIRST
    },
    // Nodes send the new kinds of notes, and late charges on the limits of a chain, only once these
    // rules have begun. So this row need not look for them.
    Version {
        apply_version: BILLING_APPLY_VERSION,
        protocol: 9,
        language: 7,
        required_by_change: |change| {
            matches!(change, OperatorChange::Credits(_))
                || change.grants_permission(Permissions::CREDITS)
        },
        required_by_step: Step::has_weights,
        required_by_command: |command| match command {
            Command::Revoke { .. }
            | Command::Amend { amend: Amend::Refund { charged_second: Some(_), .. }, .. } => true,
            _ => matches!(command.id(), Some(RequestId::Key(_))),
        },
        required_by_charge: Charge::is_payment,
    },
    Version {
        apply_version: HOLDS_APPLY_VERSION,
        protocol: 10,
        language: 8,
        required_by_change: OperatorChange::has_format_7_credit_changes,
        ..FIRST
    },
];

const _: () = assert!(
    VERSIONS[VERSIONS.len() - 1].language == LANGUAGE_MAX,
    "a new policy language needs a new version"
);

/// The rules that every version knows.
pub(crate) const FIRST_APPLY_VERSION: u8 = FIRST.apply_version;
/// The newest rules that this program knows.
pub const APPLY_VERSION_MAX: u8 = VERSIONS[VERSIONS.len() - 1].apply_version;
pub(crate) const PROTOCOL_MIN: u16 = FIRST.protocol;
/// The newest protocol that it speaks.
pub const PROTOCOL_MAX: u16 = VERSIONS[VERSIONS.len() - 1].protocol;

/// From this protocol version on, nodes connect when they are asked.
pub(crate) const DIAL_BACK_PROTOCOL: u16 = 3;

/// From this protocol version on, both ends of a connection say how much of the log they have.
pub(crate) const INTRODUCTION_PROTOCOL: u16 = 8;

/// The rules of the release of format 3, which is the oldest that can be a member beside this one.
pub(crate) const OLDEST_RELEASED_APPLY_VERSION: u8 = 4;

/// The rules that entries need which set the clock or its lead.
pub(crate) const CLOCK_APPLY_VERSION: u8 = 3;

/// From these rules on, buckets keep the units used when their quota changes. That concerns all
/// entries, so all have these rules once every member knows them.
pub(crate) const UNITS_APPLY_VERSION: u8 = 6;

/// From these rules on, a refund allows for the skips of wall time since its charge. Any entry may
/// be a skip, so all have these rules too once every member knows them. They also have late
/// charges, and a bound on write-offs.
pub(crate) const WALL_TIME_STEPS_APPLY_VERSION: u8 = 7;

/// From these rules on, totals are kept as [`tollkeeper_engine::billing::totals`] describes it, and not as
/// 0.3.0 kept them. Any entry may change a total, so all have these rules once every member knows
/// them.
pub const BILLING_APPLY_VERSION: u8 = 8;

/// From these rules on, reservations make holds. No command shows that, so all entries have these
/// rules once every member knows them.
pub const HOLDS_APPLY_VERSION: u8 = 9;

/// The rules that a batch of operator changes needs.
pub const CHANGE_BATCH_APPLY_VERSION: u8 = 6;

/// The rules that an override needs which is on top of another, or for a network. The bytes of a
/// change do not show the second, because it depends on the policy. So the node that is asked must
/// check it.
pub const OVERRIDE_APPLY_VERSION: u8 = 7;

/// The mark of a group that every version can apply.
const FIRST_VERSION_TAG: u8 = 0;

/// The last rules that have nothing new for groups. The mark of a group counts from here.
const VERSION_TAG_BASE: u8 = 3;

/// The rules of the newest version that `matches`.
fn newest_matching(matches: impl Fn(&Version) -> bool) -> u8 {
    VERSIONS
        .iter()
        .rfind(|version| matches(version))
        .map_or(FIRST.apply_version, |version| version.apply_version)
}

/// The highest rules that a node with this protocol version knows.
pub fn apply_version_for_protocol(protocol: u16) -> u8 {
    newest_matching(|version| version.protocol <= protocol)
}

/// The rules that an encoded [`Change`] needs.
pub fn apply_version_for_change(bytes: &[u8]) -> u8 {
    match Change::decode(bytes) {
        Ok(Change::Policy(policy)) => apply_version_for_language(policy.language),
        Ok(Change::Operator(required_by_change)) => {
            newest_matching(|version| (version.required_by_change)(&required_by_change))
        }
        // Nodes refuse it under any rules.
        Err(_) => FIRST_APPLY_VERSION,
    }
}

/// The rules that a policy in this language needs. They are above [`APPLY_VERSION_MAX`] if this program
/// does not know the language.
pub fn apply_version_for_language(language: u8) -> u8 {
    let oldest = VERSIONS.iter().find(|version| version.language >= language);
    oldest.map_or(APPLY_VERSION_MAX + 1, |version| version.apply_version)
}

/// The mark in the header of a group, which says what rules it needs.
pub(crate) fn version_tag(batch: &CommandBatch) -> u8 {
    // Most groups have only plain checks, which every version knows.
    let is_plain_check = |command: &Command| {
        matches!(command, Command::Check { id: None | Some(RequestId::Numbered { .. }), .. })
    };
    let is_plain_charge =
        |charge: &Charge| charge.on == ChargeOn::Allow && !charge.quota.has_long_period();
    if batch.commands.iter().all(is_plain_check) && batch.charges.iter().all(is_plain_charge) {
        return FIRST_VERSION_TAG;
    }

    let rules = newest_matching(|version| {
        batch.commands.iter().any(version.required_by_command)
            || batch.steps.iter().any(version.required_by_step)
            || batch.charges.iter().any(version.required_by_charge)
    });
    rules.saturating_sub(VERSION_TAG_BASE)
}

/// The rules that a group with this mark needs.
pub(crate) fn apply_version_for_tag(version_tag: u8) -> u8 {
    if version_tag == FIRST_VERSION_TAG {
        FIRST.apply_version
    } else {
        version_tag.saturating_add(VERSION_TAG_BASE)
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::charge::LimitId;
    use tollkeeper_engine::key::Key;
    use tollkeeper_engine::kinds::{Boundaries, Period};
    use tollkeeper_engine::quota::Quota;
    use tollkeeper_engine::time::{Now, Timestamp, UtcTime};
    use tollkeeper_policy::{CreditChanges, OverrideRecord, Principal, SetCounter, SetCounters};

    use super::*;

    fn rules(change: OperatorChange) -> u8 {
        apply_version_for_change(&Change::encode_operator(&change))
    }

    #[test]
    fn each_version_follows_the_one_before() {
        for [old, new] in VERSIONS.array_windows() {
            assert!(
                new.apply_version == old.apply_version + 1 && new.protocol > old.protocol,
                "{}",
                new.apply_version
            );
            assert!(new.language >= old.language, "{}", new.apply_version);
        }
    }

    #[test]
    fn no_entry_of_this_version_has_the_rules_for_a_later_language() {
        for language in LANGUAGE_MAX + 1..=u8::MAX {
            assert!(apply_version_for_change(&[4, 1, language]) > APPLY_VERSION_MAX, "{language}");
        }
    }

    #[test]
    fn only_new_rights_without_admin_need_new_rules() {
        let rules = |permissions| {
            let (name, permissions) = ("a".into(), Permissions::parse(permissions).unwrap());
            let principal =
                Principal { name, token: Some([0xFF; 32]), permissions, apis: [].into() };
            rules(OperatorChange::PutPrincipal(principal))
        };
        let permissions =
            ["all", "admin,scripts", "check,inline", "scripts", "check,inline,scripts"];
        assert_eq!(permissions.map(rules), [1, 1, 1, 6, 6]);
        assert_eq!(["admin,credits", "credits"].map(rules), [1, 8]);
    }

    #[test]
    fn quarters_and_years_need_new_rules() {
        let (key, set_at) = (Key::from_words([1, 2]), UtcTime::from_nanos(1));
        let names = ["day", "week", "month", "quarter", "year"];
        for ((period, name), needed) in Period::ALL.into_iter().zip(names).zip([1, 1, 1, 6, 6]) {
            let at = Boundaries { opens_at: 0, ends_at: 1, next_ends_at: 2 };
            let quota = Quota::calendar(5, period, at).unwrap();
            let (code, words) = quota.to_words();
            assert_eq!(Quota::from_words(code, words), Some(quota));
            let batch = CommandBatch {
                commands: vec![Command::Check { charges: 1, id: None }],
                charges: vec![Charge::new(key, quota, 1, LimitId(1))],
                ..CommandBatch::default()
            };
            assert_eq!(apply_version_for_tag(version_tag(&batch)), needed, "{name}");
            let (api, limit, window) = ("a".into(), "l".into(), name.into());
            let counters = vec![SetCounter { key, quota, api, limit, window }];
            let now = Now::new(Timestamp::from_nanos(1), set_at);
            let set = SetCounters { now, used: 1, id: None, counters };
            assert_eq!(rules(OperatorChange::SetCounters(set)), needed, "{name}");
            let [api, limit, author, reason] = ["a", "l", "me", "a year"].map(String::from);
            let (key, quota, mode, until) = (None, Some(format!("5/{name}")), None, None);
            let record = OverrideRecord {
                api,
                limit,
                key,
                quota,
                mode,
                until,
                set_at,
                author,
                reason,
                layer: 0,
            };
            assert_eq!(rules(OperatorChange::SetOverride(record)), needed, "{name}");
        }
    }

    /// Logs and running nodes have these numbers.
    #[test]
    fn released_numbers_stay() {
        assert_eq!(
            [2, 3, 4, 5, 6, 7, 8, 9].map(apply_version_for_protocol),
            [1, 2, 3, 4, 5, 6, 7, 8]
        );
        for firsts in [[1, 129, 65, 33, 17, 9, 5], [3, 131, 67, 35, 19, 11, 7]] {
            assert_eq!(
                firsts.map(|first| apply_version_for_change(&[first])),
                [1, 2, 4, 5, 6, 7, 8]
            );
        }
        let changes = [
            OperatorChange::RemovePrincipal("a".into()),
            OperatorChange::Batch(Vec::new()),
            OperatorChange::SetOverride(OverrideRecord { layer: 1, ..OverrideRecord::default() }),
            OperatorChange::Credits(CreditChanges { at: 0, changes: Vec::new() }),
        ];
        assert_eq!(changes.map(rules), [1, 6, 7, 8]);
        assert_eq!([0, 1, 2, 3].map(apply_version_for_tag), [1, 4, 5, 6]);
        let tag = |command| {
            version_tag(&CommandBatch { commands: vec![command], ..CommandBatch::default() })
        };
        assert_eq!(tag(Command::Check { charges: 0, id: None }), 0);
        assert_eq!(tag(Command::Reservation { charges: 0, id: None }), 1);
    }
}

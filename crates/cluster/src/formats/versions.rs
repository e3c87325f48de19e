//! What each version of a node supports: apply semantics, peer protocol and policy language.
//!
//! During a rolling upgrade, nodes of different releases share one log and must apply it
//! identically. Each entry therefore carries an *apply version*, which selects the semantics that
//! all nodes use for it. This build proposes no entry below [`APPLY_VERSION_MIN`]. The earlier rows
//! of `VERSIONS` describe the entries of stored logs, and the tags that every replica verifies.
//! `docs/internals/formats/cluster.md` has the details.
//!
//! A command batch states the apply version that it needs in its *version tag*. Tag 0 means apply
//! version 1, and any other tag counts from `VERSION_TAG_BASE`. For example, a batch that needs
//! apply version 6 has tag 3.
//!
//! Anything that older nodes could not apply needs a new row in `VERSIONS`, unless the last row has
//! not been released yet.

use tollkeeper_engine::batch::{Command, CommandBatch};
use tollkeeper_engine::charge::{Amend, Charge, ChargeOn};
use tollkeeper_engine::reservation::Step;
use tollkeeper_engine::session::RequestId;
use tollkeeper_engine::shares::ShareHolderStep;
use tollkeeper_policy::maxima::LANGUAGE_MAX;
use tollkeeper_policy::{OperatorChange, Permissions};

use crate::formats::change::Change;

/// The number of the entry layout, which is the same in all versions.
pub const FORMAT: u8 = 1;

/// One version of a node. Each `required_by_*` function returns whether its argument needs this
/// version.
struct Version {
    apply_version: u8,
    /// The peer protocol version, from which peers infer the other fields. It also covers how keys
    /// are derived from the seed, because nodes that derived different keys would use different
    /// counters.
    protocol: u16,
    /// The newest supported policy language.
    language: u8,
    required_by_change: fn(&OperatorChange) -> bool,
    required_by_command: fn(&Command) -> bool,
    required_by_charge: fn(&Charge) -> bool,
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

/// All versions, oldest first.
const VERSIONS: &[Version] = &[
    FIRST,
    Version { apply_version: 2, protocol: 3, language: 2, ..FIRST },
    Version { apply_version: 3, protocol: 4, language: 2, ..FIRST },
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
        apply_version: 7,
        protocol: 8,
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
    // This row need not detect the new kinds of totals events, or late charges on a fallback chain.
    // Nodes send those only once this version is active.
    Version {
        apply_version: IDEMPOTENCY_KEYS_APPLY_VERSION,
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
        apply_version: 9,
        protocol: 10,
        language: 8,
        required_by_change: OperatorChange::has_format_7_credit_changes,
        ..FIRST
    },
    Version { apply_version: 10, protocol: 11, language: 8, ..FIRST },
    Version {
        apply_version: 11,
        protocol: 12,
        language: 9,
        required_by_change: OperatorChange::sets_allow_override,
        ..FIRST
    },
];

const _: () = assert!(
    VERSIONS[VERSIONS.len() - 1].language == LANGUAGE_MAX,
    "a new policy language needs a new version"
);

/// The apply version that every release supports.
pub(crate) const FIRST_APPLY_VERSION: u8 = FIRST.apply_version;
/// The oldest apply version under which this build serves, which is that of the last release. A
/// quorum activates this version, whereas later versions wait for every member.
pub const APPLY_VERSION_MIN: u8 = 11;
/// The newest apply version that this build supports.
pub const APPLY_VERSION_MAX: u8 = VERSIONS[VERSIONS.len() - 1].apply_version;
/// The oldest peer protocol version that this build accepts.
pub const PROTOCOL_MIN: u16 = VERSIONS[(APPLY_VERSION_MIN - FIRST_APPLY_VERSION) as usize].protocol;
/// The newest peer protocol version that this build supports.
pub const PROTOCOL_MAX: u16 = VERSIONS[VERSIONS.len() - 1].protocol;

/// A batch whose tag shows an earlier version has no caller-chosen idempotency keys.
pub(crate) const IDEMPOTENCY_KEYS_APPLY_VERSION: u8 = 8;

/// The tag of a batch that every version can apply.
const FIRST_VERSION_TAG: u8 = 0;

/// The last apply version before batches gained new features. Version tags count from here.
const VERSION_TAG_BASE: u8 = 3;

/// Returns the newest apply version that matches, or else the first.
fn newest_matching(matches: impl Fn(&Version) -> bool) -> u8 {
    VERSIONS
        .iter()
        .rfind(|version| matches(version))
        .map_or(FIRST.apply_version, |version| version.apply_version)
}

/// Returns the highest apply version that a node with this protocol version supports.
pub(crate) fn apply_version_for_protocol(protocol: u16) -> u8 {
    newest_matching(|version| version.protocol <= protocol)
}

/// Returns the apply version that an encoded [`Change`] needs.
pub fn apply_version_for_change(bytes: &[u8]) -> u8 {
    match Change::decode(bytes) {
        Ok(Change::Policy(policy)) => apply_version_for_language(policy.language),
        Ok(Change::Operator(required_by_change)) => {
            newest_matching(|version| (version.required_by_change)(&required_by_change))
        }
        // Every version refuses a malformed change.
        Err(_) => FIRST_APPLY_VERSION,
    }
}

/// Returns the apply version that a policy in `language` needs. The result exceeds
/// [`APPLY_VERSION_MAX`] if this build does not support the language.
fn apply_version_for_language(language: u8) -> u8 {
    let oldest = VERSIONS.iter().find(|version| version.language >= language);
    oldest.map_or(APPLY_VERSION_MAX + 1, |version| version.apply_version)
}

/// Returns the tag for the batch's header, which encodes the apply version that the batch needs.
pub(crate) fn version_tag(batch: &CommandBatch) -> u8 {
    version_tag_by_templates(batch, &batch.charges)
}

/// Like [`version_tag`], but faster. `templates` must have the template of each of the batch's charges.
pub(super) fn version_tag_by_templates<'c>(
    batch: &CommandBatch,
    templates: impl IntoIterator<Item = &'c Charge>,
) -> u8 {
    // Fast path: most batches have only plain checks, which every version supports.
    let is_plain_check = |command: &Command| {
        matches!(command, Command::Check { id: None | Some(RequestId::Numbered { .. }), .. })
    };
    let is_plain_charge =
        |charge: &Charge| charge.on == ChargeOn::Allow && !charge.quota.has_long_period();
    if batch.commands.iter().all(is_plain_check) && templates.into_iter().all(is_plain_charge) {
        return FIRST_VERSION_TAG;
    }

    let rules = newest_matching(|version| {
        batch.commands.iter().any(version.required_by_command)
            || batch.steps.iter().any(version.required_by_step)
            || batch.charges.iter().any(version.required_by_charge)
    });
    rules.saturating_sub(VERSION_TAG_BASE)
}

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

    fn apply_version(change: OperatorChange) -> u8 {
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
            apply_version(OperatorChange::PutPrincipal(principal))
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
            assert_eq!(apply_version(OperatorChange::SetCounters(set)), needed, "{name}");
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
            assert_eq!(apply_version(OperatorChange::SetOverride(record)), needed, "{name}");
        }
    }

    /// Logs and running nodes have these numbers.
    #[test]
    fn released_numbers_stay() {
        assert_eq!((PROTOCOL_MIN, apply_version_for_protocol(PROTOCOL_MIN)), (12, 11));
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
        assert_eq!(changes.map(apply_version), [1, 6, 7, 8]);
        let allow = OverrideRecord { quota: Some("allow".into()), ..OverrideRecord::default() };
        assert_eq!(apply_version(OperatorChange::SetOverride(allow)), 11);
        assert_eq!([0, 1, 2, 3].map(apply_version_for_tag), [1, 4, 5, 6]);
        let tag = |command| {
            version_tag(&CommandBatch { commands: vec![command], ..CommandBatch::default() })
        };
        assert_eq!(tag(Command::Check { charges: 0, id: None }), 0);
        assert_eq!(tag(Command::Reservation { charges: 0, id: None }), 1);
    }
}

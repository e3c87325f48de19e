//! Data format versions, and the lowest version that each kind of data requires. No I/O.
//!
//! An older release must refuse data that it cannot load completely, but a downgrade should remain
//! possible for as long as no new feature is used. A directory therefore keeps the lowest format
//! that can represent its data. For example, it stays in format 3 until the first batch of changes
//! is stored, and the instance file is raised to 4 just before that. It follows that whatever a
//! cluster allows while it has a member of an older release must not require a format that is too
//! new for that release.
//!
//! A snapshot declares its format in a [trailer](Format::trailer) after its operator records
//! (overrides, identities and principals). A version in the header would make the `backup` command
//! of older releases reject the snapshot, whereas the records are read only on restore.

use tollkeeper_engine::quota::{Kind, WINDOW_MAX};
use tollkeeper_engine::table::{Counter, CounterState};
use tollkeeper_policy::maxima::{FORMAT_3_IDENTITIES_MAX, LANGUAGE_MAX};
use tollkeeper_policy::{
    OperatorChange, OperatorRecords, Permissions, Principal, account_attribute, is_transition,
};

/// A version of the data format, which determines the releases that can read the data. Each format
/// is a superset of the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// The oldest format that this release writes.
    #[default]
    Three,
    /// Adds data that a format 3 release would reject or load only in part, such as batches,
    /// account records and quota share holders.
    Four,
    /// Adds wall time steps, usage totals, the payers in fallback chains, stacked overrides and
    /// account attributes.
    Five,
    /// Adds gaps, carried units, caller-chosen idempotency keys, prepaid credits and changes of the
    /// billing day.
    Six,
    /// Adds holds, unit origins, grant ages, the retroactive charges of sessions, and policy
    /// language 8.
    Seven,
    /// Records that a cluster has activated apply version 10. A standalone node needs this format
    /// only for data that release 0.5.0 cannot read.
    Eight,
    /// Records that a cluster has activated apply version 11. A standalone node needs this format
    /// only for policy language 9.
    Nine,
}

const _: () = assert!(
    Format::for_language(LANGUAGE_MAX).number() <= Format::LATEST.number(),
    "a new policy language needs a new data format"
);
const _: () = assert!(LANGUAGE_MAX <= 9, "`Format::for_language` lacks a language");

impl Format {
    pub const LATEST: Self = Self::Nine;

    /// Returns the version number that is stored in the instance file.
    pub const fn number(self) -> u32 {
        match self {
            Self::Three => 3,
            Self::Four => 4,
            Self::Five => 5,
            Self::Six => 6,
            Self::Seven => 7,
            Self::Eight => 8,
            Self::Nine => 9,
        }
    }

    /// Returns the *format trailer*: the framed change that follows the operator records in a
    /// snapshot of this format.
    ///
    /// Format 3 has no trailer. The others are a `u32` length of 6, a `u16` kind and a `u32`
    /// payload. For format 4, that is an empty batch (kind 8), which a format 4 release skips and a
    /// format 3 release rejects. Later formats use kind 9, with the format number as the payload.
    pub const fn trailer(self) -> &'static [u8] {
        match self {
            Self::Three => &[],
            Self::Four => &[6, 0, 0, 0, 8, 0, 0, 0, 0, 0],
            Self::Five => &[6, 0, 0, 0, 9, 0, 5, 0, 0, 0],
            Self::Six => &[6, 0, 0, 0, 9, 0, 6, 0, 0, 0],
            Self::Seven => &[6, 0, 0, 0, 9, 0, 7, 0, 0, 0],
            Self::Eight => &[6, 0, 0, 0, 9, 0, 8, 0, 0, 0],
            Self::Nine => &[6, 0, 0, 0, 9, 0, 9, 0, 0, 0],
        }
    }

    /// Returns the format number in the trailer of `records`. `None` if the snapshot is in format
    /// 3, or from a release that wrote no trailers.
    pub fn parse_trailer(records: &[u8]) -> Option<u32> {
        match *records.last_chunk()? {
            [6, 0, 0, 0, 8, 0, 0, 0, 0, 0] => Some(4),
            [6, 0, 0, 0, 9, 0, a, b, c, d] => Some(u32::from_le_bytes([a, b, c, d])),
            _ => None,
        }
    }

    pub const fn four_if(needs_four: bool) -> Self {
        if needs_four { Self::Four } else { Self::Three }
    }

    /// Returns the format required to store a policy in this [language
    /// version](tollkeeper_policy::Policy::language).
    pub const fn for_language(language: u8) -> Self {
        match language {
            // Existing releases store these languages without raising the format.
            ..=7 => Self::Three,
            8 => Self::Seven,
            9.. => Self::Nine,
        }
    }

    pub(super) fn for_change(change: &OperatorChange) -> Self {
        if change.parts().iter().any(puts_transition) {
            return Self::Six;
        }
        if change.is_stacked_override() || change.parts().iter().any(puts_account_attribute) {
            return Self::Five;
        }

        match change {
            OperatorChange::Credits(_) if change.has_format_7_credit_changes() => Self::Seven,
            OperatorChange::Credits(_) => Self::Six,
            OperatorChange::PutPrincipal(principal) if has_credits(principal) => Self::Six,
            OperatorChange::PutPrincipal(principal) => Self::four_if(has_scripts(principal)),
            OperatorChange::Batch(_) => Self::Four,
            OperatorChange::PutIdentity(_) | OperatorChange::RemoveIdentity { .. } => {
                Self::four_if(change.is_account_change())
            }
            OperatorChange::SetOverride(_) | OperatorChange::SetCounters(_) => {
                Self::four_if(change.has_long_period())
            }
            OperatorChange::RemoveOverride { .. } | OperatorChange::RemovePrincipal(_) => {
                Self::Three
            }
        }
    }

    /// Returns the format required to store `records` in a snapshot.
    pub(super) fn for_records(records: &OperatorRecords) -> Self {
        let OperatorRecords { overrides, identities, principals } = records;
        if identities.has_transitions() || principals.iter().any(has_credits) {
            return Self::Six;
        }

        let indexes = identities.identity_indexes();
        if indexes.iter().any(|index| account_attribute(&index.attribute).is_some())
            || overrides.oldest_first().any(|stored| stored.record.layer > 0)
        {
            return Self::Five;
        }

        // A format 3 node would drop the identities beyond its maximum, and would never find the
        // tiers of accounts.
        Self::four_if(
            identities.account_record_count() > 0
                || identities.count() > FORMAT_3_IDENTITIES_MAX
                || principals.iter().any(has_scripts)
                || overrides.oldest_first().any(|stored| stored.record.has_long_period()),
        )
    }

    /// Returns the format required by a window of this length. Only calendar years are too long for
    /// format 3.
    pub(super) const fn for_window(nanos: u64) -> Self {
        Self::four_if(nanos > WINDOW_MAX.get())
    }

    /// Returns the format required by a counter. Only a wide counter stores its window's length
    /// inline.
    pub(super) fn for_counter(counter: &Counter<'_>) -> Self {
        match (counter.kind, &counter.state) {
            (Kind::Calendar, CounterState::Cell([_, _, longest, _])) => Self::for_window(*longest),
            _ => Self::Three,
        }
    }
}

fn puts_transition(change: &OperatorChange) -> bool {
    matches!(change, OperatorChange::PutIdentity(put) if is_transition(&put.attribute))
}

fn puts_account_attribute(change: &OperatorChange) -> bool {
    let OperatorChange::PutIdentity(put) = change else { return false };
    account_attribute(&put.attribute).is_some()
}

fn has_credits(principal: &Principal) -> bool {
    principal.permissions.without_implied().contains(Permissions::CREDITS)
}

fn has_scripts(principal: &Principal) -> bool {
    principal.permissions.without_implied().contains(Permissions::SCRIPTS)
}

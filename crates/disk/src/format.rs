//! The data formats that this program writes, and what needs the later ones. Pure.
//!
//! The release whose latest format is 3 cannot read later formats. A directory has format 3 for as
//! long as that release can read all of it, so that a node can go back. So nothing may count as
//! format 4 that a cluster allows beside a node of that release. The same holds for each later
//! format and the release before it.
//!
//! A snapshot says its format by a [mark](Format::trailer) after its records. A version in its header
//! would make the command `backup` of older releases refuse it, but they read the records only to
//! restore them.
//!
//! *Records* are the overrides, identities and principals that operators have set
//! (`change_codec.rs`). `layout.rs` explains the other contents of a snapshot. For example, a
//! directory has format 3 until its first batch of changes is stored. Its file `instance` is raised
//! to 4 just before that.

use tollkeeper_engine::quota::{Kind, WINDOW_MAX};
use tollkeeper_engine::table::{Counter, CounterState};
use tollkeeper_policy::maxima::{FORMAT_3_IDENTITIES_MAX, LANGUAGE_MAX};
use tollkeeper_policy::{
    OperatorChange, OperatorRecords, Permissions, Principal, account_attribute, is_transition,
};

/// The version of the data, which decides which releases can read it. Each format has all that the
/// one before it has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    /// What the release of format 3 reads whole.
    #[default]
    Three,
    /// What that release would call damaged, or read only in part.
    Four,
    /// What the release of format 4 would call damaged, or misread: skips of wall time, totals,
    /// payers, overrides on top and attributes of accounts.
    Five,
    /// What the release of format 5 would call damaged, or misread: gaps, carried units, request
    /// ids of callers, prepaid credits, and a change of a billing day.
    Six,
    /// What the release of format 6 would call damaged, or could not compile: holds, the origins of
    /// units, the ages of grants, the charged past uses of sessions, and a policy in language 8.
    Seven,
}

const _: () = assert!(
    Format::for_language(LANGUAGE_MAX).number() <= Format::LATEST.number(),
    "a new policy language needs a new data format"
);
const _: () = assert!(LANGUAGE_MAX <= 8, "`Format::of_language` lacks a language");

impl Format {
    /// The latest format that this program reads.
    pub const LATEST: Self = Self::Seven;

    /// Its version in the file `instance`.
    pub const fn number(self) -> u32 {
        match self {
            Self::Three => 3,
            Self::Four => 4,
            Self::Five => 5,
            Self::Six => 6,
            Self::Seven => 7,
        }
    }

    /// The last record of a snapshot of this format, with its length. Releases that do not know the
    /// format do not know its kind. For format 4 it is a batch of no changes, which that release
    /// skips. Later ones have the kind 9 and their number.
    ///
    /// The bytes are the length, 6 (`u32`), the kind (`u16`; 8 is a batch), and a `u32`.
    pub const fn trailer(self) -> &'static [u8] {
        match self {
            Self::Three => &[],
            Self::Four => &[6, 0, 0, 0, 8, 0, 0, 0, 0, 0],
            Self::Five => &[6, 0, 0, 0, 9, 0, 5, 0, 0, 0],
            Self::Six => &[6, 0, 0, 0, 9, 0, 6, 0, 0, 0],
            Self::Seven => &[6, 0, 0, 0, 9, 0, 7, 0, 0, 0],
        }
    }

    /// The number in the mark with which a snapshot's records end. `None`: it has format 3, or is
    /// from a release that made no marks.
    pub fn parse_trailer(records: &[u8]) -> Option<u32> {
        match *records.last_chunk()? {
            [6, 0, 0, 0, 8, 0, 0, 0, 0, 0] => Some(4),
            [6, 0, 0, 0, 9, 0, a, b, c, d] => Some(u32::from_le_bytes([a, b, c, d])),
            _ => None,
        }
    }

    /// Format 4 if the data uses something that format 3 lacks, else format 3.
    pub const fn four_if(needs_four: bool) -> Self {
        if needs_four { Self::Four } else { Self::Three }
    }

    /// The format that a stored policy in this [language](tollkeeper_policy::Policy::language)
    /// needs.
    pub const fn for_language(language: u8) -> Self {
        match language {
            // Releases store these in any format.
            ..=7 => Self::Three,
            8.. => Self::Seven,
        }
    }

    /// The format that a change needs.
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

    /// The format that these records need in a snapshot. A node of format 3 would drop the
    /// identities above its maximum, and would never find the tiers of accounts.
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

        Self::four_if(
            identities.account_record_count() > 0
                || identities.count() > FORMAT_3_IDENTITIES_MAX
                || principals.iter().any(has_scripts)
                || overrides.oldest_first().any(|stored| stored.record.has_long_period()),
        )
    }

    /// The format that a window of this many nanoseconds needs. Only calendar years are too long.
    pub(super) const fn for_window(nanos: u64) -> Self {
        Self::four_if(nanos > WINDOW_MAX.get())
    }

    /// The format that a counter needs. Only a wide counter, which is four numbers, has the length
    /// of its window itself.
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

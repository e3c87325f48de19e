//! Codes of errors, for programs. A code never changes its meaning.

use core::fmt;

/// The sort of an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ErrorCode {
    /// The text is not TOML 1.0.
    Syntax,
    /// `schema` is missing.
    Schema,
    /// A key that does not exist.
    UnknownKey,
    /// An unknown word or name.
    UnknownName,
    /// A value of the wrong type.
    Type,
    /// A number outside its range.
    Range,
    /// Too many, or too long.
    Maximum,
    /// Something required is missing.
    Missing,
    /// Something is listed twice.
    Duplicate,
    /// A key that does not fit the others.
    Misplaced,
    /// Not a valid name.
    Name,
    /// Not a valid route.
    Route,
    /// A route that no request reaches.
    Unreachable,
    /// Routes or classes that overlap where only one may match.
    Overlap,
    /// A limit without a kind.
    Kind,
    /// Not a valid quota, rate, amount or duration.
    Quota,
    /// A cost that never fits.
    Cost,
    /// `concurrent` without `lease`.
    MissingLease,
    /// A tier without a value.
    TierGap,
    /// Tables of values that cannot be combined.
    Tables,
    /// An anchor that does not fit the windows.
    Anchor,
    /// Something that cannot be part of a key.
    Key,
    /// A header with characters that cannot be sent.
    Header,
    /// A wrong placeholder.
    Template,
    /// A body that is not JSON.
    Json,
    /// A step of a test that cannot be understood.
    Test,
    /// A class that the API does not have.
    UnknownClass,
    /// A tier that the API does not have.
    UnknownTier,
    /// An unknown time zone.
    UnknownZone,
    /// A limit, window or rule that the API does not have.
    UnknownLimit,
    /// A meter that no limit reads.
    UnknownMeter,
    /// A test of an API that does not exist.
    UnknownApi,
    /// An attribute that nothing reads, or that identifies no account.
    UnknownAttribute,
    /// A permit that no earlier step got.
    UnknownPermit,
    /// A name that has another meaning in the language.
    ReservedName,
    /// Not a valid name of a header.
    HeaderName,
    /// A limit with two kinds.
    SecondKind,
    /// A limit whose `except` leaves out everything in its `on`.
    UnreachableLimit,
    /// An empty list or table.
    Empty,
    /// Tables of values that are nested too deep.
    Nesting,
    /// A segment in `per` that the limit's routes do not have.
    Segment,
    /// A prefix in `per` that does not fit addresses.
    AddressKey,
    /// Not a valid time in a test.
    Moment,
    /// A step that is earlier than the one above it.
    StepOrder,
    /// An identity of a test that is not one attribute and its account.
    Identity,
    /// A placeholder without its `}`.
    UnclosedPlaceholder,
    /// A text placeholder without quotes in a JSON body.
    UnquotedText,
    /// `unlimited` where nothing says in which windows.
    Unlimited,
    /// A value in a condition or table that no request has.
    NoMatch,
}

impl ErrorCode {
    /// All codes.
    pub const ALL: [Self; 49] = [
        Self::Syntax,
        Self::Schema,
        Self::UnknownKey,
        Self::UnknownName,
        Self::Type,
        Self::Range,
        Self::Maximum,
        Self::Missing,
        Self::Duplicate,
        Self::Misplaced,
        Self::Name,
        Self::Route,
        Self::Unreachable,
        Self::Overlap,
        Self::Kind,
        Self::Quota,
        Self::Cost,
        Self::MissingLease,
        Self::TierGap,
        Self::Tables,
        Self::Anchor,
        Self::Key,
        Self::Header,
        Self::Template,
        Self::Json,
        Self::Test,
        Self::UnknownClass,
        Self::UnknownTier,
        Self::UnknownZone,
        Self::UnknownLimit,
        Self::UnknownMeter,
        Self::UnknownApi,
        Self::UnknownAttribute,
        Self::UnknownPermit,
        Self::ReservedName,
        Self::HeaderName,
        Self::SecondKind,
        Self::UnreachableLimit,
        Self::Empty,
        Self::Nesting,
        Self::Segment,
        Self::AddressKey,
        Self::Moment,
        Self::StepOrder,
        Self::Identity,
        Self::UnclosedPlaceholder,
        Self::UnquotedText,
        Self::Unlimited,
        Self::NoMatch,
    ];

    /// The word for the code.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Syntax => "syntax",
            Self::Schema => "schema",
            Self::UnknownKey => "unknown-key",
            Self::UnknownName => "unknown-name",
            Self::Type => "type",
            Self::Range => "range",
            Self::Maximum => "maximum",
            Self::Missing => "missing",
            Self::Duplicate => "duplicate",
            Self::Misplaced => "misplaced",
            Self::Name => "name",
            Self::Route => "route",
            Self::Unreachable => "unreachable",
            Self::Overlap => "overlap",
            Self::Kind => "kind",
            Self::Quota => "quota",
            Self::Cost => "cost",
            Self::MissingLease => "missing-lease",
            Self::TierGap => "tier-gap",
            Self::Tables => "tables",
            Self::Anchor => "anchor",
            Self::Key => "key",
            Self::Header => "header",
            Self::Template => "template",
            Self::Json => "json",
            Self::Test => "test",
            Self::UnknownClass => "unknown-class",
            Self::UnknownTier => "unknown-tier",
            Self::UnknownZone => "unknown-zone",
            Self::UnknownLimit => "unknown-limit",
            Self::UnknownMeter => "unknown-meter",
            Self::UnknownApi => "unknown-api",
            Self::UnknownAttribute => "unknown-attribute",
            Self::UnknownPermit => "unknown-permit",
            Self::ReservedName => "reserved-name",
            Self::HeaderName => "header-name",
            Self::SecondKind => "second-kind",
            Self::UnreachableLimit => "unreachable-limit",
            Self::Empty => "empty",
            Self::Nesting => "nesting",
            Self::Segment => "segment",
            Self::AddressKey => "address-key",
            Self::Moment => "moment",
            Self::StepOrder => "step-order",
            Self::Identity => "identity",
            Self::UnclosedPlaceholder => "unclosed-placeholder",
            Self::UnquotedText => "unquoted-text",
            Self::Unlimited => "unlimited",
            Self::NoMatch => "no-match",
        }
    }
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_lists_every_code() {
        let reference = include_str!("../../../../docs/reference/policy-errors.md");
        for code in ErrorCode::ALL {
            assert!(reference.contains(&format!("| `{code}` |")), "{code}");
        }
    }
}

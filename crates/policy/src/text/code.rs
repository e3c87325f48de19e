//! Machine-readable codes for policy errors and warnings. The meaning of a code never changes.

use core::fmt;

/// The category of a policy error or warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ErrorCode {
    /// The file is not valid TOML 1.0.
    Syntax,
    /// The `schema` key is missing.
    Schema,
    UnknownKey,
    /// An unknown keyword or name.
    UnknownName,
    /// A value has the wrong type.
    Type,
    /// A number is out of range.
    Range,
    /// A count or length exceeds its maximum.
    Maximum,
    /// A required key or value is missing.
    Missing,
    Duplicate,
    /// A key conflicts with other settings.
    Misplaced,
    /// An invalid name.
    Name,
    /// An invalid route.
    Route,
    /// No request can reach a route.
    Unreachable,
    /// Routes or classes overlap where at most one may match.
    Overlap,
    /// A limit has no kind.
    Kind,
    /// An invalid quota, rate, amount or duration.
    Quota,
    /// A cost can never fit in the quota.
    Cost,
    /// A `concurrent` limit has no `lease`.
    MissingLease,
    /// A table has no value for some tier.
    TierGap,
    /// Value tables cannot be combined.
    Tables,
    /// An anchor does not suit the limit's windows.
    Anchor,
    /// An entry cannot be part of a counter's key.
    Key,
    /// A header contains characters that cannot be sent.
    Header,
    /// An invalid placeholder.
    Template,
    /// A body is not valid JSON.
    Json,
    /// An invalid test step.
    Test,
    UnknownClass,
    UnknownTier,
    /// An unknown time zone.
    UnknownZone,
    /// The API has no such limit, window or rule.
    UnknownLimit,
    /// No limit uses the meter.
    UnknownMeter,
    /// A test names an API that does not exist.
    UnknownApi,
    /// An attribute is never read, or does not identify an account.
    UnknownAttribute,
    /// No earlier test step acquired the permit.
    UnknownPermit,
    ReservedName,
    /// An invalid header name.
    HeaderName,
    /// A limit has more than one kind.
    SecondKind,
    /// A limit's `except` excludes everything in its `on`.
    UnreachableLimit,
    /// A list or table is empty.
    Empty,
    /// Tables are nested too deeply.
    Nesting,
    /// `per` names a path parameter that the limit's routes lack.
    Segment,
    /// `per` has an invalid address prefix.
    AddressKey,
    /// An invalid time in a test.
    Moment,
    /// A test step is earlier than the step before it.
    StepOrder,
    /// A test identity is not one attribute and its account.
    Identity,
    UnclosedPlaceholder,
    /// A string placeholder in a JSON body is not quoted.
    UnquotedText,
    /// A limit is `unlimited` but names no window.
    Unlimited,
    /// No request can match a value in a condition or table.
    NoMatch,
}

impl ErrorCode {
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

    /// Returns the code as it is shown in diagnostics.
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

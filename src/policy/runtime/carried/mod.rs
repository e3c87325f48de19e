//! Reads values from what a request carries: its query, its cookies, its host and its token.
//!
//! A client writes these, and the server behind the gateway reads them, too. If usual servers could
//! read another value than we do, the value is [`Unclear`]. Nothing here knows a policy.

pub(crate) mod case;
pub(crate) mod host;
pub(crate) mod pairs;
pub(crate) mod token;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

/// Why an attribute has no value that can be relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unclear {
    /// It has several, or servers read it in different ways.
    Ambiguous,
    /// It is not what it should be: not a host, or not a token.
    Unreadable,
}

impl Unclear {
    /// What stands in a request in place of the value. A client that sends this text is refused.
    pub(crate) fn marker(self) -> &'static [u8] {
        match self {
            Self::Ambiguous => b"(ambiguous value)",
            Self::Unreadable => b"(unreadable value)",
        }
    }

    pub(crate) fn of_marker(value: &[u8]) -> Option<Self> {
        [Self::Ambiguous, Self::Unreadable].into_iter().find(|of| of.marker() == value)
    }
}

/// How sure it is that the server behind the gateway sees a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// It has exactly the name that was asked for.
    ByAll,
    /// Some servers take its name for that one.
    BySome,
}

/// Takes each value that a parser finds.
pub(crate) type Found<'a> = &'a mut dyn FnMut(&[u8], Seen) -> Result<(), Unclear>;

//! Errors in the arguments of the commands that send a request, such as `check` and `adjust`.

use std::io;

use tollkeeper_protocol::limits::COST_MAX;

use crate::policy::{ValueTextError, did_you_mean};

/// An invalid argument. clap prefixes the argument's name, so some messages have no subject.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArgumentError {
    #[error("must not be empty")]
    Empty,
    #[error("`{0}` is not a path: a path begins with `/`")]
    Path(String),
    #[error("must have the form name=value, such as user=ada")]
    NotAPair,
    #[error("a class, or a method and path such as \"GET /\", must come before the attributes")]
    MissingRoute,
    #[error("a cost is not an attribute: write `--cost {0}`")]
    CostAsAttribute(String),
    #[error("cannot read the value {0}: {1}")]
    UnreadableValue(String, io::Error),
    #[error("must be 1 to 255 bytes long")]
    RequestId,
    #[error("must be a whole number from -{COST_MAX} to {COST_MAX}")]
    Units,
    #[error("must be a time such as 2026-11-30T14:00:00Z")]
    Time,
    #[error("must be between 1 ms and 12 hours")]
    Lease,
    #[error(transparent)]
    Amount(#[from] ValueTextError),
    #[error("attribute `{0}` is given twice")]
    DuplicateAttribute(String),
    #[error("the cost of meter `{0}` is given twice")]
    DuplicateCost(String),
    #[error("no limit reads the {thing} `{name}`{} ({})", suggestion_suffix(.name, .known), list_choices(.thing, .known))]
    UnusedName { thing: &'static str, name: String, known: Vec<String> },
    #[error("there is no limit `{name}`{} (the limits are {})", suggestion_suffix(.name, .known), .known.join(", "))]
    UnknownLimit { name: String, known: Vec<String> },
    #[error("limit `{name}` has several windows; name one, such as `{first}`")]
    AmbiguousWindow { name: String, first: String },
}

impl ArgumentError {
    /// Creates the error for an attribute or meter that is not in `known`.
    pub(super) fn unused_name(thing: &'static str, name: &str, known: &[&str]) -> Self {
        let known = known.iter().map(|name| (*name).to_owned()).collect();
        Self::UnusedName { thing, name: name.to_owned(), known }
    }
}

fn suggestion_suffix(name: &str, known: &[String]) -> String {
    let guess = did_you_mean(name, known.iter().map(String::as_str));
    guess.map_or(String::new(), |guess| format!("; {guess}"))
}

fn list_choices(thing: &str, known: &[String]) -> String {
    match known {
        [] => format!("there are no {thing}s"),
        _ => format!("the {thing}s are {}", known.join(", ")),
    }
}

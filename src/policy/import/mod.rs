//! Imports the rules of other rate limiters. The result is the text of a policy, and notes on
//! everything that a policy cannot say.

mod names;

mod yaml;

mod envoy;

use core::fmt;

pub use envoy::{Overrun, envoy};
pub use names::{api_name, attribute_name, is_old_attribute_name};

/// An imported policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// Its text.
    pub policy: String,
    /// What could not be imported, or has another meaning here.
    pub notes: Vec<Note>,
}

/// A note about one line of the imported file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// Line, from 1.
    pub line: usize,
    /// The note, for people.
    pub text: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.line, self.text)
    }
}

impl core::error::Error for Note {}

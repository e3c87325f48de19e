//! Reads gateways' access logs, so that their requests can be replayed against a policy.
//! `docs/reference/replay.md` lists the supported formats.
//!
//! A [`Reader`] detects each log's format, extracts the values listed in [`Options`], and returns
//! the requests of all logs as [`SortedEntries`], ordered by start time. The reader never guesses
//! silently: [`ReadStats`] counts every unreadable line and every doubtful value.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `reader` | runs each file through the steps below |
//! | `input` | turns bytes into the lines that the gateway wrote |
//! | `formats` | lists the known formats and their patterns |
//! | `parse` | detects a line's format, and splits the line into named fields |
//! | `fields` | maps fields to the values of a request |
//! | `time` | parses timestamps and durations |
//! | `entries` | stores and sorts the requests |
//! | `stats` | collects statistics and hints for the user |

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds compile the unit tests' helpers, but use only some of them.
#![cfg_attr(all(fuzzing, not(test)), allow(dead_code, unused_imports, unused_macros))]

mod error;
mod options;
mod reader;

mod entries;
mod fields;
mod formats;
mod input;
mod parse;
mod stats;
mod time;

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use entries::{Entries, Entry, SortedEntries};
pub use error::{LineError, ReadError};
pub use fields::ProxyStats;
pub use formats::Gateway;
pub use formats::pattern::{Pattern, PatternError};
pub use options::{BASE_VALUES, BUILT_IN_FIELDS, Options, WantedValue};
pub use reader::Reader;
pub use stats::hint::Hint;
pub use stats::{Anomaly, DetectedFormat, FileStats, ReadStats, UnreadableExample};
pub use time::zones::{UnknownZone, Zone};

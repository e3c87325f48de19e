//! Reads the access logs of gateways, and gives their requests in the order in which they began.
//! `docs/guides/replay.md` lists the formats.
//!
//! It makes no silent guess. A line is a request whose values are proven, or the [`ReadStats`] counts
//! what is wrong or doubtful about it.
//!
//! | module | what it does |
//! | --- | --- |
//! | `reader` | leads each file through the steps below |
//! | `input` | from bytes to the lines that the server wrote |
//! | `formats` | the known formats, and the patterns that describe them |
//! | `parse` | which format a line has, and from the line to fields with names |
//! | `fields` | what the fields mean |
//! | `time` | when a request ran |
//! | `entries` | keeps the requests, and sorts them |
//! | `survey` | what to tell the user |

#![cfg_attr(not(test), warn(clippy::disallowed_names, clippy::too_many_lines))]
// Fuzz builds include the helpers of unit tests, but use only some of them.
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

//! Finds limits and rules that never apply to real traffic.
//!
//! A valid policy can still be ineffective, for example if a limit is keyed by `user` and the
//! gateway sends `user_id`. [`PolicyCoverage`] observes requests in a server or a replay, records
//! how close each limit and rule came to applying, and reports the likely cause and remedy. No
//! decision depends on it.
//!
//! | module | question |
//! | --- | --- |
//! | `dummy_value` | Is this a real value? |
//! | `streak` | Has a problem lasted long enough to report? |
//! | `match_level` | How close does one request come to a limit or rule? |
//! | `stats`, `collector` | What have all requests shown so far? |
//! | `findings` | What should the operator be told? |

mod dummy_value;
mod streak;

mod match_level;
mod stats;

mod collector;
mod findings;

#[cfg(test)]
mod tests;

pub use collector::{CoverageTarget, PolicyCoverage, Sample};
pub use findings::{Finding, FindingKind, NeverApplied};
pub use match_level::SampleKind;
pub use stats::AddressRole;

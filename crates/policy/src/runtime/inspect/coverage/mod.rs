//! Finds out from requests which limits and rules never apply, and why. A server and a replay both
//! collect this [`PolicyCoverage`]. No decision depends on it.
//!
//! | file | question |
//! | --- | --- |
//! | `stand_in` | Is this a real value? |
//! | `streak` | Has something been wrong for long enough? |
//! | `fit` | How near does one request come to a limit or a rule? |
//! | `seen`, `evidence` | What have all requests shown so far? |
//! | `findings` | What does that mean, in words? |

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

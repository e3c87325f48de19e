//! Finds out from requests which limits and rules never apply, and why. A server and a replay both
//! collect this [`Evidence`]. No decision depends on it.
//!
//! | file | question |
//! | --- | --- |
//! | `stand_in` | Is this a real value? |
//! | `streak` | Has something been wrong for long enough? |
//! | `fit` | How near does one request come to a limit or a rule? |
//! | `seen`, `evidence` | What have all requests shown so far? |
//! | `findings` | What does that mean, in words? |

mod stand_in;
mod streak;

mod fit;
mod seen;

mod evidence;
mod findings;

#[cfg(test)]
mod tests;

pub use evidence::{Evidence, Guard, Sample};
pub use findings::{Finding, FindingKind, NeverApplied};
pub use fit::Occasion;
pub use seen::AddressRole;

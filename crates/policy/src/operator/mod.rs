//! What operators manage outside the policy: overrides, identities, principals, prepaid balances,
//! and the scripts that Redis clients may run.

pub(crate) mod allowed_scripts;
pub(crate) mod balances;
pub(crate) mod change;
pub(crate) mod override_index;
pub(crate) mod override_records;
mod override_warnings;
pub(crate) mod principals;

//! Upgrades identities from data format 2, which stored them unhashed.

use tollkeeper_engine::key::Seed;

use crate::operator::change::OperatorChange;
use crate::runtime::identities::{Identity, IdentityHasher, is_hash};

impl OperatorChange {
    /// Hashes the identity in a change of data format 2. Leaves any other change as it is.
    #[must_use]
    pub fn with_hashed_identity(mut self, seed: &Seed) -> Self {
        if let Self::PutIdentity(Identity { api, attribute, value, .. })
        | Self::RemoveIdentity { api, attribute, value } = &mut self
            && !is_hash(value)
        {
            *value = IdentityHasher::new(seed, api, attribute).hash(value).into();
        }
        self
    }
}

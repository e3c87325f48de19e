//! Reads the identities and overrides of customers, from a backup and from files.

use std::path::Path;

use crate::cli::bulk;
use crate::cli::policy::{PolicyError, load_with_files};
use crate::engine::key::Seed;
use crate::engine::time::UtcTime;
use crate::node;
use crate::policy::{Context, Identities, OverrideIndex, OverrideRecords, Policy};

use super::{Replay, ReplayError};

/// The identities and overrides of `--backup`. Without that flag there are none.
pub(super) struct BackupRecords {
    pub(super) seed: Seed,
    identities: Identities,
    overrides: OverrideRecords,
}

/// The identities and overrides under one policy.
#[derive(Clone)]
pub(super) struct Customers {
    pub(super) identities: Identities,
    pub(super) overrides: OverrideIndex,
    /// Keys of an export whose hashes were made with another seed.
    pub(super) foreign_keys: u64,
}

impl BackupRecords {
    pub(super) fn open(arguments: &Replay) -> Result<Self, ReplayError> {
        let (seed, identities, overrides) = match &arguments.backup {
            Some(path) => node::read_backup_records(path)?,
            // Clients choose the keys, so they must not know where those lie in the table.
            None => (
                Seed::new(node::random_bytes()?),
                Identities::default(),
                OverrideRecords::default(),
            ),
        };
        Ok(Self { seed, identities, overrides })
    }

    pub(super) fn load_policy(&self, path: &Path) -> Result<Policy, PolicyError> {
        let (policy, _) = load_with_files(path, &self.seed)?;
        Ok(policy)
    }

    /// Adds the files of `--identities` and `--overrides`, as this policy understands them.
    pub(super) fn for_policy(
        &self,
        arguments: &Replay,
        policy: &Policy,
        api: &str,
    ) -> Result<Customers, ReplayError> {
        let mut identities = self.identities.clone();
        let mut overrides = self.overrides.clone();
        let mut foreign_keys = 0;

        if let Some(path) = &arguments.identities {
            foreign_keys += bulk::read_identities(path, policy, api, &mut identities)?;
        }
        if let Some(path) = &arguments.overrides {
            foreign_keys += bulk::read_overrides(path, policy, &mut overrides)?;
        }

        Ok(Customers {
            identities,
            overrides: OverrideIndex::new(&overrides, policy),
            foreign_keys,
        })
    }
}

impl Customers {
    /// The context in which a policy resolves a request at this time.
    pub(super) fn context_at(&self, time: u64) -> Context<'_> {
        let has_overrides = self.overrides.records().count() > 0;
        let overrides = has_overrides.then_some(self.overrides.compiled());
        Context {
            identities: Some(&self.identities),
            overrides,
            ..Context::at(UtcTime::from_nanos(time))
        }
    }
}

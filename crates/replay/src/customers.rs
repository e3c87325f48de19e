//! Loads the identities and overrides for a replay, from a backup and from import files.

use std::path::Path;

use tollkeeper_bulk as bulk;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::time::UtcTime;
use tollkeeper_node as node;
use tollkeeper_policy::{Context, Identities, OverrideIndex, OverrideRecords, Policy, Source};

use crate::{Replay, ReplayError};

/// The records from `--backup`. Without a backup, there are no records and the seed is random.
pub(crate) struct BackupRecords {
    /// Records are stored by hashed key, so policies must be compiled with this seed.
    seed: Seed,
    identities: Identities,
    overrides: OverrideRecords,
}

/// The identities and overrides that apply under one policy.
#[derive(Clone)]
pub(crate) struct Customers {
    pub(crate) identities: Identities,
    pub(crate) overrides: OverrideIndex,
    /// How many imported keys were hashed with another cluster's seed, and so can never match.
    pub(crate) foreign_keys: u64,
}

impl BackupRecords {
    pub(crate) fn open(arguments: &Replay) -> Result<Self, ReplayError> {
        let (seed, identities, overrides) = match &arguments.backup {
            Some(path) => node::read_backup_records(path)?,
            // Clients chose the logged keys, so the seed must be unpredictable to prevent hash
            // flooding.
            None => (
                Seed::new(node::random_bytes()?),
                Identities::default(),
                OverrideRecords::default(),
            ),
        };
        Ok(Self { seed, identities, overrides })
    }

    pub(crate) fn load_policy(&self, path: &Path) -> Result<Policy, ReplayError> {
        let files = node::read_policy(path)
            .map_err(|error| ReplayError::UnreadablePolicy(path.display().to_string(), error))?;
        self.compile(&Vec::from_iter(files.iter().map(|(name, text)| Source { name, text })))
    }

    pub(crate) fn compile(&self, sources: &[Source<'_>]) -> Result<Policy, ReplayError> {
        Policy::compile(sources, &self.seed).map_err(ReplayError::InvalidPolicy)
    }

    /// Applies `--identities` and `--overrides` on top of the backup's records, and compiles the
    /// overrides for `policy`.
    pub(crate) fn for_policy(
        &self,
        arguments: &Replay,
        policy: &Policy,
        api: &str,
    ) -> Result<Customers, ReplayError> {
        let mut identities = self.identities.clone();
        let mut overrides = self.overrides.clone();
        let mut foreign_keys = 0;
        let (encoding, warn) = (arguments.encoding, arguments.feedback.warn);

        if let Some(path) = &arguments.identities {
            foreign_keys +=
                bulk::read_identities(path, encoding, policy, api, &mut identities, warn)?;
        }
        if let Some(path) = &arguments.overrides {
            foreign_keys += bulk::read_overrides(path, encoding, policy, &mut overrides, warn)?;
        }

        Ok(Customers {
            identities,
            overrides: OverrideIndex::new(&overrides, policy),
            foreign_keys,
        })
    }
}

impl Customers {
    pub(crate) fn context_at(&self, time: u64) -> Context<'_> {
        let has_overrides = self.overrides.records().count() > 0;
        let overrides = has_overrides.then_some(self.overrides.compiled());
        Context {
            identities: Some(&self.identities),
            overrides,
            ..Context::at(UtcTime::from_nanos(time))
        }
    }
}

//! Implements `tollkeeper policy apply` on a standalone node.
//!
//! A standalone node has two sources of policy: its *local files* (`--policy`), and the *applied
//! policy*, which an operator sent through the admin API. The applied policy stays in force until
//! the local files change. If the node has a data directory, the applied policy also survives a
//! restart.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use tollkeeper_disk::InstanceFile;
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::key::Seed;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{ChangeResult, IdAllocationError, LoadErrors, Policy};
use tollkeeper_service::{
    NoCapacity, NodeError, PolicyConflict, PolicyMetadata, PolicySubmission, ReplaceError, Service,
    check_balances, lock,
};

use super::StartError;
use super::config::Config;
use super::policy_history;
use super::policy_sources::PolicySources;
use super::snapshotter::{save_changed_series, series_retentions};

const FILE_NAME: &str = "applied-policy";

/// Stands in for the version of the local files if the node runs the built-in policy.
///
/// This is the built-in policy's version in releases 0.3.0 and 0.4.0, which store and expect this
/// number. It must never change, or an upgrade would look like an edit and discard the applied
/// policy.
const VERSION_WITHOUT_FILES: u64 = 0x84f0_0053_f338_ebb9;

/// The store for the applied policy, which also serializes policy changes.
pub(super) struct AppliedPolicy {
    /// `None` without a data directory.
    file: Option<PathBuf>,
    /// Records the format of the data directory.
    instance: Option<Arc<InstanceFile>>,
    /// Locked for the duration of a policy change.
    local_files: Mutex<LocalFiles>,
}

struct LocalFiles {
    /// The policy version of the local files when they were last loaded.
    version: u64,
    /// Whether an applied policy is in force instead.
    are_replaced: bool,
}

/// The contents of the file: `local_version` and the policy's version as little-endian `u64`s,
/// followed by the policy's sources.
struct SavedAppliedPolicy {
    /// The version of the local files that the policy replaced.
    local_version: u64,
    policy: PolicySources,
}

impl SavedAppliedPolicy {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.write_u64s(&[self.local_version, self.policy.version()]);
        self.policy.encode(&mut out);
        out
    }

    /// Returns `None` if the file is damaged. The policy's version serves as the checksum.
    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let [local_version, version] = bytes.read_u64s()?;
        let policy =
            PolicySources::decode(&mut bytes).filter(|policy| policy.version() == version)?;
        Some(Self { local_version, policy })
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("{0}")]
    Invalid(LoadErrors),
    #[error("{0}")]
    IdAllocation(#[from] IdAllocationError),
    #[error("{0}")]
    Refused(#[from] ReplaceError),
    #[error("{0}")]
    Conflict(#[from] PolicyConflict),
    #[error("cannot change {FILE_NAME} in the data directory: {0}")]
    Disk(#[from] io::Error),
    #[error("{0}")]
    NoCapacity(NoCapacity),
}

impl AppliedPolicy {
    /// Replaces `local_policy`, a policy and its origin, with the saved policy, unless the local
    /// files have changed since that policy was applied. Writes nothing.
    pub(super) fn open(
        config: &Config,
        instance: Option<Arc<InstanceFile>>,
        local_policy: &mut (Policy, String),
        seed: &Seed,
    ) -> Result<Self, StartError> {
        let file = config.settings.data.as_ref().map(|data| data.join(FILE_NAME));
        let version = if config.settings.policy.is_some() {
            local_policy.0.version()
        } else {
            VERSION_WITHOUT_FILES
        };
        let applied = Self {
            file,
            instance,
            local_files: Mutex::new(LocalFiles { version, are_replaced: false }),
        };
        let Some(path) = applied.file.as_ref().filter(|path| path.exists()) else {
            return Ok(applied);
        };

        let unusable = |reason: String| {
            let path = path.display();
            StartError::Refused(format!("{path}: {reason}; delete the file to start with --policy"))
        };
        let bytes = fs::read(path).map_err(|error| unusable(error.to_string()))?;
        let SavedAppliedPolicy { local_version, policy } = SavedAppliedPolicy::decode(&bytes)
            .ok_or_else(|| unusable("the file is corrupt".into()))?;
        if local_version != version {
            return Ok(applied);
        }

        let compiled = policy.compile(seed).map_err(|errors| unusable(errors.to_string()))?;
        *local_policy = (compiled, policy.origin);
        Ok(Self { local_files: Mutex::new(LocalFiles { version, are_replaced: true }), ..applied })
    }

    /// Deletes the saved policy if `open` found that the local files have changed.
    ///
    /// Must not be called if startup rejects those files, because existing balances may need the
    /// applied policy.
    pub(super) fn remove_superseded(&self) -> Result<(), StartError> {
        let is_in_force = lock(&self.local_files).are_replaced;
        if is_in_force || !self.file.as_ref().is_some_and(|path| path.exists()) {
            return Ok(());
        }
        logging::info!(
            "the policy files have changed and replace the policy set by `policy apply`"
        );
        self.save(None).map_err(|error| StartError::Refused(ApplyError::Disk(error).to_string()))
    }

    pub(super) fn local_version(&self) -> u64 {
        lock(&self.local_files).version
    }

    /// Installs the handler for `policy apply` in `service`.
    pub(super) fn register(self: &Arc<Self>, service: &Arc<Service>) {
        let applied = Arc::clone(self);
        let weak = Arc::downgrade(service);
        service.policies().set_apply_fn(Box::new(move |submission| {
            let applied = Arc::clone(&applied);
            let service = weak.upgrade();
            let work =
                tokio::task::spawn_blocking(move || Some(applied.apply(&*service?, submission)));
            Box::pin(async {
                let result = work.await.ok().flatten().ok_or(SubmitError::Stopping)?;
                Ok(result.map(ChangeResult::Policy).map_err(NodeError::new))
            })
        }));
    }

    /// Compiles, saves and activates a policy, and returns its version. Blocks on disk I/O.
    fn apply(&self, service: &Service, submission: PolicySubmission) -> Result<u64, ApplyError> {
        let PolicySubmission { origin, texts: files, metadata } = submission;
        if service.change_queue().is_disk_full() {
            return Err(ApplyError::NoCapacity(NoCapacity::DiskFull));
        }

        let mut local_files = lock(&self.local_files);
        let mut history = service.policies().history();
        history.check(&metadata)?;
        if history.record_verdict(&files, &metadata) {
            policy_history::publish(self.data(), service, &history);
            return Ok(service.loaded().policy.version());
        }
        let policy = service.memory().compile_policy(&files).map_err(ApplyError::Invalid)?;
        let version = policy.version();
        let origin = format!("{origin}, by `policy apply`");
        check_balances(service.state(), &policy).map_err(ReplaceError::from)?;
        let series = series_retentions(service.state());
        let prepared = service.policies().prepare(policy, service.policies().ids())?;

        if let Some(instance) = &self.instance {
            instance.raise_format()?;
        }
        self.save(Some(SavedAppliedPolicy {
            local_version: local_files.version,
            policy: PolicySources { origin: origin.clone(), texts: files },
        }))?;
        if let Err(error) = service.policies().replace(
            prepared,
            origin,
            clock::wall_now(),
            service.policies().ids(),
        ) {
            // A balance that the new policy does not permit got its first grant after
            // `check_balances`. The previous policy stays in force, so restore the file.
            let policy = PolicySources::from_loaded(&service.loaded());
            self.save(
                local_files
                    .are_replaced
                    .then_some(SavedAppliedPolicy { local_version: local_files.version, policy }),
            )?;
            return Err(error.into());
        }

        local_files.are_replaced = true;
        if metadata.delete_now {
            service.policies().end_grace_periods(service.now());
        }
        policy_history::record_active(self.data(), service, metadata);
        save_changed_series(service, &series);
        Ok(version)
    }

    /// Activates `policy`, which was read from the local files. If the files are unchanged, an
    /// applied policy stays in force.
    pub(super) fn reload(
        &self,
        service: &Service,
        policy: Policy,
        origin: String,
    ) -> Result<(), ApplyError> {
        let mut local_files = lock(&self.local_files);
        let version = policy.version();
        if local_files.version == version && local_files.are_replaced {
            logging::info!(
                "the policy files are unchanged; keeping the policy set by `policy apply`"
            );
            return Ok(());
        }

        let series = series_retentions(service.state());
        service.policies().reload(policy, origin, clock::wall_now())?;
        policy_history::record_active(self.data(), service, PolicyMetadata::default());
        let before =
            core::mem::replace(&mut *local_files, LocalFiles { version, are_replaced: false });
        if before.are_replaced {
            // A failure is harmless, because the next start sees that the local files have changed.
            let _ = self.save(None);
        }
        save_changed_series(service, &series);
        Ok(())
    }

    /// Returns the data directory, if the node has one.
    fn data(&self) -> Option<&Path> {
        self.file.as_deref()?.parent()
    }

    /// Durably replaces the file, or deletes it if `saved` is `None`.
    fn save(&self, saved: Option<SavedAppliedPolicy>) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        match saved {
            None => fs::remove_file(path)?,
            Some(saved) => crate::small_file::replace(path, &saved.encode())?,
        }
        crate::small_file::sync_parent(path)
    }
}

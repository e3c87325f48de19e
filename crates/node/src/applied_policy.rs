//! `tollkeeper policy apply` on a node that runs alone. The applied policy takes the place of the
//! node's own files until those change. With a data directory it also outlasts a restart.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tollkeeper_disk::InstanceFile;
use tollkeeper_engine::batch::SubmitError;
use tollkeeper_engine::key::Seed;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{ChangeResult, IdAllocationError, LoadErrors, Policy};
use tollkeeper_service::{NoCapacity, NodeReason, ReplaceError, Service, check_balances, lock};

use super::StartError;
use super::config::Config;
use super::policy_sources::PolicySources;
use super::snapshotter::{save_new_series, series_ids};

/// The name of its file in the data directory.
const FILE_NAME: &str = "applied-policy";

/// Stands for the version of the node's own files if it has none, and so runs the built-in policy.
///
/// It must never follow the built-in text: an upgrade would then look like an operator's edit, and
/// remove the applied policy. It is the version of that text in 0.3.0 and 0.4.0, which store and
/// expect this number.
const VERSION_WITHOUT_FILES: u64 = 0x84f0_0053_f338_ebb9;

/// Says which policy is in force: that of the files, or an applied one.
pub(super) struct AppliedPolicy {
    file: Option<PathBuf>,
    /// Has the format of the data directory.
    instance: Option<Arc<InstanceFile>>,
    /// Locked while the policy in force changes.
    local_files: Mutex<LocalFiles>,
}

/// The policy files with which the node was started.
struct LocalFiles {
    version: u64,
    /// Whether an applied policy is in force in their place.
    are_replaced: bool,
}

/// What the file has: the version of the node's own files at that time, the version of the applied
/// policy, which shows whether it is whole, and that policy.
struct SavedAppliedPolicy {
    local_version: u64,
    policy: PolicySources,
}

impl SavedAppliedPolicy {
    fn encode(&self) -> Vec<u8> {
        let mut out = [self.local_version, self.policy.version()].map(u64::to_le_bytes).concat();
        self.policy.encode(&mut out);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (local_version, bytes) = bytes.split_first_chunk()?;
        let (version, mut bytes) = bytes.split_first_chunk()?;
        let local_version = u64::from_le_bytes(*local_version);
        let version = u64::from_le_bytes(*version);
        let policy =
            PolicySources::decode(&mut bytes).filter(|policy| policy.version() == version)?;
        Some(Self { local_version, policy })
    }
}

/// Why a policy was not put in force.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("{0}")]
    Invalid(LoadErrors),
    #[error("{0}")]
    IdAllocation(#[from] IdAllocationError),
    #[error("{0}")]
    Refused(#[from] ReplaceError),
    #[error("cannot change {FILE_NAME} in the data directory: {0}")]
    Disk(#[from] io::Error),
    #[error("{0}")]
    NoCapacity(NoCapacity),
}

impl AppliedPolicy {
    /// Replaces `own`, the policy of the node's files and its origin, by the applied policy. It
    /// does so only if those files are still as they were when that policy was applied.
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
        let SavedAppliedPolicy { local_version, policy } =
            SavedAppliedPolicy::decode(&bytes).ok_or_else(|| unusable("it is damaged".into()))?;
        if local_version != version {
            return Ok(applied);
        }

        let compiled = policy.compile(seed).map_err(|errors| unusable(errors.to_string()))?;
        *local_policy = (compiled, policy.origin);
        Ok(Self { local_files: Mutex::new(LocalFiles { version, are_replaced: true }), ..applied })
    }

    /// Removes an applied policy that changed files have replaced. A start that refuses those files
    /// must not get here, because the balances may need the applied policy.
    pub(super) fn remove_superseded(&self) -> Result<(), StartError> {
        let is_in_force = lock(&self.local_files).are_replaced;
        if is_in_force || !self.file.as_ref().is_some_and(|path| path.exists()) {
            return Ok(());
        }
        logging::info!("the policy's files have changed, and replace the applied policy");
        self.save(None).map_err(|error| StartError::Refused(ApplyError::Disk(error).to_string()))
    }

    /// The version of the node's own files, as it has last loaded them.
    pub(super) fn local_version(&self) -> u64 {
        lock(&self.local_files).version
    }

    /// Lets operators apply policies to the service.
    pub(super) fn register(self: &Arc<Self>, service: &Arc<Service>) {
        let applied = Arc::clone(self);
        let weak = Arc::downgrade(service);
        service.policies().set_apply_fn(Box::new(move |origin, files| {
            let applied = Arc::clone(&applied);
            let service = weak.upgrade();
            let work =
                tokio::task::spawn_blocking(move || Some(applied.apply(&*service?, origin, files)));
            Box::pin(async {
                let result = work.await.ok().flatten().ok_or(SubmitError::Stopping)?;
                Ok(result.map(ChangeResult::Policy).map_err(NodeReason::new))
            })
        }));
    }

    /// Puts a policy in force, and returns its version. This blocks.
    fn apply(
        &self,
        service: &Service,
        origin: String,
        files: Vec<(String, String)>,
    ) -> Result<u64, ApplyError> {
        if service.change_queue().is_disk_full() {
            return Err(ApplyError::NoCapacity(NoCapacity::DiskFull));
        }

        let mut local_files = lock(&self.local_files);
        let policy = service.memory().compile_policy(&files).map_err(ApplyError::Invalid)?;
        let version = policy.version();
        let origin = format!("{origin}, by `policy apply`");
        check_balances(service.state(), &policy).map_err(ReplaceError::from)?;
        let language = policy.language();
        let series = series_ids(service.state());
        let prepared = service.policies().prepare(policy, service.policies().ids())?;

        if let Some(instance) = &self.instance {
            instance.raise_format_for_language(language)?;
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
            // A balance that the new policy does not allow has had its first grant since the check
            // above. The old policy stays in force, so the next start must find it again.
            let policy = PolicySources::from_loaded(&service.loaded());
            self.save(
                local_files
                    .are_replaced
                    .then_some(SavedAppliedPolicy { local_version: local_files.version, policy }),
            )?;
            return Err(error.into());
        }

        local_files.are_replaced = true;
        save_new_series(service, &series);
        Ok(version)
    }

    /// Puts the policy of the node's own files in force. But an applied policy stays if the files
    /// have not changed.
    pub(super) fn reload(
        &self,
        service: &Service,
        policy: Policy,
        origin: String,
    ) -> Result<(), ApplyError> {
        let mut local_files = lock(&self.local_files);
        let version = policy.version();
        if local_files.version == version && local_files.are_replaced {
            logging::info!("the policy's files have not changed, so the applied policy stays");
            return Ok(());
        }

        let series = series_ids(service.state());
        service.policies().reload(policy, origin, clock::wall_now())?;
        let before =
            core::mem::replace(&mut *local_files, LocalFiles { version, are_replaced: false });
        if before.are_replaced {
            // If this fails, the next start finds that the files have changed.
            let _ = self.save(None);
        }
        save_new_series(service, &series);
        Ok(())
    }

    /// Writes the file, or removes it.
    fn save(&self, saved: Option<SavedAppliedPolicy>) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        match saved {
            None => fs::remove_file(path)?,
            Some(saved) => crate::small_file::replace(path, &saved.encode())?,
        }
        crate::small_file::sync_parent(path)
    }
}

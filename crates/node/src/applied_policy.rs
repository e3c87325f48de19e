//! `tollkeeper policy apply` on a node that runs alone. The applied policy takes the place of the
//! node's own files until those change. With a data directory it also outlasts a restart.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use tollkeeper_disk::InstanceFile;
use tollkeeper_engine::group::Undecided;
use tollkeeper_engine::key::Seed;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_policy::{ChangeResult, LoadErrors, OutOfNumbers, Policy};
use tollkeeper_service::{NoCapacity, NodeReason, ReplaceError, Service, check_balances, lock};

use super::StartError;
use super::config::Config;
use super::policy_sources::PolicySources;
use super::snapshotter::{save_new_series, series_of};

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
    own: Mutex<OwnFiles>,
}

/// The policy files with which the node was started.
struct OwnFiles {
    version: u64,
    /// Whether an applied policy is in force in their place.
    are_replaced: bool,
}

/// What the file has: the version of the node's own files at that time, the version of the applied
/// policy, which shows whether it is whole, and that policy.
struct Saved {
    own_version: u64,
    policy: PolicySources,
}

impl Saved {
    fn encode(&self) -> Vec<u8> {
        let mut out = [self.own_version, self.policy.version()].map(u64::to_le_bytes).concat();
        self.policy.encode(&mut out);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (own_version, bytes) = bytes.split_first_chunk()?;
        let (version, mut bytes) = bytes.split_first_chunk()?;
        let own_version = u64::from_le_bytes(*own_version);
        let version = u64::from_le_bytes(*version);
        let policy =
            PolicySources::decode(&mut bytes).filter(|policy| policy.version() == version)?;
        Some(Self { own_version, policy })
    }
}

/// Why a policy was not put in force.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotApplied {
    #[error("{0}")]
    Invalid(LoadErrors),
    #[error("{0}")]
    Numbers(#[from] OutOfNumbers),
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
        own: &mut (Policy, String),
        seed: &Seed,
    ) -> Result<Self, StartError> {
        let file = config.settings.data.as_ref().map(|data| data.join(FILE_NAME));
        let version =
            if config.settings.policy.is_some() { own.0.version() } else { VERSION_WITHOUT_FILES };
        let applied =
            Self { file, instance, own: Mutex::new(OwnFiles { version, are_replaced: false }) };
        let Some(path) = applied.file.as_ref().filter(|path| path.exists()) else {
            return Ok(applied);
        };

        let unusable = |why: String| {
            let path = path.display();
            StartError::Refused(format!("{path}: {why}; delete the file to start with --policy"))
        };
        let bytes = fs::read(path).map_err(|error| unusable(error.to_string()))?;
        let Saved { own_version, policy } =
            Saved::decode(&bytes).ok_or_else(|| unusable("it is damaged".into()))?;
        if own_version != version {
            return Ok(applied);
        }

        let compiled = policy.compile(seed).map_err(|errors| unusable(errors.to_string()))?;
        *own = (compiled, policy.origin);
        Ok(Self { own: Mutex::new(OwnFiles { version, are_replaced: true }), ..applied })
    }

    /// Removes an applied policy that changed files have replaced. A start that refuses those files
    /// must not get here, because the balances may need the applied policy.
    pub(super) fn forget_replaced(&self) -> Result<(), StartError> {
        let is_in_force = lock(&self.own).are_replaced;
        if is_in_force || !self.file.as_ref().is_some_and(|path| path.exists()) {
            return Ok(());
        }
        logging::info!("the policy's files have changed, and replace the applied policy");
        self.save(None).map_err(|error| StartError::Refused(NotApplied::Disk(error).to_string()))
    }

    /// The version of the node's own files, as it has last loaded them.
    pub(super) fn own_version(&self) -> u64 {
        lock(&self.own).version
    }

    /// Lets operators apply policies to the service.
    pub(super) fn connect(self: &Arc<Self>, service: &Arc<Service>) {
        let applied = Arc::clone(self);
        let weak = Arc::downgrade(service);
        service.policies().apply_with(Box::new(move |origin, files| {
            let applied = Arc::clone(&applied);
            let service = weak.upgrade();
            let work =
                tokio::task::spawn_blocking(move || Some(applied.apply(&*service?, origin, files)));
            Box::pin(async {
                let done = work.await.ok().flatten().ok_or(Undecided::Stopping)?;
                Ok(done.map(ChangeResult::Policy).map_err(NodeReason::new))
            })
        }));
    }

    /// Puts a policy in force, and returns its version. This blocks.
    fn apply(
        &self,
        service: &Service,
        origin: String,
        files: Vec<(String, String)>,
    ) -> Result<u64, NotApplied> {
        if service.change_queue().waits_for_disk_space() {
            return Err(NotApplied::NoCapacity(NoCapacity::OnDisk));
        }

        let mut own = lock(&self.own);
        let policy = service.memory().compile_policy(&files).map_err(NotApplied::Invalid)?;
        let version = policy.version();
        let origin = format!("{origin}, by `policy apply`");
        check_balances(service.state(), &policy).map_err(ReplaceError::from)?;
        let language = policy.language();
        let series = series_of(service.state());
        let prepared = service.policies().prepare(policy, service.policies().numbers())?;

        if let Some(instance) = &self.instance {
            instance.raise_for_language(language)?;
        }
        self.save(Some(Saved {
            own_version: own.version,
            policy: PolicySources { origin: origin.clone(), texts: files },
        }))?;
        if let Err(error) = service.policies().replace(
            prepared,
            origin,
            clock::wall_now(),
            service.policies().numbers(),
        ) {
            // A balance that the new policy does not allow has had its first grant since the check
            // above. The old policy stays in force, so the next start must find it again.
            let policy = PolicySources::of(&service.loaded());
            self.save(own.are_replaced.then_some(Saved { own_version: own.version, policy }))?;
            return Err(error.into());
        }

        own.are_replaced = true;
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
    ) -> Result<(), NotApplied> {
        let mut own = lock(&self.own);
        let version = policy.version();
        if own.version == version && own.are_replaced {
            logging::info!("the policy's files have not changed, so the applied policy stays");
            return Ok(());
        }

        let series = series_of(service.state());
        service.policies().reload(policy, origin, clock::wall_now())?;
        let before = core::mem::replace(&mut *own, OwnFiles { version, are_replaced: false });
        if before.are_replaced {
            // If this fails, the next start finds that the files have changed.
            let _ = self.save(None);
        }
        save_new_series(service, &series);
        Ok(())
    }

    /// Writes the file, or removes it.
    fn save(&self, saved: Option<Saved>) -> io::Result<()> {
        let Some(path) = &self.file else { return Ok(()) };
        match saved {
            None => fs::remove_file(path)?,
            Some(saved) => crate::small_file::replace(path, &saved.encode())?,
        }
        crate::small_file::sync_name(path)
    }
}

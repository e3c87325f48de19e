//! Reloads a standalone node's policy when its files change, or on SIGHUP.
//!
//! An invalid policy is reported, and the current policy stays in force. A cluster node gets its
//! policy from the Raft log, so it only warns if its files differ.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::signal::unix::Signal;
use tollkeeper_platform::clock;
use tollkeeper_platform::logging;
use tollkeeper_policy::Policy;
use tollkeeper_service::{Core, Service};

use super::applied_policy::AppliedPolicy;
use super::watcher::Watcher;

/// The name and text of each policy file.
type PolicyTexts = Result<Vec<(String, String)>, UnreadablePolicy>;

#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot read policy {}: {source}", path.display())]
struct UnreadablePolicy {
    path: PathBuf,
    source: Arc<io::Error>,
}

// Compares messages, so that the watcher reports a failure again only if its message changes.
impl PartialEq for UnreadablePolicy {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

/// Watches the policy files at `path` until the task is aborted. `applied` is `None` on a cluster
/// node.
pub(super) async fn run(
    path: Option<PathBuf>,
    applied: Option<Arc<AppliedPolicy>>,
    service: Arc<Service>,
    mut hang_up: Signal,
) {
    let Some(applied) = applied else {
        let Some(path) = path else { return };
        return warn_of_ignored_files(path, &service, hang_up).await;
    };
    let Some(path) = path else {
        while hang_up.recv().await.is_some() {
            logging::info!("SIGHUP: nothing to reload, the policy is the built-in example");
        }
        return;
    };

    let mut current = read(&path);
    // If the files have changed since startup, make the watcher report them as new.
    if version(&current) != Some(applied.local_version()) {
        current = Ok(Vec::new());
    }

    let path_read = path.clone();
    let mut files = Watcher::new(current, hang_up, move || read(&path_read));
    loop {
        let path = path.clone();
        let texts = files.changed().await.clone();
        let applied = Arc::clone(&applied);
        let service = Arc::clone(&service);
        // Compiling is slow, and this thread also sweeps the table and serves metrics.
        let work = move || reload(&path, texts, &applied, &service);
        let _ = tokio::task::spawn_blocking(work).await;
    }
}

/// Warns if the files differ from the cluster's policy, at startup and whenever they change.
async fn warn_of_ignored_files(path: PathBuf, core: &Core, hang_up: Signal) {
    let name = path.display().to_string();
    let mut files = Watcher::new(Ok(Vec::new()), hang_up, move || read(&path));
    loop {
        if version(files.changed().await) != Some(core.loaded().policy.version()) {
            logging::warn!(
                "{name} differs from the active policy and is ignored, because a cluster stores \
                 its policy in the Raft log. Run `tollkeeper policy apply {name}` to apply it"
            );
        }
    }
}

fn read(path: &Path) -> PolicyTexts {
    super::read_policy(path)
        .map_err(|error| UnreadablePolicy { path: path.to_owned(), source: Arc::new(error) })
}

fn version(texts: &PolicyTexts) -> Option<u64> {
    let texts = texts.as_ref().ok()?;
    Some(Policy::version_of(texts.iter().map(|(_, text)| text.as_str())))
}

fn reload(path: &Path, texts: PolicyTexts, applied: &AppliedPolicy, service: &Service) {
    let now = clock::wall_now();
    let failed = |reason: String| service.reloads().record_failure(reason, now);
    let texts = match texts {
        Ok(texts) => texts,
        Err(error) => {
            logging::error!("policy reload failed, keeping the active policy: {error}");
            return failed(error.to_string());
        }
    };

    let policy = match service.memory().compile_policy(&texts) {
        Ok(policy) => policy,
        Err(errors) => {
            for error in errors.iter() {
                let help = error.help.as_ref().map_or(String::new(), |help| format!("; {help}"));
                logging::error!(
                    code = error.code.name(),
                    "policy reload failed, keeping the active policy: {error}{help}"
                );
            }
            let first = errors.iter().next().map_or_else(String::new, ToString::to_string);
            return failed(match errors.iter().count() {
                0 | 1 => first,
                more => format!("{first} (and {} more)", more - 1),
            });
        }
    };

    if let Err(error) = applied.reload(service, policy, path.display().to_string()) {
        logging::error!("policy reload failed, keeping the active policy: {error}");
        failed(error.to_string());
    }
}

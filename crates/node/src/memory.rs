//! Chooses the node's memory budget at startup, and monitors memory afterwards.
//!
//! The budget is `--max-memory`, or else a safe fraction of the tightest limit that `memory_limit`
//! finds. The service enforces the budget. This module tells the service how much memory the
//! process really uses, and how much the other cluster members have.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tollkeeper_disk::DataDirectory;
use tollkeeper_platform::clock::ticks;
use tollkeeper_platform::logging;
use tollkeeper_service::Service;
use tollkeeper_service::budget::{MemoryPlan, Topology, format_megabytes};

use crate::config::{Config, KEYS_MAX};

use super::memory_limit::{self, MemoryLimit};
use super::{StartError, allocator};

/// The file that remembers the other members' budgets, so that a budget applies even if its member
/// is down when this node starts. Each line has a member's id and its bytes for the state.
const BUDGETS_FILE: &str = "budgets";

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Used once the state fills half of its capacity.
const PRESSURE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// By default, a node runs at most one frontend thread per this many bytes of budget.
const BYTES_PER_THREAD: u64 = 8_000_000;

/// Effectively unlimited, but small enough that sums do not overflow.
const BUDGET_BYTES_MAX: u64 = u64::MAX / 4;

/// An upper bound on the ratio of a snapshot's size in memory to its size on disk.
const LOAD_FACTOR_MAX: u64 = 8;

/// A shortage of memory never lowers the default number of workers below this.
const WORKERS_MIN: usize = 2;

/// How often a persistent alarm is logged.
const ALARM_SECONDS: u32 = 60;

#[derive(Debug, thiserror::Error)]
#[error(
    "`max-memory` must be at least {}MB for this node's ports and --workers, but is {bytes} bytes",
    bytes_min / 1_000_000
)]
struct BudgetTooLow {
    bytes: u64,
    bytes_min: u64,
}

#[derive(Debug)]
pub(super) struct NodeBudget {
    pub(super) plan: MemoryPlan,
    /// Where the budget comes from, for messages.
    source: String,
    warning: Option<String>,
    /// The lowest limit on the process, if any was found.
    ceiling: Option<MemoryLimit>,
}

impl NodeBudget {
    /// Chooses the budget and logs any warning about it. Call this before spawning any thread.
    ///
    /// # Errors
    ///
    /// Fails if `--max-memory` is below the minimum for these settings.
    pub(super) fn choose(config: &Config) -> Result<Self, StartError> {
        let threads = threads(config, config.capacity.workers.get());
        let limits = memory_limit::limits(threads);
        let budget = Self::from_limits(
            config.capacity.memory_max,
            &limits,
            threads,
            config.cluster.is_some(),
        );
        let budget = budget.map_err(|error| StartError::Refused(error.to_string()))?;
        if let Some(warning) = &budget.warning {
            logging::warn!("{warning}");
        }
        Ok(budget)
    }

    /// Chooses a budget. `setting` is `--max-memory`, which is ignored with a warning unless it is
    /// below every limit.
    fn from_limits(
        setting: Option<u64>,
        limits: &[MemoryLimit],
        threads: u64,
        is_cluster: bool,
    ) -> Result<Self, BudgetTooLow> {
        let topology = if is_cluster { Topology::Cluster } else { Topology::SingleNode };
        let min_bytes = MemoryPlan::minimum(threads, topology).total;
        if let Some(bytes) = setting.filter(|bytes| *bytes < min_bytes) {
            return Err(BudgetTooLow { bytes, bytes_min: min_bytes });
        }

        let describe =
            |limit: &MemoryLimit| format!("{} of {}", limit.name, format_megabytes(limit.bytes));
        let ceiling = limits.iter().min_by_key(|limit| limit.bytes);
        let tightest = limits.iter().min_by_key(|limit| limit.safe_bytes);
        let tightest_hard =
            limits.iter().filter(|limit| limit.is_hard).min_by_key(|limit| limit.safe_bytes);
        let is_lowered = setting.zip(ceiling).is_some_and(|(bytes, limit)| bytes >= limit.bytes);
        let (total, source) = match (setting, tightest) {
            (Some(bytes), _) if !is_lowered => (bytes, "--max-memory".to_owned()),
            (_, Some(limit)) => (limit.safe_bytes, describe(limit)),
            (_, None) => (BUDGET_BYTES_MAX, "no limit that the node could find".to_owned()),
        };

        let warning = match (ceiling, tightest_hard) {
            _ if total < min_bytes => Some(format!(
                "{source} is too low for this node, which needs {} and may run out of memory: raise \
                 the limit, or lower --workers",
                format_megabytes(min_bytes)
            )),
            (Some(limit), _) if is_lowered => Some(format!(
                "--max-memory must be below {}, so the node uses a budget of {}: lower the \
                 setting, or raise the limit",
                describe(limit),
                format_megabytes(total)
            )),
            (_, Some(limit)) if total > limit.safe_bytes => Some(format!(
                "--max-memory is so close to {} that the node may run out of memory: set at most \
                 {}",
                describe(limit),
                format_megabytes(limit.safe_bytes)
            )),
            _ => None,
        };

        let plan = MemoryPlan::new(total.clamp(min_bytes, BUDGET_BYTES_MAX), threads, topology);
        Ok(Self { plan, source, warning, ceiling: ceiling.cloned() })
    }

    pub(super) fn describe(&self) -> String {
        format!("{} of memory, by {}", format_megabytes(self.plan.total), self.source)
    }

    /// Applies the budget to the service. Call this before opening any port.
    pub(super) fn enforce(&self, config: &Config, service: &Service) {
        service.set_budget(self.plan, self.source.clone(), config.settings.tls.is_some());
        if let Some(path) = budgets_file(config) {
            service.memory().restore_member_budgets(&read_budgets(&path));
        }
    }

    /// Checks that the latest snapshot can be loaded at all. A snapshot that merely exceeds the
    /// budget is accepted, because no counter may be lost.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot's counters alone would exceed the process's memory limit.
    pub(super) fn ensure_snapshot_fits(
        &self,
        data_directory: &DataDirectory,
    ) -> Result<(), StartError> {
        let Some(limit) = &self.ceiling else { return Ok(()) };
        let Some(number) = data_directory.latest_number() else { return Ok(()) };

        // A small file is certain to fit, so only a large file is read an extra time here.
        let bytes =
            std::fs::metadata(data_directory.snapshot_path(number)).map_or(0, |file| file.len());
        let verified = (bytes > limit.bytes / LOAD_FACTOR_MAX)
            .then(|| data_directory.read(number).ok())
            .flatten();
        let min_bytes = verified.map_or(0, |verified| verified.outline().counts.min_memory_bytes());
        if min_bytes < limit.bytes {
            return Ok(());
        }
        Err(StartError::Refused(format!(
            "the counters in {} need more than {}, but {} is {}: give this node more memory",
            data_directory.snapshot_path(number),
            format_megabytes(min_bytes),
            limit.name,
            format_megabytes(limit.bytes)
        )))
    }
}

/// Returns the number of frontend threads: one for the admin port, and `workers` for each other
/// port.
fn threads(config: &Config, workers: usize) -> u64 {
    ((config.ports().count() - 1) * workers + 1) as u64
}

/// Lowers the default number of workers to fit the available memory. An explicit `--workers` is
/// kept. Call this before spawning any thread.
pub(super) fn cap_workers_to_memory(config: &Config) -> Config {
    let fits = |workers| !config.capacity.has_default_workers || has_memory_for(config, workers);

    let mut fitting = config.clone();
    fitting.capacity.workers = max_workers(config.capacity.workers, fits);
    fitting
}

fn has_memory_for(config: &Config, workers: usize) -> bool {
    let threads = threads(config, workers);
    let safe_bytes = memory_limit::limits(threads).into_iter().map(|limit| limit.safe_bytes).min();
    threads * BYTES_PER_THREAD <= config.capacity.memory_max.or(safe_bytes).unwrap_or(u64::MAX)
}

fn max_workers(max_workers: NonZeroUsize, fits: impl Fn(usize) -> bool) -> NonZeroUsize {
    let workers =
        (1..=max_workers.get()).rev().find(|workers| *workers <= WORKERS_MIN || fits(*workers));
    workers.and_then(NonZeroUsize::new).unwrap_or(max_workers)
}

/// Returns `None` for a standalone node.
pub(super) fn budgets_file(config: &Config) -> Option<PathBuf> {
    config.cluster.as_ref().and(config.settings.data.as_ref()).map(|data| data.join(BUDGETS_FILE))
}

/// Returns an empty map if the file is unreadable. The node then learns the budgets from the
/// members that respond.
fn read_budgets(path: &Path) -> BTreeMap<u64, u64> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter_map(|(node, bytes)| node.parse().ok().zip(bytes.parse().ok())).collect()
}

fn write_budgets(path: &Path, members: &BTreeMap<u64, u64>) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let mut file = std::fs::File::create(&temp_path)?;
    for (node, bytes) in members {
        writeln!(file, "{node} {bytes}")?;
    }
    file.sync_all()?;
    std::fs::rename(temp_path, path)
}

/// Monitors memory until the task is aborted. `budgets` is the result of `budgets_file`.
pub(super) async fn run(service: Arc<Service>, budgets: Option<PathBuf>) {
    tokio::join!(
        watch_process(&service),
        log_alarms(|| Vec::from_iter(service.memory().alarm())),
        log_alarms(|| service.capacity().totals_alarms()),
        log_insufficient_reserves(&service),
        watch_members(&service, budgets),
    );
}

/// Reports the process's actual memory use to the service, more often under memory pressure.
async fn watch_process(service: &Service) {
    let mut interval = ticks::aligned_interval(CHECK_INTERVAL);
    loop {
        let sample = || {
            service
                .memory()
                .record_resident(memory_limit::anonymous_resident_bytes().unwrap_or_default())
        };
        let mut is_tight = sample();
        if service.memory().has_untracked() {
            // The allocator may be holding on to freed memory, which must not make the node refuse
            // keys.
            allocator::release_free_memory();
            is_tight = sample();
        }
        if is_tight {
            sleep(PRESSURE_CHECK_INTERVAL).await;
        } else {
            interval.tick().await;
        }
    }
}

async fn log_alarms(alarms: impl Fn() -> Vec<String>) {
    let mut interval = ticks::aligned_interval(CHECK_INTERVAL);
    let mut quiet_for = 0_u32;
    loop {
        interval.tick().await;
        quiet_for = quiet_for.saturating_sub(1);
        if quiet_for == 0 {
            for alarm in alarms() {
                quiet_for = ALARM_SECONDS;
                logging::warn!("alarm: {alarm}");
            }
        }
    }
}

/// Logs once per policy if the budget is too small for the counters that are reserved for each
/// limit.
async fn log_insufficient_reserves(service: &Service) {
    let mut interval = ticks::aligned_interval(CHECK_INTERVAL);
    let mut logged_for = None;
    loop {
        interval.tick().await;
        let version = Some(service.loaded().policy.version());
        if version == logged_for {
            continue;
        }
        let Some(text) = service.capacity().reserve_shortfall_warning() else { continue };

        logged_for = version;
        // Few budgets fit the default `--max-keys`, so that case is not worth a warning.
        if service.state().table().usage().keys_max == KEYS_MAX {
            logging::info!("{text}");
        } else {
            logging::warn!("{text}");
        }
    }
}

/// Polls the budgets of the cluster's members, and saves them for the next start.
async fn watch_members(service: &Service, path: Option<PathBuf>) {
    let Some(path) = path else { return };
    let mut saved = read_budgets(&path);
    let mut interval = ticks::aligned_interval(CHECK_INTERVAL);
    loop {
        interval.tick().await;
        if let Some(members) =
            service.memory().fetch_member_budgets().await.filter(|members| *members != saved)
        {
            saved.clone_from(&members);
            let path = path.clone();
            let written = tokio::task::spawn_blocking(move || write_budgets(&path, &members));
            if let Ok(Err(error)) = written.await {
                logging::warn!(%error, "cannot save the memory budgets of the other nodes");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn budget(setting: Option<u64>, cgroup: u64) -> Result<(u64, String, String), String> {
        let limits = [
            MemoryLimit {
                name: "a cgroup".into(),
                bytes: cgroup,
                safe_bytes: cgroup / 4 * 3,
                is_hard: true,
            },
            MemoryLimit {
                name: "a machine".into(),
                bytes: 1000 * MB,
                safe_bytes: 500 * MB,
                is_hard: false,
            },
        ];
        let budget = NodeBudget::from_limits(setting, &limits, 3, false)
            .map_err(|error| error.to_string())?;
        Ok((budget.plan.total / MB, budget.source, budget.warning.unwrap_or_default()))
    }

    #[test]
    fn the_default_is_the_least_safe_part_and_says_of_what() {
        assert_eq!(budget(None, 400 * MB), Ok((300, "a cgroup of 400 MB".into(), String::new())));
        assert_eq!(budget(None, 800 * MB), Ok((500, "a machine of 1000 MB".into(), String::new())));
        assert_eq!(
            budget(Some(590 * MB), 800 * MB),
            Ok((590, "--max-memory".into(), String::new()))
        );
    }

    /// Regression: in a small container on a large machine, the threads left nothing for counters.
    #[test]
    fn the_default_of_workers_goes_down_until_they_fit() {
        let workers_for = |requested, fit| {
            max_workers(NonZeroUsize::new(requested).unwrap(), |count| count <= fit).get()
        };
        assert_eq!(
            [workers_for(64, 99), workers_for(64, 5), workers_for(64, 0), workers_for(1, 0)],
            [64, 5, 2, 1]
        );
    }

    #[test]
    fn a_budget_that_cannot_work_is_refused_or_gets_a_warning() {
        let error = budget(Some(256), 400 * MB).unwrap_err();
        assert!(error.starts_with("`max-memory` must be at least 20MB"), "{error}");
        for (setting, cgroup, total, begins) in [
            (Some(400 * MB), 400, 300, "--max-memory must be below a cgroup of 400 MB"),
            (Some(390 * MB), 400, 390, "--max-memory is so close to a cgroup of 400 MB"),
            (None, 16, 20, "a cgroup of 16 MB is too low"),
        ] {
            let (found, _, warning) = budget(setting, cgroup * MB).unwrap();
            assert!(found == total && warning.starts_with(begins), "{found}: {warning}");
        }
    }
}

//! Chooses the node's budget of memory, and keeps the service told of what concerns it: how much
//! the process really has, and what the other members of a cluster can take.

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
use tollkeeper_service::budget::{Plan, Topology, megabytes};

use crate::config::{Config, KEYS_MAX};

use super::memory_limit::{self, Limit};
use super::{StartError, allocator};

/// The file in the data directory with a line for each other member: its id, and the bytes that it
/// has for the state. So a member's budget also applies if it is down when this node starts.
const BUDGETS: &str = "budgets";

/// How often the node looks at its memory, and how often once the state has half of its capacity.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const TIGHT_LOOK_EVERY: Duration = Duration::from_millis(100);

/// By default, a node has at most one thread of a frontend for so much of its budget.
const BYTES_PER_THREAD: u64 = 8_000_000;

/// The budget without a limit. Sums of its parts cannot overflow.
const BUDGET_BYTES_MAX: u64 = u64::MAX / 4;

/// No counter takes this many times as much in memory as in a snapshot.
const LOAD_FACTOR_MAX: u64 = 8;

/// Little memory does not lower the default number of workers below this.
const WORKERS_MIN: usize = 2;

/// While an alarm lasts, it is logged once in so many seconds.
const ALARM_SECONDS: u32 = 60;

/// `--max-memory` is less than any node with these settings needs.
#[derive(Debug, thiserror::Error)]
#[error(
    "`max-memory` must be at least {}MB for this node's ports and --workers, but is {bytes} bytes",
    bytes_min / 1_000_000
)]
struct BudgetTooLow {
    bytes: u64,
    bytes_min: u64,
}

/// The budget of this node.
#[derive(Debug)]
pub(super) struct Budget {
    pub(super) plan: Plan,
    /// Where it comes from, for people.
    source: String,
    warning: Option<String>,
    /// The lowest limit of the system.
    ceiling: Option<Limit>,
}

impl Budget {
    /// Chooses the budget, and logs it. Call it before any thread starts.
    ///
    /// # Errors
    /// `--max-memory` is too low for any node with these settings.
    pub(super) fn choose(config: &Config) -> Result<Self, StartError> {
        let threads = threads(config, config.capacity.workers.get());
        let limits = memory_limit::limits(threads);
        let budget =
            Self::within(config.capacity.memory_max, &limits, threads, config.cluster.is_some());
        let budget = budget.map_err(|error| StartError::Refused(error.to_string()))?;
        if let Some(warning) = &budget.warning {
            logging::warn!("{warning}");
        }
        Ok(budget)
    }

    fn within(
        setting: Option<u64>,
        limits: &[Limit],
        threads: u64,
        is_cluster: bool,
    ) -> Result<Self, BudgetTooLow> {
        let topology = if is_cluster { Topology::Cluster } else { Topology::SingleNode };
        let least = Plan::least(threads, topology).total;
        if let Some(bytes) = setting.filter(|bytes| *bytes < least) {
            return Err(BudgetTooLow { bytes, bytes_min: least });
        }

        let describe = |limit: &Limit| format!("{} of {}", limit.name, megabytes(limit.bytes));
        let ceiling = limits.iter().min_by_key(|limit| limit.bytes);
        let safest = limits.iter().min_by_key(|limit| limit.safe);
        let safest_own = limits.iter().filter(|limit| limit.is_own).min_by_key(|limit| limit.safe);
        let is_lowered = setting.zip(ceiling).is_some_and(|(bytes, limit)| bytes >= limit.bytes);
        let (total, source) = match (setting, safest) {
            (Some(bytes), _) if !is_lowered => (bytes, "--max-memory".to_owned()),
            (_, Some(limit)) => (limit.safe, describe(limit)),
            (_, None) => (BUDGET_BYTES_MAX, "no limit that the node could find".to_owned()),
        };

        let warning = match (ceiling, safest_own) {
            _ if total < least => Some(format!(
                "{source} is too low for this node, which needs {} and may run out of memory: raise \
                 the limit, or lower --workers",
                megabytes(least)
            )),
            (Some(limit), _) if is_lowered => Some(format!(
                "--max-memory must be below {}, so the node keeps to {}: lower the setting, or raise \
                 the limit",
                describe(limit),
                megabytes(total)
            )),
            (_, Some(limit)) if total > limit.safe => Some(format!(
                "--max-memory is so near {} that the node may run out of memory: set at most {}",
                describe(limit),
                megabytes(limit.safe)
            )),
            _ => None,
        };

        let plan = Plan::divide(total.clamp(least, BUDGET_BYTES_MAX), threads, topology);
        Ok(Self { plan, source, warning, ceiling: ceiling.cloned() })
    }

    /// The budget and where it comes from, for people.
    pub(super) fn describe(&self) -> String {
        format!("{} of memory, by {}", megabytes(self.plan.total), self.source)
    }

    /// Puts the budget in force, before any port opens.
    pub(super) fn enforce(&self, config: &Config, service: &Service) {
        service.set_budget(self.plan, self.source.clone(), config.settings.tls.is_some());
        if let Some(path) = budgets_file(config) {
            service.memory().remember_members(&read_budgets(&path));
        }
    }

    /// Checks that the last snapshot can be loaded at all. One that only exceeds the budget is
    /// loaded, because no counter may be lost.
    ///
    /// # Errors
    /// The system would end the node.
    pub(super) fn expect_capacity(&self, home: &DataDirectory) -> Result<(), StartError> {
        let Some(limit) = &self.ceiling else { return Ok(()) };
        let Some(number) = home.last() else { return Ok(()) };

        // A small file surely fits. So only a large one is read here, and again when it is loaded.
        let bytes = std::fs::metadata(home.path_of(number)).map_or(0, |file| file.len());
        let verified =
            (bytes > limit.bytes / LOAD_FACTOR_MAX).then(|| home.read(number).ok()).flatten();
        let least = verified.map_or(0, |verified| verified.outline().totals.memory_min());
        if least < limit.bytes {
            return Ok(());
        }
        Err(StartError::Refused(format!(
            "the counters in {} need more than {}, but {} is {}: give this node more memory",
            home.path_of(number),
            megabytes(least),
            limit.name,
            megabytes(limit.bytes)
        )))
    }
}

/// The threads of all frontends. The admin port has only one.
fn threads(config: &Config, workers: usize) -> u64 {
    ((config.ports().count() - 1) * workers + 1) as u64
}

/// The settings, with fewer workers than the default if their threads would take much of the
/// memory. Call it before any thread starts.
pub(super) fn with_fitting_workers(config: &Config) -> Config {
    let fits = |workers| !config.capacity.has_default_workers || has_memory_for(config, workers);

    let mut fitting = config.clone();
    fitting.capacity.workers = most_workers(config.capacity.workers, fits);
    fitting
}

fn has_memory_for(config: &Config, workers: usize) -> bool {
    let threads = threads(config, workers);
    let safe = memory_limit::limits(threads).into_iter().map(|limit| limit.safe).min();
    threads * BYTES_PER_THREAD <= config.capacity.memory_max.or(safe).unwrap_or(u64::MAX)
}

/// The most workers that fit, up to `most`. It does not go below [`WORKERS_MIN`].
fn most_workers(most: NonZeroUsize, fits: impl Fn(usize) -> bool) -> NonZeroUsize {
    let workers = (1..=most.get()).rev().find(|workers| *workers <= WORKERS_MIN || fits(*workers));
    workers.and_then(NonZeroUsize::new).unwrap_or(most)
}

/// Where a cluster's node keeps the budgets of the others.
pub(super) fn budgets_file(config: &Config) -> Option<PathBuf> {
    config.cluster.as_ref().and(config.settings.data.as_ref()).map(|data| data.join(BUDGETS))
}

/// Without the file, the node learns the budgets from the members that answer.
fn read_budgets(path: &Path) -> BTreeMap<u64, u64> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter_map(|(node, bytes)| node.parse().ok().zip(bytes.parse().ok())).collect()
}

fn write_budgets(path: &Path, members: &BTreeMap<u64, u64>) -> io::Result<()> {
    let unfinished = path.with_extension("new");
    let mut file = std::fs::File::create(&unfinished)?;
    for (node, bytes) in members {
        writeln!(file, "{node} {bytes}")?;
    }
    file.sync_all()?;
    std::fs::rename(unfinished, path)
}

/// Runs until the task is aborted. `budgets` is from [`budgets_file`].
pub(super) async fn run(service: Arc<Service>, budgets: Option<PathBuf>) {
    tokio::join!(
        watch_process(&service),
        log_alarms(|| Vec::from_iter(service.memory().alarm())),
        log_alarms(|| service.capacity().totals_alarms()),
        log_short_reserves(&service),
        watch_members(&service, budgets),
    );
}

async fn watch_process(service: &Service) {
    let mut seconds = ticks::every(LOOK_EVERY);
    loop {
        let look = || service.memory().note_resident(memory_limit::resident().unwrap_or_default());
        let mut is_tight = look();
        if service.memory().has_uncounted() {
            // The allocator may keep memory that was freed. That must not make the node refuse
            // keys.
            allocator::give_back_all();
            is_tight = look();
        }
        if is_tight {
            sleep(TIGHT_LOOK_EVERY).await;
        } else {
            seconds.tick().await;
        }
    }
}

async fn log_alarms(alarms: impl Fn() -> Vec<String>) {
    let mut seconds = ticks::every(LOOK_EVERY);
    let mut quiet_for = 0_u32;
    loop {
        seconds.tick().await;
        quiet_for = quiet_for.saturating_sub(1);
        if quiet_for == 0 {
            for alarm in alarms() {
                quiet_for = ALARM_SECONDS;
                logging::warn!("alarm: {alarm}");
            }
        }
    }
}

/// Says once for each policy that the budget is too small for its reserves.
async fn log_short_reserves(service: &Service) {
    let mut seconds = ticks::every(LOOK_EVERY);
    let mut logged_for = None;
    loop {
        seconds.tick().await;
        let version = Some(service.loaded().policy.version());
        if version == logged_for {
            continue;
        }
        let Some(text) = service.capacity().short_reserves() else { continue };

        logged_for = version;
        // Few budgets have room for as many counters as the default allows.
        if service.state().table().usage().keys_max == KEYS_MAX {
            logging::info!("{text}");
        } else {
            logging::warn!("{text}");
        }
    }
}

async fn watch_members(service: &Service, path: Option<PathBuf>) {
    let Some(path) = path else { return };
    let mut saved = read_budgets(&path);
    let mut seconds = ticks::every(LOOK_EVERY);
    loop {
        seconds.tick().await;
        if let Some(members) =
            service.memory().ask_members().await.filter(|members| *members != saved)
        {
            saved.clone_from(&members);
            let path = path.clone();
            let written = tokio::task::spawn_blocking(move || write_budgets(&path, &members));
            if let Ok(Err(error)) = written.await {
                logging::warn!(%error, "cannot save how much memory the other nodes have");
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
            Limit { name: "a cgroup".into(), bytes: cgroup, safe: cgroup / 4 * 3, is_own: true },
            Limit { name: "a machine".into(), bytes: 1000 * MB, safe: 500 * MB, is_own: false },
        ];
        let budget =
            Budget::within(setting, &limits, 3, false).map_err(|error| error.to_string())?;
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
        let of = |most, fit| most_workers(NonZeroUsize::new(most).unwrap(), |it| it <= fit).get();
        assert_eq!([of(64, 99), of(64, 5), of(64, 0), of(1, 0)], [64, 5, 2, 1]);
    }

    #[test]
    fn a_budget_that_cannot_work_is_refused_or_gets_a_warning() {
        let error = budget(Some(256), 400 * MB).unwrap_err();
        assert!(error.starts_with("`max-memory` must be at least 20MB"), "{error}");
        for (setting, cgroup, total, begins) in [
            (Some(400 * MB), 400, 300, "--max-memory must be below a cgroup of 400 MB"),
            (Some(390 * MB), 400, 390, "--max-memory is so near a cgroup of 400 MB"),
            (None, 16, 20, "a cgroup of 16 MB is too low"),
        ] {
            let (found, _, warning) = budget(setting, cgroup * MB).unwrap();
            assert!(found == total && warning.starts_with(begins), "{found}: {warning}");
        }
    }
}

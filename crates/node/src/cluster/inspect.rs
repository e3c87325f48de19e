//! Implements `tollkeeper log inspect`, which replays a stopped node's log and reports what it
//! contains.
//!
//! The node's state is not modified, but opening the data directory deletes unfinished snapshots.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use tollkeeper_cluster::{Audit, ProposalId, ReplayInput, ReplayReport, SharedStorage, replay};
use tollkeeper_disk::log::{Position, ReadOnlyLog, TailStatus, TornTail, Vote};
use tollkeeper_disk::{
    DataDirectory, Directory, DiskError, InstanceIdentity, LimitName, boot_id, finish_upgrade,
    format_id,
};
use tollkeeper_engine::batch::{AppliedBatch, Command, CommandBatch, Operands, Outcome};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::numbering::LimitIdEpoch;
use tollkeeper_engine::shares::ShareHolderStep;
use tollkeeper_service::Service;

use crate::StartError;
use crate::config;
use crate::host::{ServiceHost, limit_names};

use super::legacy::format_2::prepare_upgrade;
use super::node_file::NodeFile;
use super::{LOG_DIRECTORY, system_error};

/// Called for each replayed command, in log order.
pub type CommandCallback = Box<dyn FnMut(ReplayedCommand) + Send + Sync>;

/// A command from the log, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayedCommand {
    /// The index of the log entry.
    pub index: u64,
    /// The command's zero-based position in the entry. Responses to clients include both numbers.
    pub position: u32,
    pub command: &'static str,
    pub outcome: &'static str,
    /// The limit name and cost of each charge. The charges of a flush are summed by limit.
    pub charges: Vec<(String, u64)>,
}

/// A summary of a node's log, and of the state that results from replaying it.
#[derive(Default)]
pub struct InspectReport {
    pub node: u64,
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's id.
    pub id: String,
    pub segments: usize,
    /// The total size of the segments.
    pub bytes: u64,
    /// The number of records ever written.
    pub records: u64,
    /// The index of the first entry that is still in the log.
    pub first: Option<u64>,
    /// The last entry, or the last purged entry if none remains.
    pub last: Option<Position>,
    /// The last entry that compaction removed.
    pub purged: Option<Position>,
    /// The last entry known to be committed.
    pub committed: Option<Position>,
    pub vote: Option<Vote>,
    /// An incomplete record that the next start will remove.
    pub torn_tail: Option<TornTail>,
    /// Whether a power loss may have removed acknowledged records from the end of the log. If so,
    /// the node refuses to start.
    pub may_be_truncated: bool,
    pub replayed: ReplayReport,
    pub commands: CommandCounts,
    /// The limits that appear in a replayed check or flush.
    pub limits: Vec<LimitTotals>,
    /// The number of counters and live Redis keys after the replay.
    pub keys: u64,
    /// The policy version after the replay.
    pub policy: u64,
    /// The nodes that hold quota shares after the replay, in ascending order.
    pub holders: Vec<u64>,
    /// How many times the cluster has ever forfeited a node's shares, as of the end of the replay.
    pub write_offs: u64,
}

impl InspectReport {
    /// Returns whether the state or the replayed commands show any use of quota shares.
    pub fn has_share_holders(&self) -> bool {
        let CommandCounts { awaited_flush, flushes, share_holder_commands, ignored, .. } =
            self.commands;
        !self.holders.is_empty()
            || [self.write_offs, awaited_flush, flushes, share_holder_commands, ignored] != [0; 5]
    }
}

/// The number of replayed commands, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandCounts {
    pub allowed: u64,
    pub denied: u64,
    pub idempotent_replays: u64,
    /// Commands that the engine or the leader refused, including for a bad idempotency key.
    pub refused: u64,
    /// Amendments, and reservations that were extended, finalized or cancelled.
    pub amended: u64,
    /// Permit releases, including those of expired permits.
    pub released: u64,
    /// Attempts to renew a permit, including an expired one.
    pub renewed: u64,
    pub sessions_opened: u64,
    /// Redis commands and transactions.
    pub redis_calls: u64,
    /// Commands that only waited for share holders to flush. The origin node resubmits such a
    /// command.
    pub awaited_flush: u64,
    /// Flushes that took effect. The output calls them reports.
    pub flushes: u64,
    /// Other commands from or about share holders that took effect.
    pub share_holder_commands: u64,
    /// Commands from or about share holders that were duplicated or out of order.
    pub ignored: u64,
}

/// The replayed usage of one limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitTotals {
    pub name: String,
    pub kind: &'static str,
    pub checks: u64,
    /// How many of `checks` were allowed.
    pub allowed: u64,
    /// The cost of the allowed checks, plus `flushed_units`.
    pub units: u64,
    /// Units that were admitted from quota shares and flushed afterwards. Their checks are not in
    /// the log.
    pub flushed_units: u64,
}

/// The files of a cluster node that is not running, locked so that it cannot start.
pub(super) struct StoppedNode {
    pub(super) node_file: NodeFile,
    pub(super) storage: SharedStorage,
    pub(super) log: ReadOnlyLog,
    /// The lock on the log's directory.
    pub(super) lock: Directory,
}

impl StoppedNode {
    pub(super) fn open(data: &Path) -> Result<Self, StartError> {
        let Some(node_file) = NodeFile::read(data)? else {
            let source = std::io::Error::other(format!("{} has no `node` file", data.display()));
            return Err(StartError::System { resource: "cluster node data directory", source });
        };

        let id = node_file.identity.id;
        let storage =
            SharedStorage::new(Mutex::new(DataDirectory::open(data, node_file.identity)?));
        let path = data.join(LOG_DIRECTORY);
        let lock = Directory::open(&path).map_err(|error| DiskError::Io {
            operation: "open the log directory",
            path: path.display().to_string(),
            source: std::io::Error::other(format!("{error:?}")),
        })?;
        let boot = boot_id().map_err(system_error("boot id"))?;
        let log = ReadOnlyLog::read(&lock, &path.display().to_string(), id, boot)?;
        Ok(Self { node_file, storage, log, lock })
    }
}

/// Creates an empty host for loading the log or snapshot of a stopped instance.
pub(super) fn empty_host(identity: InstanceIdentity) -> Result<ServiceHost, StartError> {
    // Use the largest table, so that it never fills. If the cluster's table was full, the log
    // already records the leader's refusal.
    ServiceHost::empty(identity, config::KEYS_MAX_HIGHEST, 1)
}

/// Replays the snapshot and log in `data` up to the entry `to`, which defaults to the last entry
/// known to be committed.
///
/// # Errors
///
/// Fails if `data` is in use or does not belong to a cluster node, if the log or a snapshot is
/// damaged, or if an entry cannot be applied.
pub fn inspect(
    data: &Path,
    to: Option<u64>,
    on_command: Option<CommandCallback>,
) -> Result<InspectReport, StartError> {
    finish_upgrade(data)?;
    // A format 2 directory is read from a converted copy, which is deleted afterwards.
    if let Some((copy, _)) = prepare_upgrade(data)? {
        return inspect(&copy.staging_directory(), to, on_command);
    }

    let StoppedNode { node_file, storage, log, lock: _lock } = StoppedNode::open(data)?;
    let NodeFile { identity, node, name, .. } = node_file;
    let mut inspect_report = InspectReport {
        node,
        cluster: name,
        id: format_id(identity.id),
        segments: log.segments(),
        bytes: log.bytes(),
        records: log.records(),
        first: log.first_index(),
        last: log.last(),
        purged: log.purged(),
        committed: log.committed(),
        vote: log.vote(),
        torn_tail: log.torn_tail().cloned(),
        may_be_truncated: log.tail_status() == TailStatus::MaybeLost,
        ..InspectReport::default()
    };

    let host = empty_host(identity)?;
    let service = Arc::clone(&host.service);
    let auditor = Arc::new(Auditor {
        service: Arc::clone(&service),
        stats: Mutex::new(ReplayStats { on_command, ..ReplayStats::default() }),
    });
    let host = Arc::new(host.with_audit(Arc::clone(&auditor) as Arc<dyn Audit>));
    let plan = ReplayInput { node, storage, log, host, to };
    inspect_report.replayed = replay(plan).map_err(system_error("the log"))?;

    let mut replay_stats =
        core::mem::take(&mut *auditor.stats.lock().unwrap_or_else(PoisonError::into_inner));
    replay_stats.sync_policy(&service);
    replay_stats.retire_limits(|_| true);
    inspect_report.commands = replay_stats.commands;
    inspect_report.limits = replay_stats.retired_limits;
    inspect_report.keys = service.state().table().usage().keys;
    inspect_report.keys +=
        service.state().store().live(inspect_report.replayed.now.time).count() as u64;
    inspect_report.policy = service.loaded().policy.version();
    (inspect_report.holders, inspect_report.write_offs) =
        service.monitor().share_holders_and_write_offs();
    Ok(inspect_report)
}

#[derive(Default)]
struct ReplayStats {
    commands: CommandCounts,
    /// The running counts. `retire_limits` fills in the names and kinds.
    limits: BTreeMap<LimitId, LimitTotals>,
    /// The final counts of limits whose ids have been reused.
    retired_limits: Vec<LimitTotals>,
    /// The limit names as of `version` and `limit_id_epoch`.
    names: BTreeMap<LimitId, LimitName>,
    version: u64,
    limit_id_epoch: LimitIdEpoch,
    on_command: Option<CommandCallback>,
}

/// An observer that collects statistics during the replay.
struct Auditor {
    service: Arc<Service>,
    stats: Mutex<ReplayStats>,
}

impl Audit for Auditor {
    fn on_batch_applied(&self, _: &ProposalId, batch: &CommandBatch, applied_batch: &AppliedBatch) {
        let mut replay_stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        replay_stats.sync_policy(&self.service);
        let applied = batch.iter().zip(&applied_batch.outcomes.list).enumerate();
        for (offset, ((ref command, Operands { charges, .. }), outcome)) in applied {
            replay_stats.record_command(command, outcome, charges);
            if let Some(mut on_command) = replay_stats.on_command.take() {
                let position = applied_batch.position + offset as u32;
                on_command(replay_stats.describe_command(
                    applied_batch.index,
                    position,
                    command,
                    outcome,
                    charges,
                ));
                replay_stats.on_command = Some(on_command);
            }
        }
    }
}

impl ReplayStats {
    /// Updates the limit names if the policy has changed. Limits whose ids were reused are retired
    /// first, under their old names.
    fn sync_policy(&mut self, service: &Service) {
        let policy = &service.loaded().policy;
        if self.version != policy.log_version() {
            let since = self.limit_id_epoch;
            self.retire_limits(|limit| policy.numbering().is_reused(limit, since));
            self.names = collect_limit_names(service);
            self.version = policy.log_version();
            self.limit_id_epoch = policy.numbering().epoch;
        }
    }

    /// Moves the counts of the selected limits to `retired_limits`.
    fn retire_limits(&mut self, is_finished: impl Fn(LimitId) -> bool) {
        let limits: Vec<_> = self.limits.extract_if(.., |limit, _| is_finished(*limit)).collect();
        for (limit, counts) in limits {
            let name = self.limit_name(limit);
            let kind = self.names.get(&limit).map_or("", |limit| limit.kind.name());
            self.retired_limits.push(LimitTotals { name, kind, ..counts });
        }
    }

    fn record_command(&mut self, command: &Command, outcome: &Outcome, charges: &[Charge]) {
        let command_counts = &mut self.commands;
        let is_allowed = matches!(outcome, Outcome::Decided(decision)
            if decision.verdict == Verdict::Allow);
        let count = match outcome {
            Outcome::Decided(_) if is_allowed => &mut command_counts.allowed,
            Outcome::Decided(_) => &mut command_counts.denied,
            Outcome::Replayed(_) => &mut command_counts.idempotent_replays,
            Outcome::Released(_) => &mut command_counts.released,
            Outcome::Renewed(_) => &mut command_counts.renewed,
            Outcome::SessionOpened(_) => &mut command_counts.sessions_opened,
            Outcome::StoreApplied(_) => &mut command_counts.redis_calls,
            Outcome::Refused(_) | Outcome::BadLease(_) | Outcome::BadId(_) => {
                &mut command_counts.refused
            }
            Outcome::Accepted if is_flush(command) => &mut command_counts.flushes,
            Outcome::Ignored => &mut command_counts.ignored,
            Outcome::AwaitingFlush(_) if !is_share_holder_command(command) => {
                &mut command_counts.awaited_flush
            }
            Outcome::Accepted | Outcome::AwaitingFlush(_) => {
                &mut command_counts.share_holder_commands
            }
            _ => &mut command_counts.amended,
        };
        *count += 1;

        if is_flush(command) && *outcome == Outcome::Accepted {
            for charge in charges {
                let limit_counts = self.limits.entry(charge.limit).or_default();
                limit_counts.units = limit_counts.units.saturating_add(charge.cost);
                limit_counts.flushed_units = limit_counts.flushed_units.saturating_add(charge.cost);
            }
        }

        if !matches!((command, outcome), (Command::Check { .. }, Outcome::Decided(_))) {
            return;
        }
        for charge in charges {
            let limit_counts = self.limits.entry(charge.limit).or_default();
            limit_counts.checks += 1;
            limit_counts.allowed += u64::from(is_allowed);
            if is_allowed {
                limit_counts.units = limit_counts.units.saturating_add(charge.cost);
            }
        }
    }

    fn describe_command(
        &self,
        index: u64,
        position: u32,
        command: &Command,
        outcome: &Outcome,
        charges: &[Charge],
    ) -> ReplayedCommand {
        let costs = costs(command, charges).into_iter();
        let charges = costs.map(|(limit, cost)| (self.limit_name(limit), cost)).collect();
        let outcome = outcome_name(command, outcome);
        ReplayedCommand { index, position, command: command.name(), outcome, charges }
    }

    fn limit_name(&self, limit: LimitId) -> String {
        self.names.get(&limit).map_or_else(|| placeholder_name(limit), qualified_name)
    }
}

fn is_share_holder_command(command: &Command) -> bool {
    matches!(command, Command::ShareHolder { .. })
}

fn is_flush(command: &Command) -> bool {
    matches!(command, Command::ShareHolder { step: ShareHolderStep::Flush { .. }, .. })
}

fn outcome_name(command: &Command, outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Decided(decision) => match decision.verdict {
            Verdict::Allow => "allow",
            Verdict::Deny => "deny",
        },
        Outcome::Replayed(_) => "repeated",
        Outcome::Refused(_) | Outcome::BadLease(_) | Outcome::BadId(_) => "refused",
        // A command that asks share holders to flush has this outcome too, but has taken effect.
        Outcome::AwaitingFlush(_) if !is_share_holder_command(command) => "waited",
        Outcome::Ignored => "ignored",
        _ => "done",
    }
}

/// Returns the limit and cost of each charge. The charges of a flush are summed by limit.
fn costs(command: &Command, charges: &[Charge]) -> Vec<(LimitId, u64)> {
    if !is_flush(command) {
        return charges.iter().map(|charge| (charge.limit, charge.cost)).collect();
    }
    let mut sums: BTreeMap<LimitId, u64> = BTreeMap::new();
    for charge in charges {
        let sum = sums.entry(charge.limit).or_default();
        *sum = sum.saturating_add(charge.cost);
    }
    sums.into_iter().collect()
}

/// Returns every limit that has had an id, including limits that the policy no longer defines.
fn collect_limit_names(service: &Service) -> BTreeMap<LimitId, LimitName> {
    limit_names(&service.policies().ids()).into_iter().map(|limit| (limit.id, limit)).collect()
}

fn qualified_name(limit: &LimitName) -> String {
    let LimitName { api, name, window, .. } = limit;
    let dot = if window.is_empty() { "" } else { "." };
    format!("{api}.{name}{dot}{window}")
}

/// Names a limit whose id is not in `ReplayStats::names`.
fn placeholder_name(limit: LimitId) -> String {
    match limit {
        LimitId::INLINE => "inline".to_owned(),
        LimitId(number) => format!("limit {number}"),
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::decision::Decision;
    use tollkeeper_engine::key::Key;
    use tollkeeper_engine::quota::{Align, Quota};
    use tollkeeper_engine::shares::{FlushWait, ShareHolderId};
    use tollkeeper_engine::time::{Nanos, Now};

    use super::*;

    fn charge(limit: u16, cost: u64) -> Charge {
        let quota = Quota::fixed(1000, Nanos::from_secs(60), Align::Clock).unwrap();
        Charge::new(Key::from_words([0, cost]), quota, cost, LimitId(limit))
    }

    fn share_holder_command(step: ShareHolderStep) -> Command {
        Command::ShareHolder { charges: 0, holder: ShareHolderId(7), sequence: 3, step }
    }

    #[test]
    fn reports_count_once_and_a_check_that_waited_is_no_decision() {
        let check = Command::Check { charges: 1, id: None };
        let report = share_holder_command(ShareHolderStep::Flush { confirmed_suspension: 0 });
        let waiting = Outcome::AwaitingFlush(FlushWait { suspension: 1, wait_max: Nanos::ZERO });
        let allow = Decision::plain(Verdict::Allow, None, Now::default());
        let (one, three) = ([charge(1, 2)], [charge(1, 5), charge(2, 4), charge(1, 6)]);
        let log: [(Command, Outcome, &[Charge], &str); 7] = [
            (report, Outcome::Accepted, &three, "done"),
            (report, Outcome::Ignored, &three, "ignored"),
            (check, waiting, &one, "waited"),
            (check, Outcome::Decided(allow), &one, "allow"),
            (share_holder_command(ShareHolderStep::RequestFlush), waiting, &[], "done"),
            (share_holder_command(ShareHolderStep::WriteOffSilent), Outcome::Accepted, &[], "done"),
            (
                share_holder_command(ShareHolderStep::WriteOffSilent),
                Outcome::Ignored,
                &[],
                "ignored",
            ),
        ];
        let mut replay_stats = ReplayStats::default();
        for (command, outcome, charges, name) in log {
            replay_stats.record_command(&command, &outcome, charges);
            assert_eq!(outcome_name(&command, &outcome), name);
        }
        let none = CommandCounts::default();
        let counts = CommandCounts {
            allowed: 1,
            awaited_flush: 1,
            flushes: 1,
            share_holder_commands: 2,
            ignored: 2,
            ..none
        };
        assert_eq!(replay_stats.commands, counts);
        let limit_counts = replay_stats.limits.values().map(|limit_totals| {
            [
                limit_totals.checks,
                limit_totals.allowed,
                limit_totals.units,
                limit_totals.flushed_units,
            ]
        });
        assert_eq!(limit_counts.collect::<Vec<_>>(), [[1, 1, 13, 11], [0, 0, 4, 4]]);
        assert_eq!(costs(&report, &three), [(LimitId(1), 11), (LimitId(2), 4)]);
    }

    /// Regression: the sum of many large costs overflowed.
    #[test]
    fn the_units_of_a_limit_saturate() {
        let check = Command::Check { charges: 1, id: None };
        let allow = Outcome::Decided(Decision::plain(Verdict::Allow, None, Now::default()));
        let mut replay_stats = ReplayStats::default();
        for _ in 0..5000 {
            replay_stats.record_command(&check, &allow, &[charge(1, 1 << 52)]);
        }
        assert_eq!(replay_stats.limits[&LimitId(1)].units, u64::MAX);
    }
}

//! Reads the data directory of a node that is not running. Reports what its log contains, replays
//! the log, and reports the result. Changes nothing in the directory, except that opening it
//! deletes unfinished snapshots.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use tollkeeper_cluster::{Audit, ProposalId, ReplayInput, ReplayReport, SharedStorage, replay};
use tollkeeper_disk::log::{Position, ReadOnlyLog, TailStatus, Vote};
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

/// Called with each command that is replayed.
pub type CommandCallback = Box<dyn FnMut(ReplayedCommand) + Send + Sync>;

/// What to replay.
#[derive(Default)]
pub struct InspectOptions {
    /// Index of the last entry to replay. `None`: the last one that is known to be committed.
    pub to: Option<u64>,
    /// Called with each command.
    pub on_command: Option<CommandCallback>,
}

/// A replayed command and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayedCommand {
    /// Index of its log entry.
    pub index: u64,
    /// Its position in that entry, from 0. Answers to clients have both numbers.
    pub position: u32,
    /// The kind of command.
    pub command: &'static str,
    /// The kind of outcome.
    pub outcome: &'static str,
    /// The names of its limits, and how many units it costs on each. A flush has the sum of its
    /// counters for each limit.
    pub charges: Vec<(String, u64)>,
}

/// What is in the data directory, and the result of the replay.
#[derive(Default)]
pub struct InspectReport {
    /// The node's id.
    pub node: u64,
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's id.
    pub id: String,
    /// How many segments the log has.
    pub segments: usize,
    /// Their size.
    pub bytes: u64,
    /// How many records were ever written.
    pub records: u64,
    /// Index of the first entry.
    pub first: Option<u64>,
    /// The last entry. If all are purged, the last one purged.
    pub last: Option<Position>,
    /// The last entry that was purged.
    pub purged: Option<Position>,
    /// The last entry that is known to be committed.
    pub committed: Option<Position>,
    /// The last vote of the node.
    pub vote: Option<Vote>,
    /// An incomplete record that the next start will remove.
    pub torn_tail: Option<IncompleteRecord>,
    /// Whether the end of the log may be missing. The node does not start then.
    pub may_be_truncated: bool,
    /// The state after the replay.
    pub replayed: ReplayReport,
    /// Counts of the replayed commands.
    pub commands: CommandCounts,
    /// Totals of each limit that applied to a check, or was in a flush.
    pub limits: Vec<LimitTotals>,
    /// Counters in the table after the replay.
    pub keys: u64,
    /// Version of the policy after the replay.
    pub policy: u64,
    /// The nodes that have shares after the replay, in ascending order.
    pub holders: Vec<u64>,
    /// How many shareholders the cluster had ever written off by then.
    pub write_offs: u64,
}

impl InspectReport {
    /// Whether the state or the replayed commands show that a node has had shares.
    pub fn has_share_holders(&self) -> bool {
        let CommandCounts { awaited_flush, flushes, share_holder_commands, ignored, .. } =
            self.commands;
        !self.holders.is_empty()
            || [self.write_offs, awaited_flush, flushes, share_holder_commands, ignored] != [0; 5]
    }
}

/// A record at the end of the log that was not written whole.
pub struct IncompleteRecord {
    /// The path of its segment.
    pub file: String,
    /// Where it begins in that file.
    pub offset: u64,
    /// What it is, in words.
    pub detail: String,
}

/// Counts of commands by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandCounts {
    /// Checks that were allowed.
    pub allowed: u64,
    /// Checks that were denied.
    pub denied: u64,
    /// Requests with an id that were done before.
    pub idempotent_replays: u64,
    /// Commands that the engine or the leader refused, also because of their request id.
    pub refused: u64,
    /// Amendments, and reservations that were prolonged, settled or cancelled.
    pub amended: u64,
    /// Permits that clients released, including those that had expired.
    pub released: u64,
    /// Permits that clients tried to renew, including those that had expired.
    pub renewed: u64,
    /// Sessions that were opened.
    pub sessions_opened: u64,
    /// Commands and transactions on the keys of Redis clients.
    pub redis_calls: u64,
    /// Commands that did nothing but wait for the shareholders. Their nodes submit them again.
    pub awaited_flush: u64,
    /// Flushes of shareholders that took effect. The output calls them reports.
    pub flushes: u64,
    /// Other commands of shareholders, or about them, that took effect. The output has this name.
    pub share_holder_commands: u64,
    /// Commands of shareholders, or about them, that had no effect: they came twice, or out of
    /// order.
    pub ignored: u64,
}

/// Totals of the checks of one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitTotals {
    /// Its name.
    pub name: String,
    /// Its kind.
    pub kind: &'static str,
    /// Checks to which it applied.
    pub checks: u64,
    /// How many of these checks were allowed.
    pub allowed: u64,
    /// Units that the allowed checks were charged, and those in `reported`.
    pub units: u64,
    /// Units that shareholders allowed from memory, and flushed. The log does not have their
    /// checks.
    pub flushed_units: u64,
}

/// The files of a cluster's node that is not running. Its data directory is locked.
pub(super) struct StoppedNode {
    pub(super) node_file: NodeFile,
    pub(super) storage: SharedStorage,
    pub(super) log: ReadOnlyLog,
    /// Locks the log.
    pub(super) lock: Directory,
}

impl StoppedNode {
    pub(super) fn open(data: &Path) -> Result<Self, StartError> {
        let Some(node_file) = NodeFile::read(data)? else {
            let source = std::io::Error::other(format!("{} has no file `node`", data.display()));
            return Err(StartError::System {
                resource: "the data directory of a cluster's node",
                source,
            });
        };

        let id = node_file.identity.id;
        let storage =
            SharedStorage::new(Mutex::new(DataDirectory::open(data, node_file.identity)?));
        let path = data.join(LOG_DIRECTORY);
        let lock = Directory::open(&path).map_err(|error| DiskError::Io {
            operation: "open the log's directory",
            path: path.display().to_string(),
            source: std::io::Error::other(format!("{error:?}")),
        })?;
        let boot = boot_id().map_err(system_error("boot id"))?;
        let log = ReadOnlyLog::read(&lock, &path.display().to_string(), id, boot)?;
        Ok(Self { node_file, storage, log, lock })
    }
}

/// A host without state, for the log or a snapshot of an instance that is not running.
pub(super) fn empty_host(identity: InstanceIdentity) -> Result<ServiceHost, StartError> {
    // The largest possible table, so that it is never full. If the cluster's table was full, the
    // leader refused the request, and the log records that.
    ServiceHost::empty(identity, config::KEYS_MAX_HIGHEST, 1)
}

/// Reads a data directory and replays its log.
///
/// # Errors
/// If it is not the directory of a cluster's node, or another process uses it; if the log or a
/// snapshot is damaged; or if an entry cannot be applied.
pub fn inspect(data: &Path, inspect_options: InspectOptions) -> Result<InspectReport, StartError> {
    finish_upgrade(data)?;
    // A directory of data format 2 is read from a converted copy, which is removed afterwards.
    if let Some((copy, _)) = prepare_upgrade(data)? {
        return inspect(&copy.staging_directory(), inspect_options);
    }

    let InspectOptions { to, on_command } = inspect_options;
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
        torn_tail: log.torn_tail().map(|torn_tail| IncompleteRecord {
            file: torn_tail.path.clone(),
            offset: torn_tail.offset,
            detail: torn_tail.detail.clone(),
        }),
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

/// What the replay has found so far.
#[derive(Default)]
struct ReplayStats {
    commands: CommandCounts,
    limits: BTreeMap<LimitId, LimitCounts>,
    /// The limits whose numbers have passed to others.
    retired_limits: Vec<LimitTotals>,
    names: BTreeMap<LimitId, LimitName>,
    /// The version and the edition of the policy that `names` belong to.
    version: u64,
    limit_id_epoch: LimitIdEpoch,
    on_command: Option<CommandCallback>,
}

#[derive(Clone, Copy, Default)]
struct LimitCounts {
    checks: u64,
    allowed: u64,
    units: u64,
    flushed_units: u64,
}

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
    /// Reads the names again if the log has brought a new policy.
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

    fn retire_limits(&mut self, is_finished: impl Fn(LimitId) -> bool) {
        let limits: Vec<_> = self.limits.extract_if(.., |limit, _| is_finished(*limit)).collect();
        for (limit, LimitCounts { checks, allowed, units, flushed_units }) in limits {
            let name = self.limit_name(limit);
            let kind = self.names.get(&limit).map_or("", |limit| limit.kind.name());
            self.retired_limits.push(LimitTotals {
                name,
                kind,
                checks,
                allowed,
                units,
                flushed_units,
            });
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
            limit_counts.units += if is_allowed { charge.cost } else { 0 };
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
        // A recall has this outcome too, but has done its work.
        Outcome::AwaitingFlush(_) if !is_share_holder_command(command) => "waited",
        Outcome::Ignored => "ignored",
        _ => "done",
    }
}

/// The limits of a command, with their costs. A flush has many counters of a limit, which are
/// added up.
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

/// All limits that ever had a number.
fn collect_limit_names(service: &Service) -> BTreeMap<LimitId, LimitName> {
    limit_names(&service.policies().ids()).into_iter().map(|limit| (limit.id, limit)).collect()
}

fn qualified_name(limit: &LimitName) -> String {
    let LimitName { api, name, window, .. } = limit;
    let dot = if window.is_empty() { "" } else { "." };
    format!("{api}.{name}{dot}{window}")
}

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
}

//! Reads the data directory of a node that is not running. Reports what its log contains, replays
//! the log, and reports the result. Changes nothing in the directory, except that opening it
//! deletes unfinished snapshots.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use tollkeeper_cluster::{Audit, ProposalId, ReplayInput, ReplayReport, SharedHome, replay};
use tollkeeper_disk::log::{Position, ReadOnlyLog, Tail, Vote};
use tollkeeper_disk::{
    DataDirectory, Directory, DiskError, InstanceIdentity, LimitName, boot_id, finish_upgrade,
    format_id,
};
use tollkeeper_engine::charge::{Charge, LimitId};
use tollkeeper_engine::decision::Verdict;
use tollkeeper_engine::group::{AppliedGroup, Command, Group, Operands, Outcome};
use tollkeeper_engine::memory::ShareholderStep;
use tollkeeper_engine::numbering::Edition;
use tollkeeper_service::Service;

use crate::StartError;
use crate::config;
use crate::host::{ServiceHost, limit_names};

use super::legacy::format_2::prepare_upgrade;
use super::node_file::NodeFile;
use super::{LOG, system};

/// Called with each command that is replayed.
pub type EachLine = Box<dyn FnMut(Line) + Send + Sync>;

/// What to replay.
#[derive(Default)]
pub struct Inspection {
    /// Index of the last entry to replay. `None`: the last one that is known to be committed.
    pub to: Option<u64>,
    /// Called with each command.
    pub each: Option<EachLine>,
}

/// A replayed command and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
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
pub struct Inspected {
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
    pub cut: Option<IncompleteRecord>,
    /// Whether the end of the log may be missing. The node does not start then.
    pub may_be_short: bool,
    /// The state after the replay.
    pub replayed: ReplayReport,
    /// Counts of the replayed commands.
    pub commands: Commands,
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

impl Inspected {
    /// Whether the state or the replayed commands show that a node has had shares.
    pub fn has_shareholders(&self) -> bool {
        let Commands { waited, reports, holding, ignored, .. } = self.commands;
        !self.holders.is_empty() || [self.write_offs, waited, reports, holding, ignored] != [0; 5]
    }
}

/// A record at the end of the log that was not written whole.
pub struct IncompleteRecord {
    /// The path of its segment.
    pub file: String,
    /// Where it begins in that file.
    pub offset: u64,
    /// What it is, in words.
    pub what: String,
}

/// Counts of commands by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Commands {
    /// Checks that were allowed.
    pub allowed: u64,
    /// Checks that were denied.
    pub denied: u64,
    /// Requests with an id that were done before.
    pub repeated: u64,
    /// Commands that the engine or the leader refused, also because of their request id.
    pub refused: u64,
    /// Amendments, and reservations that were prolonged, settled or cancelled.
    pub amended: u64,
    /// Permits that clients released, including those that had expired.
    pub released: u64,
    /// Permits that clients tried to renew, including those that had expired.
    pub renewed: u64,
    /// Sessions that were opened.
    pub opened: u64,
    /// Commands and transactions on the keys of Redis clients.
    pub called: u64,
    /// Commands that did nothing but wait for the shareholders. Their nodes submit them again.
    pub waited: u64,
    /// Flushes of shareholders that took effect. The output calls them reports.
    pub reports: u64,
    /// Other commands of shareholders, or about them, that took effect. The output has this name.
    pub holding: u64,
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
    pub asked: u64,
    /// How many of these checks were allowed.
    pub allowed: u64,
    /// Units that the allowed checks were charged, and those in `reported`.
    pub units: u64,
    /// Units that shareholders allowed from memory, and flushed. The log does not have their
    /// checks.
    pub reported: u64,
}

/// The files of a cluster's node that is not running. Its data directory is locked.
pub(super) struct StoppedNode {
    pub(super) joined: NodeFile,
    pub(super) home: SharedHome,
    pub(super) log: ReadOnlyLog,
    /// Locks the log.
    pub(super) lock: Directory,
}

impl StoppedNode {
    pub(super) fn open(data: &Path) -> Result<Self, StartError> {
        let Some(joined) = NodeFile::read(data)? else {
            let source = std::io::Error::other(format!("{} has no file `node`", data.display()));
            return Err(StartError::System {
                what: "the data directory of a cluster's node",
                source,
            });
        };

        let id = joined.identity.id;
        let home = SharedHome::new(Mutex::new(DataDirectory::open(data, joined.identity)?));
        let path = data.join(LOG);
        let lock = Directory::open(&path).map_err(|error| DiskError::Io {
            doing: "open the log's directory",
            path: path.display().to_string(),
            source: std::io::Error::other(format!("{error:?}")),
        })?;
        let boot = boot_id().map_err(system("boot id"))?;
        let log = ReadOnlyLog::read(&lock, &path.display().to_string(), id, boot)?;
        Ok(Self { joined, home, log, lock })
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
pub fn inspect(data: &Path, inspection: Inspection) -> Result<Inspected, StartError> {
    finish_upgrade(data)?;
    // A directory of data format 2 is read from a converted copy, which is removed afterwards.
    if let Some((copy, _)) = prepare_upgrade(data)? {
        return inspect(&copy.folder(), inspection);
    }

    let Inspection { to, each } = inspection;
    let StoppedNode { joined, home, log, lock: _lock } = StoppedNode::open(data)?;
    let NodeFile { identity, node, name, .. } = joined;
    let mut inspected = Inspected {
        node,
        cluster: name,
        id: format_id(identity.id),
        segments: log.segments(),
        bytes: log.bytes(),
        records: log.records(),
        first: log.first(),
        last: log.last(),
        purged: log.purged(),
        committed: log.committed(),
        vote: log.vote(),
        cut: log.cut().map(|cut| IncompleteRecord {
            file: cut.path.clone(),
            offset: cut.offset,
            what: cut.what.clone(),
        }),
        may_be_short: log.tail() == Tail::MaybeLost,
        ..Inspected::default()
    };

    let host = empty_host(identity)?;
    let service = Arc::clone(&host.service);
    let auditor = Arc::new(Auditor {
        service: Arc::clone(&service),
        found: Mutex::new(Found { each, ..Found::default() }),
    });
    let host = Arc::new(host.audited(Arc::clone(&auditor) as Arc<dyn Audit>));
    let plan = ReplayInput { node, home, log, host, to };
    inspected.replayed = replay(plan).map_err(system("the log"))?;

    let mut found =
        core::mem::take(&mut *auditor.found.lock().unwrap_or_else(PoisonError::into_inner));
    found.follow_policy(&service);
    found.finish_limits(|_| true);
    inspected.commands = found.commands;
    inspected.limits = found.finished;
    inspected.keys = service.state().table().usage().keys;
    inspected.keys += service.state().store().live(inspected.replayed.now.time).count() as u64;
    inspected.policy = service.loaded().policy.version();
    (inspected.holders, inspected.write_offs) = service.monitor().shareholders_and_write_offs();
    Ok(inspected)
}

/// What the replay has found so far.
#[derive(Default)]
struct Found {
    commands: Commands,
    limits: BTreeMap<LimitId, Totals>,
    /// The limits whose numbers have passed to others.
    finished: Vec<LimitTotals>,
    names: BTreeMap<LimitId, LimitName>,
    /// The version and the edition of the policy that `names` belong to.
    version: u64,
    edition: Edition,
    each: Option<EachLine>,
}

#[derive(Clone, Copy, Default)]
struct Totals {
    asked: u64,
    allowed: u64,
    units: u64,
    reported: u64,
}

struct Auditor {
    service: Arc<Service>,
    found: Mutex<Found>,
}

impl Audit for Auditor {
    fn performed(&self, _: &ProposalId, group: &Group, performed: &AppliedGroup) {
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        found.follow_policy(&self.service);
        let applied = group.iter().zip(&performed.outcomes.list).enumerate();
        for (offset, ((ref command, Operands { charges, .. }), outcome)) in applied {
            found.note(command, outcome, charges);
            if let Some(mut each) = found.each.take() {
                let position = performed.position + offset as u32;
                each(found.line(performed.index, position, command, outcome, charges));
                found.each = Some(each);
            }
        }
    }
}

impl Found {
    /// Reads the names again if the log has brought a new policy.
    fn follow_policy(&mut self, service: &Service) {
        let policy = &service.loaded().policy;
        if self.version != policy.log_version() {
            let since = self.edition;
            self.finish_limits(|limit| policy.numbering().is_reused(limit, since));
            self.names = names_of(service);
            self.version = policy.log_version();
            self.edition = policy.numbering().edition;
        }
    }

    fn finish_limits(&mut self, is_finished: impl Fn(LimitId) -> bool) {
        let limits: Vec<_> = self.limits.extract_if(.., |limit, _| is_finished(*limit)).collect();
        for (limit, Totals { asked, allowed, units, reported }) in limits {
            let name = self.name(limit);
            let kind = self.names.get(&limit).map_or("", |limit| limit.kind.name());
            self.finished.push(LimitTotals { name, kind, asked, allowed, units, reported });
        }
    }

    fn note(&mut self, command: &Command, outcome: &Outcome, charges: &[Charge]) {
        let commands = &mut self.commands;
        let is_allowed = matches!(outcome, Outcome::Decided(decision)
            if decision.verdict == Verdict::Allow);
        let count = match outcome {
            Outcome::Decided(_) if is_allowed => &mut commands.allowed,
            Outcome::Decided(_) => &mut commands.denied,
            Outcome::Repeated(_) => &mut commands.repeated,
            Outcome::Released(_) => &mut commands.released,
            Outcome::Renewed(_) => &mut commands.renewed,
            Outcome::Opened(_) => &mut commands.opened,
            Outcome::Called(_) => &mut commands.called,
            Outcome::Refused(_) | Outcome::BadLease(_) | Outcome::BadId(_) => &mut commands.refused,
            Outcome::Accepted if is_flush(command) => &mut commands.reports,
            Outcome::Ignored => &mut commands.ignored,
            Outcome::Waiting(_) if !is_of_shareholder(command) => &mut commands.waited,
            Outcome::Accepted | Outcome::Waiting(_) => &mut commands.holding,
            _ => &mut commands.amended,
        };
        *count += 1;

        if is_flush(command) && *outcome == Outcome::Accepted {
            for charge in charges {
                let totals = self.limits.entry(charge.limit).or_default();
                totals.units = totals.units.saturating_add(charge.cost);
                totals.reported = totals.reported.saturating_add(charge.cost);
            }
        }

        if !matches!((command, outcome), (Command::Check { .. }, Outcome::Decided(_))) {
            return;
        }
        for charge in charges {
            let totals = self.limits.entry(charge.limit).or_default();
            totals.asked += 1;
            totals.allowed += u64::from(is_allowed);
            totals.units += if is_allowed { charge.cost } else { 0 };
        }
    }

    fn line(
        &self,
        index: u64,
        position: u32,
        command: &Command,
        outcome: &Outcome,
        charges: &[Charge],
    ) -> Line {
        let costs = costs(command, charges).into_iter();
        let charges = costs.map(|(limit, cost)| (self.name(limit), cost)).collect();
        let outcome = outcome_name(command, outcome);
        Line { index, position, command: command.name(), outcome, charges }
    }

    fn name(&self, limit: LimitId) -> String {
        self.names.get(&limit).map_or_else(|| unnamed(limit), qualified_name)
    }
}

fn is_of_shareholder(command: &Command) -> bool {
    matches!(command, Command::Shareholder { .. })
}

fn is_flush(command: &Command) -> bool {
    matches!(command, Command::Shareholder { step: ShareholderStep::Flush { .. }, .. })
}

fn outcome_name(command: &Command, outcome: &Outcome) -> &'static str {
    match outcome {
        Outcome::Decided(decision) => match decision.verdict {
            Verdict::Allow => "allow",
            Verdict::Deny => "deny",
        },
        Outcome::Repeated(_) => "repeated",
        Outcome::Refused(_) | Outcome::BadLease(_) | Outcome::BadId(_) => "refused",
        // A recall has this outcome too, but has done its work.
        Outcome::Waiting(_) if !is_of_shareholder(command) => "waited",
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
fn names_of(service: &Service) -> BTreeMap<LimitId, LimitName> {
    limit_names(&service.policies().numbers()).into_iter().map(|limit| (limit.id, limit)).collect()
}

fn qualified_name(limit: &LimitName) -> String {
    let LimitName { api, name, window, .. } = limit;
    let dot = if window.is_empty() { "" } else { "." };
    format!("{api}.{name}{dot}{window}")
}

fn unnamed(limit: LimitId) -> String {
    match limit {
        LimitId::INLINE => "inline".to_owned(),
        LimitId(number) => format!("limit {number}"),
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::decision::Decision;
    use tollkeeper_engine::key::Key;
    use tollkeeper_engine::memory::{Recall, ShareholderId};
    use tollkeeper_engine::quota::{Align, Quota};
    use tollkeeper_engine::time::{Nanos, Now};

    use super::*;

    fn charge(limit: u16, cost: u64) -> Charge {
        let quota = Quota::fixed(1000, Nanos::from_secs(60), Align::Clock).unwrap();
        Charge::new(Key::from_words([0, cost]), quota, cost, LimitId(limit))
    }

    fn of_shareholder(step: ShareholderStep) -> Command {
        Command::Shareholder { charges: 0, shareholder: ShareholderId(7), number: 3, step }
    }

    #[test]
    fn reports_count_once_and_a_check_that_waited_is_no_decision() {
        let check = Command::Check { charges: 1, id: None };
        let report = of_shareholder(ShareholderStep::Flush { seen: 0 });
        let waiting = Outcome::Waiting(Recall { closing: 1, wait_max: Nanos::ZERO });
        let allow = Decision::plain(Verdict::Allow, None, Now::default());
        let (one, three) = ([charge(1, 2)], [charge(1, 5), charge(2, 4), charge(1, 6)]);
        let log: [(Command, Outcome, &[Charge], &str); 7] = [
            (report, Outcome::Accepted, &three, "done"),
            (report, Outcome::Ignored, &three, "ignored"),
            (check, waiting, &one, "waited"),
            (check, Outcome::Decided(allow), &one, "allow"),
            (of_shareholder(ShareholderStep::Recall), waiting, &[], "done"),
            (of_shareholder(ShareholderStep::Silent), Outcome::Accepted, &[], "done"),
            (of_shareholder(ShareholderStep::Silent), Outcome::Ignored, &[], "ignored"),
        ];
        let mut found = Found::default();
        for (command, outcome, charges, name) in log {
            found.note(&command, &outcome, charges);
            assert_eq!(outcome_name(&command, &outcome), name);
        }
        let none = Commands::default();
        let counts = Commands { allowed: 1, waited: 1, reports: 1, holding: 2, ignored: 2, ..none };
        assert_eq!(found.commands, counts);
        let totals = found.limits.values().map(|of| [of.asked, of.allowed, of.units, of.reported]);
        assert_eq!(totals.collect::<Vec<_>>(), [[1, 1, 13, 11], [0, 0, 4, 4]]);
        assert_eq!(costs(&report, &three), [(LimitId(1), 11), (LimitId(2), 4)]);
    }
}

//! Reads what a replay needs besides its policies: the logs, and the identities and overrides of customers.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::Path;

use crate::access_log::{Options, ReadError, Reader, Sorted, Survey, TIME_FIELDS, Wanted};
use crate::cli::bulk::{self, STANDARD, progress};
use crate::cli::policy::{PolicyError, load_with_files};
use crate::cli::warn;
use crate::engine::key::Seed;
use crate::node;
use crate::policy::{Handle, Identities, OverrideBook, OverrideRecords, Policy};

use super::{Replay, ReplayError, gaps};

/// What is kept of each request whatever the policy reads, in this order.
pub(super) const ALWAYS: [&str; 4] = ["method", "path", "status", "ip"];

/// The requests of all logs.
pub(super) struct Log {
    pub(super) files: Vec<String>,
    /// The values of each request.
    pub(super) wanted: Vec<Wanted>,
    pub(super) sorted: Sorted,
    pub(super) survey: Survey,
}

/// What a backup has, or nothing.
pub(super) struct Records {
    pub(super) seed: Seed,
    identities: Identities,
    overrides: OverrideRecords,
}

/// The identities and overrides under one policy.
#[derive(Clone)]
pub(super) struct Customers {
    pub(super) identities: Identities,
    pub(super) overrides: OverrideBook,
    /// Keys of an export whose hashes were made with another seed.
    pub(super) foreign_keys: u64,
}

impl Records {
    pub(super) fn open(arguments: &Replay) -> Result<Self, ReplayError> {
        let (seed, identities, overrides) = match &arguments.backup {
            Some(path) => node::records_of_backup(path)?,
            // Clients choose the keys, so they must not know where those lie in the table.
            None => (
                Seed::new(node::random_bytes()?),
                Identities::default(),
                OverrideRecords::default(),
            ),
        };
        Ok(Self { seed, identities, overrides })
    }

    pub(super) fn load_policy(&self, path: &Path) -> Result<Policy, PolicyError> {
        Ok(load_with_files(path, &self.seed)?.0)
    }

    pub(super) fn for_policy(
        &self,
        arguments: &Replay,
        policy: &Policy,
        api: &str,
    ) -> Result<Customers, ReplayError> {
        let (mut identities, mut overrides) = (self.identities.clone(), self.overrides.clone());
        let mut foreign_keys = 0;
        if let Some(path) = &arguments.identities {
            foreign_keys += bulk::read_identities(path, policy, api, &mut identities)?;
        }
        if let Some(path) = &arguments.overrides {
            foreign_keys += bulk::read_overrides(path, policy, &mut overrides)?;
        }
        Ok(Customers { identities, overrides: OverrideBook::new(&overrides, policy), foreign_keys })
    }
}

/// How to read the logs, so that they have all that the APIs read.
fn options(arguments: &Replay, apis: &[&Handle]) -> Result<Options, ReplayError> {
    let field = |name: &str| {
        arguments.field.iter().rfind(|field| field.name == name).map(|field| &*field.value)
    };
    let slots = apis.iter().flat_map(|api| api.slots()).map(|slot| &*slot.name);
    let others: BTreeSet<&str> = slots.filter(|name| !ALWAYS.contains(name)).collect();
    let meters: BTreeSet<&str> =
        apis.iter().flat_map(|api| api.meters()).map(|meter| &**meter).collect();
    let wanted = |name: &str, field: Option<&str>, is_amount| Wanted {
        name: name.to_owned(),
        field: field.map(str::to_owned),
        is_amount,
    };
    let mut all: Vec<Wanted> =
        ALWAYS.into_iter().chain(others).map(|name| wanted(name, field(name), false)).collect();
    for meter in meters {
        match field(meter) {
            Some(sum) => all.extend(sum.split('+').map(|part| wanted(meter, Some(part), true))),
            None => all.push(wanted(meter, None, true)),
        }
    }
    let known: BTreeSet<&str> = all.iter().map(|wanted| &*wanted.name).chain(TIME_FIELDS).collect();
    if let Some(unknown) = arguments.field.iter().find(|field| !known.contains(&*field.name)) {
        return Err(ReplayError::Field {
            name: unknown.name.clone(),
            known: Vec::from_iter(known).join(", "),
        });
    }
    Ok(Options {
        wanted: all,
        renamed: TIME_FIELDS
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), field(name)?.to_owned())))
            .collect(),
        pattern: arguments.log_format.clone(),
        zone: arguments.zone.clone(),
        is_day_first: arguments.day_first,
    })
}

impl Log {
    pub(super) fn read(arguments: &Replay, apis: &[&Handle]) -> Result<Self, ReplayError> {
        let options = options(arguments, apis)?;
        // Requests with one time keep the order of their files, which must not depend on the command.
        let mut paths: Vec<&Path> = arguments.logs.iter().map(AsRef::as_ref).collect();
        paths.sort();
        let mut seen = BTreeSet::new();
        if let Some(path) =
            paths.iter().find(|path| !seen.insert(path.canonicalize().unwrap_or(path.into())))
        {
            return Err(ReplayError::Twice(path.display().to_string()));
        }
        let bytes: u64 = paths.iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum();
        let (bar, mut reader, mut files) =
            (progress("reading", bytes as usize), Reader::new(&options), Vec::new());
        for path in paths {
            let is_standard = path.as_os_str() == STANDARD;
            if is_standard && io::stdin().is_terminal() {
                warn("reading standard input; end it with Ctrl-D");
            }
            let name =
                if is_standard { "standard input".to_owned() } else { path.display().to_string() };
            let read = match is_standard {
                true => reader.read(io::stdin().lock()),
                false => File::open(path)
                    .map_err(ReadError::Io)
                    .and_then(|file| reader.read(bar.wrap_read(file))),
            };
            read.map_err(|error| ReplayError::Log(name.clone(), error))?;
            files.push(name);
        }
        let (sorted, survey) =
            reader.finish().map_err(|error| ReplayError::Log("the logs".to_owned(), error))?;
        let log = Self { files, wanted: options.wanted, sorted, survey };
        if log.survey.requests == 0 {
            let lines = gaps::unreadable(&log).into_iter().map(|line| format!("\n  {line}"));
            let help = "\nName another format with --log-format, or the column with the time with --field time=NAME.";
            return Err(ReplayError::NoRequests(lines.collect::<String>() + help));
        }
        Ok(log)
    }

    /// The places among a request's values of an attribute, or of the parts of a meter.
    pub(super) fn places(&self, name: &str, is_amount: bool) -> impl Iterator<Item = usize> {
        (0..self.wanted.len()).filter(move |place| {
            self.wanted[*place].name == name && self.wanted[*place].is_amount == is_amount
        })
    }

    /// Whether some request has an attribute, or all parts of a meter are in some request.
    pub(super) fn has(&self, name: &str, is_amount: bool) -> bool {
        let counts = self.places(name, is_amount).map(|place| self.survey.with_value[place]);
        counts.min().is_some_and(|count| count > 0)
    }
}

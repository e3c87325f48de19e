//! Reads what a replay needs besides its policies: the logs, and the identities and overrides of customers.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use crate::access_log::{
    ALWAYS, Entry, OWN_FIELDS, Options, ReadError, Reader, Sorted, Survey, Wanted,
};
use crate::cli::bulk::{self, STANDARD, progress};
use crate::cli::policy::{PolicyError, load_with_files};
use crate::cli::text::printable;
use crate::cli::warn;
use crate::engine::key::Seed;
use crate::node;
use crate::policy::{
    Handle, Identities, Origin, OverrideIndex, OverrideRecords, Policy, TrustedProxies,
};

use super::{Replay, ReplayError, gaps, reading, warnings};

/// The indexes of [`ALWAYS`] among the values of a request.
pub(super) const METHOD: usize = 0;
pub(super) const PATH: usize = 1;
pub(super) const STATUS: usize = 2;
pub(super) const IP: usize = 3;

/// The requests of all logs.
pub(super) struct Log {
    pub(super) files: Vec<String>,
    /// The values of each request.
    pub(super) wanted: Vec<Wanted>,
    /// See [`Options::headers`].
    pub(super) headers: Vec<(String, String)>,
    pub(super) sorted: Sorted,
    pub(super) survey: Survey,
    /// Whether the user has named proxies.
    pub(super) has_trusted: bool,
}

/// One request of a log.
pub(super) struct Logged<'l> {
    pub(super) entry: Entry<'l>,
    fields: Vec<Option<&'l [u8]>>,
    /// When it may really have begun, if the log has whole seconds.
    pub(super) guessed_starts: [u64; 2],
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
    pub(super) overrides: OverrideIndex,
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
        let mut identities = self.identities.clone();
        let mut overrides = self.overrides.clone();
        let mut foreign_keys = 0;
        if let Some(path) = &arguments.identities {
            foreign_keys += bulk::read_identities(path, policy, api, &mut identities)?;
        }
        if let Some(path) = &arguments.overrides {
            foreign_keys += bulk::read_overrides(path, policy, &mut overrides)?;
        }
        Ok(Customers {
            identities,
            overrides: OverrideIndex::new(&overrides, policy),
            foreign_keys,
        })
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
    let known: BTreeSet<&str> = all.iter().map(|wanted| &*wanted.name).chain(OWN_FIELDS).collect();
    if let Some(unknown) = arguments.field.iter().find(|field| !known.contains(&*field.name)) {
        return Err(ReplayError::Field {
            name: unknown.name.clone(),
            known: Vec::from_iter(known).join(", "),
        });
    }
    Ok(Options {
        wanted: all,
        headers: declared_headers(apis),
        renamed: OWN_FIELDS
            .into_iter()
            .filter_map(|name| Some((name.to_owned(), field(name)?.to_owned())))
            .collect(),
        pattern: arguments.log_format.clone(),
        zone: arguments.zone.clone(),
        is_day_first: arguments.day_first,
        trusted: TrustedProxies(arguments.trusted.clone()),
        requests_max: arguments.show_fields.then_some(reading::SHOWN_REQUESTS_MAX),
    })
}

fn declared_headers(apis: &[&Handle]) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for api in apis {
        for (index, slot) in api.slots().iter().enumerate() {
            if let Some(Origin::Header(header)) = api.origin(index) {
                headers.push((slot.name.to_string(), header.to_string()));
            }
        }
    }
    headers
}

impl Log {
    /// Reads the files, and says on standard error which formats they have.
    pub(super) fn read(
        arguments: &Replay,
        paths: &[PathBuf],
        apis: &[&Handle],
    ) -> Result<Self, ReplayError> {
        let options = options(arguments, apis)?;
        let bytes: u64 = paths.iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum();
        let bar = progress("reading", bytes as usize);

        let mut reader = Reader::new(&options);
        let mut files = Vec::new();
        for path in paths {
            let is_standard = path.as_os_str() == STANDARD;
            if is_standard && io::stdin().is_terminal() {
                warn("reading standard input; end it with Ctrl-D");
            }
            let name =
                if is_standard { "standard input".to_owned() } else { path.display().to_string() };
            files.push(name.clone());

            let result = match is_standard {
                true => reader.read(io::stdin().lock()),
                false => File::open(path)
                    .map_err(ReadError::Io)
                    .and_then(|file| reader.read(bar.wrap_read(file))),
            };
            if let Err(error) = result {
                let survey = reader.survey();
                let is_unknown = matches!(error, ReadError::Line(..))
                    && survey.files.last().is_some_and(|file| file.requests == 0);
                let help = if is_unknown { help(&files, survey) } else { String::new() };
                return Err(ReplayError::Log { name, error, help });
            }
        }
        drop(bar);

        let (sorted, survey) = reader.finish()?;
        if survey.requests == 0 {
            return Err(ReplayError::NoRequests(help(&files, &survey)));
        }
        let has_trusted = !arguments.trusted.is_empty();
        let Options { wanted, headers, .. } = options;
        let log = Self { files, wanted, headers, sorted, survey, has_trusted };
        for line in reading::formats(&log) {
            warn(&line);
        }
        Ok(log)
    }

    /// The indexes among a request's values of an attribute, or of the parts of a meter.
    pub(super) fn indexes(&self, name: &str, is_amount: bool) -> impl Iterator<Item = usize> {
        (0..self.wanted.len()).filter(move |index| {
            self.wanted[*index].name == name && self.wanted[*index].is_amount == is_amount
        })
    }

    /// Whether some request has an attribute, or all parts of a meter are in some request.
    pub(super) fn has(&self, name: &str, is_amount: bool) -> bool {
        let counts = self.indexes(name, is_amount).map(|index| self.survey.with_value[index]);
        counts.min().is_some_and(|count| count > 0)
    }
}

/// The end of the message about logs of an unknown format: their first lines, and what to try.
fn help(files: &[String], survey: &Survey) -> String {
    let unreadable = gaps::unreadable(files, survey);
    let mut lines: Vec<String> = unreadable.iter().map(|line| format!("  {line}")).collect();

    let hints = warnings::hints(files, survey);
    if hints.is_empty() {
        let help = "Name another format with --log-format, or the column with the time with --field \
                    time=NAME.";
        lines.push(help.to_owned());
    }
    lines.iter().chain(&hints).map(|line| format!("\n{}", printable(line))).collect()
}

impl<'l> Logged<'l> {
    pub(super) fn new(log: &Log, entry: Entry<'l>, guessed_starts: [u64; 2]) -> Self {
        let mut fields = Vec::with_capacity(log.wanted.len());
        fields.extend(entry.values());
        Self { entry, fields, guessed_starts }
    }

    /// What the line has for a value, which may be empty. `None` if it has no such field.
    pub(super) fn field(&self, index: usize) -> Option<&'l [u8]> {
        self.fields[index]
    }

    pub(super) fn value(&self, index: usize) -> Option<&'l [u8]> {
        self.field(index).filter(|value| !value.is_empty())
    }

    /// A request without a method or a path is taken for `GET /`.
    pub(super) fn value_or_default(&self, index: usize) -> Option<&'l [u8]> {
        match index {
            METHOD => self.value(index).or(Some(b"GET")),
            PATH => self.value(index).or(Some(b"/")),
            _ => self.value(index),
        }
    }

    /// The sum of these amounts, or `None` if the line has none of them.
    pub(super) fn sum(&self, parts: &[usize]) -> Option<u64> {
        let amounts = parts.iter().filter_map(|index| str::from_utf8(self.value(*index)?).ok());
        amounts.map(|digits| digits.parse().unwrap_or(u64::MAX)).reduce(u64::saturating_add)
    }

    /// Without a logged duration, a request ends at once.
    pub(super) fn duration(&self) -> u64 {
        self.entry.duration.unwrap_or(0)
    }
}

//! Works out which fields the policies need, and reads those fields from the log files.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use tollkeeper_access_log::{
    BASE_VALUES, BUILT_IN_FIELDS, Options, ReadError, ReadStats, Reader, WantedValue,
};
use tollkeeper_bulk::{Feedback, STDIO_PATH, input_name};
use tollkeeper_policy::{Handle, Origin, TrustedProxies, printable};

use crate::log::Log;
use crate::{Replay, ReplayError, input_summary, unreadable, warnings};

/// Reads and sorts all requests, and reports the detected formats. Fails if there is no readable
/// request.
pub(crate) fn read(
    arguments: &Replay,
    paths: &[PathBuf],
    apis: &[&Handle],
) -> Result<Log, ReplayError> {
    let feedback @ Feedback { warn, progress_bar } = arguments.feedback;
    let options = options(arguments, apis)?;
    let bytes: u64 = paths.iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum();
    let bar = progress_bar("reading", bytes as usize);

    let mut reader = Reader::new(&options);
    let mut files = Vec::new();
    for path in paths {
        let is_stdin = path.as_os_str() == STDIO_PATH;
        if is_stdin && io::stdin().is_terminal() {
            warn("reading standard input; end it with Ctrl-D");
        }
        let name = input_name(path);
        files.push(name.clone());

        let result = if is_stdin {
            reader.read(io::stdin().lock())
        } else {
            File::open(path)
                .map_err(ReadError::Io)
                .and_then(|file| reader.read(bar.wrap_read(file)))
        };
        if let Err(error) = result {
            let stats = reader.stats();
            let has_unknown_format = matches!(error, ReadError::Line(..))
                && stats.files.last().is_some_and(|file| file.requests == 0);
            let help =
                if has_unknown_format { unknown_format_help(&files, stats) } else { String::new() };
            return Err(ReplayError::Log { name, error, help });
        }
    }
    drop(bar);

    let (sorted, stats) = reader.finish()?;
    if stats.requests == 0 {
        return Err(ReplayError::NoRequests(unknown_format_help(&files, &stats)));
    }

    let has_trusted_proxies = !arguments.trusted.is_empty();
    let Options { wanted: extracted_fields, headers, .. } = options;
    let log =
        Log { files, extracted_fields, headers, sorted, stats, has_trusted_proxies, feedback };
    for line in input_summary::formats(&log) {
        warn(&line);
    }
    Ok(log)
}

fn options(arguments: &Replay, apis: &[&Handle]) -> Result<Options, ReplayError> {
    let wanted = wanted_values(arguments, apis);
    check_field_names(arguments, &wanted)?;

    let mut field_overrides = Vec::new();
    for name in BUILT_IN_FIELDS {
        if let Some(field) = custom_field_name(arguments, name) {
            field_overrides.push((name.to_owned(), field.to_owned()));
        }
    }

    Ok(Options {
        wanted,
        headers: declared_headers(apis),
        field_overrides,
        pattern: arguments.log_format.clone(),
        zone: arguments.zone.clone(),
        is_day_first: arguments.day_first,
        trusted_proxies: TrustedProxies(arguments.trusted.clone()),
        requests_max: arguments.show_fields.then_some(input_summary::SHOWN_REQUESTS_MAX),
    })
}

/// Returns the field that `--field` maps `name` to. The last mapping wins.
fn custom_field_name<'a>(arguments: &'a Replay, name: &str) -> Option<&'a str> {
    arguments.field.iter().rfind(|(known, _)| known == name).map(|(_, field)| &**field)
}

/// Lists the values to extract: `BASE_VALUES`, then the other attributes, then the meters. A meter
/// that is a sum has one value per term.
fn wanted_values(arguments: &Replay, apis: &[&Handle]) -> Vec<WantedValue> {
    let slots = apis.iter().flat_map(|api| api.slots()).map(|slot| &*slot.name);
    let attributes: BTreeSet<&str> = slots.filter(|name| !BASE_VALUES.contains(name)).collect();
    let meters: BTreeSet<&str> =
        apis.iter().flat_map(|api| api.meters()).map(|meter| &**meter).collect();

    let mut wanted = Vec::new();
    for name in BASE_VALUES.into_iter().chain(attributes) {
        let field = custom_field_name(arguments, name).map(str::to_owned);
        wanted.push(WantedValue { name: name.to_owned(), field, is_amount: false });
    }

    for meter in meters {
        let fields = match custom_field_name(arguments, meter) {
            Some(sum) => sum.split('+').map(|field| Some(field.to_owned())).collect(),
            None => vec![None],
        };
        for field in fields {
            wanted.push(WantedValue { name: meter.to_owned(), field, is_amount: true });
        }
    }
    wanted
}

fn check_field_names(arguments: &Replay, wanted: &[WantedValue]) -> Result<(), ReplayError> {
    let known: BTreeSet<&str> =
        wanted.iter().map(|value| &*value.name).chain(BUILT_IN_FIELDS).collect();
    match arguments.field.iter().find(|(name, _)| !known.contains(&**name)) {
        Some((name, _)) => {
            Err(ReplayError::Field { name: name.clone(), known: Vec::from_iter(known).join(", ") })
        }
        None => Ok(()),
    }
}

/// Returns the attributes that the policies read from headers, as `(attribute, header)`.
fn declared_headers(apis: &[&Handle]) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for api in apis {
        for (index, slot) in api.slots().iter().enumerate() {
            if let Some(Origin::Header(header)) = api.slots().origin(index) {
                headers.push((slot.name.to_string(), header.to_string()));
            }
        }
    }
    headers
}

/// Returns the suffix for an error about an unknown format: the first unreadable lines, and flags
/// to try.
fn unknown_format_help(files: &[String], read_stats: &ReadStats) -> String {
    let unreadable = unreadable::lines(files, read_stats);
    let mut lines: Vec<String> = unreadable.iter().map(|line| format!("  {line}")).collect();

    let hints = warnings::hints(files, read_stats);
    if hints.is_empty() {
        let help =
            "Specify the format with --log-format, or the timestamp column with --field time=NAME.";
        lines.push(help.to_owned());
    }
    lines.iter().chain(&hints).map(|line| format!("\n{}", printable(line))).collect()
}

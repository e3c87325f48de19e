//! Gives the requests of the logs to the policies, in the order in which they began.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use crate::access_log::Entry;
use crate::cli::bulk::{progress, write_cell};
use crate::engine::time::UtcTime;
use crate::policy::format_time;

use super::ReplayError;
use super::log::{GuessedStarts, Log, LoggedRequest};
use super::range::Guesser;
use super::trial::Trial;

/// The progress bar moves after so many requests.
const PROGRESS_REQUESTS: u64 = 1 << 14;

/// How many requests a new policy decides otherwise than the old one.
#[derive(Clone, Copy, Default)]
pub(super) struct Change {
    pub(super) newly_denied: u64,
    pub(super) newly_allowed: u64,
}

/// Gives all requests to a policy, and to the old one if there are two. `decisions` names a file
/// for those of the first.
pub(super) fn replay(
    log: &Log,
    trials: &mut [Trial<'_>],
    decisions: Option<&Path>,
) -> Result<Change, ReplayError> {
    let mut decisions = decisions.map(Decisions::create).transpose()?;
    let bar = progress("deciding", log.survey.requests as usize);
    let mut entries = log.sorted.entries()?;
    let mut guesser = Guesser::new(log)?;

    let mut change = Change::default();
    let mut count = 0_u64;
    while let Some(entry) = entries.next_entry()? {
        let guessed_starts = if log.survey.coarse > 0 {
            guesser.starts(&entry)?
        } else {
            GuessedStarts { spread: entry.start, together: entry.start }
        };
        let logged = LoggedRequest::new(log, entry, guessed_starts);

        let denial = trials[0].decide(&logged)?;
        if let Some(old) = trials.get_mut(1) {
            match (old.decide(&logged)?, denial) {
                (None, Some(_)) => change.newly_denied += 1,
                (Some(_), None) => change.newly_allowed += 1,
                _ => {}
            }
        }
        if let Some(decisions) = &mut decisions {
            decisions.write(log, &entry, denial.map(|cause| trials[0].name_of(cause)))?;
        }

        count += 1;
        if count.is_multiple_of(PROGRESS_REQUESTS) {
            bar.set_position(count);
        }
    }

    if let Some(Decisions { path, out }) = &mut decisions {
        out.flush().map_err(|error| write_error(path, error))?;
    }
    Ok(change)
}

/// The file of `--decisions`.
struct Decisions<'p> {
    path: &'p Path,
    out: BufWriter<File>,
}

impl<'p> Decisions<'p> {
    fn create(path: &'p Path) -> Result<Self, ReplayError> {
        let mut out = BufWriter::new(File::create(path).map_err(|error| write_error(path, error))?);
        writeln!(out, "file,line,time,decision,by").map_err(|error| write_error(path, error))?;
        Ok(Self { path, out })
    }

    fn write(
        &mut self,
        log: &Log,
        entry: &Entry<'_>,
        denied_by: Option<String>,
    ) -> Result<(), ReplayError> {
        let mut file = String::new();
        write_cell(&log.files[entry.source as usize], &mut file);
        let time = format_time(UtcTime::from_nanos(entry.start));
        let decision = denied_by.map_or("allow,".to_owned(), |cause| format!("deny,{cause}"));
        writeln!(self.out, "{file},{},{time},{decision}", entry.line)
            .map_err(|error| write_error(self.path, error))
    }
}

fn write_error(path: &Path, error: io::Error) -> ReplayError {
    ReplayError::Write(path.display().to_string(), error)
}

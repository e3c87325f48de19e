//! `tollkeeper policy import envoy`: reads the YAML files, and prints the converter's diagnostics.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use crate::bulk::Encoding;
use crate::engine::cold_sort::ColdSort;
use crate::import::{EnvoyFiles, OverrunMode};
use crate::policy::Source;

use super::text::pluralize;
use super::{fail, print_note};

/// The maximum size of all input files together. A rendered Helm chart is much larger than its
/// rules.
const INPUT_BYTES_MAX: u64 = 8 << 20;

/// The rules do not say whether costs arrive after the response, so the user has to decide.
const RETROACTIVE_NOTE: &str = "note: if the gateway sends tokens after the response, as \
    agentgateway and Envoy AI Gateway do, these limits are not enforced: import with `--debt`, \
    or set `charge = \"debt\"` on each token limit";

#[derive(Args)]
pub(super) struct ImportEnvoy {
    /// YAML files, directories of YAML files, or `-` for standard input
    #[arg(value_name = "FILE", required = true)]
    paths: Vec<PathBuf>,
    /// Charge costs that exceed the remaining quota as debt. Use this if Envoy sends costs after
    /// the response, as with the token limits of agentgateway and Envoy AI Gateway
    #[arg(long)]
    debt: bool,
    /// Domain for rules that do not specify one, as in the values of some Helm charts
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    domain: Option<String>,
    /// Encoding of the files, such as windows-1252, unless they have a byte order mark
    #[arg(long, value_name = "NAME", default_value = "utf-8")]
    encoding: Encoding,
    /// Exit 2 without printing a policy if a rule would be skipped or change its meaning
    #[arg(long)]
    strict: bool,
}

impl ImportEnvoy {
    /// Returns the text of the policy. Diagnostics and errors are printed to standard error.
    pub(super) fn run(&self) -> Result<String, ExitCode> {
        let texts = self.read()?;
        let sources: Vec<_> = texts.iter().map(|(name, text)| Source { name, text }).collect();
        let files = EnvoyFiles::new(&sources);
        let overrun = if self.debt { OverrunMode::Retroactive } else { OverrunMode::Deny };
        let imported = files
            .import(overrun, self.domain.as_deref())
            .map_err(|error| fail(&files.describe(&error)))?;

        if imported.drops_costs {
            print_note(RETROACTIVE_NOTE);
        }

        // Warnings are printed last, so that they stay on the screen.
        let (warnings, infos): (Vec<_>, Vec<_>) =
            imported.diagnostics.iter().partition(|diagnostic| diagnostic.changes_rule);
        for (severity, diagnostics) in [("note", &infos), ("warning", &warnings)] {
            for diagnostic in diagnostics.iter() {
                print_note(&format!("{severity}: {}", files.describe(diagnostic)));
            }
        }

        if !warnings.is_empty() {
            let warnings = pluralize(warnings.len() as u64, "warning");
            let summary =
                format!("{warnings}: some rules were skipped, or may not behave as written");
            if self.strict {
                return Err(fail(&format!("{summary}; `--strict` prints no policy")));
            }
            print_note(&summary);
        }
        Ok(imported.policy)
    }

    /// Returns the name and text of each input file.
    fn read(&self) -> Result<Vec<(String, String)>, ExitCode> {
        let unreadable = |path: &Path, error: io::Error| {
            fail(&format!("cannot read {}: {error}", path.display()))
        };

        let mut texts = Vec::new();
        let mut left = INPUT_BYTES_MAX;
        for path in &self.paths {
            for path in yaml_files(path).map_err(|error| unreadable(path, error))? {
                let text = read_text(&path, self.encoding, &mut left)
                    .map_err(|error| unreadable(&path, error))?;
                texts.push((path.display().to_string(), text));
            }
        }
        Ok(texts)
    }
}

/// Returns the sorted YAML files in `path`, or `path` itself if it is not a directory.
fn yaml_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let paths = std::fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|end| end == "yaml" || end == "yml"));
    paths.cold_sort();
    if paths.is_empty() {
        Err(io::Error::other("the directory has no *.yaml or *.yml files"))
    } else {
        Ok(paths)
    }
}

/// Reads a file, and subtracts its size from the budget `left`.
fn read_text(path: &Path, encoding: Encoding, left: &mut u64) -> io::Result<String> {
    let input: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut input = input.take(*left + 1);
    let text = encoding.decode(&mut input);
    *left = input.limit().checked_sub(1).ok_or_else(|| {
        io::Error::other(format!("the input files exceed {INPUT_BYTES_MAX} bytes in total"))
    })?;
    text
}

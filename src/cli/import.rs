//! `tollkeeper policy import envoy`: reads the YAML files, and prints the converter's diagnostics.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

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
                let text = read_text(&path, &mut left).map_err(|error| unreadable(&path, error))?;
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

/// Reads a file, and subtracts its size from the budget `left`. Besides UTF-8, accepts UTF-16 with
/// a byte order mark, which is how PowerShell saves the output of `kubectl`.
fn read_text(path: &Path, left: &mut u64) -> io::Result<String> {
    let input: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    input.take(*left + 1).read_to_end(&mut bytes)?;
    *left = left.checked_sub(bytes.len() as u64).ok_or_else(|| {
        io::Error::other(format!("the input files exceed {INPUT_BYTES_MAX} bytes in total"))
    })?;

    let unit: fn([u8; 2]) -> u16 = match bytes[..] {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8(bytes).map_err(io::Error::other),
    };
    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
    String::from_utf16(&units).map_err(io::Error::other)
}

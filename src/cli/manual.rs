//! `tollkeeper completions` and `tollkeeper man`: generate shell completions and man pages from the
//! clap definitions.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::{Cli, fail};

/// Print a shell completion script for commands and flags
#[derive(Args)]
#[command(after_help = "Example:\n  source <(tollkeeper completions bash)")]
pub(super) struct Completions {
    /// Shell to generate completions for
    shell: Shell,
}

/// Generate a man page for each command
#[derive(Args)]
#[command(after_help = "Example:\n  tollkeeper man ~/.local/share/man/man1")]
pub(super) struct Man {
    /// Output directory
    directory: PathBuf,
}

impl Completions {
    pub(super) fn run(self) -> ExitCode {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "tollkeeper", &mut script);
        // A closed pipe is not an error.
        let _ = std::io::stdout().write_all(&script);
        ExitCode::SUCCESS
    }
}

impl Man {
    pub(super) fn run(self) -> ExitCode {
        let created = std::fs::create_dir_all(&self.directory);
        match created.and_then(|()| clap_mangen::generate_to(Cli::command(), &self.directory)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&format!("cannot write to {}: {error}", self.directory.display())),
        }
    }
}

//! `tollkeeper serve`: sets up logging, resolves the settings and runs a node.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use tollkeeper_protocol::client::text_file;
use tracing_subscriber::filter::{LevelFilter, Targets};

use crate::config::{Config, ConfigError, RawSettings, StartSnapshot};
use crate::node::{self, ReadyNode, RestoreFrom};

use super::demo::orphans::exit_with_demo;
use super::next_steps::next_steps;
use super::{CommandResult, fail_with};

#[derive(Debug, thiserror::Error)]
enum SettingsError {
    #[error("cannot read config {0}: {1}")]
    Read(PathBuf, std::io::Error),
    #[error("{0} is a policy, and --config takes the server's settings: write `--policy {0}`")]
    Policy(PathBuf),
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

/// Run the server until SIGTERM or SIGINT. On either signal, the server shuts down gracefully: it
/// tells clients to disconnect, responds to the requests that it has read, and exits 0 within 4
/// seconds. A second signal makes it exit immediately.
///
/// Without arguments, the server uses a built-in example policy, listens only on loopback
/// addresses, and keeps its counters in memory. With --data, it writes snapshots to disk and
/// restores the latest one on restart. The final snapshot is written at shutdown, in addition to
/// the 4 seconds. A crash loses all charges since the latest snapshot.
///
/// Exits 1 on a second signal, and 2 if startup fails. A cluster node exits 3 if it cannot write
/// its Raft log, 4 on a fatal Raft error, and 5 if it must be replaced. The node logs recovery
/// steps to stderr, and the other nodes keep running.
///
/// `TOLLKEEPER_LOG` sets the log levels, for example `debug` or `info,openraft=debug`. The Raft
/// library's logging is off by default, because the node itself logs leader changes and peer
/// reachability.
#[derive(Args)]
pub(super) struct Serve {
    #[command(flatten)]
    flags: RawSettings,
}

impl Serve {
    pub(super) fn run(self, warnings: &[String]) -> CommandResult {
        if let Some(directory) = &self.flags.demo_directory {
            exit_with_demo(directory.clone());
        }

        log_to_stderr();
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let config = self.config().map_err(fail_with)?;

        if config.ignores_leader_priorities() {
            tracing::warn!(
                "--leader-priorities has no effect, because this node runs without --cluster"
            );
        }

        let restore = match self.flags.restore {
            None | Some(StartSnapshot::Latest) => RestoreFrom::Latest,
            Some(StartSnapshot::Previous) => RestoreFrom::Previous,
        };
        node::run(&config, restore, print_ready_line).map_err(fail_with)?;
        Ok(ExitCode::SUCCESS)
    }

    /// Merges the flags with the `--config` file, and validates the result.
    fn config(&self) -> Result<Config, SettingsError> {
        let file = match &self.flags.config {
            None => RawSettings::default(),
            Some(path) => {
                let name = path.display().to_string();
                let text = text_file::read(path)
                    .map_err(|error| SettingsError::Read(path.clone(), error))?;
                if RawSettings::has_key(&text, "api") {
                    return Err(SettingsError::Policy(path.clone()));
                }
                RawSettings::parse(&name, &text)?
            }
        };

        let config = Config::resolve(self.flags.clone(), file);
        let config =
            if self.flags.for_tests { config.and_then(Config::into_test_mode) } else { config };
        Ok(config?)
    }
}

/// Announces on stdout that the node is ready. Scripts get exactly one line; a terminal also gets
/// next steps if the built-in policy is in use.
fn print_ready_line(node: &ReadyNode) {
    let mut stdout = std::io::stdout().lock();
    let mut text = format!("{}\n", node.line);
    if node.runs_built_in_policy && stdout.is_terminal() {
        text.push_str(&next_steps(node));
    }

    // A closed stdout must not stop the server.
    let _ = stdout.write_all(text.as_bytes());
    let _ = stdout.flush();
}

/// Installs the logger, which writes text to a terminal and JSON lines otherwise. `TOLLKEEPER_LOG`
/// sets the levels.
fn log_to_stderr() {
    use tracing_subscriber::prelude::*;

    use super::log_format::{JsonLines, TextFields};

    let levels = LogLevels::from_environment();
    let registry = tracing_subscriber::registry().with(levels.filter.clone());
    let lines = tracing_subscriber::fmt::layer();
    if std::io::stderr().is_terminal() {
        registry.with(lines.fmt_fields(TextFields).with_writer(std::io::stderr)).init();
    } else {
        registry.with(lines.json().with_writer(|| JsonLines(std::io::stderr()))).init();
    }
    levels.warn();
}

/// The crates whose modules a filter can name.
const LOGGING_CRATES: [&str; 4] = ["tollkeeper", "openraft", "h2", "hyper"];

/// The meaning of `TOLLKEEPER_LOG`.
///
/// `tracing` reads any unknown word as the name of a module, and logs nothing from the modules that
/// a filter does not name. Taken as it is, a mistake such as `warning` would turn off all logging.
struct LogLevels {
    filter: Targets,
    problem: Option<LogLevelProblem>,
}

#[derive(Debug, PartialEq, Eq)]
enum LogLevelProblem {
    /// The value is ignored.
    Invalid(String),
    /// The value is used, but hides even the errors of the modules that it does not name.
    NoDefaultLevel,
}

impl LogLevels {
    fn from_environment() -> Self {
        Self::parse(&std::env::var_os("TOLLKEEPER_LOG").unwrap_or_default().to_string_lossy())
    }

    fn parse(text: &str) -> Self {
        let default = Targets::new()
            .with_default(LevelFilter::INFO)
            .with_target("openraft", LevelFilter::OFF);
        // `tracing` would read an empty directive as the level `error`.
        let directives = text.split(',').map(str::trim).filter(|directive| !directive.is_empty());
        let directives = directives.collect::<Vec<_>>().join(",");
        if directives.is_empty() {
            return Self { filter: default, problem: None };
        }

        match directives.parse::<Targets>() {
            Ok(filter) if covers_server(&filter) => Self { filter, problem: None },
            Ok(filter) if selects_modules(&filter) => Self {
                filter: filter.with_target(module_path!(), LevelFilter::WARN),
                problem: Some(LogLevelProblem::NoDefaultLevel),
            },
            _ => Self { filter: default, problem: Some(LogLevelProblem::Invalid(text.to_owned())) },
        }
    }

    /// Logs any problem with the variable. Call it once the logger is installed.
    fn warn(&self) {
        match &self.problem {
            None => {}
            Some(LogLevelProblem::Invalid(text)) => tracing::warn!(
                "TOLLKEEPER_LOG is ignored: it must be like `debug` or `info,openraft=debug`, but is \
                 `{text}`"
            ),
            Some(LogLevelProblem::NoDefaultLevel) => tracing::warn!(
                "TOLLKEEPER_LOG has no default level, so only the modules that it names are \
                 logged: start it with `info,` to keep the others"
            ),
        }
    }
}

/// Returns whether `filter` sets a level for all of Tollkeeper's modules.
fn covers_server(filter: &Targets) -> bool {
    filter.default_level().is_some() || filter.iter().any(|(target, _)| target == "tollkeeper")
}

/// Returns whether `filter` enables a module that exists, and has no word that may be a misspelled
/// level. Such a word is parsed as a module with the level `trace`.
fn selects_modules(filter: &Targets) -> bool {
    filter.iter().any(|(target, level)| is_known_target(target) && level != LevelFilter::OFF)
        && filter
            .iter()
            .all(|(target, level)| is_known_target(target) || level != LevelFilter::TRACE)
}

fn is_known_target(target: &str) -> bool {
    target.split("::").next().is_some_and(|name| LOGGING_CRATES.contains(&name))
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    fn logs(text: &str, level: Level) -> bool {
        LogLevels::parse(text).filter.would_enable("tollkeeper::node", &level)
    }

    #[test]
    fn an_invalid_value_is_reported_and_leaves_the_default() {
        for text in [
            "warning",
            "true",
            "tollkeper=debug",
            "tollkeeper_node=debug",
            "a=b",
            "info;h2",
            "inf,openraft=off",
            "inf,h2=warn",
            "openraft=off",
        ] {
            assert_eq!(
                LogLevels::parse(text).problem,
                Some(LogLevelProblem::Invalid(text.to_owned()))
            );
            assert!(logs(text, Level::INFO) && !logs(text, Level::DEBUG), "{text}");
        }
    }

    #[test]
    fn a_valid_value_is_used() {
        for text in ["DEBUG", " debug ", "debug,", "warn, tollkeeper::node=debug", "tollkeeper"] {
            assert_eq!(LogLevels::parse(text).problem, None, "{text}");
            assert!(logs(text, Level::DEBUG), "{text}");
        }
        assert!(logs("", Level::INFO) && !logs("off", Level::ERROR));
    }

    #[test]
    fn a_value_without_a_default_level_is_used_and_its_warning_is_visible() {
        let LogLevels { filter, problem } = LogLevels::parse("openraft=debug");
        assert_eq!(problem, Some(LogLevelProblem::NoDefaultLevel));
        assert!(filter.would_enable("tollkeeper::cli::serve", &Level::WARN));
        assert!(!filter.would_enable("tollkeeper::node", &Level::ERROR));
    }
}

//! Interprets `TOLLKEEPER_LOG`.
//!
//! `tracing` reads any unknown word as the name of a module, and logs nothing from the modules that
//! a filter does not name. Taken as it is, a mistake such as `warning` would turn off all logging.

use tracing_subscriber::filter::{LevelFilter, Targets};

use super::legacy::warn_invalid_log_levels;

/// The crates whose modules a filter can name.
const LOGGING_CRATES: [&str; 4] = ["tollkeeper", "openraft", "h2", "hyper"];

pub(super) struct LogLevels {
    pub(super) filter: Targets,
    problem: Option<Problem>,
}

#[derive(Debug, PartialEq, Eq)]
enum Problem {
    /// The value is ignored.
    Invalid(String),
    /// The value is used, but hides even the errors of the modules that it does not name.
    NoDefaultLevel,
}

impl LogLevels {
    pub(super) fn from_environment() -> Self {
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
            Ok(filter) if filter.iter().any(|(target, _)| is_known_target(target)) => Self {
                filter: filter.with_target(module_path!(), LevelFilter::WARN),
                problem: Some(Problem::NoDefaultLevel),
            },
            _ => Self { filter: default, problem: Some(Problem::Invalid(text.to_owned())) },
        }
    }

    /// Logs any problem with the variable. Call it once the logger is installed.
    pub(super) fn warn(&self) {
        match &self.problem {
            None => {}
            Some(Problem::Invalid(text)) => warn_invalid_log_levels(text),
            Some(Problem::NoDefaultLevel) => tracing::warn!(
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
        for text in
            ["warning", "true", "tollkeper=debug", "tollkeeper_node=debug", "a=b", "info;h2"]
        {
            assert_eq!(LogLevels::parse(text).problem, Some(Problem::Invalid(text.to_owned())));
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
        assert_eq!(problem, Some(Problem::NoDefaultLevel));
        assert!(filter.would_enable("tollkeeper::cli::log_levels", &Level::WARN));
        assert!(!filter.would_enable("tollkeeper::node", &Level::ERROR));
    }
}

//! Finds misspelled `TOLLKEEPER_*` environment variables, which would otherwise be ignored
//! silently.
//!
//! Other unknown variables are not reported. Kubernetes sets several for a service named
//! `tollkeeper`, and applications have their own.

use clap::Command;

/// The variables that belong to no flag: the server's, and those of the client libraries.
const OTHER_VARIABLES: [&str; 4] =
    ["TOLLKEEPER_LOG", "TOLLKEEPER_OFF", "TOLLKEEPER_SERVERS", "TOLLKEEPER_TIMEOUT"];

/// Returns a warning for each variable of this process that is one typo away from a real one.
pub(super) fn misspelling_warnings(cli: &Command) -> Vec<String> {
    let known = known_variables(cli);
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let warnings = names.filter_map(|name| {
        let intended = intended_variable(&name, &known)?;
        Some(format!("the variable {name} is unknown, and is ignored; did you mean {intended}?"))
    });
    warnings.collect()
}

fn known_variables(cli: &Command) -> Vec<&str> {
    let mut known = OTHER_VARIABLES.to_vec();
    let mut commands = vec![cli];
    while let Some(command) = commands.pop() {
        let variables = command.get_arguments().filter_map(|flag| flag.get_env()?.to_str());
        known.extend(variables.filter(|name| name.starts_with("TOLLKEEPER_")));
        commands.extend(command.get_subcommands());
    }
    known
}

/// Returns the known variable that differs from `name` only in case and by at most one edit.
fn intended_variable<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    if known.contains(&name) {
        return None;
    }
    let name = name.to_ascii_uppercase();
    let similar = known.iter().filter(|known| known.len().abs_diff(name.len()) <= 1);
    let distances = similar.map(|known| (strsim::osa_distance(known, &name), *known));
    distances.min().filter(|(distance, _)| *distance <= 1).map(|(_, known)| known)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn only_a_variable_with_one_typo_is_reported() {
        let cli = super::super::Cli::command();
        let known = known_variables(&cli);
        for (name, intended) in [
            ("TOLLKEEPER_POLCY", "TOLLKEEPER_POLICY"),
            ("TOLLKEEPER_DAAT", "TOLLKEEPER_DATA"),
            ("TOLLKEEPER_LOGS", "TOLLKEEPER_LOG"),
            ("TOLLKEEPER_max_keys", "TOLLKEEPER_MAX_KEYS"),
            ("TOLKEEPER_TOKEN_FILE", "TOLLKEEPER_TOKEN_FILE"),
        ] {
            assert_eq!(intended_variable(name, &known), Some(intended));
        }
        for name in ["TOLLKEEPER_DATA", "TOLLKEEPER_SERVERS", "TOLLKEEPER_PORT", "USERS", "PATH"] {
            assert_eq!(intended_variable(name, &known), None, "{name}");
        }
    }
}

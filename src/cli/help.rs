//! Customizes clap's help: groups the commands by task, and shortens `serve -h`. Man pages and
//! completions are not affected.

use std::ffi::OsString;

use clap::{Arg, Command, CommandFactory};

use super::Cli;

/// The commands by task. Each heading is printed with the suffix "commands:".
const GROUPS: &[(&str, &[&str])] = &[
    ("Basic", &["demo", "init", "serve", "check", "status"]),
    ("Policy", &["policy", "explain", "replay"]),
    ("Customer and billing", &["identity", "override", "credits", "usage", "history"]),
    ("Counter", &["peek", "report", "adjust", "set", "reset"]),
    ("Reservation and permit", &["reserve", "prolong", "settle", "cancel", "renew", "release"]),
    ("Server and cluster", &["top", "tail", "cluster", "cert", "principal", "bench"]),
    ("Data", &["backup", "restore", "snapshot", "log", "redis"]),
    ("Help", &["help", "completions", "man"]),
];

/// The flags that `serve -h` shows, each with a one-line description.
const COMMON_SETTINGS: &[(&str, &str)] = &[
    ("config", "TOML file with settings, as an alternative to flags"),
    ("policy", "Policy with the limits to enforce [default: a built-in example]"),
    ("listen", "IP:PORT for the binary protocol [default: 127.0.0.1:7440]"),
    ("admin", "IP:PORT for the console and the admin API [default: 127.0.0.1:7442]"),
    ("resp", "IP:PORT for Redis clients [default: off]"),
    ("http", "IP:PORT for checks over HTTP [default: off]"),
    ("http-trusted", "Proxies that may use forward-auth at --http: 10.0.0.0/8,::1"),
    ("rls", "IP:PORT for Envoy's rate limit service [default: off]"),
    ("tls", "Serve TLS with the certificates in this directory"),
    ("data", "Directory that persists counters [default: none, they are lost on restart]"),
];

const AFTER_COMMON_SETTINGS: &str = "Example:
  tollkeeper serve --policy policy.toml --data ./data --http 127.0.0.1:7443

`tollkeeper serve --help` lists all settings, including clustering, access control and memory.";

/// Returns the command-line parser. `arguments` affect only its help text.
pub(super) fn parser(arguments: &[OsString]) -> Command {
    let cli = Cli::command();
    let template = overview(&cli);
    let cli = cli.help_template(template);
    // Clap cannot hide a flag's environment variable from the short help alone, so check which help
    // was requested.
    let help_flag = arguments.iter().find(|word| *word == "-h" || *word == "--help");
    if help_flag.is_none_or(|flag| flag == "--help") {
        return cli;
    }
    cli.mut_subcommand("serve", |serve| {
        serve.mut_args(shorten_help).after_help(AFTER_COMMON_SETTINGS)
    })
}

fn shorten_help(flag: Arg) -> Arg {
    match COMMON_SETTINGS.iter().find(|(name, _)| flag.get_long() == Some(name)) {
        Some((_, line)) => flag.help(*line).hide_env(true),
        None => flag.hide(true),
    }
}

/// Returns the template for the top-level help. Clap itself supports only one heading for commands.
fn overview(cli: &Command) -> String {
    let header = cli.get_styles().get_header();
    let literal = cli.get_styles().get_literal();
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (task, names) in GROUPS {
        text += &format!("\n{header}{task} commands:{header:#}\n");
        for name in *names {
            // Clap adds the `help` command only when it parses, so that one is not found here.
            let about = cli.find_subcommand(name).and_then(Command::get_about);
            let about = about.map_or("Print the help of a command".into(), ToString::to_string);
            text += &format!("  {literal}{name:11}{literal:#}  {about}\n");
        }
    }
    text + &format!("\n{header}Options:{header:#}\n{{options}}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let cli = Cli::command();
        let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<_> = visible.map(Command::get_name).chain(["help"]).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.to_vec()).collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn every_common_setting_is_a_flag_with_that_default() {
        let cli = Cli::command();
        let serve = cli.find_subcommand("serve").unwrap();
        let default = |text: &str| {
            Some(text.split_once("[default: ")?.1.split([',', ']']).next()?.to_owned())
        };
        for (name, line) in COMMON_SETTINGS {
            let flag = serve.get_arguments().find(|flag| flag.get_long() == Some(name));
            let full = flag.expect(name).get_help().unwrap().to_string();
            assert!(default(line).is_none() || default(line) == default(&full), "{name}");
        }
    }
}

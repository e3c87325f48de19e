//! Collects a binary's commands, flags, environment variables and config keys.
//!
//! The names come from `--help` and from error messages.

use tollkeeper_testkit::{Directory, Output, command_for, run};

use super::Surface;

/// A value of each type that a config key can have.
const SAMPLES: [(&str, &str); 4] =
    [("string", "'127.0.0.1:1'"), ("integer", "1"), ("boolean", "true"), ("array", "['x']")];

/// Each config file here ends with this key, so that no server starts.
const NO_KEY: &str = "zz_no_such_key";

/// Adds all names that the binary lists.
pub(super) fn observe(binary: &str, directory: &Directory, found: &mut Surface) {
    read_help(binary, "", found);
    let refusal = serve(binary, directory, "").stderr;
    let (_, keys) = refusal.split_once("expected one of").expect(&refusal);
    for key in keys.split('`').skip(1).step_by(2) {
        let kinds = SAMPLES.iter().filter(|(kind, _)| takes_key(binary, directory, key, kind));
        kinds.for_each(|(kind, _)| found.add("config", format!("{key}:{kind}")));
    }
}

/// Joins the lines of a help text where a line break separates `[env:` from its variable.
fn unwrap_variables(help: &str) -> String {
    help.split("[env:").map(str::trim_start).collect::<Vec<_>>().join("[env: ")
}

fn read_help(binary: &str, command: &str, found: &mut Surface) {
    let heading = format!("command {command}");
    let heading = heading.trim_end();
    let help =
        run(command_for(binary, command.split_whitespace()).arg("--help")).assert_success().stdout;
    // `subject` is the flag or the argument that a line describes.
    let (mut section, mut subject, mut arguments) = ("", String::new(), 0);
    for line in unwrap_variables(&help).lines() {
        let text = line.trim_start();
        let first = text.split([' ', ',']).next().unwrap();
        match line.len() - text.len() {
            0 if !text.is_empty() => section = line,
            _ if section.starts_with("Example") => continue,
            2 if section.to_lowercase().ends_with("commands:") && first != "help" => {
                read_help(binary, format!("{command} {first}").trim_start(), found);
            }
            2 if section == "Arguments:" => {
                arguments += 1;
                subject = format!("{arguments}=");
            }
            2 | 6 if text.starts_with('-') => {
                let usage = text.split("  ").next().unwrap();
                let value = if usage.contains(" <") { "=" } else { "" };
                for flag in usage.split([' ', ',']).filter(|word| word.starts_with('-')) {
                    subject = format!("{flag}{value}");
                    found.add(heading, &subject);
                }
            }
            // A value that has a description of its own.
            _ if text.starts_with("- ") && text.contains(':') => {
                found.add(heading, format!("{subject}{}", text[2..].split(':').next().unwrap()));
            }
            _ => {}
        }
        let annotation = |start| text.split_once(start)?.1.split([']', '=']).next();
        if let Some(variable) = annotation("[env: ") {
            found.add(heading, format!("${variable}"));
        }
        for value in
            annotation("[possible values: ").into_iter().flat_map(|values| values.split(", "))
        {
            found.add(heading, format!("{subject}{value}"));
        }
    }
}

fn takes_key(binary: &str, directory: &Directory, key: &str, kind: &str) -> bool {
    let (_, value) = SAMPLES.iter().find(|(known, _)| *known == kind).unwrap();
    let refusal = serve(binary, directory, &format!("{key} = {value}")).stderr;
    refusal.contains(&format!("unknown field `{NO_KEY}`"))
}

/// Runs `serve` with a config file that it refuses.
fn serve(binary: &str, directory: &Directory, line: &str) -> Output {
    let config = directory.write("config.toml", &format!("{line}\n{NO_KEY} = 1\n"));
    run(&mut command_for(binary, ["serve", "--config", &config]))
}

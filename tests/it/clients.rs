//! Runs the shared scenarios in `clients/tests` for each language whose test applications are
//! installed. The tests download nothing.

mod java_example;

use std::process::Command;

use tollkeeper_testkit::{binary, lock_exclusive, report_skipped};

fn scenarios(language: &str) {
    let _exclusive = lock_exclusive();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/tests/run");
    let output =
        Command::new("python3").args([script, "--no-install", binary(), language]).output();
    let Ok(output) = output else { return report_skipped("there is no python3") };
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{report}{}", String::from_utf8_lossy(&output.stderr));
    report.lines().filter_map(|line| line.strip_prefix("SKIPPED ")).for_each(report_skipped);
}

#[test]
#[ignore = "needs the installed client; .ci/run runs it"]
fn the_scenarios_pass_for_node() {
    scenarios("node");
}

#[test]
#[ignore = "needs the installed client; .ci/run runs it"]
fn the_scenarios_pass_for_go() {
    scenarios("go");
}

#[test]
#[ignore = "needs the installed client; .ci/run runs it"]
fn the_scenarios_pass_for_python() {
    scenarios("python");
}

#[test]
#[ignore = "needs the installed client; .ci/run runs it"]
fn the_scenarios_pass_for_rust() {
    scenarios("rust");
}

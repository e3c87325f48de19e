//! Checks the Cargo features and profiles that determine build time and optimization.

use std::collections::BTreeSet;
use std::process::Command;

/// Each package of a build, with its features.
fn packages(arguments: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--offline", "--prefix=none", "--color=never", "--format={p} {f}"]);
    let output = tree.args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let lines = String::from_utf8(output.stdout).unwrap();
    lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

fn profiles() -> toml::Value {
    let mut manifest: toml::Table = include_str!("../Cargo.toml").parse().unwrap();
    manifest.remove("profile").unwrap()
}

/// One feature more for the tests builds that package again, and all that depend on it.
#[test]
fn the_tests_use_all_that_the_first_run_has_built() {
    let run_packages = packages(&["--features=testing", "--edges=normal,build"]);
    let of_tests = packages(&["--workspace", "--edges=normal,build,dev"]);
    let built_twice: Vec<&String> = run_packages.difference(&of_tests).collect();
    assert!(built_twice.is_empty(), "extend the feature `testing` for {built_twice:#?}");
    assert_eq!(profiles().get("test"), None, "put these settings into `dev`");
    // Macros ignore `lto`, but a dependency that they share with a test gets the test's setting.
    assert_eq!(profiles()["dev"].get("lto"), None, "the tests would build all macros again");
}

/// `dist` inherits what `release` says about single packages.
#[test]
fn packages_are_optimized_in_full() {
    let profiles = profiles();
    let (release, dist) = (&profiles["release"], &profiles["dist"]);
    for (name, inherited) in release["package"].as_table().unwrap() {
        let layers = [dist["package"].get(name), Some(inherited), Some(dist), Some(release)];
        for (key, fastest) in [("opt-level", 3), ("codegen-units", 1)] {
            let value = layers.iter().find_map(|&layer| layer?.get(key)?.as_integer());
            assert_eq!(value, Some(fastest), "{key} of {name}");
        }
    }
}

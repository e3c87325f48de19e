//! Tests that the Helm chart keeps every value of the last release, whose `values.yaml` is
//! stored next to its `surface.txt`. Also tests that the chart's versions follow the binary's.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::compatibility::releases::last_release_fixture;

/// The paths of all keys that begin a line, such as `tls.secret`.
fn value_names(yaml: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut parents: Vec<(usize, &str)> = Vec::new();
    for line in yaml.lines() {
        let text = line.trim_start();
        let Some((key, _)) = text.split_once(':') else { continue };
        if !key.chars().all(char::is_alphanumeric) {
            continue;
        }
        let indent = line.len() - text.len();
        parents.retain(|(outer, _)| *outer < indent);
        parents.push((indent, key));
        let path: Vec<&str> = parents.iter().map(|(_, key)| *key).collect();
        names.insert(path.join("."));
    }
    names
}

#[test]
fn no_value_of_the_last_released_chart_is_gone() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let today = value_names(&fs::read_to_string(top.join("deploy/helm/values.yaml")).unwrap());
    let released = value_names(&fs::read_to_string(last_release_fixture("values.yaml")).unwrap());
    assert!(released.contains("podMonitor.secret"), "{released:?}");
    let removed: Vec<&String> = released.difference(&today).collect();
    assert!(removed.is_empty(), "gone: {removed:?}");
}

/// Regression: release 0.6.0 had a chart of version 0.5.0.
#[test]
fn the_chart_has_the_version_of_the_binary() {
    let chart = include_str!("../../../../deploy/helm/Chart.yaml");
    for key in ["version: ", "appVersion: "] {
        let value = chart.lines().find_map(|line| line.strip_prefix(key)).expect(key);
        assert_eq!(value.trim_matches('"'), env!("CARGO_PKG_VERSION"), "{key}in Chart.yaml");
    }
}

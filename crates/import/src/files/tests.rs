//! Tests of whole imports: wrappers around rule sets, YAML spellings, multiple files and
//! diagnostics.

use proptest::prelude::*;
use tollkeeper_policy::testing::compile_text;

use super::*;
use crate::envoy;

const RULES: &str = "\
domain: app
descriptors:
- key: user
  rate_limit:
    unit: minute
    requests_per_unit: 16
";

fn import(text: &str) -> Imported {
    let imported = envoy(text, OverrunMode::Deny).unwrap_or_else(|error| panic!("{error}\n{text}"));
    compile_text(&imported.policy);
    imported
}

fn refusal(text: &str) -> String {
    envoy(text, OverrunMode::Deny).unwrap_err().to_string()
}

/// Returns the policy without the diagnostics at its top.
fn tables(text: &str) -> String {
    import(text).policy.split_once("schema = 1\n").unwrap().1.to_owned()
}

fn warnings(text: &str) -> Vec<String> {
    import(text)
        .diagnostics
        .iter()
        .filter(|diagnostic| diagnostic.changes_rule)
        .map(Diagnostic::to_string)
        .collect()
}

fn indented(text: &str, by: usize) -> String {
    text.lines().map(|line| format!("{}{line}\n", " ".repeat(by))).collect()
}

fn config_map(rules: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\ndata:\n  rules.yaml: |\n{}", indented(rules, 4))
}

#[test]
fn every_wrapping_gives_the_same_policy() {
    let map = config_map(RULES);
    let others = "apiVersion: v1\nkind: ConfigMap\ndata:\n  ini: '[a] descriptors: ]'\n  \
                  site.yaml: |\n    domain: example.com\n    port: 80\n---\n\
                  apiVersion: x/v1\nkind: EnvoyFilter\nspec:\n  domain: app\n  descriptors:\n  \
                  - entries: [{key: a, value: b}]\n";
    let json = r#"{"domain": "app", "descriptors": [{"key": "user", "rate_limit": {"unit": "minute", "requests_per_unit": 16}}]}"#;
    for text in [
        map.clone(),
        format!("---\n{others}---\n# nothing\n---\n{map}...\n"),
        format!("apiVersion: v1\nkind: List\nitems:\n-\n{}", indented(&map, 2)),
        format!("{map}  other: 5\nmetadata:\n  annotations:\n    last-applied: {RULES:?}\n"),
        format!("apiVersion: v1\nkind: ConfigMap\ndata: {{rules: {RULES:?}}}\n"),
        format!("domain: example.com\nlimiter:\n  config: |-\n{}", indented(RULES, 4)),
        format!("limiter:\n  enabled: true\n{}", indented(RULES, 2)),
        format!("image: {{tag: v1}}\nport: 80\n{RULES}"),
        format!("configs:\n- name: first\n{}", indented(RULES, 2)),
        format!(
            "domains:\n{}",
            indented(
                &RULES
                    .replace("domain: app\nd", "app:\n d")
                    .replace("\n-", "\n -")
                    .replace("\n  ", "\n   "),
                2
            )
        ),
        RULES
            .replace("domain: app\ndescriptors:", "descriptors:\n app:")
            .replace("\n-", "\n -")
            .replace("\n  ", "\n   "),
        format!("limits:\n{}", indented(RULES, 2))
            .replace("rate_limit", "rateLimit")
            .replace("requests_per_unit", "requestsPerUnit"),
        json.to_owned(),
    ] {
        for text in [text.clone(), format!("\u{feff}{}", text.replace('\n', "\r\n"))] {
            assert_eq!(tables(&text), tables(RULES), "{text}");
            assert_eq!(warnings(&text), [""; 0], "{text}");
        }
    }
}

#[test]
fn every_spelling_gives_the_same_policy() {
    let with = |line: &str| RULES.replace("  rate_limit", &format!("  {line}\n  rate_limit"));
    let nothing = ["value:", "value: ~", "value: NULL", "value: ''", "descriptors:"];
    let more = ["descriptors: []", "shadow_mode: no", "shadow_mode:", "metadata: {any: [1.5]}"];
    let numbers = ["1_6", "0x10", "+16", "'16'", "1.6e+01", "!!int 16"];
    let texts = (nothing.into_iter().chain(more).map(with))
        .chain(numbers.map(|number| RULES.replace("16", number)))
        .chain([RULES.replace("minute", "MINUTE"), format!("{RULES}    replaces:\n")]);
    for text in texts {
        assert_eq!(tables(&text), tables(RULES), "{text}");
        assert_eq!(warnings(&text), [""; 0], "{text}");
    }
    for value in ["true", "No", "007", "1.10", "0x1F"] {
        let (plain, quoted) = (format!("value: {value}"), format!("value: '{value}'"));
        assert_eq!(tables(&with(&plain)), tables(&with(&quoted)));
    }
    assert!(tables(&with("value: 'null'")).contains("\"null\""));
    assert_eq!(tables(&with("shadow_mode: Yes")), tables(&with("shadow_mode: true")));
    assert_eq!(tables("domain: app\ndescriptors:\n"), tables("domain: app\ndescriptors: []\n"));
}

/// Regression: a quoted `null` is a string, but was silently imported as no rate.
#[test]
fn only_an_unquoted_null_means_no_rate() {
    let with =
        |rate: &str| format!("domain: app\ndescriptors:\n- key: user\n  rate_limit: {rate}\n");
    assert_eq!(tables(&with("null")), tables("domain: app\ndescriptors:\n- key: user\n"));
    assert_eq!(warnings(&with("null")), [""; 0]);
    for rate in ["'null'", "\"null\"", "!!str null"] {
        assert!(warnings(&with(rate)).concat().contains("is the string \"null\""), "{rate}");
    }
}

#[test]
fn aliases_and_merge_keys_are_written_out() {
    let short = "domain: app\ndescriptors:\n\
                 - &a {key: a, rate_limit: &rate {unit: hour, requests_per_unit: 5}}\n\
                 - {key: b, rate_limit: *rate}\n\
                 - {key: c, rate_limit: {<<: *rate, requests_per_unit: 6}}\n\
                 - {<<: *a, key: d, rate_limit: {requests_per_unit: 7}}\n";
    let rule = |(key, units)| {
        format!("- {{key: {key}, rate_limit: {{unit: hour, requests_per_unit: {units}}}}}\n")
    };
    let long = [("a", 5), ("b", 5), ("c", 6), ("d", 7)].map(rule).concat();
    assert_eq!(import(short), import(&format!("domain: app\ndescriptors:\n{long}")));
}

/// Regression: a misspelt `requests_per_unit` became a rule that denied everybody.
#[test]
fn an_unknown_key_is_refused_with_its_line_and_a_suggestion() {
    for (right, wrong, line) in [
        ("requests_per_unit", "request_per_unit", 6),
        ("requests_per_unit", "requestsPerUnit", 6),
        ("rate_limit", "ratelimit", 4),
        ("descriptors", "descriptor", 2),
        ("domain", "Domain", 1),
        ("key", "kye", 3),
    ] {
        let text = RULES.replace(right, wrong);
        for (text, line) in [(config_map(&text), line + 4), (text, line)] {
            let found = refusal(&text.replace('\n', "\r\n"));
            assert!(found.starts_with(&format!("{line}: unknown key `{wrong}`")), "{found}");
            assert!(found.ends_with(&format!("did you mean `{right}`?")), "{found}");
        }
    }
    assert!(refusal(&format!("{RULES}    burst: 5\n")).contains("are `unit`, `requests_per_unit`"));
}

#[test]
fn files_that_cannot_be_imported_say_why() {
    for (text, expected) in [
        (String::new(), "1: found no rule set"),
        (config_map("a: b"), "1: found no rule set"),
        (config_map(&RULES.replace("16", "[16")), "invalid YAML"),
        (config_map(&RULES.replace("16", "{{ .Values.rate }}")), "`helm template`"),
        (RULES.replace("app", "''"), "1: `domain` is missing"),
        (RULES.replace("user", "~"), "3: a descriptor without `key`"),
        (RULES.replace("16", "1.5"), "6: requests_per_unit must be"),
        (format!("{RULES}---\n{RULES}"), "10: key `user` appears twice"),
        ("domain: a.b\n---\ndomain: a_b\n".to_owned(), "3: the domains `a.b` and `a_b`"),
    ] {
        assert!(refusal(&text).contains(expected), "{}", refusal(&text));
    }
}

#[test]
fn a_rule_that_does_not_mean_what_it_says_is_at_the_top_of_the_policy() {
    for (text, expected) in [
        (format!("{RULES}    shadow_mode: true\n"), "7: `shadow_mode` is ignored"),
        (format!("{RULES}  key: team\n"), "7: a second `key` overrides the first"),
        (format!("{RULES}    <<: {{unit: day}}\n"), "7: `<<` overrides the `unit`"),
        (RULES.replace("    ", "  "), "5: `unit` is ignored"),
        (RULES.replace("16", "010"), "6: `010` is octal, as in envoyproxy/ratelimit: 8"),
        (RULES.replace("16", ""), "5: without `requests_per_unit`"),
        (RULES.replace("app", "${APP}"), "1: `domain` has a placeholder"),
        (format!("{RULES}---\nother: {{requestsPerUnit: 5}}\n"), "8: ignored: this rate"),
        (config_map(&format!("{RULES}---\ndomain: b\ndescriptors: []\n")), "12: this document"),
    ] {
        assert!(warnings(&text)[0].starts_with(expected), "{:?}", warnings(&text));
        let policy = import(&text).policy;
        let top: Vec<&str> = policy.lines().take(2).collect();
        assert!(top[0].starts_with("# WARNING") && top[1].contains(expected), "{policy}");
    }
}

#[test]
fn several_files_give_an_api_for_each_domain() {
    let texts = [
        RULES.to_owned(),
        format!("{}---\n{}", RULES.replace("app", "web"), RULES.replace("user", "team")),
        RULES.replace("domain: app\n", ""),
    ];
    let names = ["a.yaml", "b.yaml", "c.yaml"];
    let sources: Vec<_> =
        names.iter().zip(&texts).map(|(name, text)| Source { name, text }).collect();
    let files = EnvoyFiles::new(&sources);
    let error = files.import(OverrunMode::Deny, None).unwrap_err();
    assert!(files.describe(&error).starts_with("c.yaml:1: `domain` is missing"));
    let imported = files.import(OverrunMode::Deny, Some("edge")).unwrap();
    assert!(
        files
            .describe(&imported.diagnostics[0])
            .starts_with("b.yaml:8: the domain `app` appears more than once")
    );
    let policy = compile_text(&imported.policy);
    let mut limits: Vec<_> =
        policy.limits().iter().map(|limit| format!("{}.{}", limit.api, limit.name)).collect();
    limits.sort();
    assert_eq!(limits, ["app.team", "app.user", "edge.user", "web.user"]);
}

proptest! {
    #[test]
    fn no_mix_of_yaml_panics(
        text in "(domain: |descriptors: |key: |rate_limit: |requests_per_unit: |<<: |&a |\\*a|\\||- |\n|\r|  |a|\\[|\\]|\\{|\\}|,|---){0,30}",
    ) {
        let files = EnvoyFiles::new(&[Source { name: "f", text: &text }]);
        if let Err(error) = files.import(OverrunMode::Deny, None) {
            prop_assert!(files.describe(&error).starts_with("f:"));
        }
    }
}

#[test]
fn an_error_near_a_no_break_space_names_it() {
    for text in ["domain:\u{a0}a\ndescriptors: []\n", "domain: a\ndescriptors:\n\u{a0}- key: k\n"] {
        let files = EnvoyFiles::new(&[Source { name: "f", text }]);
        let error = files.import(OverrunMode::Deny, None).err().unwrap();
        assert!(error.message.contains("U+00A0"), "{}", error.message);
    }
}

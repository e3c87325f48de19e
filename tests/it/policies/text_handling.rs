//! Tests text handling: line endings and byte order marks in files, structured header fields, and
//! the escaping of untrusted text.

use serde_json::json;
use tollkeeper_testkit::http::post;
use tollkeeper_testkit::{Daemon, Directory, Output, command, run};

fn policy(arguments: &[&str]) -> Output {
    run(command(["policy"]).args(arguments))
}

#[test]
fn a_strict_import_fails_only_if_a_rule_changes() {
    let directory = Directory::new("strict-import");
    let rules = "domain: a\ndescriptors:\n- key: k\n  value: \"x\\u202e\"\n  detailed_metric: true\n  \
                 rate_limit: {unit: day, requests_per_unit: 1}\n";
    let fine = directory.write("a.yaml", rules);
    let imported = policy(&["import", "envoy", "--strict", &fine]).assert_success();
    assert!(imported.stdout.contains(r#""x\U0000202E""#), "{}", imported.stdout);
    let utf16 =
        format!("\u{feff}{rules}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    std::fs::write(&fine, utf16).unwrap();
    assert_eq!(policy(&["import", "envoy", &fine]).assert_success().stdout, imported.stdout);

    let changed = rules.replace("domain: a", "domain: b").replace("day", "day, shadow_mode: true");
    let warning = format!("{}:6: `shadow_mode` is ignored", directory.write("b.yml", &changed));
    let all = directory.0.to_str().unwrap();
    let loose = policy(&["import", "envoy", all]).assert_success();
    assert!(loose.stderr.contains(&format!("warning: {warning}")), "{}", loose.stderr);
    assert!(loose.stdout.lines().nth(1).unwrap().contains(&warning), "{}", loose.stdout);
    assert!(loose.stdout.contains("[api.a]") && loose.stdout.contains("[api.b]"));
    let strict = policy(&["import", "envoy", "--strict", all]);
    assert_eq!((strict.code, strict.stdout.as_str()), (2, ""));
    assert!(strict.stderr.contains(&warning), "{}", strict.stderr);
}

#[test]
fn crlf_and_a_bom_change_no_body_and_no_error() {
    let good = r#"schema = 1
[api.app.limit]
calls = { fixed = "1/day" }
[api.app.denied]
body = """
{
  "limit": "{binding.name}"
}
"""
[[test]]
api = "app"
steps = [{ send = "GET /" }, { send = "GET /", body = "{\n  \"limit\": \"calls\"\n}\n" }]
"#;
    let directory = Directory::new("crlf-policy");
    let wrong = [("= 1\n", "= 9\n"), (".name", ".nmae"), ("day\" }", "day }"), ("\"app\"\n", "\n")];
    let texts = wrong.map(|(right, wrong)| (good.replace(right, wrong), 2));
    for (text, code) in [(good.to_owned(), 0)].into_iter().chain(texts) {
        let [lf, crlf] =
            [text.clone(), format!("\u{feff}{}", text.replace('\n', "\r\n"))].map(|text| {
                let path = directory.write("p.toml", &text);
                let (tested, json) = (policy(&["test", &path]), policy(&["test", "--json", &path]));
                (tested.code, tested.stdout, tested.stderr, json.stdout)
            });
        assert_eq!(lf.0, code, "{lf:?}");
        assert_eq!(crlf, lf);
    }
}

#[test]
fn structured_fields_stay_valid_with_huge_quotas_and_many_limits() {
    let presets = ["ietf-10", "ietf-07", "ietf-06", "polli-03", "x-ratelimit"];
    let api = |preset| {
        format!(
            "[api.{preset}]\nlimit.l.fixed = '2000000000000000/day'\nheaders.preset = '{preset}'\n"
        )
    };
    let many = (10..30).map(|n| format!("limit.{}{n}.fixed = '5/day'\n", "n".repeat(60)));
    let text = format!(
        "schema = 1\n{}[api.many]\nheaders.preset = 'ietf-10'\n{}",
        presets.map(api).concat(),
        many.collect::<String>()
    );
    let directory = Directory::new("structured-fields");
    let daemon = Daemon::start_with(&["--policy", &directory.write("p.toml", &text)]);
    let header = |api: &str, name: &str| {
        let answer = daemon
            .client_command(&["check", "--json", api, "GET /"])
            .assert_success()
            .json()
            .remove(0);
        answer["headers"][name].as_str().unwrap().replace("999999999999999", "MAX")
    };
    for (api, name, expected) in [
        ("ietf-10", "RateLimit-Policy", "\"l.day\";q=MAX;w=86400"),
        ("ietf-10", "RateLimit", "\"l.day\";r=MAX;t="),
        ("ietf-07", "RateLimit", "limit=MAX, remaining=MAX, reset="),
        ("ietf-07", "RateLimit-Policy", "MAX;w=86400"),
        ("ietf-06", "RateLimit-Limit", "MAX"),
        ("ietf-06", "RateLimit-Remaining", "MAX"),
        ("polli-03", "X-RateLimit-Limit", "MAX, MAX;w=86400;name=\"l.day\""),
        ("x-ratelimit", "X-RateLimit-Limit", "2000000000000000"),
    ] {
        assert!(header(api, name).starts_with(expected), "{api} {name}: {}", header(api, name));
    }
    let list = header("many", "RateLimit-Policy");
    assert_eq!(list.split(", ").filter(|item| item.ends_with("\";q=5;w=86400")).count(), 12);
    assert_eq!(list.split(", ").count(), 12);
}

#[test]
fn untrusted_text_is_shown_with_escapes_and_keeps_its_value() {
    let (hidden, ordinary) = ("\u{202e}\u{2028}\u{9b}\u{7f}\u{200b}\u{e0041}", "नमस्ते👩\u{200d}💻");
    let text = format!("a{hidden}b{ordinary}");
    let directory = Directory::new("hidden-text");
    let rules = "schema = 1\n[api.a]\nlog_attrs = ['user']\nlimit.l = { per = ['user'], fixed = '1/day' }\n";
    let daemon = Daemon::start_with(&["--policy", &directory.write("p.toml", rules)]);
    let (admin, user) = (daemon.admin, format!("user={text}"));
    let set = json!({
        "api": "a", "limit": "l", "key": { "user": text }, "quota": "block", "for": "1h",
        "who": "ann", "reason": text,
    });
    assert_eq!(post(admin, "/v1/overrides", &set.to_string()).status, 200);
    let changed = daemon.wait_for_log("\"changed\"");
    daemon.client_command(&["check", "a", "GET /", &user]);
    let denied = daemon.wait_for_log("\"denied\"");
    let page = json!({ "page": "subject", "api": "a", "who": user.replace('\u{2028}', "") });
    let listed = daemon.admin_command(&["override", "list", "--json"]);
    let broken = directory.write("broken.toml", &format!("schema = 1\n\"{text}\" = 1\n"));
    for rendered in [
        changed,
        denied,
        listed.stdout.clone(),
        daemon.admin_command(&["override", "list"]).stdout,
        daemon.admin_command(&["usage", "a", &user]).stdout,
        daemon.admin_command(&["usage", &text, &user]).stderr,
        post(admin, "/v1/console", &page.to_string()).body,
        policy(&["check", &broken]).stderr,
        policy(&[&text]).stderr,
    ] {
        assert!(!rendered.contains(|c| hidden.contains(c)), "{rendered:?}");
        assert!(rendered.contains("202e") && rendered.contains("नमस्ते"), "{rendered}");
    }
    let first = &listed.json()[0]["overrides"][0];
    assert_eq!((&first["reason"], &first["key"]["user"]), (&json!(text), &json!(text)));
}

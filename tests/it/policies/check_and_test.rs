//! Tests `tollkeeper policy check` and `tollkeeper policy test`.

use serde_json::json;
use tollkeeper_testkit::{Directory, Output, command, run};

const GOOD: &str = "schema = 1
[api.shop]
class.orders = [\"POST /orders\"]
[api.shop.limit]
orders = { on = \"orders\", per = [\"user\"], bucket = \"60/min burst 2\" }

[[test]]
name  = \"two at once\"
api   = \"shop\"
steps = [
  { send = \"POST /orders user=u\", times = 2, expect = \"allow\" },
  { send = \"POST /orders user=u\", expect = \"deny orders\", status = 429 },
]
";

fn policy(arguments: &[&str]) -> Output {
    run(command(["policy"]).args(arguments))
}

#[test]
fn the_built_in_example_compiles_and_passes_its_tests() {
    let checked = policy(&["check"]);
    assert_eq!((checked.code, checked.stderr.as_str()), (0, ""));
    let expected = "media: 5 classes, 5 limits (2 off), 9 tests
  attribute   needed  forward-auth header
  team        yes     X-Toll-Team *
  request_id  no      X-Toll-Request-Id *
  * ignored unless the server names it, as in `--http-headers team=X-Toll-Team`
";
    assert_eq!(checked.stdout, expected);
    let tested = policy(&["test"]);
    assert_eq!((tested.code, tested.stderr.as_str()), (0, ""));
    let last = tested.stdout.lines().last().unwrap();
    assert!(last.ends_with(" passed, 0 failed"), "{last}");
    assert!(!last.starts_with("0 "), "{last}");
    let json = policy(&["test", "--json"]).json().remove(0);
    assert_eq!((&json["failed"], &json["errors"]), (&json!(0), &json!([])));
    assert_eq!(json["tests"].as_array().unwrap().len(), 9);
}

/// Regression: `policy check` listed headers that forward-auth ignored.
#[test]
fn check_marks_only_the_headers_that_need_a_setting() {
    let directory = Directory::new("check-headers");
    let text = "schema = 1\n[api.shop]\nattribute.team = { header = 'X-Toll-Team' }\n\
                attribute.page = { query = 'page' }\n\
                limit.a = { per = ['customer', 'ip', 'page', 'team'], fixed = '9/day' }";
    let path = directory.write("shop.toml", text);
    let stdout = policy(&["check", &path]).assert_success().stdout;
    assert!(stdout.contains("`--http-headers customer=X-Toll-Customer`"), "{stdout}");

    let json = policy(&["check", &path, "--json"]).json().remove(0);
    let attributes = json["apis"][0]["attributes"].as_array().unwrap().iter();
    let marked = attributes.filter(|attribute| attribute["needs_http_headers"] == true);
    assert_eq!(marked.map(|attribute| &attribute["name"]).collect::<Vec<_>>(), ["customer"]);
}

#[test]
fn a_policy_error_shows_file_line_and_column() {
    let directory = Directory::new("broken-policy");
    let path = directory.write("broken.toml", &GOOD.replace("burst 2", "brust 2"));
    for action in ["check", "test"] {
        let output = policy(&[action, &path]);
        assert_eq!(output.code, 2, "{output:?}");
        let place = format!("{path}:5:60");
        for expected in [&place, "orders = { on = \"orders\"", "^^^^^", "burst"] {
            assert!(output.stderr.contains(expected), "{expected:?} is not in {}", output.stderr);
        }
        let json = policy(&[action, &path, "--json"]);
        assert_eq!((json.code, json.stderr.as_str()), (2, ""));
        let error = json.json()[0]["errors"][0].clone();
        assert_eq!((&error["file"], &error["line"]), (&json!(path), &json!(5)));
        assert_eq!(error["column"], 60);
    }
}

#[test]
fn a_warning_shows_its_place_and_is_not_an_error() {
    let directory = Directory::new("warning");
    let body = "denied.body = '\"Retry after {retry_after}s\"'\nclass.orders";
    let text =
        GOOD.replace("class.orders", body).replace("bucket =", "meter = \"items\", bucket =");
    let path = directory.write("shop.toml", &text);
    let checked = policy(&["check", &path]);
    assert_eq!(
        (checked.code, checked.stdout.lines().next()),
        (0, Some("shop: 1 class, 1 limit, 1 test"))
    );
    assert!(checked.stderr.starts_with(&format!("warning: {path}:3:15: ")), "{checked:?}");
    let json = policy(&["check", &path, "--json"]).json().remove(0);
    assert_eq!((&json["errors"], &json["warnings"][0]["line"]), (&json!([]), &json!(3)));
}

#[test]
fn check_lists_the_limits_that_stay_on_the_log() {
    let directory = Directory::new("left-on-log");
    let text = "schema = 1\n[api.shop]\nanswer = 'memory'\n[api.shop.limit]\n\
                plan.fixed = '60/min, 100/day'\nsize.cap = 9\n\
                exact = { bucket = '99/s', answer = 'log' }";
    let path = directory.write("shop.toml", text);
    let checked = policy(&["check", &path]);
    let expected = "shop: 0 classes, 3 limits, 0 tests
  these limits cannot use quota shares, so every request that they apply to goes through the \
Raft log:
    plan.day  100/day is too small for a share; a share needs a quota of at least 256
";
    assert_eq!((checked.code, &*checked.stdout, &*checked.stderr), (0, expected, ""));
    let json = policy(&["check", &path, "--json"]).json().remove(0);
    let limits = json["apis"][0]["limits"].as_array().unwrap().iter();
    let found =
        limits.map(|limit| json!([limit["answer"], limit["share"], limit["left_on_log"]["why"]]));
    let expected = [
        json!(["log", null, null]),
        json!(["memory", 3, null]),
        json!(["log", null, "100/day is too small for a share"]),
        json!(["log", null, null]),
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

#[test]
fn a_failed_policy_test_shows_what_was_found() {
    let directory = Directory::new("failing-test");
    let path = directory.write("failing.toml", &GOOD.replace("times = 2", "times = 3"));
    assert_eq!(policy(&["check", &path]).code, 0);
    let output = policy(&["test", &path]);
    assert_eq!(output.code, 1);
    for expected in ["FAIL", "two at once", ":11:", "(3 of 3)", "deny orders"] {
        assert!(output.stdout.contains(expected), "{expected:?} is not in {}", output.stdout);
    }
    assert_eq!(output.stdout.lines().last(), Some("2 passed, 1 failed"));
    let json = policy(&["test", &path, "--json"]).json().remove(0);
    assert_eq!(json["tests"][0]["failures"][0]["found"], "deny orders");
}

#[test]
fn each_argument_is_one_policy_also_a_directory() {
    let directory = Directory::new("policies");
    let shop = directory.write("shop.toml", GOOD);
    directory.write("desk.toml", &GOOD.replace("shop", "desk"));
    directory.write("notes.txt", "not a policy");
    let whole = policy(&["check", directory.0.to_str().unwrap()]);
    let found = |output: &Output| -> Vec<String> {
        let apis = output.stdout.lines().filter(|line| !line.starts_with(' '));
        apis.map(str::to_owned).collect()
    };
    assert_eq!(found(&whole), ["desk: 1 class, 1 limit, 1 test", "shop: 1 class, 1 limit, 1 test"]);
    let missing = directory.0.join("missing.toml");
    let both = policy(&["check", missing.to_str().unwrap(), &shop]);
    assert_eq!(both.code, 2);
    assert!(both.stderr.contains("cannot read policy") && both.stderr.contains("missing.toml"));
    assert_eq!(found(&both), [format!("{shop}: shop: 1 class, 1 limit, 1 test")]);
    let tested = policy(&["test", &shop, directory.0.to_str().unwrap()]);
    assert_eq!((tested.code, tested.stdout.lines().last()), (0, Some("12 passed, 0 failed")));
    let untested = directory.write("untested.toml", "schema = 1\n");
    let tested = policy(&["test", &untested]);
    assert_eq!((tested.code, tested.stdout), (0, format!("{untested} has no tests\n")));
}

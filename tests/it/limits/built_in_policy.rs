//! Checks the built-in example policy against the API documentation that it models: a burst of 120
//! requests, then one per second.
//!
//! The bucket refills in real time, so a run that takes more than a second on a slow machine
//! correctly allows an extra check. The tests detect such a run from the responses, and retry with
//! another team.

use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tollkeeper_testkit::{Daemon, Fleet, Output, eventually};

const IMAGES: &str = "POST /v1/images";

fn check(daemon: &Daemon, request: &str, team: &str, more: &[&str]) -> Output {
    let team = format!("team={team}");
    daemon.client_command(&[&["check", "media", request, &team, "--json"], more].concat())
}

fn epoch_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// Sends 121 checks for one team, which is one more than it has units, and passes the answers to
/// `proves`. Repeats this with other teams until `proves` returns true, which means that the run
/// took less than a second.
fn exhaust(daemon: &Daemon, mut proves: impl FnMut(&str, &Output) -> bool) {
    for attempt in 0..50 {
        let team = format!("t{attempt}");
        let output = check(daemon, IMAGES, &team, &["--count", "121", "request_id=req_1"]);
        assert_eq!(output.decisions().len(), 121, "{output:?}");
        if proves(&team, &output) {
            return;
        }
    }
    panic!("each of 50 runs took a second");
}

#[test]
fn the_hundred_and_twenty_first_image_is_denied_as_the_page_says() {
    let daemon = Daemon::start();
    exhaust(&daemon, |_, output| {
        let reports = output.json();
        let denied = &reports[120];
        for report in &reports[..120] {
            assert_eq!(
                (&report["decision"], &report["status"], &report["error"]),
                (&json!("allow"), &json!(200), &Value::Null)
            );
        }
        if denied["decision"] == "allow" {
            assert_eq!(output.code, 0);
            return false;
        }
        assert_eq!(output.code, 1);
        assert_eq!(reports[0]["limits"][0]["remaining"], 119);
        assert_eq!(reports[0]["headers"]["X-RateLimit-Remaining"], "119");
        assert_eq!(denied["status"], 429);
        assert_eq!(denied["binding"], json!({ "name": "images_post", "window": null }));
        let header = |name: &str| denied["headers"][name].as_str().unwrap().to_owned();
        assert_eq!(header("X-RateLimit-Limit"), "120");
        assert_eq!(header("X-RateLimit-Remaining"), "0");
        assert_eq!(header("Retry-After"), "1");
        assert_eq!(header("Cache-Control"), "no-store");
        assert_eq!(denied["content_type"], "application/json");
        assert_eq!(
            denied["body"],
            r#"{
  "error": {
    "type": "rate_limit",
    "code": "too_many_requests",
    "message": "Rate limit exceeded for images_post. Retry after 1s.",
    "request_id": "req_1"
  }
}"#
        );
        let limit = &denied["limits"][0];
        assert_eq!((&limit["kind"], &limit["limit"]), (&json!("bucket"), &json!(120)));
        let nanos = |name: &str| limit[name].as_u64().unwrap();
        assert!((1..=1_000_000_000).contains(&nanos("retry_after_ns")), "{limit}");
        assert!((119_000_000_001..=120_000_000_000).contains(&nanos("full_ns")), "{limit}");
        true
    });
}

#[test]
fn the_json_fields_of_a_response_have_a_fixed_order() {
    let daemon = Daemon::start();
    let output = check(&daemon, IMAGES, "t", &[]);
    let keys =
        |value: &Value| -> Vec<String> { value.as_object().unwrap().keys().cloned().collect() };
    let report = &output.json()[0];
    assert_eq!(
        keys(report).join(" "),
        "decision status binding limits permit headers content_type body policy_version error"
    );
    assert_eq!(
        keys(&report["limits"][0]).join(" "),
        "name window kind limit remaining retry_after_ns next_ns full_ns mode retry"
    );
    assert!(!output.stdout.contains(": ") && !output.stdout.contains(", "), "{output:?}");
    assert_eq!(report["body"], Value::Null);
    assert_eq!(report["policy_version"].as_str().unwrap().len(), 16);
}

#[test]
fn the_reset_header_is_the_time_at_which_the_bucket_is_full() {
    let daemon = Daemon::start();
    let before = epoch_seconds();
    let report = check(&daemon, IMAGES, "t", &["--cost", "60"]).json().remove(0);
    let after = epoch_seconds();
    let reset: u64 = report["headers"]["X-RateLimit-Reset"].as_str().unwrap().parse().unwrap();
    // The header is rounded up, so it can be one second more.
    assert!((before + 60..=after + 61).contains(&reset), "{reset} not from {before} to {after}");
}

#[test]
fn an_exhausted_limit_does_not_affect_other_limits_and_teams() {
    let daemon = Daemon::start();
    exhaust(&daemon, |team, output| {
        // This must happen within a second of the denial. Otherwise the whole run is repeated.
        let denied = output.decisions()[120] == "deny";
        let cancel = check(&daemon, "POST /v1/images/x/cancel", team, &[]).json().remove(0);
        if !denied || cancel["decision"] == "allow" {
            return false;
        }
        assert_eq!(
            (&cancel["binding"]["name"], &cancel["status"]),
            (&json!("images_post"), &json!(429))
        );
        for (request, team, limit, remaining) in [
            ("POST /v1/videos", team, "videos_post", 119),
            ("GET /v1/images", team, "read", 1199),
            (IMAGES, "another", "images_post", 119),
        ] {
            let report = check(&daemon, request, team, &[]).json().remove(0);
            assert_eq!(report["decision"], "allow", "{request}");
            assert_eq!(report["binding"]["name"], limit, "{request}");
            assert_eq!(report["limits"][0]["remaining"], remaining, "{request}");
        }
        true
    });
}

#[test]
fn different_spellings_of_a_path_match_the_same_route() {
    let daemon = Daemon::start();
    let same = [
        "POST /v1/images?size=large",
        "POST /v1/Images/",
        "POST /v1//images",
        "POST /v1/videos/../%69mages",
        "post /v1/images/img_1/cancel/",
    ];
    for (index, request) in same.into_iter().enumerate() {
        // The cost is so high that the refill in the meantime cannot hide a wrong counter.
        let report = check(&daemon, request, "t", &["--cost", "20"]).json().remove(0);
        assert_eq!(report["binding"]["name"], "images_post", "{request}");
        let remaining = report["limits"][0]["remaining"].as_u64().unwrap();
        let spent = 20 * (index as u64 + 1);
        assert!((120 - spent..=119).contains(&remaining), "{request}: {remaining} left");
    }
    for other in ["POST /v1/images/a/b/cancel", "DELETE /v1/images"] {
        let report = check(&daemon, other, "t", &[]).json().remove(0);
        assert_eq!((&report["decision"], &report["binding"]), (&json!("allow"), &Value::Null));
        assert_eq!(report["limits"], json!([]));
    }
    let read = check(&daemon, "HEAD /v1/images/", "t", &[]).json().remove(0);
    assert_eq!(read["binding"]["name"], "read");
}

#[test]
fn the_ready_line_names_the_policy() {
    let daemon = Daemon::start();
    assert!(
        daemon.ready_line.contains("policy: built-in example \"media\""),
        "{}",
        daemon.ready_line
    );
}

/// `bench` sends plain checks of a class. They take a shortcut, which keeps only the team.
#[test]
fn offenders_have_names_on_a_standalone_node_and_in_a_cluster() {
    let fleet = Fleet::plan("media-names", tollkeeper::policy::BUILT_IN.text, 1).started(1);
    for daemon in [&Daemon::start(), fleet.node(0)] {
        let load = ["--class=images_post", "--keys=1", "--connections=1", "--requests=400"];
        daemon.client_command(&[&["bench"], &load[..]].concat());

        assert!(daemon.wait_for_log("images_post").contains("team="));
        eventually(|| {
            let top =
                daemon.admin_command(&["top", "--last", "hour", "--json"]).assert_success().json();
            let offender = top[0]["denied"][0].clone();
            if offender["name"] == "team=00000000" { Ok(()) } else { Err(offender) }
        });
    }
}

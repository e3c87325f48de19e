//! Tests permits, levels, caps and idempotency keys over real sockets.
//!
//! One connection can release another's permit, and a request that is sent twice is applied once.

use std::time::Duration;

use serde_json::{Value, json};
use tollkeeper_protocol::client::{CheckArgs, Client, ClientError, OnUnavailable, Options};
use tollkeeper_protocol::request::Form;
use tollkeeper_protocol::status::{Code, Decision, Retry};
use tollkeeper_testkit::{Daemon, Directory, Fleet, WAIT_TIMEOUT, http};

use crate::frontends::http_and_redis::serve_policy;

const POLICY: &str = r#"
schema = 1
[api.jobs.limit]
running = { per = ["key"], concurrent = 2, lease = "10min", retry_after = "30s" }
[api.files.limit]
stored = { per = ["account"], meter = "stored_bytes", level = "100B" }
size   = { meter = "stored_bytes", cap = "60B", status = 413 }
"#;

fn daemon(directory: &Directory) -> Daemon {
    let policy = directory.write("policy.toml", POLICY);
    Daemon::start_with(&["--policy", &policy])
}

#[test]
fn another_process_can_release_a_permit() {
    let directory = Directory::new("permits-cli");
    let daemon = daemon(&directory);
    let check = || daemon.client_command(&["check", "jobs", "/run", "key=k", "--json"]);
    let permit = check().json()[0]["permit"].as_str().unwrap().to_owned();
    assert_eq!(check().code, 0);
    let denied = check();
    let limit = &denied.json()[0]["limits"][0];
    assert_eq!((denied.code, &limit["retry"]), (1, &"on_others".into()));
    assert!(limit["retry_after_ns"].as_u64().unwrap() <= 600_000_000_000);
    assert_eq!(denied.json()[0]["headers"]["Retry-After"], "30");

    let renewed = daemon.client_command(&["renew", &permit, "--lease", "20min"]);
    assert_eq!((renewed.code, &*renewed.stdout), (0, "renewed · ends in 20 min\n"));
    let released = daemon.client_command(&["release", &permit]);
    assert_eq!((released.code, &*released.stdout), (0, "released · 1 unit returned\n"));
    let again = daemon.client_command(&["release", &permit]);
    assert_eq!((again.code, &*again.stdout), (0, "nothing to release · the permit is not held\n"));
    let renewed = daemon.client_command(&["renew", &permit]);
    assert_eq!(renewed.code, 1, "{renewed:?}");
    assert_eq!(check().code, 0);
    let guessed = daemon.client_command(&["release", &"0".repeat(32), "--json"]);
    assert_eq!(guessed.json()[0]["units"], 0);
    assert_eq!(daemon.client_command(&["reset", "jobs", "/run", "key=k"]).code, 0);
    assert_eq!(check().json()[0]["limits"][0]["remaining"], 1);
}

#[test]
fn a_permit_is_renewed_over_http() {
    let directory = Directory::new("permits-http");
    let daemon = serve_policy(&directory.write("policy.toml", POLICY), &[]);
    let post = |path, body: Value| http::post(daemon.address_for("http"), path, &body.to_string());
    let check = json!({"api": "jobs", "method": "GET", "path": "/", "attributes": {"key": "k"}});
    assert!(post("/v1/peek", check.clone()).json().get("permit_expires_after_ms").is_none());
    let allowed = post("/v1/check", check).json();
    assert_eq!(allowed["permit_expires_after_ms"], 600_000);
    let permit = &allowed["permit"];
    let renew = |lease: u64| post("/v1/renew", json!({"permit": permit, "lease_ms": lease}));
    assert_eq!(renew(900_000).json(), json!({"held": true, "expires_after_ms": 900_000}));
    for lease in [0, u64::MAX] {
        assert_eq!(renew(lease).error().0, "BAD_LIMIT");
    }
    assert_eq!(post("/v1/renew", json!({"permit": permit})).json()["expires_after_ms"], 600_000);
    assert_eq!(post("/v1/release", json!({"permit": permit})).json()["units"], 1);
    assert_eq!(renew(1000).json(), json!({"held": false, "expires_after_ms": 0}));
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn without_a_quorum_a_release_over_http_says_that_it_failed() {
    let mut fleet = Fleet::plan("permits-quorum", POLICY, 3);
    fleet.flags = vec!["--http".into(), "127.0.0.1:0".into()];
    fleet.init(3);
    fleet.kill(1);
    fleet.kill(2);
    let body = json!({"permit": "0".repeat(32)}).to_string();
    for path in ["/v1/release", "/v1/renew"] {
        assert_eq!(
            http::post(fleet.node(0).address_for("http"), path, &body).status,
            503,
            "{path}"
        );
    }
}

#[test]
fn a_level_moves_both_ways_and_a_cap_bounds_one_request() {
    let directory = Directory::new("levels-cli");
    let daemon = daemon(&directory);
    let store = |bytes: &str| {
        let cost = format!("stored_bytes={bytes}");
        daemon.client_command(&["check", "files", "PUT /f", "account=a", "--cost", &cost, "--json"])
    };
    let amend = |arguments: &[&str]| {
        let request = ["files", "PUT /f", "account=a", "--limit", "stored"];
        daemon.client_command(&[&arguments[..1], &request, &arguments[1..]].concat())
    };
    assert_eq!(store("60").code, 0);
    assert_eq!(store("40").code, 0);
    let full = store("1").json().remove(0);
    assert_eq!(full["binding"]["name"], "stored");
    assert_eq!(full["headers"].get("Retry-After"), None, "waiting does not help");
    assert_eq!(store("61").json()[0]["status"], 413);
    assert_eq!(amend(&["adjust", "--by=-30"]).stdout, "adjusted 1 counter\n");
    assert_eq!(store("30").code, 0);
    assert_eq!(store("1").code, 1);
    // An account above its level may still make requests that add nothing.
    assert_eq!(amend(&["set", "--used", "250"]).stdout, "set 1 counter\n");
    assert_eq!((store("0").code, store("1").code), (0, 1));
    assert_eq!(amend(&["adjust", "--by=-9007199254740992"]).code, 0);
    assert_eq!(store("60").code, 0);
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, test).await.unwrap() });
}

async fn connect(daemon: &Daemon) -> Client {
    let options = Options {
        deadline: Duration::from_secs(20),
        on_unavailable: OnUnavailable::Report,
        ..Options::default()
    };
    Client::connect(daemon.address.to_string(), options).await.unwrap()
}

fn args() -> CheckArgs {
    CheckArgs::new().value("method", "POST").value("path", "/run").value("key", "k")
}

#[test]
fn tied_permits_are_released_with_their_connection() {
    let directory = Directory::new("permits-tied");
    let daemon = daemon(&directory);
    run(async {
        let (one, other) = (connect(&daemon).await, connect(&daemon).await);
        let handle = one.prepare("jobs", None).await.unwrap();
        let tied = one.check(&handle, &args().tied()).await.unwrap();
        assert!(tied.permit.is_some());
        let kept = one.check(&handle, &args()).await.unwrap().permit.unwrap();
        let peek = async |client: &Client| client.peek(&handle, &args()).await.unwrap();
        let denied = peek(&other).await;
        assert_eq!(denied.decision, Decision::Deny);
        assert!(matches!(denied.retry, Retry::OnOthers(Some(1..))));
        drop(one);
        // The server notices the end of the connection a moment later.
        while peek(&other).await.decision == Decision::Deny {
            tokio::task::yield_now().await;
        }
        // The other permit is still held. It is released without waiting for an answer.
        assert!(other.check(&handle, &args()).await.unwrap().is_allowed());
        assert!(!other.check(&handle, &args()).await.unwrap().is_allowed());
        other.release_and_forget(kept.id).unwrap();
        assert!(other.check(&handle, &args()).await.unwrap().is_allowed());
    });
}

#[test]
fn an_adjust_that_is_sent_twice_is_applied_once() {
    let directory = Directory::new("sessions");
    let daemon = daemon(&directory);
    run(async {
        let (one, other) = (connect(&daemon).await, connect(&daemon).await);
        let handle = one.prepare("files", None).await.unwrap();
        let args =
            CheckArgs::new().value("method", "PUT").value("path", "/f").value("account", "a");
        let session = one.session().await.unwrap();
        let id = session.next_id();
        let stored = handle.description().limits.iter().position(|limit| limit.name == "stored");
        let stored = stored.map(|index| index as u16);
        for client in [&one, &other, &one] {
            let answer = client.adjust(&handle, &args, stored, 40, Some(id)).await.unwrap();
            assert_eq!(answer.counters, 1);
        }
        let form = args.clone().form(Form::NUMBERS);
        let numbers = other.peek(&handle, &form).await.unwrap().numbers.unwrap();
        let left = numbers.limits.iter().find(|limit| Some(limit.index) == stored).unwrap();
        assert_eq!(left.remaining, 60);
        let unknown = tollkeeper_protocol::RequestId { session: 1, sequence: 1 };
        let refused = one.adjust(&handle, &args, stored, 1, Some(unknown)).await.unwrap_err();
        let ClientError::Refused(refused) = refused else { panic!("{refused:?}") };
        assert_eq!(refused.code, Code::UnknownSession);
    });
}

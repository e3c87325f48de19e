//! Tests the guide's two recipes for a login form that redirects after a wrong password too.
//!
//! Regression: with `clear = { status = "302" }`, each wrong password cleared the lockout.

use tollkeeper_testkit::{Directory, http, until};

use super::counters::Counters;
use super::front::{Front, PATIENT, files, front_with, installed};
use super::guides::{GUIDE_NGINX, block};
use super::ingress::INGRESS;
use super::upstream::upstream;
use super::{CADDY, ENVOY, Gateway, HAPROXY, NGINX, NGINX_LUA, NGINX_NJS};

/// The responses to a wrong password, as `STATUS LOCATION`.
const FAILURES: [&str; 4] = [
    "302 /login?error",
    "302 /login",
    "302 https://shop.example/app/login?error",
    "302 /login;jsessionid=1?error",
];

/// A gateway, and a node with the guide's lockout.
struct Form {
    front: Front,
    counters: Counters,
    _directory: Directory,
}

impl Form {
    fn start(gateway: &Gateway, clear: &str, changes: &[(&str, &str)]) -> Option<Self> {
        let binary = installed(gateway)?;
        let test = std::thread::current().name().unwrap().replace(':', "-");
        let directory = Directory::new(&format!("{test}-files"));
        let limit = block("reports", r#"status = "303""#)
            .replace("[api.shop.limit]", "")
            .replace("/login", "/session")
            .replace("user", "team")
            .replace("303", clear);
        let counters = Counters::start_with_limits(&directory, gateway, &limit);

        let changes = [changes, &PATIENT].concat();
        let front = front_with(gateway, &binary, &counters.daemon, upstream(), &changes);
        Some(Self { front, counters, _directory: directory })
    }

    /// Submits the form, and waits for the report. Returns whether the attempt was allowed.
    fn submit(&self, team: &str, redirect: &str) -> bool {
        let reports = || self.counters.used(team, "POST")["reports"];
        let before = reports();
        let header = format!("x-team: {team}");
        let response =
            http::send_request(self.front.address, "POST", "/session", &[&header], redirect)
                .unwrap();
        if response.status == 429 {
            return false;
        }
        let location = response.header("location").unwrap_or_default();
        assert_eq!(format!("{} {location}", response.status), redirect);
        until("the attempt is reported", || reports() > before);
        true
    }

    /// Checks that `success` forgets four failures, and that five more failures lock the user out.
    fn assert_lockout(&self, team: &str, success: &str) {
        let attempts = [&FAILURES[..], &[success], &FAILURES[..], &FAILURES[..1]].concat();
        for (index, redirect) in attempts.into_iter().enumerate() {
            assert!(self.submit(team, redirect), "attempt {index} with `{success}`");
        }
        assert!(!self.submit(team, success));
    }
}

fn test_gateway(gateway: &Gateway) {
    let Some(form) = Form::start(gateway, "303", &[]) else { return };
    form.assert_lockout("ann", "303 /home");
    assert_eq!(form.counters.used("ann", "POST")["status_401"], 0);
    drop(form);

    let example: String = files(gateway).into_values().collect();
    let line = example.lines().find(|line| line.contains("/login")).unwrap().trim();
    let (_comment_marker, uncommented) = line.split_once(' ').unwrap();
    let form = Form::start(gateway, "302", &[(line, uncommented)]).unwrap();
    form.assert_lockout("ann", "302 /home");
    form.assert_lockout("bob", "302 https://login.example/login-done");
    assert_eq!(form.counters.used("ann", "POST")["status_401"], 9);
}

macro_rules! tests {
    ($($name:ident: $gateway:ident),*) => {$(
        #[test]
        #[ignore = "needs a gateway; .ci/run runs it"]
        fn $name() {
            test_gateway(&$gateway);
        }
    )*};
}

tests!(caddy: CADDY, envoy: ENVOY, haproxy: HAPROXY, ingress_nginx: INGRESS);
tests!(nginx: NGINX, nginx_lua: NGINX_LUA, nginx_njs: NGINX_NJS, nginx_of_the_guide: GUIDE_NGINX);

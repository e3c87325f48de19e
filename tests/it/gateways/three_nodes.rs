//! Tests the invariants of every gateway in front of a cluster: no request passes uncounted, and no
//! ordinary request is denied.

use std::net::SocketAddr;

use tollkeeper_testkit::{Fleet, eventually, http, lock_exclusive, until};

use super::Gateway;
use super::front::{front, installed, send_request};
use super::nodes::cluster;
use super::odd::{self, Post};
use super::upstream::Upstream;

/// The requests that a team may send.
const QUOTA: usize = 10;

/// Requests pass if there is no decision, so every failure to get one shows.
const POLICY: &str = r#"
schema = 1
[api.media.limit]
calls   = { on = "/calls/*", per = ["team"], bucket = "1/day burst 10", when_unavailable = "allow" }
uploads = { on = "POST /uploads", per = ["ip"], bucket = "1/day burst 3" }
logins  = { on = "POST /login", per = ["team"], charge = { status = "401" }, sliding = "3/10min", block = "30min" }
"#;

pub(super) fn test_gateway(gateway: &Gateway) {
    let Some(binary) = installed(gateway) else { return };
    let _exclusive = lock_exclusive();
    let (mut fleet, upstream) = (cluster(gateway.directory, POLICY), Upstream::start());
    let front = front(gateway, &binary, fleet.node(0), upstream.address);
    forged_headers_change_nothing(front.address);
    if gateway.reports {
        failed_logins_lock_out(front.address, "before");
    }
    let invariants = Invariants { front: front.address, upstream };
    assert_eq!(invariants.passing("spent", QUOTA + 3), QUOTA);
    invariants.ordinary_requests_pass(|team| {
        assert_eq!(invariants.passing(team, QUOTA), QUOTA - 1, "{team}")
    });
    invariants.nothing_passes_over_the_quota();
    invariants.odd_teams_are_counted(QUOTA);
    invariants.a_failed_post_is_sent_once();
    if gateway.probes_for_leader {
        invariants.checks_follow_the_leader(&fleet);
    }
    for round in 0..2 {
        let (half, fresh) = (format!("half-{round}"), format!("fresh-{round}"));
        assert_eq!(invariants.passing(&half, QUOTA / 2), QUOTA / 2);
        kill_next(&mut fleet);
        assert_eq!(invariants.passing("spent", 60), 0, "with {:?}", fleet.running());
        assert_eq!(invariants.passing(&half, QUOTA), QUOTA / 2, "with {:?}", fleet.running());
        assert_eq!(invariants.passing(&fresh, QUOTA + 3), QUOTA, "with {:?}", fleet.running());
        if gateway.probes_for_leader {
            invariants.checks_reach_the_leader(&fleet);
        }
    }
    if gateway.reports {
        failed_logins_lock_out(front.address, "after");
    }
}

/// The invariant checks for a gateway that limits each team's requests to `/calls`.
pub(super) struct Invariants {
    pub(super) front: SocketAddr,
    pub(super) upstream: Upstream,
}

impl Invariants {
    /// Sends plain requests, and returns how many passed. The others must be denied.
    pub(super) fn passing(&self, team: &str, count: usize) -> usize {
        self.upstream.take();
        let send = |_| Post::default().send(self.front, team.as_bytes());
        let statuses: Vec<Option<u16>> = (0..count).map(send).collect();
        let passed = self.upstream.take().len();
        let expected = (0..count).map(|index| Some(if index < passed { 200 } else { 429 }));
        assert_eq!(statuses, expected.collect::<Vec<_>>(), "{team}");
        passed
    }

    /// After each request, `counted` gets the name of its team.
    pub(super) fn ordinary_requests_pass(&self, counted: impl Fn(&str)) {
        for (index, post) in odd::ordinary().into_iter().enumerate() {
            let team = format!("ordinary-{index}");
            assert_eq!(post.send(self.front, team.as_bytes()), Some(200), "{}", post.name);
            assert!(self.upstream.take() == [post.body], "{} has changed", post.name);
            counted(&team);
        }
    }

    /// The team `spent` must have used up its quota.
    pub(super) fn nothing_passes_over_the_quota(&self) {
        let mut passed = Vec::new();
        for post in odd::ordinary().into_iter().chain(odd::extreme()) {
            // Three times, because each node may get it. A plain request follows, in case this one
            // has made the gateway give up its nodes.
            let statuses = [(); 3].map(|()| post.send(self.front, b"spent"));
            let plain = Post::default().send(self.front, b"spent");
            if !self.upstream.take().is_empty() || plain != Some(429) {
                passed.push(format!("{}: {statuses:?}, then {plain:?}", post.name));
            }
        }
        assert!(passed.is_empty(), "{passed:#?}");
    }

    pub(super) fn odd_teams_are_counted(&self, max_passed: usize) {
        for team in odd::teams() {
            for _ in 0..max_passed + 3 {
                Post::default().send(self.front, &team);
            }
            let passed = self.upstream.take().len();
            assert!(passed <= max_passed, "{passed} for a team of {}", odd::describe(&team));
        }
    }

    /// The old leader still answers, so only the probe can make the gateway leave it.
    pub(super) fn checks_follow_the_leader(&self, fleet: &Fleet) {
        self.checks_reach_the_leader(fleet);
        fleet.make_leader((fleet.leader() + 1) % 3);
        self.checks_reach_the_leader(fleet);
    }

    /// Waits until the leader gets a whole series of checks, and the other nodes get none.
    pub(super) fn checks_reach_the_leader(&self, fleet: &Fleet) {
        const SERIES: u64 = 20;
        let checks = |node| fleet.node(node).metric_sum("tollkeeper_checks_total");
        let total = || fleet.running().into_iter().map(checks).sum::<u64>();
        eventually(|| {
            let leader = fleet.leader();
            let before = (checks(leader), total());
            for _ in 0..SERIES {
                Post::default().send(self.front, b"led");
            }
            let (at_leader, at_all) = (checks(leader) - before.0, total() - before.1);
            if at_leader >= SERIES && at_leader == at_all {
                return Ok(());
            }
            Err(format!("the leader got {at_leader} of {at_all} checks"))
        });
        self.upstream.take();
    }

    /// The request before it leaves a connection to the upstream server open. Proxies are most willing to
    /// repeat a request that failed on such a one.
    pub(super) fn a_failed_post_is_sent_once(&self) {
        for body in ["", "pay"] {
            assert_eq!(self.passing(&format!("crash-{body}"), 1), 1);
            let headers = ["host: api.example", "x-team: crash", "x-tenant-id: crash"];
            let response =
                http::send_request(self.front, "POST", "/crash", &headers, body).unwrap();
            assert!([502, 503].contains(&response.status), "{response:?}");
            assert_eq!(self.upstream.take(), [body.as_bytes()]);
        }
    }
}

/// The first call kills the leader. The second starts it again, and kills the node that the examples
/// name first, or the next if that one was the leader. Returns when there is a leader.
pub(super) fn kill_next(fleet: &mut Fleet) {
    let victim = match fleet.nodes.iter().position(Option::is_none) {
        None => fleet.leader(),
        Some(dead) => {
            fleet.restart(&[dead]);
            fleet.await_ready();
            usize::from(dead == 0)
        }
    };
    fleet.kill(victim);
    // A follower is ready as long as it believes in the dead leader.
    fleet.wait_for("the others follow one leader", |fleet| {
        let leader = fleet.leader() + 1;
        let follows = |node| fleet.status(node).is_some_and(|status| status["leader"] == leader);
        fleet.running().into_iter().all(follows).then_some(())
    });
    fleet.await_ready();
}

/// The gateway must report how the upstream server answers, so that the policy can count failures.
fn failed_logins_lock_out(front: SocketAddr, team: &str) {
    let login = |team: &str| {
        let headers = ["host: api.example", &format!("x-team: {team}")];
        http::send_request(front, "POST", "/login", &headers, "password=wrong").unwrap()
    };
    let mut failed = 0;
    // A report arrives shortly after the answer, so a few more logins may pass.
    until("the team is locked out", || {
        let response = login(team);
        if response.status == 429 {
            return true;
        }
        let answer = (response.status, response.header("x-app"), response.body.as_str());
        assert_eq!(answer, (401, Some("yes"), "who?"), "{response:?}");
        failed += 1;
        false
    });
    assert!(failed >= 3, "{failed}");
    assert_eq!(login(&format!("not-{team}")).status, 401);
}

/// Regression: behind Caddy, clients evaded limits per address with the header `X-Toll-Ip`. Behind
/// nginx, they chose the path whose limits counted with `X-Forwarded-Uri`.
fn forged_headers_change_nothing(front: SocketAddr) {
    let status =
        |forged| send_request(front, "/uploads", &["host: api.example", forged]).unwrap().status;
    assert_eq!([(); 4].map(|()| status("x-team: t1")), [200, 200, 200, 429]);
    for forged in [
        "x-toll-ip: 9.9.9.9",
        "x-real-ip: 9.9.9.9",
        "x-forwarded-for: 9.9.9.9",
        "x-forwarded-uri: /free",
        "x-forwarded-method: GET",
        "x-original-uri: /free",
        "x-original-url: /free",
        "x-original-method: GET",
    ] {
        assert_eq!(status(forged), 429, "{forged}");
    }
}

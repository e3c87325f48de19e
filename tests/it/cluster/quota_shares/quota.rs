//! Tests that without faults a customer gets exactly the quota, and `remaining` is accurate to
//! within a share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use tollkeeper_testkit::lock_exclusive;

use super::{Callers, LARGE_QUOTA, POLICY, begin, remaining, request, run};
use crate::test_effort::test_effort;

const DAY: u64 = 86_400;

#[derive(Clone, Copy, Debug)]
struct Limit {
    kind: &'static str,
    quota: u64,
    /// The time in which the quota comes back, in seconds.
    window: u64,
}

/// How a customer's requests come.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ArrivalPattern {
    /// One after the other, with pauses in which the nodes report.
    Spread,
    /// From six connections at once, as many as the quota allows.
    Burst,
    /// The same with more, so that the connections race for the last units.
    Flood,
}

impl Limit {
    fn all() -> Vec<Self> {
        // Only a window of up to five minutes has a share of fewer than 256 units.
        let sizes: &[u64] =
            test_effort(&[16, 60, 256, 1_000_000], &[16, 60, 256, 1000, 10_000, 1_000_000]);
        let of_size = |&quota: &u64| {
            let window = if quota < 256 { 300 } else { 300 * DAY };
            let others = ["sliding", "fixed", "bucket"].map(|kind| Self { kind, quota, window });
            let calendar = Self { kind: "calendar", quota, window: DAY };
            others.into_iter().chain((quota >= 256).then_some(calendar))
        };
        sizes.iter().flat_map(of_size).collect()
    }

    fn name(self) -> String {
        format!("{}{}", self.kind, self.quota)
    }

    fn line(self) -> String {
        let (Self { kind, quota, window }, name) = (self, self.name());
        let window = if window == DAY { "day".to_owned() } else { format!("{window}s") };
        format!(
            "{name} = {{ on = '/{name}', per = ['user'], {kind} = '{quota}/{window}', \
             answer = 'memory', when_unavailable = 'deny' }}\n"
        )
    }

    /// The cost of a request. It divides the quota and fits the share.
    fn cost(self) -> u64 {
        test_effort((self.quota / 320).max(1), 1)
    }

    /// Returns the number of the window that a clock is in, if it is ahead by the given number of
    /// seconds.
    #[allow(clippy::disallowed_methods, reason = "servers in other processes follow this clock")]
    fn window_number(self, ahead: i64) -> u64 {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_add_signed(ahead);
        if ["fixed", "calendar"].contains(&self.kind) { now / self.window } else { 0 }
    }

    /// Asserts that a new customer gets exactly the quota. Returns the answers from memory.
    async fn assert_exact(self, pattern: ArrivalPattern, connections: Callers) -> u64 {
        let (name, cost, mut attempt) = (self.name(), self.cost(), 0);
        loop {
            attempt += 1;
            let (began, window) = (Instant::now(), self.window_number(-2));
            let user = format!("{pattern:?}{attempt}");
            let (allowed, from_memory) = self.send_requests(pattern, &user, &connections).await;
            let mut more = 0;
            for caller in &connections.0 {
                more += u64::from(caller.check(&request(&name, &user, 1)).await.is_allowed());
            }
            if window != self.window_number(2) {
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            let refills = if self.kind == "bucket" { self.quota } else { 0 };
            let refilled = (began.elapsed().as_secs() + 1) * refills / self.window;
            let units = allowed * cost;
            assert!(
                units >= self.quota && units + more <= self.quota + refilled,
                "{self:?}, {pattern:?}: {units} units, and then {more}"
            );
            return from_memory;
        }
    }

    /// Sends requests round the nodes. Returns how many were allowed, and how many of them from memory.
    async fn send_requests(
        self,
        pattern: ArrivalPattern,
        user: &str,
        connections: &Callers,
    ) -> (u64, u64) {
        let requests =
            self.quota / self.cost() + if pattern == ArrivalPattern::Flood { 30 } else { 0 };
        let (args, sent) = (request(&self.name(), user, self.cost()), Arc::new(AtomicU64::new(0)));
        let spawn = |own| {
            let (args, sent, connections) = (args.clone(), Arc::clone(&sent), connections.clone());
            tokio::spawn(async move {
                let (mut allowed, mut from_memory) = (0, 0);
                while let index = sent.fetch_add(1, Ordering::Relaxed)
                    && index < requests
                {
                    let caller =
                        connections.at(if pattern == ArrivalPattern::Spread { index } else { own });
                    let answer = caller.check(&args).await;
                    allowed += u64::from(answer.is_allowed());
                    from_memory += u64::from(answer.is_from_memory());
                    if pattern == ArrivalPattern::Spread && index % requests.div_ceil(40) == 0 {
                        tokio::time::sleep(Duration::from_millis(15)).await;
                    }
                }
                (allowed, from_memory)
            })
        };
        let tasks: Vec<_> =
            (0..if pattern == ArrivalPattern::Spread { 1 } else { 6 }).map(spawn).collect();
        let mut all = (0, 0);
        for task in tasks {
            let (allowed, from_memory) = task.await.unwrap();
            all = (all.0 + allowed, all.1 + from_memory);
        }
        all
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn requests_that_go_round_the_nodes_get_exactly_their_quota() {
    let _exclusive = lock_exclusive();
    run(async {
        let limits = Limit::all();
        let policy = limits.iter().fold(POLICY.to_owned(), |text, limit| text + &limit.line());
        let (fleet, callers) = begin("memory-quota", &policy, &[]).await;
        for pattern in [ArrivalPattern::Spread, ArrivalPattern::Burst, ArrivalPattern::Flood] {
            let mut tasks = Vec::new();
            for limit in &limits {
                let both = [Callers::for_fleet(&fleet).await.0, Callers::for_fleet(&fleet).await.0];
                tasks.push(tokio::spawn(limit.assert_exact(pattern, Callers(both.concat()))));
            }
            for (task, limit) in tasks.into_iter().zip(&limits) {
                assert!(task.await.unwrap() > 0, "{limit:?}, {pattern:?}: none from memory");
            }
        }

        // Far from a large limit, single units need no log.
        let mut from_memory = 0;
        for turn in 0..900 {
            let answer = callers.at(turn).check(&request("large", "far", 1)).await;
            from_memory += u64::from(answer.is_from_memory());
        }
        assert!(from_memory >= 855, "{from_memory}");
        assert_eq!(callers.take_rest("large", "far").await, LARGE_QUOTA - 900);
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn several_limits_are_charged_all_or_none() {
    const LIMITS: &str = r#"
own  = { on = "/both", per = ["user"], bucket = "512/300day", when_unavailable = "deny" }
team = { on = "/both", per = ["team"], sliding = "768/300day", when_unavailable = "deny" }
fast = { on = "/mixed", per = ["user"], sliding = "512/300day", when_unavailable = "deny" }
slow = { on = "/mixed", per = ["team"], sliding = "6/300day", when_unavailable = "deny" }
"#;
    run(async {
        let (_fleet, callers) = begin("memory-several", &format!("{POLICY}{LIMITS}"), &[]).await;
        let send_checks = async |path, user, team: &str, requests| {
            let (args, mut counts) = (request(path, user, 2).value("team", team), (0, 0));
            for index in 0..requests {
                let answer = callers.at(index).check(&args).await;
                counts.0 += 2 * u64::from(answer.is_allowed());
                counts.1 += u64::from(answer.is_from_memory());
            }
            (counts.0, counts.1 > 0)
        };
        // Ann's own limit denies her, and the team's limit Bob. Neither denial costs the other limit.
        assert_eq!(send_checks("both", "ann", "red", 280).await, (512, true));
        assert_eq!(send_checks("both", "bob", "red", 150).await, (256, true));
        assert_eq!(send_checks("both", "bob", "blue", 150).await, (256, true));
        assert_eq!(send_checks("both", "cat", "blue", 280).await, (512, true));
        // One limit without a share takes the whole request to the log.
        assert_eq!(send_checks("mixed", "ann", "red", 9).await, (6, false));
        let other_team = request("mixed", "ann", 2).value("team", "blue");
        let numbers = callers.at(0).check(&other_team).await.numbers.unwrap();
        let fast = numbers.limits.iter().find(|limit| limit.limit == 512).unwrap();
        assert_eq!(fast.remaining, 512 - 8);
    });
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn remaining_is_within_a_share_and_exact_near_the_limit() {
    const LIMIT: &str = "small = { on = '/small', per = ['user'], sliding = '320/5min' }\n";
    const SHARE: u64 = 20;
    run(async {
        let (_fleet, callers) = begin("memory-remaining", &format!("{POLICY}{LIMIT}"), &[]).await;
        // A node knows all the usage of a customer who calls no other node. While the node applies
        // its own report, it may count those units twice. So `remaining` never rises by more than a
        // share.
        for node in 0..3 {
            let args = request("small", &format!("at{node}"), 1);
            for left in (0..320_u64).rev() {
                let answer = callers.at(node).check(&args).await;
                let error = if answer.is_from_memory() { SHARE } else { 0 };
                assert!(answer.is_allowed(), "{left}: {answer:?}");
                assert!(left >= 2 * SHARE || !answer.is_from_memory(), "{left}: {answer:?}");
                assert!((left - error..=left).contains(&remaining(&answer)), "{left}: {answer:?}");
            }
        }

        // With all nodes, it is exact once the log has closed the counter.
        let (args, mut is_closed) = (request("small", "round", 1), false);
        for left in (0..320).rev() {
            let answer = callers.at(left).check(&args).await;
            let reported = remaining(&answer);
            is_closed |= !answer.is_from_memory() && reported < 3 * SHARE;
            assert!(answer.is_allowed() && reported + SHARE >= left, "{left}: {answer:?}");
            assert!(!is_closed || reported == left, "{left}: {answer:?}");
        }
        for node in 0..3 {
            let answer = callers.at(node).check(&args).await;
            assert_eq!((answer.is_allowed(), remaining(&answer)), (false, 0));
        }
    });
}

//! Concurrent callers that send billable requests to a cluster over HTTP, and record each outcome
//! in the ledger.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant, SystemTime};

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tollkeeper_testkit::{WAIT_TIMEOUT, http};

use super::model::{CallerOutcome, Entry, Ledger, Span};
use crate::cluster::chaos::Random;

/// The part of a policy that these callers use. Each path has the name of its limit.
pub(crate) const POLICY: &str = r#"
[api.bill]
log_attrs = ["account"]
[api.bill.limit]
closed   = { on = "/closed", per = ["account"], calendar = "10000000/day", keep = "400day", when_unavailable = "deny" }
open     = { on = "/open", per = ["account"], calendar = "10000000/day", keep = "400day", when_unavailable = "allow" }
local    = { on = "/local", per = ["account"], calendar = "10000000/day", keep = "400day", when_unavailable = "local" }
memory   = { on = "/memory", per = ["account"], calendar = "10000000/day", keep = "400day", answer = "memory" }
reported = { on = "/reported", per = ["account"], calendar = "10000000/day", keep = "400day", charge = "reported" }
reserved = { on = "/reserved", per = ["account"], calendar = "10000000/day", keep = "400day", when_unavailable = "deny" }
adjusted = { on = "/adjusted", per = ["account"], calendar = "10000000/day", keep = "400day" }
plan     = { on = "/plan", per = ["account"], calendar = "20/day", keep = "400day", otherwise = "overage" }
overage  = { per = ["account"], calendar = "20/day", keep = "400day" }
"#;

pub(super) const OVERAGE_MAX: i64 = 20;

const CUSTOMERS: [&str; 3] = ["ada", "bob", "eve"];
const CALLERS_PER_NODE: usize = 3;

/// The pause of a caller after each answer.
const REST: Duration = Duration::from_millis(50);

/// How far the wall time of a node may be from the test's.
const CLOCK_ERROR: Duration = Duration::from_millis(500);

/// The wall clock of the nodes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Clock {
    pub(super) ahead_seconds: i64,
}

impl Clock {
    pub(super) fn now(self) -> Timestamp {
        let system = Timestamp::try_from(SystemTime::now()).unwrap();
        system + SignedDuration::from_secs(self.ahead_seconds)
    }

    pub(super) fn since(self, began: Timestamp) -> Span {
        Span { from: began - CLOCK_ERROR, to: self.now() + CLOCK_ERROR }
    }
}

/// What a caller may do next. All but `Check` have request ids.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Work {
    /// Sends one request for this limit to one node, as a gateway does.
    Check(&'static str),
    CheckWithId(&'static str),
    Report,
    /// Reserves, and settles at another cost.
    Reserve,
    Adjust,
    /// Refunds a unit of an earlier adjustment, with its time.
    Refund,
}

/// Callers at work. They stop when this is dropped.
pub(crate) struct Callers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<Entry>>>,
}

impl Callers {
    pub(crate) fn start(nodes: &[SocketAddr], clock: Clock, work: &[Work]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for number in 0..nodes.len() * CALLERS_PER_NODE {
            let caller = Caller {
                nodes: nodes.to_vec(),
                preferred_node: number % nodes.len(),
                clock,
                random: Random(unique()),
                entries: Vec::new(),
            };
            let stop = Arc::clone(&stop);
            let mut work = work.to_vec();
            // A caller with an id may wait out a fault. So one at each node never has an id.
            if number < nodes.len() {
                work.retain(|work| matches!(work, Work::Check(_)));
            }
            threads.push(std::thread::spawn(move || caller.run(&work, &stop)));
        }
        Self { stop, threads }
    }

    /// Lets each caller finish its request.
    pub(crate) fn finish(mut self) -> Ledger {
        self.stop.store(true, Ordering::Relaxed);
        let entries = self.threads.drain(..).flat_map(|thread| thread.join().unwrap());
        Ledger { entries: entries.collect() }
    }
}

impl Drop for Callers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// When a caller stops asking.
#[derive(Clone, Copy, PartialEq)]
enum Retry {
    Never,
    /// It takes a denial without the log, unless an earlier answer was lost.
    UntilAnswered,
    UntilDecided,
    /// The caller tries one more node even after a decision.
    OnceTooOften,
}

struct Caller {
    nodes: Vec<SocketAddr>,
    /// The node that the caller tries first.
    preferred_node: usize,
    clock: Clock,
    random: Random,
    entries: Vec<Entry>,
}

impl Caller {
    fn run(mut self, work: &[Work], stop: &AtomicBool) -> Vec<Entry> {
        while !stop.load(Ordering::Relaxed) {
            let retries = [Retry::UntilAnswered, Retry::UntilDecided, Retry::OnceTooOften];
            let retry = pick(&mut self.random, &retries);
            match pick(&mut self.random, work) {
                Work::Check(limit) => self.charge("/v1/check", limit, Retry::Never),
                Work::CheckWithId(limit) => self.charge("/v1/check", limit, retry),
                Work::Report => self.charge("/v1/report", "reported", retry),
                Work::Reserve => self.reserve(),
                Work::Adjust => self.adjust(),
                Work::Refund => self.refund(),
            }
        }
        self.entries
    }

    fn draw(&mut self, limit: &'static str) -> Entry {
        let customer = pick(&mut self.random, &CUSTOMERS);
        let units = 1 + self.random.below(9) as i64;
        Entry::new(customer, limit, units, self.clock.since(self.clock.now()))
    }

    fn charge(&mut self, route: &str, limit: &'static str, retry: Retry) {
        let mut entry = self.draw(limit);
        let mut body = request(&entry, "cost");
        if retry != Retry::Never {
            body = with_id(body);
        }
        self.send(route, &body, retry, &mut entry);
        self.entries.push(entry);
    }

    fn reserve(&mut self) {
        let mut estimate = self.draw("reserved");
        let body = with_id(request(&estimate, "cost"));
        let answer = self.send("/v1/reserve", &body, Retry::UntilDecided, &mut estimate);
        assert!(answer["reservation"]["id"].is_string(), "{answer} {estimate:?}");

        let used = self.random.below(12) as i64;
        let mut settlement = Entry { units: used - estimate.units, ..estimate.clone() };
        let body = json!({ "reservation": answer["reservation"]["id"], "cost": used });
        self.send("/v1/settle", &body, Retry::UntilDecided, &mut settlement);
        settlement.posted = estimate.posted;
        self.entries.extend([estimate, settlement]);
    }

    fn adjust(&mut self) {
        let mut charge = self.draw("adjusted");
        let body = with_id(request(&charge, "by"));
        self.send("/v1/adjust", &body, Retry::OnceTooOften, &mut charge);
        self.entries.push(charge);
    }

    fn refund(&mut self) {
        let day = |time: Timestamp| time.as_second() / 86_400;
        let has_known_day = |entry: &&Entry| day(entry.posted.from) == day(entry.posted.to);
        let mut charges = self.entries.iter().filter(|entry| entry.limit == "adjusted");
        let Some(charge) = charges.find(has_known_day) else { return };

        let mut refund = Entry { units: -1, ..charge.clone() };
        let mut body = with_id(request(&refund, "by"));
        body["charged_at"] = json!(format!("{:.0}", charge.posted.from));
        self.send("/v1/adjust", &body, Retry::OnceTooOften, &mut refund);
        refund.posted = charge.posted;
        self.entries.push(refund);
    }

    /// Tries the nodes in order, and records the outcome in `entry`. Returns the last response that
    /// allowed the request.
    fn send(&self, route: &str, body: &Value, mut retry: Retry, entry: &mut Entry) -> Value {
        let began = self.clock.now();
        let deadline = Instant::now() + 2 * WAIT_TIMEOUT;
        let mut allow = Value::Null;
        let mut trace = Vec::new();
        let mut is_plain = true;
        entry.outcome = CallerOutcome::No;

        for node in (0..self.nodes.len()).cycle().skip(self.preferred_node) {
            assert!(Instant::now() < deadline, "no decision for {body}: {trace:?}");
            let reply = Reply::to(self.nodes[node], route, body);
            let line = format!("node {} {}", node + 1, reply.summary());
            if !trace.contains(&line) {
                trace.push(line);
            }
            is_plain &= reply.is_plain();
            entry.sent = self.clock.since(began);
            sleep(REST);

            let is_done = match reply {
                Reply::Allowed(answer) => {
                    entry.outcome = CallerOutcome::Yes;
                    entry.failed_open |= !answer["error"].is_null();
                    allow = answer;
                    true
                }
                // If it gave up now, no node could know whether it has heard the allow, and a gap would be right.
                reply if entry.outcome == CallerOutcome::Yes => matches!(reply, Reply::Denied),
                Reply::Denied => {
                    entry.outcome = CallerOutcome::No;
                    true
                }
                Reply::DeniedLocally(_) => {
                    retry == Retry::UntilAnswered && entry.outcome == CallerOutcome::No
                }
                Reply::Unavailable => false,
                Reply::Lost => {
                    entry.outcome = CallerOutcome::Nothing;
                    false
                }
            };
            if is_done && retry == Retry::OnceTooOften {
                retry = Retry::UntilDecided;
            } else if is_done || retry == Retry::Never {
                break;
            }
        }

        entry.posted = entry.sent;
        if !is_plain {
            entry.trace = format!("{route} id {}: {}", body["request_id"], trace.join(", "));
        }
        allow
    }
}

/// What came of one call.
#[derive(Debug)]
pub(super) enum Reply {
    /// Allowed or acknowledged.
    Allowed(Value),
    Denied,
    /// Denied without the log.
    DeniedLocally(Value),
    /// The node is down, or says that it has charged nothing.
    Unavailable,
    /// No answer came, or one that leaves the outcome open.
    Lost,
}

impl Reply {
    pub(super) fn to(node: SocketAddr, route: &str, body: &Value) -> Self {
        let headers = ["content-type: application/json"];
        let response = match http::send_request(node, "POST", route, &headers, &body.to_string()) {
            Ok(response) => response,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Self::Unavailable,
            Err(_) => return Self::Lost,
        };
        let answer: Value = serde_json::from_str(&response.body).unwrap_or_default();
        let code = answer["error"]["code"].as_str();
        match (response.status, code) {
            (200, _) if answer.is_null() => Self::Lost,
            (200, _) if answer["decision"] != "deny" => Self::Allowed(answer),
            (200, None) if answer["local"] != true => Self::Denied,
            (200, _) => Self::DeniedLocally(answer),
            (_, Some("UNKNOWN_OUTCOME")) => Self::Lost,
            (503, _) | (_, Some("NO_QUORUM" | "OVERLOADED" | "SHUTTING_DOWN")) => Self::Unavailable,
            _ => panic!("{route} refuses {body}: {}", response.body),
        }
    }

    /// Whether it leaves the node nothing to make good.
    fn is_plain(&self) -> bool {
        match self {
            Self::Allowed(answer) => answer["error"].is_null(),
            Self::Denied | Self::Unavailable => true,
            Self::DeniedLocally(_) | Self::Lost => false,
        }
    }

    fn summary(&self) -> String {
        match self {
            Self::Allowed(answer) => {
                let exact = if answer["repeated"] == true { "again" } else { "exactly" };
                format!("allows {}", answer["error"]["code"].as_str().unwrap_or(exact))
            }
            Self::Denied => "denies".to_owned(),
            Self::DeniedLocally(answer) => {
                format!("denies {}", answer["error"]["code"].as_str().unwrap_or("locally"))
            }
            Self::Unavailable => "unavailable".to_owned(),
            Self::Lost => "lost".to_owned(),
        }
    }
}

/// The request for an entry, with its units in this field.
pub(super) fn request(entry: &Entry, field: &str) -> Value {
    json!({
        "api": "bill",
        "method": "GET",
        "path": format!("/{}", entry.limit),
        "attributes": { "account": entry.customer },
        field: entry.units,
    })
}

pub(super) fn with_id(mut body: Value) -> Value {
    body["request_id"] = json!(unique().to_string());
    body
}

pub(super) fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

fn unique() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

//! Clients that send every kind of command to a cluster during an upgrade.
//!
//! Quotas are small and windows short, so that counters fill, deny and refill, and refunds arrive
//! late.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tollkeeper_protocol::client::{
    CheckArgs, Client as NodeClient, ClientError, Cluster, Handle, Options, Reservation,
};
use tollkeeper_protocol::reservation::Total;
use tollkeeper_protocol::status::Code;
use tollkeeper_testkit::{Fleet, NodeAddresses, error_code, http, relaxed_options, reserve};

use crate::cluster::chaos::Random;
use crate::compatibility::redis_upgrade::send_commands;

/// Every kind of limit, decided through the log and from quota shares.
const POLICY: &str = r#"
[api.kinds.limit]
bucket   = { on = "/bucket", per = ["user"], bucket = "20/s burst 40" }
delay    = { on = "/delay", per = ["user"], bucket = "2/s burst 5", delay = "5s" }
debt     = { on = "/debt", per = ["user"], bucket = "2/s burst 10", charge = "debt" }
sliding  = { on = ["/sliding", "/all"], per = ["user"], sliding = "30/2s" }
block    = { on = "/block", per = ["user"], sliding = "10/2s", block = "1s" }
always   = { on = "/always", per = ["user"], sliding = "5/min", charge = "always" }
fixed    = { on = ["/fixed", "/all"], per = ["user"], fixed = "20/s, 50/3s" }
first    = { on = "/first", per = ["user"], fixed = "30/2s", align = "first" }
calendar = { on = ["/calendar", "/all"], per = ["user"], keep = "400day", calendar = "100000/day, 1000000/year" }
level    = { on = ["/level", "/all"], per = ["user"], level = "1000000" }
cap      = { on = "/all", cap = 8 }
jobs     = { on = ["/jobs", "/all"], per = ["user"], concurrent = 20, lease = "1s" }
queue    = { on = "/queue", concurrent = 1, lease = "100ms", delay = "200ms" }

[api.fast]
answer = "memory"
[api.fast.limit]
bucket   = { on = "/bucket", per = ["user"], bucket = "32/s burst 160" }
sliding  = { on = "/sliding", per = ["user"], sliding = "160/5s" }
fixed    = { on = "/fixed", per = ["user"], fixed = "160/5s" }
calendar = { on = "/calendar", per = ["user"], keep = "400day", calendar = "1000000/day" }
"#;

/// A chain and a lockout. The chain's first link is soon used up, and its second one now and then.
const PLANS: &str = r#"
[api.plans]
log_attrs = ["user"]
[api.plans.limit]
plan  = { on = "/plan", per = ["user"], calendar = "30/day", keep = "35day", otherwise = "floor" }
floor = { per = ["user"], bucket = "5/s burst 10", otherwise = "pool" }
pool  = { calendar = "1000000000/year", keep = "400day" }
login = { on = "/login", per = ["user"], sliding = "3/2s", block = "1s", clear = { status = "2*" } }
"#;

/// A second chain for the same requests, and balances.
const SPLIT: &str = r#"
part = { on = "/plan", per = ["user"], calendar = "40/day", keep = "35day", split = true, otherwise = "more" }
more = { per = ["user"], calendar = "1000000/day", keep = "35day" }

trial  = { on = "/chain", per = ["user"], calendar = "10/day", keep = "35day", split = true, otherwise = "chain" }
chain  = { per = ["user"], prepaid = true, keep = "35day", low = 3, otherwise = "extra" }
extra  = { per = ["user"], calendar = "10/day", keep = "35day" }
wallet = { on = "/wallet", per = ["user"], prepaid = true, keep = "35day", unsettled = "returned" }
tab    = { on = "/tab", per = ["user"], prepaid = true, keep = "35day", charge = "debt" }
"#;

/// A split chain that reports charge, and a quota from an attribute.
const REPORTED: &str = r#"
metered  = { on = "/metered", per = ["user"], calendar = "10/day", keep = "35day", split = true, charge = { status = "2*" }, otherwise = "postpaid" }
postpaid = { per = ["user"], prepaid = true, keep = "35day" }
seats    = { on = "/metered", per = ["user"], fixed = "5/s", scale = { by = "seats", default = 1, max = 9 } }
"#;

/// Returns the APIs of the load.
pub(super) fn policy() -> String {
    [POLICY, PLANS, SPLIT, REPORTED, super::credits::POLICY].concat()
}

const PATHS: [&str; 11] = [
    "queue", "bucket", "delay", "debt", "sliding", "always", "block", "fixed", "first", "calendar",
    "level",
];
const FAST_PATHS: [&str; 4] = ["bucket", "sliding", "fixed", "calendar"];
const REFUNDED_PATHS: [&str; 5] = ["fixed", "bucket", "sliding", "first", "calendar"];

/// Each has the name of its path.
const BALANCES: [&str; 3] = ["chain", "wallet", "tab"];

/// The number of operations that a customer with credits performs per iteration.
const PURCHASE_STEPS: usize = 12;

/// Changes a key of each type. Some expire, and the hash and the sorted set become large.
const SCRIPT: &str = "local count = redis.call('INCR', KEYS[1])
    local now = redis.call('TIME')
    redis.call('SET', KEYS[1] .. ':text' .. count % 7, now[2], 'PX', 500)
    redis.call('HSET', KEYS[1] .. ':hash', count % 200, now[2])
    redis.call('SADD', KEYS[1] .. ':set', count % 10)
    redis.call('LPUSH', KEYS[1] .. ':list', now[2])
    redis.call('LTRIM', KEYS[1] .. ':list', 0, 50)
    redis.call('ZADD', KEYS[1] .. ':zset', count, now[2])
    redis.call('ZREMRANGEBYSCORE', KEYS[1] .. ':zset', 0, count - 200)
    return count";

/// How many charges a client keeps for a late refund.
const LATE_REFUNDS_MAX: usize = 25;

/// What one client sends.
#[derive(Clone, Copy, Debug)]
enum Work {
    Checks,
    Refunds,
    Permits,
    Reservations,
    Memory,
    Scripts,
    Plans,
    Credits,
    Postpaid,
}

impl Work {
    /// An iteration with credits has many more commands than the other kinds.
    fn iterations_to_await(self) -> u64 {
        if matches!(self, Self::Credits | Self::Postpaid) { BALANCES.len() as u64 } else { 10 }
    }
}

/// Clients are assigned to nodes round-robin, so every node gets checks to decide from quota
/// shares.
const CLIENTS: [Work; 11] = [
    Work::Memory,
    Work::Memory,
    Work::Memory,
    Work::Checks,
    Work::Refunds,
    Work::Permits,
    Work::Reservations,
    Work::Scripts,
    Work::Plans,
    Work::Credits,
    Work::Postpaid,
];

/// The addresses of the nodes' Redis ports, which stay when a node restarts.
#[derive(Clone)]
pub(super) struct RedisPorts(Vec<SocketAddr>);

impl RedisPorts {
    /// Gives each node a port. The nodes must not run yet.
    pub(super) fn open(fleet: &mut Fleet) -> Self {
        let addresses = reserve(fleet.node_addresses.len());
        for (variables, address) in fleet.environment.iter_mut().zip(&addresses) {
            variables.push(("TOLLKEEPER_RESP".to_owned(), address.to_string()));
        }
        Self(addresses)
    }
}

/// A running client.
struct Running {
    work: Work,
    /// How often it has done its work in full.
    completed: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

/// The [`CLIENTS`]. They stop when this is dropped.
pub(super) struct Load {
    clients: Vec<Running>,
    _runtime: Runtime,
}

impl Load {
    pub(super) fn start(fleet: &Fleet, redis: &RedisPorts) -> Self {
        let runtime = Runtime::new().unwrap();
        let start = |place: usize| {
            let work = CLIENTS[place];
            let nodes =
                fleet.node_addresses.iter().cycle().skip(place).take(fleet.node_addresses.len());
            let addresses = nodes.map(|node| node.clients.to_string());
            let cluster = runtime
                .block_on(Cluster::connect(addresses, relaxed_options()))
                .unwrap()
                .ignore_leader();
            let prepare = |api| runtime.block_on(cluster.prepare(api, None)).unwrap();
            let [kinds, fast, plans] = ["kinds", "fast", "plans"].map(prepare);
            let (redis, late) = (redis.clone(), VecDeque::new());
            let nodes = fleet.node_addresses.clone();
            let mut client =
                Client { cluster, kinds, fast, plans, nodes, redis, iteration: 0, late };
            let completed: Arc<AtomicU64> = Arc::default();
            let count = Arc::clone(&completed);
            let task = runtime.spawn(async move {
                loop {
                    count.fetch_add(client.run_iteration(work).await.into(), Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            });
            Running { work, completed, task }
        };
        let clients = (0..CLIENTS.len()).map(start).collect();
        Self { clients, _runtime: runtime }
    }

    /// Waits until each client has done its work several more times.
    pub(super) fn await_more(&self, fleet: &Fleet) {
        let completed = |client: &Running| client.completed.load(Ordering::Relaxed);
        let before: Vec<u64> = self.clients.iter().map(completed).collect();
        for (client, before) in self.clients.iter().zip(before) {
            fleet.wait_for(&format!("{:?} go on", client.work), |_| {
                assert!(!client.task.is_finished(), "{:?} have failed", client.work);
                (completed(client) >= before + client.work.iterations_to_await()).then_some(())
            });
        }
    }
}

struct Client {
    cluster: Cluster,
    kinds: Handle,
    fast: Handle,
    plans: Handle,
    nodes: Vec<NodeAddresses>,
    redis: RedisPorts,
    iteration: usize,
    /// Refunds that are not sent yet, the oldest first.
    late: VecDeque<CheckArgs>,
}

impl Client {
    /// Returns whether the work was done in full. It is not if a limit denies, or a node is down.
    async fn run_iteration(&mut self, work: Work) -> bool {
        self.iteration += 1;
        match work {
            Work::Checks => self.check().await,
            Work::Refunds => self.refund().await,
            Work::Permits => self.hold_permit().await,
            Work::Reservations => self.reserve().await,
            Work::Memory => self.check_from_memory().await,
            Work::Scripts => self.run_script().await,
            Work::Plans => self.use_plans().await,
            Work::Credits => self.use_credits().await,
            Work::Postpaid => self.use_postpaid().await,
        }
    }

    fn request(&self, paths: &[&str], cost: u64) -> CheckArgs {
        let path = format!("/{}", paths[self.iteration % paths.len()]);
        let user = (self.iteration / paths.len() % 2).to_string();
        let args = CheckArgs::new().value("method", "GET").value("path", path);
        args.value("user", user).cost("requests", cost)
    }

    async fn check(&self) -> bool {
        let args = self.request(&PATHS, 1 + self.iteration as u64 % 5).can_wait();
        let answer = self.cluster.check(&self.kinds, &args).await.unwrap();
        if PATHS[self.iteration % PATHS.len()] == "queue" {
            // This check waits until the lease of the first one ends.
            self.cluster.check(&self.kinds, &args).await.unwrap();
        } else if self.iteration.is_multiple_of(31) {
            self.cluster.set(&self.kinds, &args, None, 2).await.unwrap();
        }
        answer.is_allowed() && !answer.failed_open
    }

    /// Gives a part of a charge back at once, and another part when its window may have ended.
    async fn refund(&mut self) -> bool {
        let args = self.request(&REFUNDED_PATHS, 8);
        let answer = self.cluster.check(&self.kinds, &args).await.unwrap();
        if !answer.is_allowed() || answer.failed_open {
            return false;
        }
        let args = args.charged_at(answer.provenance.cluster_nanos);
        self.cluster.adjust(&self.kinds, &args, None, -2).await.unwrap();
        self.late.push_back(args);
        if self.late.len() > LATE_REFUNDS_MAX {
            let args = self.late.pop_front().unwrap();
            self.cluster.adjust(&self.kinds, &args, None, -4).await.unwrap();
        }
        true
    }

    /// Every third permit expires.
    async fn hold_permit(&self) -> bool {
        let answer = self.cluster.check(&self.kinds, &self.request(&["jobs"], 1)).await.unwrap();
        let Some(permit) = answer.permit else { return false };
        self.cluster.renew(permit.id, None).await.unwrap();
        if !self.iteration.is_multiple_of(3) {
            self.cluster.release(permit.id).await.unwrap();
        }
        true
    }

    async fn reserve(&self) -> bool {
        let args = self.request(&["all", "bucket"], 2);
        let Some(reservation) = self.reserve_briefly(&self.kinds, args).await else { return false };
        finish(reservation, self.iteration as u64).await;
        true
    }

    async fn reserve_briefly(&self, api: &Handle, args: CheckArgs) -> Option<Reservation> {
        match self.cluster.reserve(api, &args.lease(Duration::from_millis(500))).await {
            // The first response was lost with its node, and the lease ended before the next
            // attempt.
            Err(error) if error_code(&error) == Some(Code::ReservationEnded) => None,
            outcome => outcome.unwrap().1,
        }
    }

    /// A refund makes all holders report first, and closes its counter for many seconds. So only one of the
    /// two users gets refunds. Otherwise all counters could be closed or full at once.
    async fn check_from_memory(&self) -> bool {
        let args = self.request(&FAST_PATHS, 3);
        let answer = self.cluster.check(&self.fast, &args).await.unwrap();
        let is_first_user = (self.iteration / FAST_PATHS.len()).is_multiple_of(2);
        if answer.is_from_memory() && is_first_user && self.iteration.is_multiple_of(7) {
            let args = args.charged_at(answer.provenance.cluster_nanos);
            self.cluster.adjust(&self.fast, &args, None, -1).await.unwrap();
        }
        answer.is_from_memory()
    }

    /// A chain pays for a check and for a reservation, and now and then a good login ends a lockout.
    async fn use_plans(&self) -> bool {
        let plans = &self.plans;
        let login = self.request(&["login"], 1);
        self.cluster.check(plans, &login).await.unwrap();
        if self.iteration.is_multiple_of(11) {
            // The node may be down.
            let _ = self.report(&login.value("status", "200")).await;
        }

        let args = self.request(&["plan"], 1 + self.iteration as u64 % 3);
        let answer = self.cluster.check(plans, &args).await.unwrap();
        if let (_, Some(mut reservation)) = self.cluster.reserve(plans, &args).await.unwrap() {
            reservation.note("requests", self.iteration as u64 % 5);
            reservation.settle().await.unwrap();
        }
        answer.is_allowed() && !answer.failed_open
    }

    /// Exhausts, expires and revokes small grants, interleaved with checks, refunds and open
    /// reservations. Overruns and the `tab` balance create debt. Each customer lasts for three
    /// iterations per balance.
    async fn use_credits(&self) -> bool {
        let plans = &self.plans;
        let mut random = Random(self.iteration as u64);
        let balance = BALANCES[self.iteration % BALANCES.len()];
        let user = format!("buyer-{}", self.iteration / (3 * BALANCES.len()));
        let order = json!({ "api": "plans", "limit": balance, "id": self.iteration.to_string() });
        let is_granted = self.grant(order.clone(), &user).await;

        let mut open = Vec::new();
        for _ in 0..PURCHASE_STEPS {
            let args = CheckArgs::new().value("method", "GET").value("path", format!("/{balance}"));
            let args = args.value("user", user.clone()).cost("requests", 3 * random.below(4));
            match random.below(12) {
                0..4 => _ = self.cluster.check(plans, &args).await.unwrap(),
                4..6 => _ = self.cluster.adjust(plans, &args, None, -4).await.unwrap(),
                6 => _ = self.post("/v1/credits/revoke", order.clone()).await,
                _ => open.extend(self.reserve_briefly(plans, args).await),
            }
        }
        for reservation in open {
            finish(reservation, random.below(21)).await;
        }
        is_granted
    }

    /// A grant is revoked in part while a call holds units, and a report then charges the same chain. The
    /// client also sends checks that are denied, but charged as debt.
    async fn use_postpaid(&self) -> bool {
        let plans = &self.plans;
        let iteration = self.iteration as u64;
        let user = format!("reporter-{}", iteration / 4);
        let args = CheckArgs::new().value("method", "GET").value("path", "/metered");
        let args = args.value("user", user.clone()).value("seats", (1 + iteration % 3).to_string());
        let args = args.cost("requests", 1 + iteration % 5);
        let mut order = json!({ "api": "plans", "limit": "postpaid", "id": iteration.to_string() });
        let is_granted = self.grant(order.clone(), &user).await;

        let hold = self.reserve_briefly(plans, args.clone()).await;
        order["refunded"] = json!(1 + iteration % 14);
        let is_revoked = self.post("/v1/credits/revoke", order).await;
        let is_reported = self.report(&args.value("status", "200")).await.is_ok();
        if let Some(hold) = hold {
            finish(hold, iteration).await;
        }
        self.cluster.check(&self.kinds, &self.request(&["debt"], 9)).await.unwrap();
        is_granted && is_revoked && is_reported
    }

    /// Every second grant expires within a second.
    async fn grant(&self, mut order: Value, user: &str) -> bool {
        order["key"] = json!({ "user": user });
        order["amount"] = json!(15);
        if self.iteration.is_multiple_of(2) {
            let now = Timestamp::try_from(SystemTime::now()).unwrap();
            let expires = Timestamp::from_second(now.as_second() + 1).unwrap();
            order["expires"] = json!(expires.to_string());
        }
        self.post("/v1/credits/grant", order).await
    }

    /// Returns whether an admin port has taken the request. Its node may be down.
    async fn post(&self, route: &'static str, body: Value) -> bool {
        let admin = self.nodes[self.iteration / 2 % self.nodes.len()].admin;
        let headers = ["content-type: application/json"];
        let send = move || http::send_request(admin, "POST", route, &headers, &body.to_string());
        tokio::task::spawn_blocking(send).await.unwrap().is_ok_and(|answer| answer.status == 200)
    }

    /// Only the client of one node can report.
    async fn report(&self, args: &CheckArgs) -> Result<(), ClientError> {
        let node =
            NodeClient::connect(self.nodes[0].clients.to_string(), Options::default()).await?;
        node.report(&node.prepare("plans", None).await?, args, None).await?;
        Ok(())
    }

    async fn run_script(&self) -> bool {
        let address = self.redis.0[self.iteration % self.redis.0.len()];
        let send = move || send_commands(address, &[&["EVAL", SCRIPT, "1", "{load}"]]);
        let Some(reply) = tokio::task::spawn_blocking(send).await.unwrap() else { return false };
        reply.starts_with(':')
    }
}

/// Extends a reservation, and then settles it, cancels it or lets it expire, depending on
/// `iteration`.
async fn finish(mut reservation: Reservation, iteration: u64) {
    let total = Total { meter: "requests", amount: 4, at_least: 3 };
    reservation.prolong(&[total], None).await.unwrap();
    reservation.note("requests", iteration % 7);
    match iteration % 3 {
        0 => _ = reservation.settle().await.unwrap(),
        1 => _ = reservation.cancel().await.unwrap(),
        _ => _ = reservation.detach(),
    }
}

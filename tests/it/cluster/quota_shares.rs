//! Tests decisions from quota shares (`answer = "memory"`) in clusters of real processes. This file
//! has the shared helpers.
//!
//! If a share holder stalls, the other nodes correctly deny requests for its share. Most of these
//! clusters therefore use an election timeout of one second, which makes them wait several seconds
//! for a stalled holder.

mod changes;
mod crashes;
mod frontends;
mod graceful_stops;
mod overload;
mod quota;
mod write_off_bound;

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tollkeeper_protocol::client::{Answer, CheckArgs, Client, Handle};
use tollkeeper_protocol::request::Form;
use tollkeeper_testkit::{
    Fleet, WAIT_TIMEOUT, avoid_midnight, check_under_load, connect, until, until_async,
};

/// No unit of these limits comes back during a test. Each limit is on the path of its name.
const POLICY: &str = r#"
schema = 1
[api.shop]
answer = "memory"
headers.preset = "ietf-10"
headers.always.X-Reset = "{binding.reset_s}"
[api.shop.limit]
sliding  = { on = "/sliding", per = ["user"], sliding = "25600/300day", when_unavailable = "deny" }
bucket   = { on = "/bucket", per = ["user"], bucket = "25600/300day", when_unavailable = "deny" }
fixed    = { on = "/fixed", per = ["user"], fixed = "25600/300day", when_unavailable = "deny" }
calendar = { on = "/calendar", per = ["user"], calendar = "25600/month", when_unavailable = "deny" }
large    = { on = "/large", per = ["user"], sliding = "1000000/300day", when_unavailable = "deny" }
"#;

/// The limits that have [`QUOTA`] and [`SHARE`].
const KINDS: [&str; 4] = ["sliding", "bucket", "fixed", "calendar"];
const QUOTA: u64 = 25_600;
const SHARE: u64 = 100;

const LARGE_QUOTA: u64 = 1_000_000;
const LARGE_SHARE: u64 = 3906;

const HOLDERS: &str = "tollkeeper_cluster_holders";
const WRITE_OFFS: &str = "tollkeeper_cluster_write_offs_total";

/// Runs a test. It may block, because the tasks that it spawns have threads of their own.
fn run(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(2).enable_all().build().unwrap().block_on(test);
}

/// Starts three patient nodes, and waits until they answer from memory.
async fn begin(name: &str, policy: &str, flags: &[&str]) -> (Fleet, Callers) {
    avoid_midnight();
    let mut fleet = Fleet::plan(name, policy, 3);
    fleet.flags =
        ["--election-timeout", "1s"].iter().chain(flags).map(|&flag| flag.into()).collect();
    fleet.init(3);
    let callers = Callers::for_fleet(&fleet).await;
    callers.await_memory().await;
    (fleet, callers)
}

/// Waits until a metric has this value at all running nodes.
fn await_metric(fleet: &Fleet, name: &str, value: u64) {
    for node in fleet.running() {
        let what = format!("{name} is {value}");
        fleet.wait_for(&what, |fleet| (fleet.node(node).metric(name) == value).then_some(()));
    }
}

fn request(limit: &str, user: &str, cost: u64) -> CheckArgs {
    let args = CheckArgs::new().value("method", "POST").value("path", format!("/{limit}"));
    args.value("user", user).cost("requests", cost).form(Form::NUMBERS)
}

fn remaining(answer: &Answer) -> u64 {
    answer.numbers.as_ref().unwrap().limits[0].remaining
}

/// A connection to one node.
#[derive(Clone)]
struct Caller {
    client: Client,
    handle: Handle,
}

impl Caller {
    async fn connect(address: SocketAddr) -> Self {
        let client = connect(address, WAIT_TIMEOUT).await;
        Self { handle: client.prepare("shop", None).await.unwrap(), client }
    }

    async fn check(&self, args: &CheckArgs) -> Answer {
        let answer = check_under_load(&self.client, &self.handle, args).await;
        assert!(!answer.failed_open && !answer.unmatched, "{answer:?}");
        answer
    }
}

/// A connection to each running node.
#[derive(Clone)]
struct Callers(Vec<Caller>);

impl Callers {
    async fn for_fleet(fleet: &Fleet) -> Self {
        let mut callers = Vec::new();
        for node in fleet.running() {
            callers.push(Caller::connect(fleet.node_addresses[node].clients).await);
        }
        Self(callers)
    }

    /// The connection for a request that goes round the nodes.
    fn at(&self, index: u64) -> &Caller {
        &self.0[index as usize % self.0.len()]
    }

    /// Waits until each node answers from memory.
    async fn await_memory(&self) {
        let probe = request("large", "probe", 1);
        for caller in &self.0 {
            let what = format!("{} answers from memory", caller.client.addr());
            until_async(&what, async || caller.check(&probe).await.is_from_memory()).await;
        }
    }

    /// Takes `cost` units from the memory of each node. The last ones are hardly in the log yet when
    /// this returns.
    async fn spend_from_memory(&self, limit: &str, user: &str, cost: u64) {
        for caller in &self.0 {
            let answer = caller.check(&request(limit, user, cost)).await;
            assert!(answer.is_allowed() && answer.is_from_memory(), "{limit}: {answer:?}");
        }
    }

    /// Consumes all of a customer's remaining units, and returns their number. Each node first gets
    /// a request for one unit, which it may allow from its quota share. The costs then decrease
    /// from large to small.
    async fn take_rest(&self, limit: &str, user: &str) -> u64 {
        let (mut allowed, mut index) = (0, 0);
        for caller in &self.0 {
            allowed += u64::from(caller.check(&request(limit, user, 1)).await.is_allowed());
        }
        for cost in (0..20).rev().map(|power| 1 << power) {
            index += 1;
            while self.at(index).check(&request(limit, user, cost)).await.is_allowed() {
                (allowed, index) = (allowed + cost, index + 1);
                assert!(allowed <= LARGE_QUOTA, "{limit} never denies {user}");
            }
        }
        self.assert_denied(limit, user).await;
        allowed
    }

    async fn assert_denied(&self, limit: &str, user: &str) {
        for caller in &self.0 {
            let answer = caller.check(&request(limit, user, 1)).await;
            assert!(!answer.is_allowed(), "{limit}, {user}: {answer:?}");
        }
    }

    /// Asserts that a customer gets exactly the given number of additional units of each kind of
    /// limit.
    async fn assert_rest(&self, user: &str, units: u64) {
        for limit in KINDS {
            assert_eq!(self.take_rest(limit, user).await, units, "{limit}, {user}");
        }
    }
}

/// The customer `busy`, who keeps asking each node for units of the limit `large`. So the nodes
/// nearly always have units that are not in the log.
struct Load {
    counts: Arc<Counts>,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Counts {
    allowed: AtomicU64,
    from_memory: AtomicU64,
    /// Requests that were allowed, or whose outcome is not known.
    perhaps: AtomicU64,
}

impl Load {
    fn start(callers: &Callers) -> Self {
        let counts: Arc<Counts> = Arc::default();
        let spawn_client = |Caller { client, handle }: Caller| {
            let (counts, args) = (Arc::clone(&counts), request("large", "busy", 1));
            tokio::spawn(async move {
                loop {
                    counts.perhaps.fetch_add(1, Ordering::SeqCst);
                    match client.check(&handle, &args).await {
                        Ok(answer) => {
                            assert!(answer.is_allowed() && !answer.failed_open, "{answer:?}");
                            counts.allowed.fetch_add(1, Ordering::SeqCst);
                            let from_memory = answer.is_from_memory().into();
                            counts.from_memory.fetch_add(from_memory, Ordering::SeqCst);
                        }
                        Err(error) if error.charged_nothing() => {
                            counts.perhaps.fetch_sub(1, Ordering::SeqCst);
                        }
                        Err(_) => {}
                    }
                    tokio::time::sleep(Duration::from_millis(3)).await;
                }
            })
        };
        let load = Self { tasks: callers.0.iter().cloned().map(spawn_client).collect(), counts };
        load.await_more();
        load
    }

    /// Waits until some more requests have been answered from memory.
    fn await_more(&self) {
        let from_memory = || self.counts.from_memory.load(Ordering::SeqCst);
        let target = from_memory() + 30;
        until("the load is answered from memory", || from_memory() >= target);
    }

    fn allowed(&self) -> u64 {
        self.counts.allowed.load(Ordering::SeqCst)
    }

    /// Stops asking. Returns how many units must be counted at least, and may be at most.
    async fn finish(self) -> RangeInclusive<u64> {
        for task in self.tasks {
            task.abort();
            assert!(task.await.unwrap_err().is_cancelled());
        }
        self.counts.allowed.load(Ordering::SeqCst)..=self.counts.perhaps.load(Ordering::SeqCst)
    }
}

/// The units that count against the customer of a [`Load`]. It has none left afterwards.
async fn used_by_load(callers: &Callers) -> u64 {
    LARGE_QUOTA - callers.take_rest("large", "busy").await
}

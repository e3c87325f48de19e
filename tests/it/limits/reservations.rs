//! Tests that reservations enforce a token budget on three nodes, with many concurrent streams,
//! wrong estimates, and crashes of clients and the leader.
//!
//! To see the measurements, run:
//!
//! ```text
//! cargo test --test it limits::reservations:: -- --ignored --nocapture
//! ```

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::task::JoinSet;
use tollkeeper_protocol::client::{CheckArgs, Cluster, Handle, Reservation};
use tollkeeper_protocol::reservation::Total;
use tollkeeper_protocol::{Form, ReservationState};
use tollkeeper_testkit::{Daemon, Directory, Fleet, WAIT_TIMEOUT, until};

/// No window ends during a test, so only refunds give tokens back.
const POLICY: &str = r#"
schema = 1
[api.kept.limit]
budget = { per = ["org"], meter = "tokens", fixed = "1000000/day", align = "first", when_unavailable = "deny" }
[api.returned.limit]
budget = { per = ["org"], meter = "tokens", fixed = "1000000/day", align = "first", when_unavailable = "deny", unsettled = "returned" }
"#;
const BUDGET: u64 = 1_000_000;
const PARALLEL_STREAMS: usize = 200;
const STREAM_TOKENS_MAX: u64 = 4_096;
/// A stream produces its tokens in such chunks, and prolongs by as many.
const CHUNK_TOKENS: u64 = 256;
const CHUNK_TIME: Duration = Duration::from_millis(20);
/// The leader is killed once this many streams have started. The budget lasts for more than 1,000.
const KILLS_AT: [u64; 2] = [250, 550];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Strategy {
    EstimateAndSettle,
    /// A stream requests more before it exceeds its grant, and ends if it gets none.
    EstimateAndProlong,
    CheckThenCharge,
    ReserveTheMaximum,
}

/// What the client of an admitted stream knows at its end.
struct Stream {
    used: u64,
    reserved: u64,
    has_died: bool,
    is_before_first_denial: bool,
    /// From before its first request until after its last answer.
    open: Range<Instant>,
}

/// What all streams of one budget share.
struct Gateway {
    strategy: Strategy,
    cluster: Cluster,
    handle: Handle,
    args: CheckArgs,
    begun: AtomicU64,
    was_denied: AtomicBool,
    /// Streams from this number on wait after their admission. So the budget lasts until the last
    /// kill, however long a node takes to restart.
    waiting_from: watch::Sender<u64>,
}

/// The real tokens of a stream, and its estimate. Tokens are 32 to 4,096, and the estimate is a quarter
/// of them to four times as many. Multiples of irrational numbers spread their logarithms evenly.
fn tokens_and_estimate(number: u64) -> (u64, u64) {
    let spread = |square: f64| (number as f64 * square.sqrt()).fract();
    let tokens = STREAM_TOKENS_MAX as f64 / 128_f64.powf(spread(2.0));
    let estimate = tokens * 4_f64.powf(2.0 * spread(3.0) - 1.0);
    (tokens as u64, (estimate as u64).min(STREAM_TOKENS_MAX))
}

impl Gateway {
    fn costing(&self, tokens: u64) -> CheckArgs {
        self.args.clone().cost("tokens", tokens)
    }

    /// Runs one stream after the other, until one is denied.
    async fn client(self: Arc<Self>) -> Vec<Stream> {
        let mut streams = Vec::new();
        while let Some(stream) = self.stream(self.begun.fetch_add(1, SeqCst)).await {
            streams.push(stream);
        }
        self.was_denied.store(true, SeqCst);
        streams
    }

    async fn stream(&self, number: u64) -> Option<Stream> {
        let Self { cluster, handle, args, .. } = self;
        let (began_at, (tokens, estimate)) = (Instant::now(), tokens_and_estimate(number));
        let reserve = async |tokens| cluster.reserve(handle, &self.costing(tokens)).await.unwrap();
        let (answer, mut reservation) = match self.strategy {
            Strategy::EstimateAndSettle | Strategy::EstimateAndProlong => reserve(estimate).await,
            Strategy::ReserveTheMaximum => reserve(STREAM_TOKENS_MAX).await,
            Strategy::CheckThenCharge => {
                (cluster.check(handle, &self.costing(0)).await.unwrap(), None)
            }
        };
        if !answer.is_allowed() {
            return None;
        }
        let is_before_first_denial = !self.was_denied.load(SeqCst);
        self.waiting_from.subscribe().wait_for(|from| number < *from).await.unwrap();
        let has_died = number % 20 == 7;
        let used = self.produce(if has_died { tokens / 2 } else { tokens }, &mut reservation).await;
        let reserved = reservation.as_ref().map_or(0, |reservation| reservation.granted("tokens"));
        match reservation {
            Some(mut reservation) if has_died => {
                // The test cannot wait for ten minutes. And on a slow machine, a short lease for all
                // would end living streams too.
                reservation.prolong(&[], Some(Duration::from_millis(500))).await.unwrap();
                reservation.detach();
            }
            Some(reservation) => {
                assert_ne!(reservation.settle().await.unwrap(), ReservationState::Expired)
            }
            None if has_died => {}
            None => _ = cluster.adjust(handle, args, None, used as i64).await.unwrap(),
        }
        let open = began_at..Instant::now();
        Some(Stream { used, reserved, has_died, is_before_first_denial, open })
    }

    /// Produces tokens like a model. Returns how many: fewer, if a prolong was denied.
    async fn produce(&self, tokens: u64, reservation: &mut Option<Reservation>) -> u64 {
        let mut used = 0;
        while used < tokens {
            let mut chunk = CHUNK_TOKENS.min(tokens - used);
            if let Some(reservation) = reservation {
                if self.strategy == Strategy::EstimateAndProlong {
                    let more = [Total {
                        meter: "tokens",
                        amount: used + CHUNK_TOKENS,
                        at_least: used + 1,
                    }];
                    if used == reservation.granted("tokens")
                        && reservation.prolong(&more, None).await.unwrap() != ReservationState::Open
                    {
                        self.was_denied.store(true, SeqCst);
                        break;
                    }
                    chunk = chunk.min(reservation.granted("tokens") - used);
                }
                reservation.note("tokens", chunk);
            }
            tokio::time::sleep(CHUNK_TIME).await;
            used += chunk;
        }
        used
    }
}

/// Spends a fresh budget while the leader is killed twice. Returns the streams, and the tokens that all
/// nodes count after the last expiry.
fn spend(fleet: &mut Fleet, api: &str, strategy: Strategy) -> (Vec<Stream>, u64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let cluster = runtime.block_on(fleet.cluster_client(WAIT_TIMEOUT));
    let route = CheckArgs::new().value("method", "POST").value("path", "/");
    let gateway = Arc::new(Gateway {
        strategy,
        handle: runtime.block_on(cluster.prepare(api, None)).unwrap(),
        cluster,
        args: route.value("org", format!("{strategy:?}")),
        begun: AtomicU64::new(0),
        was_denied: AtomicBool::new(false),
        waiting_from: watch::Sender::new(0),
    });
    let clients = vec![Arc::clone(&gateway); PARALLEL_STREAMS].into_iter().map(Gateway::client);
    let load = std::thread::spawn(move || {
        (runtime.block_on(async { JoinSet::from_iter(clients).join_all().await }), runtime)
    });
    for kill_at in KILLS_AT {
        let leader = fleet.leader();
        gateway.waiting_from.send_replace(kill_at);
        until("streams begin", || gateway.begun.load(SeqCst) >= kill_at);
        fleet.kill(leader);
        fleet.restart(&[leader]);
        fleet.await_ready();
    }
    gateway.waiting_from.send_replace(u64::MAX);
    let (streams, runtime) = load.join().unwrap();
    (streams.into_iter().flatten().collect(), runtime.block_on(counted(fleet, &gateway)))
}

/// Waits for the last expiry, and returns the used tokens. All nodes must agree on them.
async fn counted(fleet: &Fleet, gateway: &Gateway) -> u64 {
    // No answer shows debt. So this gives back more tokens than any debt has.
    const REFUNDED: u64 = BUDGET / 2;
    let Gateway { cluster, handle, args, .. } = gateway;
    let answer = cluster.adjust(handle, args, None, -(REFUNDED as i64)).await.unwrap();
    let mut left = Vec::new();
    for node in fleet.running() {
        fleet.wait_for("the node catches up", |fleet| {
            fleet.status(node)?["applied"].as_u64().filter(|at| *at >= answer.provenance.log_index)
        });
        until("the last expiry", || fleet.node(node).metric("tollkeeper_reservations_open") == 0);
        let (client, args) = (fleet.client(node).await, args.clone().form(Form::NUMBERS));
        left.push(client.peek(handle, &args).await.unwrap().numbers.unwrap().limits[0].remaining);
    }
    assert_eq!(left, [left[0]; 3]);
    BUDGET - left[0] + REFUNDED
}

/// The stated bound on debt: the largest sum of overruns of reservations that were open at one time.
fn overruns_at_once(streams: &[Stream]) -> u64 {
    let at = |time: Instant| {
        let open = streams.iter().filter(|stream| !stream.has_died && stream.open.contains(&time));
        open.map(|stream| stream.used.saturating_sub(stream.reserved)).sum()
    };
    streams.iter().map(|stream| at(stream.open.start)).max().unwrap()
}

#[test]
#[ignore = "slow; .ci/run runs it"]
#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn a_budget_holds_and_no_token_is_lost_while_clients_and_leaders_die() {
    let mut fleet = Fleet::plan("reservations", POLICY, 3).started(3);
    println!("strategy            unsettled streams  utilisation  overshoot    debt   bound");
    for (strategy, api) in [
        (Strategy::EstimateAndSettle, "kept"),
        (Strategy::EstimateAndSettle, "returned"),
        (Strategy::EstimateAndProlong, "kept"),
        (Strategy::CheckThenCharge, "kept"),
        (Strategy::ReserveTheMaximum, "kept"),
    ] {
        let (streams, counted) = spend(&mut fleet, api, strategy);
        let sum = |units: fn(&Stream) -> Option<u64>| streams.iter().filter_map(units).sum::<u64>();
        let used = sum(|stream| Some(stream.used));
        let early = sum(|stream| stream.is_before_first_denial.then_some(stream.used));
        let settled = sum(|stream| (!stream.has_died).then_some(stream.used));
        let abandoned = sum(|stream| stream.has_died.then_some(stream.reserved));
        let (debt, bound) = (counted.saturating_sub(BUDGET), overruns_at_once(&streams));
        println!(
            "{:<19} {api:<9} {:>7} {:>10.1} % {:>10} {debt:>7} {bound:>7}",
            format!("{strategy:?}"),
            streams.len(),
            100.0 * early as f64 / BUDGET as f64,
            used.saturating_sub(BUDGET),
        );
        assert_eq!(counted, if api == "kept" { settled + abandoned } else { settled });
        assert!(debt <= bound);
        match strategy {
            Strategy::EstimateAndProlong | Strategy::ReserveTheMaximum => assert!(used <= BUDGET),
            Strategy::CheckThenCharge => assert!(used > BUDGET),
            Strategy::EstimateAndSettle => {}
        }
    }
}

#[test]
fn other_processes_prolong_settle_and_cancel_a_reservation() {
    let directory = Directory::new("reservations-cli");
    let daemon = Daemon::start_with(&["--policy", &directory.write("policy.toml", POLICY)]);
    let run_client = |line: &str| daemon.client_command(&line.split(' ').collect::<Vec<_>>());
    let assert_prints = |line: String, code, text: &str| {
        let output = run_client(&line);
        assert_eq!((output.code, output.stdout.trim_end()), (code, text), "{output:?}");
    };
    let left =
        || run_client("peek kept / org=o --json").json()[0]["limits"][0]["remaining"].clone();
    let reserve = "reserve kept / org=o --cost tokens=600000";

    let first = run_client(&format!("{reserve} --json")).assert_success().json().remove(0);
    let first = first["reservation"]["id"].as_str().unwrap();
    assert_eq!(run_client(reserve).code, 1);
    let second =
        run_client(&format!("{reserve} --at-least tokens=1 --lease 20min")).assert_success().stdout;
    assert!(second.ends_with("tokens=400000 · expires in 20 min\n"), "{second}");
    let second = &second.split_once("reservation ").unwrap().1[..32];

    let prolong = format!("prolong {second} --cost tokens=1000000 --at-least tokens=400001");
    assert_prints(prolong.clone(), 1, "more is denied · tokens=400000 · expires in 20 min");
    assert!(run_client(&format!("settle {first} --cost tokns=1")).stderr.contains("BAD_COST"));
    assert_prints(format!("settle {first} --cost tokens=1000"), 0, "settled");
    assert_prints(
        format!("cancel {first}"),
        1,
        "not cancelled · the reservation is closed or unknown",
    );
    assert_prints(prolong, 0, "prolonged · tokens=999000 · expires in 20 min");
    assert_eq!(left(), 0);
    assert_prints(format!("cancel {second}"), 0, "cancelled");
    assert_eq!(left(), 999_000);
}

#[test]
fn the_bench_settles_all_that_it_reserves() {
    let daemon = Daemon::start();
    let bench = ["bench", "--reserve", "--requests", "500", "--connections", "2", "--json"];
    assert_eq!(daemon.client_command(&bench).assert_success().json()[0]["allowed"], 500);
    assert_eq!(daemon.metric("tollkeeper_reservations_total{end=\"settled\"}"), 500);
    assert_eq!(daemon.metric("tollkeeper_reservations_open"), 0);
}

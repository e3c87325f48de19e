//! Measures the overhead of rate limiting in real nginx and Envoy at a fixed request rate: the
//! combined CPU time of gateway and limiter, and median and p99 latency.
//!
//! The gateways use the configurations in `examples/gateways`, without TLS and with keep-alive
//! connections to the upstream server. The baseline for nginx is lua-resty-redis with a script on
//! Valkey, which has two replicas. The baseline for Envoy is limitador on the same Valkey, and
//! Envoy sends limitador only the team. If limitador is missing, the ratios for Envoy are omitted.
//!
//! Over a Unix socket, a gateway calls only the server on its own machine: one of the three nodes,
//! or Valkey's primary. Over TCP, forward-auth uses all three nodes, and Envoy prefers the leader.
//!
//! ```text
//! cargo bench --bench gateways [-- --rate 1000] [--seconds 3] [--rounds 3] [--server BINARY]
//!     [--valkey PROGRAM] [--limitador PROGRAM]
//! ```
//!
//! Requires `envoy`, either `valkey-server` or `redis-server`, and the Debian packages `nginx`,
//! `libnginx-mod-http-lua` and `lua-nginx-redis`. The three packages may be unpacked into any
//! common directory instead of being installed.

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

#[path = "../common/mod.rs"]
mod common;
mod configs;
mod http;
#[path = "../peers/program.rs"]
mod program;
#[allow(dead_code, reason = "the other bench needs the rest")]
#[path = "../peers/resp.rs"]
mod resp;
#[allow(dead_code, reason = "the other bench needs the rest")]
#[path = "../peers/valkey.rs"]
mod valkey;

use std::num::NonZeroU64;
use std::time::Duration;

use tollkeeper::load::{self, LoadPlan, StopCondition};
use tollkeeper_testkit::{Directory, Fleet};

use common::Transport::{self, Tcp, Unix};
use common::{Arguments, Server, cpu_micros_of, spread};
use configs::{Gateway, Ports};
use program::Build;
use valkey::Valkey;

const KEYS: u64 = 100_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Limiter {
    None,
    Valkey,
    Limitador,
    OneNode,
    /// Three nodes, with this word for `answer`.
    Cluster(&'static str),
}

const ROWS: [(&str, Gateway, Limiter, Transport); 15] = [
    ("nginx", Gateway::Nginx, Limiter::None, Tcp),
    ("nginx, lua-resty-redis", Gateway::NginxRedis, Limiter::Valkey, Tcp),
    ("nginx, lua-resty-redis, Unix socket", Gateway::NginxRedis, Limiter::Valkey, Unix),
    ("nginx, Lua, quota shares", Gateway::NginxLua, Limiter::Cluster("memory"), Tcp),
    ("nginx, Lua, quota shares, Unix socket", Gateway::NginxLua, Limiter::Cluster("memory"), Unix),
    ("nginx, Lua, Raft log", Gateway::NginxLua, Limiter::Cluster("log"), Tcp),
    ("nginx, forward-auth, quota shares", Gateway::Nginx, Limiter::Cluster("memory"), Tcp),
    (
        "nginx, forward-auth, quota shares, Unix socket",
        Gateway::Nginx,
        Limiter::Cluster("memory"),
        Unix,
    ),
    ("nginx, forward-auth, Raft log", Gateway::Nginx, Limiter::Cluster("log"), Tcp),
    ("Envoy", Gateway::Envoy, Limiter::None, Tcp),
    ("Envoy, limitador", Gateway::EnvoyLimitador, Limiter::Limitador, Tcp),
    ("Envoy, one node", Gateway::Envoy, Limiter::OneNode, Tcp),
    ("Envoy, quota shares", Gateway::Envoy, Limiter::Cluster("memory"), Tcp),
    ("Envoy, quota shares, Unix socket", Gateway::Envoy, Limiter::Cluster("memory"), Unix),
    ("Envoy, Raft log", Gateway::Envoy, Limiter::Cluster("log"), Tcp),
];

/// Where each gateway's rows begin in [`ROWS`]: first without a limiter, and then the baseline.
const NGINX: usize = 0;
const ENVOY: usize = 9;

/// Only nginx has a baseline on a Unix socket.
const PEER_ON_SOCKET: usize = 2;

/// Microseconds for one request: CPU of the gateway, CPU of the limiter, median, 99th percentile.
type Sample = [f64; 4];

struct Bench<'a> {
    build: Build<'a>,
    valkey: Valkey,
    limitador: Option<&'a str>,
    load: LoadPlan,
}

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let valkey = Valkey::find(arguments.after("--valkey")).expect("there is no Valkey or Redis");
    let rate = arguments.number("--rate").unwrap_or(1000);
    let span = arguments.span().unwrap_or(Duration::from_secs(3));
    let rounds = arguments.number("--rounds").unwrap_or(3).max(1);
    let build = Build::probe(arguments.binaries().pop().expect("a binary"));
    let limitador = arguments.after("--limitador");
    println!("The measured build is {build}.");
    if limitador.is_none() {
        println!("SKIPPED the baseline for Envoy: name its program with --limitador.");
    }
    println!("{rate} requests per second, {span:?}, {rounds} rounds, {}\n", valkey.name);

    let rate = NonZeroU64::new(rate);
    let stop_condition = StopCondition::Elapsed(span);
    let load = LoadPlan { is_zipf: true, rate, stop_condition, ..common::checks(&[], 1, KEYS) };
    let bench = Bench { build, valkey, limitador, load };
    let round =
        |_| ROWS.map(|(_, gateway, limiter, transport)| bench.measure(gateway, limiter, transport));
    print(&(0..rounds).map(round).collect::<Vec<_>>());
}

impl Bench<'_> {
    fn measure(&self, gateway: Gateway, limiter: Limiter, transport: Transport) -> Sample {
        if limiter == Limiter::Limitador && self.limitador.is_none() {
            return [f64::NAN; 4];
        }
        let directory = Directory::new("bench");
        let directory_path = directory.0.clone();
        let mut ports = Ports::free(transport);
        let (servers, cluster) = self.start(limiter, &directory, &mut ports);
        let nodes = cluster.iter().flat_map(Fleet::pids);
        let limiters: Vec<u32> = servers.iter().map(Server::id).chain(nodes).collect();
        let _upstream = configs::start_upstream(&directory_path, &ports);
        let front = gateway.start(limiter != Limiter::None, &directory_path, &ports);
        let send = |stop_condition, must_be_limited| {
            let load = LoadPlan {
                servers: vec![ports.front.to_string()],
                stop_condition,
                ..self.load.clone()
            };
            let request = move || http::Request::new(must_be_limited);
            common::send_by(move || {
                load::run_with(&load, &Default::default(), async |_| Ok(request()))
            })
        };
        // Meanwhile the gateway connects, and Envoy's health checks find the nodes.
        send(StopCondition::Elapsed(Duration::from_secs(1)), false);
        let measured = || {
            cpu_micros_of(&[front.id()], || {
                send(self.load.stop_condition, limiter != Limiter::None)
            })
        };
        let ((report, own), limiting) = cpu_micros_of(&limiters, measured);
        assert!(!report.has_missed_rate, "choose a lower --rate than {:.0}", report.throughput());
        let [median, p99] = [0.5, 0.99].map(|share| report.latency_quantile(share) as f64 / 1e3);
        [own / report.responses() as f64, limiting / report.responses() as f64, median, p99]
    }

    fn start(
        &self,
        limiter: Limiter,
        directory: &Directory,
        ports: &mut Ports,
    ) -> (Vec<Server>, Option<Fleet>) {
        let answer = if let Limiter::Cluster(answer) = limiter { answer } else { "log" };
        let policy = format!(
            "schema = 1\n[api.media]\nanswer = '{answer}'\nheaders.preset = 'x-ratelimit'\n\
             limit.l = {{ per = ['team'], bucket = '600000/min burst 1000000' }}"
        );
        let flags = ["--http-trusted=127.0.0.1", "--http-headers=team=X-Team"];
        let servers = match limiter {
            Limiter::None => Vec::new(),
            Limiter::Valkey => {
                let socket = ports.socket("valkey");
                let servers = self.valkey.start(2, &[], &directory.0, socket.as_deref());
                ports.binary = [servers[0].address; 3];
                servers
            }
            Limiter::Limitador => {
                let mut servers = self.valkey.start(2, &[], &directory.0, None);
                let (executable, valkey) = (self.limitador.expect("a program"), servers[0].address);
                servers.push(configs::start_limitador(executable, valkey, &directory.0, ports));
                ports.rls = [ports.rls[0]; 3];
                servers
            }
            Limiter::OneNode => {
                ports.rls = [ports.rls[0]; 3];
                let path = directory.write("policy.toml", &policy);
                let [http, rls] = [ports.http[0], ports.rls[0]].map(|port| port.to_string());
                let own = ["--policy", &path, "--http", &http, "--rls", &rls];
                vec![Server::node(&[], self.build.path, &[&flags[..], &own].concat(), ports.rls[0])]
            }
            Limiter::Cluster(_) => {
                let mut cluster = common::plan_cluster(self.build.path, &policy).with_flags(&flags);
                for (node, environment) in cluster.environment.iter_mut().enumerate() {
                    ports.binary[node] = cluster.node_addresses[node].clients;
                    let frontends = [
                        ("TOLLKEEPER_LISTEN", "binary", ports.binary[node]),
                        ("TOLLKEEPER_HTTP", "http", ports.http[node]),
                        ("TOLLKEEPER_RLS", "rls", ports.rls[node]),
                    ];
                    for (variable, port, tcp) in frontends {
                        let addresses = match ports.socket(port) {
                            Some(socket) if node == 0 => format!("{tcp},unix:{socket}"),
                            _ => tcp.to_string(),
                        };
                        environment.push((variable.into(), addresses));
                    }
                }
                return (Vec::new(), Some(cluster.started(3)));
            }
        };
        (servers, None)
    }
}

/// Each difference and ratio is taken within a round, and then the median of the rounds.
fn print(rounds: &[[Sample; ROWS.len()]]) {
    let baseline = |row: usize| if row < ENVOY { NGINX } else { ENVOY };
    let added = |round: &[Sample], row: usize| -> Sample {
        let bare = round[baseline(row)];
        [0, 1, 2, 3].map(|column| round[row][column] - bare[column])
    };
    let cpu = |round: &[Sample], row: usize| added(round, row)[..2].iter().sum::<f64>();
    println!(
        "| Setup | Total CPU (µs) | Gateway CPU (µs) | Ratio to the baseline on TCP | Ratio to the baseline on a Unix socket | Median latency (µs) | p99 latency (µs) |\n\
         | --- | ---: | ---: | ---: | ---: | ---: | ---: |"
    );
    for (row, (name, _, limiter, _)) in ROWS.iter().enumerate() {
        let median =
            |figure: &dyn Fn(&[Sample]) -> f64| spread(rounds.iter().map(|round| figure(round)))[1];
        if *limiter == Limiter::None {
            let [own, _, p50, p99] = [0, 1, 2, 3].map(|column| median(&|round| round[row][column]));
            println!(
                "| *{name} without a limiter* | {own:.0} | {own:.0} | | | {p50:.0} | {p99:.0} |"
            );
            continue;
        }
        let [own, _, p50, p99] =
            [0, 1, 2, 3].map(|column| median(&|round| added(round, row)[column]));
        let all = median(&|round| cpu(round, row));
        let peers = [Some(baseline(row) + 1), (row < ENVOY).then_some(PEER_ON_SOCKET)];
        let [tcp, unix] = peers.map(|peer| {
            let ratio =
                peer.map_or(f64::NAN, |peer| median(&|round| cpu(round, row) / cpu(round, peer)));
            if ratio.is_nan() { String::new() } else { format!("{ratio:.2}") }
        });
        if !all.is_nan() {
            println!("| {name} | {all:.0} | {own:.0} | {tcp} | {unix} | {p50:.0} | {p99:.0} |");
        }
    }
}

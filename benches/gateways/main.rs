//! Measures what limiting adds to a request in real nginx and Envoy, at a fixed rate: the CPU time of
//! gateway and limiter together, and the median and 99th percentile.
//!
//! The gateways run the configs of `examples/gateways` without TLS, and with kept connections to the
//! upstream server. The peer in nginx is lua-resty-redis, with a script on Valkey and two replicas.
//! The peer in Envoy is limitador on the same Valkey, and Envoy sends it only the team. Without
//! limitador, the ratios in Envoy are left out.
//!
//! ```text
//! cargo bench --bench gateways [-- --rate 1000] [--seconds 3] [--rounds 3] [--server BINARY] [--valkey PROGRAM]
//!     [--limitador PROGRAM]
//! ```
//! It needs `envoy`, `valkey-server` or `redis-server`, and Debian's `nginx`, `libnginx-mod-http-lua`
//! and `lua-nginx-redis`. These three may be unpacked into any one folder.

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

#[path = "../common/mod.rs"]
mod common;
mod configs;
mod http;
#[allow(dead_code, reason = "the other bench needs the rest")]
#[path = "../peers/resp.rs"]
mod resp;
#[allow(dead_code, reason = "the other bench needs the rest")]
#[path = "../peers/valkey.rs"]
mod valkey;

use std::num::NonZeroU64;
use std::time::Duration;

use tollkeeper::load::{self, LoadPlan, Until};
use tollkeeper_testkit::{Directory, Fleet};

use common::{Arguments, Server, cpu_micros_of, spread};
use configs::{Gateway, Ports};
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

const ROWS: [(&str, Gateway, Limiter); 11] = [
    ("nginx", Gateway::Nginx, Limiter::None),
    ("nginx, lua-resty-redis", Gateway::NginxRedis, Limiter::Valkey),
    ("nginx, Lua, from memory", Gateway::NginxLua, Limiter::Cluster("memory")),
    ("nginx, Lua, log", Gateway::NginxLua, Limiter::Cluster("log")),
    ("nginx, forward-auth, from memory", Gateway::Nginx, Limiter::Cluster("memory")),
    ("nginx, forward-auth, log", Gateway::Nginx, Limiter::Cluster("log")),
    ("Envoy", Gateway::Envoy, Limiter::None),
    ("Envoy, limitador", Gateway::EnvoyLimitador, Limiter::Limitador),
    ("Envoy, one node", Gateway::Envoy, Limiter::OneNode),
    ("Envoy, from memory", Gateway::Envoy, Limiter::Cluster("memory")),
    ("Envoy, log", Gateway::Envoy, Limiter::Cluster("log")),
];

/// Where each gateway's rows begin in [`ROWS`]: with the gateway alone, and then with the peer.
const NGINX: usize = 0;
const ENVOY: usize = 6;

/// Microseconds for one request: CPU of the gateway, CPU of the limiter, median, 99th percentile.
type Sample = [f64; 4];

struct Bench<'a> {
    binary: &'a str,
    valkey: Valkey,
    limitador: Option<&'a str>,
    load: LoadPlan,
}

fn main() {
    let Some(arguments) = Arguments::of_bench() else { return };
    let valkey = Valkey::find(arguments.after("--valkey")).expect("there is no Valkey or Redis");
    let (rate, seconds) = (arguments.number("--rate"), arguments.number("--seconds"));
    let (rate, seconds) = (rate.unwrap_or(1000), seconds.unwrap_or(3));
    let rounds = arguments.number("--rounds").unwrap_or(3).max(1);
    println!("{rate} requests a second, {seconds} s, {rounds} rounds, {}\n", valkey.name);
    let (rate, until) = (NonZeroU64::new(rate), Until::Elapsed(Duration::from_secs(seconds)));
    let load = LoadPlan { is_zipf: true, rate, until, ..common::checks(&[], 1, KEYS) };
    let binary = arguments.binaries().pop().expect("a binary");
    let bench = Bench { binary, valkey, limitador: arguments.after("--limitador"), load };
    let round = |_| ROWS.map(|(_, gateway, limiter)| bench.measure(gateway, limiter));
    print(&(0..rounds).map(round).collect::<Vec<_>>());
}

impl Bench<'_> {
    fn measure(&self, gateway: Gateway, limiter: Limiter) -> Sample {
        if limiter == Limiter::Limitador && self.limitador.is_none() {
            return [f64::NAN; 4];
        }
        let directory = Directory::new("bench");
        let folder = directory.0.clone();
        let mut ports = Ports::free();
        let (servers, cluster) = self.start(limiter, &directory, &mut ports);
        let nodes = cluster.iter().flat_map(Fleet::processes);
        let limiters: Vec<u32> = servers.iter().map(Server::id).chain(nodes).collect();
        let _upstream = configs::start_upstream(&folder, &ports);
        let front = gateway.start(limiter != Limiter::None, &folder, &ports);
        let send = |until, must_be_limited| {
            let load =
                LoadPlan { servers: vec![ports.front.to_string()], until, ..self.load.clone() };
            let request = move || http::Request::new(must_be_limited);
            common::send_by(move || {
                load::run_with(&load, &Default::default(), async |_| Ok(request()))
            })
        };
        // Meanwhile the gateway connects, and Envoy's health checks find the nodes.
        send(Until::Elapsed(Duration::from_secs(1)), false);
        let measured =
            || cpu_micros_of(&[front.id()], || send(self.load.until, limiter != Limiter::None));
        let ((report, own), limiting) = cpu_micros_of(&limiters, measured);
        assert!(!report.has_missed_rate, "choose a lower --rate than {:.0}", report.rate());
        let [median, p99] = [0.5, 0.99].map(|share| report.latency_at(share) as f64 / 1e3);
        [own / report.answers() as f64, limiting / report.answers() as f64, median, p99]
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
                let servers = self.valkey.start(2, &[], &directory.0);
                ports.binary = [servers[0].address; 3];
                servers
            }
            Limiter::Limitador => {
                let mut servers = self.valkey.start(2, &[], &directory.0);
                let (program, valkey) = (self.limitador.expect("a program"), servers[0].address);
                servers.push(configs::start_limitador(program, valkey, &directory.0, ports));
                ports.rls = [ports.rls[0]; 3];
                servers
            }
            Limiter::OneNode => {
                ports.rls = [ports.rls[0]; 3];
                let serve = [self.binary, "serve", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0"];
                let path = directory.write("policy.toml", &policy);
                let [http, rls] = [ports.http[0], ports.rls[0]].map(|port| port.to_string());
                let own = ["--policy", &path, "--http", &http, "--rls", &rls];
                vec![Server::start([&serve[..], &flags, &own].concat(), ports.rls[0])]
            }
            Limiter::Cluster(_) => {
                let mut cluster = common::plan_cluster(self.binary, &policy).with_flags(&flags);
                for (node, environment) in cluster.environment.iter_mut().enumerate() {
                    environment.push(("TOLLKEEPER_HTTP".into(), ports.http[node].to_string()));
                    environment.push(("TOLLKEEPER_RLS".into(), ports.rls[node].to_string()));
                    ports.binary[node] = cluster.seats[node].clients;
                }
                return (Vec::new(), Some(cluster.started(3)));
            }
        };
        (servers, None)
    }
}

/// Each difference and ratio is taken within a round, and then the median of the rounds.
fn print(rounds: &[[Sample; ROWS.len()]]) {
    let alone = |row: usize| if row < ENVOY { NGINX } else { ENVOY };
    let added = |round: &[Sample], row: usize| -> Sample {
        let bare = round[alone(row)];
        [0, 1, 2, 3].map(|column| round[row][column] - bare[column])
    };
    let cpu = |round: &[Sample], row: usize| added(round, row)[..2].iter().sum::<f64>();
    println!(
        "| µs added to a request | CPU | of it in the gateway | against the peer | median | 99th percentile |\n\
         | --- | ---: | ---: | ---: | ---: | ---: |"
    );
    for (row, (name, _, limiter)) in ROWS.iter().enumerate() {
        let median =
            |figure: &dyn Fn(&[Sample]) -> f64| spread(rounds.iter().map(|round| figure(round)))[1];
        if *limiter == Limiter::None {
            let [own, _, p50, p99] = [0, 1, 2, 3].map(|column| median(&|round| round[row][column]));
            println!("| ({name} alone takes) | {own:.0} | {own:.0} | | {p50:.0} | {p99:.0} |");
            continue;
        }
        let [own, _, p50, p99] =
            [0, 1, 2, 3].map(|column| median(&|round| added(round, row)[column]));
        let all = median(&|round| cpu(round, row));
        let ratio = median(&|round| cpu(round, row) / cpu(round, alone(row) + 1));
        let ratio = if ratio.is_nan() { String::new() } else { format!("{ratio:.2}") };
        if !all.is_nan() {
            println!("| {name} | {all:.0} | {own:.0} | {ratio} | {p50:.0} | {p99:.0} |");
        }
    }
}

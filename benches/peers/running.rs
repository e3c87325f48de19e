//! Starts the servers of a row, sends them loads, and reads their CPU time.

use std::net::{SocketAddr, TcpStream};

use tollkeeper::load::{self, LoadPlan, LoadReport, LoadTarget};
use tollkeeper::policy::BUILT_IN;
use tollkeeper_testkit::{Directory, Fleet, until};

use crate::common::{self, Server};
use crate::resp::Check;
use crate::rows::{Asks, Setup};
use crate::valkey;

/// A class for each kind of limit. With a million keys, none of them denies a check.
const POLICY: &str = r#"schema = 1
[api.bench]
class.bucket = ["GET *"]
class.fixed = ["POST *"]
class.sliding = ["PUT *"]
limit.bucket = { on = "bucket", per = ["team"], bucket = "600/min burst 1200" }
limit.fixed = { on = "fixed", per = ["team"], fixed = "1000/min, 100000/day" }
limit.sliding = { on = "sliding", per = ["team"], sliding = "1000/min" }
"#;

/// The bucket of [`Check::throttle`], for [`Check::by_policy`].
const MEMORY_POLICY: &str = r#"schema = 1
[api.a]
answer = "memory"
limit.l = { per = ["k"], bucket = "600000/min burst 1000000" }
"#;

/// The servers of a row. They end before their directory is deleted.
pub(crate) struct Running {
    servers: Vec<Server>,
    cluster: Option<Fleet>,
    /// Where clients connect: all nodes, or the primary.
    addresses: Vec<SocketAddr>,
    request: Request,
    _directory: Directory,
}

enum Request {
    Redis(Check),
    /// For this class of [`POLICY`].
    Binary(&'static str),
}

impl Running {
    /// `node_flags` are for a single node of Tollkeeper.
    pub(crate) fn start(setup: &Setup<'_>, node_flags: &[&str]) -> Self {
        let (servers, request, directory);
        match *setup {
            Setup::Cluster { binary, fsync } => {
                let cluster =
                    common::plan_cluster(binary, BUILT_IN.text).with_flags(&["--fsync", fsync]);
                return Self::start_cluster(cluster, Check::throttle());
            }
            Setup::Memory { binary } => {
                let cluster = common::plan_cluster(binary, MEMORY_POLICY);
                return Self::start_cluster(cluster, Check::by_policy());
            }
            Setup::Policy { binary } => {
                directory = Directory::new("bench");
                let policy = directory.write("policy.toml", MEMORY_POLICY);
                let flags = [&["--policy", &policy], node_flags].concat();
                servers = vec![start_node(binary, None, &flags, &directory)];
                request = Request::Redis(Check::by_policy());
            }
            Setup::Echo => {
                let [address] = common::free_addresses();
                let own = std::env::current_exe().expect("our own path").display().to_string();
                let command = [&own, "--bench", "--echo", &address.to_string()];
                (servers, directory) =
                    (vec![Server::start(command, address)], Directory::new("bench"));
                request = Request::Redis(Check::throttle());
            }
            Setup::Node { binary, class } => {
                directory = Directory::new("bench");
                servers = vec![start_node(binary, class, node_flags, &directory)];
                request = class.map_or(Request::Redis(Check::throttle()), Request::Binary);
            }
            Setup::Valkey { valkey, replicas, ref flags, asks } => {
                directory = Directory::new("bench");
                servers = valkey.start(replicas, flags, &directory.0);
                request = Request::Redis(match asks {
                    Asks::Ping => Check::new(&["PING"], "+PONG\r\n"),
                    Asks::Throttle => Check::throttle(),
                    Asks::Script => valkey::token_bucket(servers[0].address),
                    Asks::ScriptAndWait => valkey::token_bucket(servers[0].address).and_wait(),
                });
            }
        }
        Self {
            addresses: vec![servers[0].address],
            servers,
            cluster: None,
            request,
            _directory: directory,
        }
    }

    fn start_cluster(mut cluster: Fleet, check: Check) -> Self {
        let addresses: [SocketAddr; 3] = common::free_addresses();
        for (environment, address) in cluster.environment.iter_mut().zip(addresses) {
            environment.push(("TOLLKEEPER_RESP".into(), address.to_string()));
        }
        cluster.init(3);
        for address in addresses {
            until("each node listens", || TcpStream::connect(address).is_ok());
        }
        Self {
            servers: Vec::new(),
            cluster: Some(cluster),
            addresses: addresses.into(),
            request: Request::Redis(check),
            _directory: Directory::new("bench"),
        }
    }

    fn processes(&self) -> Vec<u32> {
        let nodes = self.cluster.iter().flat_map(Fleet::processes);
        self.servers.iter().map(Server::id).chain(nodes).collect()
    }

    pub(crate) fn pin(self, core: usize) -> Self {
        for process in self.processes() {
            common::pin(process, core);
        }
        self
    }

    /// Sends a load, whose servers and target are replaced. Also returns the CPU time of a check on
    /// all servers together, in microseconds.
    pub(crate) fn send(&self, load: LoadPlan) -> (LoadReport, f64) {
        let servers = self.addresses.iter().map(ToString::to_string).collect();
        let load = LoadPlan { servers, ..load };
        let (report, micros) = self.cpu_micros_of(|| match &self.request {
            Request::Binary(class) => {
                let target = Some(LoadTarget { api: "bench".into(), class: (*class).into() });
                common::send(LoadPlan { target, ..load })
            }
            Request::Redis(check) => {
                let check = check.clone();
                common::send_by(move || {
                    load::run_with(&load, &Default::default(), async |_| Ok(check.clone()))
                })
            }
        });
        let each = micros / report.answers() as f64;
        (report, each)
    }

    /// The CPU time of all servers while `work` runs, kernel included.
    pub(crate) fn cpu_micros_of<T>(&self, work: impl FnOnce() -> T) -> (T, f64) {
        common::cpu_micros_of(&self.processes(), work)
    }
}

/// The server's address is that of the binary protocol if there is a class, and else that for Redis.
fn start_node(binary: &str, class: Option<&str>, flags: &[&str], directory: &Directory) -> Server {
    let [address] = common::free_addresses();
    let text = address.to_string();
    let ports = match class {
        Some(_) => ["--listen", &text, "--policy", &directory.write("policy.toml", POLICY)],
        None => ["--listen", "127.0.0.1:0", "--resp", &text],
    };
    Server::start([&[binary, "serve", "--admin", "127.0.0.1:0"], &ports, flags].concat(), address)
}

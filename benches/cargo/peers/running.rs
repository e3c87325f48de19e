//! Starts the servers of one benchmark row, sends load to them and reads their CPU time.

use std::net::SocketAddr;
use std::os::unix::net::UnixStream;

use tollkeeper::load::{self, LoadPlan, LoadReport, LoadTarget};
use tollkeeper::policy::BUILT_IN;
use tollkeeper_testkit::{Directory, Fleet, until};

use crate::common::{self, Server, Transport};
use crate::job::{self, Session};
use crate::resp::{Check, has_increx};
use crate::rows::{Row, Setup, Workload};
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

/// Two limits for each request, and three response headers. `job.lua` repeats `rate` and `daily`.
const CLIENT_POLICY: &str = r#"schema = 1
[api.bench]
headers.preset = "x-ratelimit"
log_attrs = ["team"]
limit.rate = { per = ["team"], bucket = "600/min burst 1200" }
limit.daily = { on = "GET *", per = ["team"], calendar = "100000/day" }
limit.billed = { on = "POST *", per = ["team"], calendar = "1000000/month", keep = "400day" }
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
    /// Where clients connect: the leader or the primary, and in the row `spread` all nodes.
    addresses: Vec<String>,
    request: Request,
    _directories: [Directory; 2],
}

enum Request {
    Redis(Check),
    Job {
        script_hash: String,
    },
    /// For a class of [`POLICY`], or for a route of [`CLIENT_POLICY`] as a client library asks.
    Binary {
        class: &'static str,
        is_like_client: bool,
    },
}

impl Running {
    /// `node_flags` are for a single node of Tollkeeper.
    pub(crate) fn start(row: &Row<'_>, node_flags: &[&str]) -> Self {
        let directory = Directory::new("bench");
        let sockets = common::socket_directory();
        let count = if matches!(row.setup, Setup::Cluster { .. }) { 3 } else { 1 };
        let mut ports: Vec<Port> =
            (0..count).map(|_| Port::free(row.transport, &sockets)).collect();
        let policy = match row.workload {
            Workload::Policy => MEMORY_POLICY,
            Workload::Binary(_) => POLICY,
            Workload::Client(_) => CLIENT_POLICY,
            _ => BUILT_IN.text,
        };

        let mut servers = Vec::new();
        let mut cluster = None;
        match row.setup {
            Setup::Echo => servers.push(start_echo(ports[0].tcp)),
            Setup::Node { binary } => {
                let policy = directory.write("policy.toml", policy);
                let flags = [&["--policy", &policy], node_flags].concat();
                servers.push(start_node(binary, row.workload, &flags, &ports[0]));
            }
            Setup::Cluster { binary, flag } => {
                let mut fleet = common::plan_cluster(binary, policy).with_flags(&[flag]);
                for (environment, port) in fleet.environment.iter_mut().zip(&ports) {
                    environment.push(("TOLLKEEPER_RESP".into(), port.for_server()));
                }
                fleet.init(count);
                let leader = fleet.leader();
                if row.id != "spread" {
                    ports = vec![ports.remove(leader)];
                }
                if let Workload::Binary(_) | Workload::Client(_) = row.workload {
                    ports[0].tcp = fleet.addresses()[leader];
                }
                cluster = Some(fleet);
            }
            Setup::Valkey { valkey, replicas, ref flags } => {
                servers = valkey.start(replicas, flags, &directory.0, ports[0].socket.as_deref());
                ports[0].tcp = servers[0].address;
            }
        }

        for socket in ports.iter().filter_map(|port| port.socket.as_ref()) {
            until("the server listens on its socket", || UnixStream::connect(socket).is_ok());
        }
        if row.is_tollkeeper() && matches!(row.workload, Workload::Increx | Workload::Script) {
            // A new cluster refuses it until it knows the versions of all nodes.
            until("all serve `INCREX`", || ports.iter().all(|port| has_increx(port.tcp)));
        }
        Self {
            servers,
            cluster,
            addresses: ports.iter().map(Port::for_client).collect(),
            request: Request::new(row.workload, ports[0].tcp),
            _directories: [directory, sockets],
        }
    }

    fn processes(&self) -> Vec<u32> {
        let nodes = self.cluster.iter().flat_map(Fleet::pids);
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
            &Request::Binary { class, is_like_client } => {
                let target = Some(LoadTarget { api: "bench".into(), class: class.into() });
                common::send(LoadPlan { target, is_like_client, ..load })
            }
            Request::Redis(check) => {
                let check = check.clone();
                common::send_by(move || {
                    load::run_with(&load, &Default::default(), async |_| Ok(check.clone()))
                })
            }
            Request::Job { script_hash } => {
                let hash = script_hash.clone();
                common::send_by(move || {
                    load::run_with(&load, &Default::default(), async |_| Ok(Session::new(&hash)))
                })
            }
        });
        let each = micros / report.responses() as f64;
        (report, each)
    }

    /// The CPU time of all servers while `work` runs, kernel included.
    pub(crate) fn cpu_micros_of<T>(&self, work: impl FnOnce() -> T) -> (T, f64) {
        common::cpu_micros_of(&self.processes(), work)
    }
}

impl Request {
    fn new(workload: Workload, primary: SocketAddr) -> Self {
        Self::Redis(match workload {
            Workload::Binary(class) => return Self::Binary { class, is_like_client: false },
            Workload::Client(class) => return Self::Binary { class, is_like_client: true },
            Workload::Job => return Self::Job { script_hash: job::load_script(primary) },
            Workload::Ping => Check::new(&["PING"], "+PONG\r\n"),
            Workload::Throttle => Check::throttle(),
            Workload::Policy => Check::by_policy(),
            Workload::Script => valkey::token_bucket(primary),
            Workload::ScriptAndWait => valkey::token_bucket(primary).and_wait(),
            Workload::Increx => Check::increx(),
            Workload::IncrexAndWait => Check::increx().and_wait(),
        })
    }
}

/// Where a server takes checks. The load uses the socket, if there is one.
struct Port {
    tcp: SocketAddr,
    socket: Option<String>,
}

impl Port {
    fn free(transport: Transport, sockets: &Directory) -> Self {
        let [tcp] = common::free_addresses();
        let socket = format!("{}/{}.sock", sockets.0.display(), tcp.port());
        Self { tcp, socket: (transport == Transport::Unix).then_some(socket) }
    }

    fn for_server(&self) -> String {
        let tcp = self.tcp;
        self.socket.as_ref().map_or(tcp.to_string(), |socket| format!("{tcp},unix:{socket}"))
    }

    fn for_client(&self) -> String {
        self.socket.as_ref().map_or(self.tcp.to_string(), |socket| format!("unix:{socket}"))
    }
}

fn start_echo(address: SocketAddr) -> Server {
    let own = std::env::current_exe().expect("our own path").display().to_string();
    Server::start([&own, "--bench", "--echo", &address.to_string()], address)
}

fn start_node(binary: &str, workload: Workload, flags: &[&str], port: &Port) -> Server {
    let address = port.for_server();
    let ports: &[&str] = match workload {
        Workload::Binary(_) | Workload::Client(_) => &["--listen", &address],
        _ => &["--resp", &address],
    };
    Server::node(&[], binary, &[ports, flags].concat(), port.tcp)
}

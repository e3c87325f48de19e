//! The server configurations under comparison, each with its workload and guarantees.

use crate::common::Transport;
use crate::program::Build;
use crate::valkey::Valkey;

/// One row of the tables.
pub(crate) struct Row<'a> {
    /// Its name for `--rows`.
    pub(crate) id: &'static str,
    pub(crate) name: String,
    pub(crate) setup: Setup<'a>,
    pub(crate) workload: Workload,
    pub(crate) transport: Transport,
    pub(crate) guarantee: Guarantee,
    /// Whether it runs the binary of `--against`.
    pub(crate) is_against: bool,
}

#[derive(Clone)]
pub(crate) enum Setup<'a> {
    Echo,
    Node { binary: &'a str },
    Cluster { binary: &'a str, flag: &'static str },
    Valkey { valkey: &'a Valkey, replicas: usize, flags: Vec<&'a str> },
}

/// What a check sends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    Ping,
    Throttle,
    Script,
    ScriptAndWait,
    Increx,
    IncrexAndWait,
    /// `TOLL.CHECK`, for a policy with `answer = "memory"`.
    Policy,
    /// A check of this class, in the binary protocol.
    Binary(&'static str),
    /// A check of this method and path, as the client libraries send it.
    Client(&'static str),
    /// The work of `Client("GET /")`, in a Lua script.
    Job,
}

#[derive(Clone, Copy)]
pub(crate) struct Guarantee {
    /// When the client gets its answer.
    pub(crate) answers: &'static str,
    /// Which answered charges a failover can lose.
    pub(crate) failover: &'static str,
    /// Which a power failure of all servers can lose.
    pub(crate) power: &'static str,
}

const NOTHING: Guarantee = Guarantee { answers: "decides nothing", failover: "", power: "" };

const STANDALONE: Guarantee = Guarantee {
    answers: "decides in memory",
    failover: "There is no failover",
    power: "Everything since the last snapshot",
};

const REPLICAS: Guarantee = Guarantee {
    answers: "responds before a replica has the charge",
    failover: "The latest charges",
    ..STANDALONE
};

const WAIT: Guarantee = Guarantee {
    answers: "responds once two of three nodes have the charge in memory",
    failover: "The latest charges, if a replica that lacks them is promoted",
    ..STANDALONE
};

const WAIT_FSYNC: Guarantee = Guarantee {
    answers: "responds once the charge is on the primary's disk and a replica",
    power: "Nothing, if the primary remains the primary",
    ..WAIT
};

const CLUSTER: Guarantee = Guarantee {
    answers: "responds once two of three nodes have the charge on disk",
    failover: "Nothing",
    power: "Nothing",
};

const CLUSTER_OS: Guarantee = Guarantee {
    answers: WAIT.answers,
    power: "The latest charges, and the nodes refuse to start",
    ..CLUSTER
};

const MEMORY: Guarantee = Guarantee {
    answers: "decides in memory, from its quota share",
    failover: "Nothing, but a crashed node's share counts as spent",
    power: "Nothing, but all three shares count as spent",
};

const EARLY: Guarantee = Guarantee {
    answers: "responds before a follower has the charge",
    failover: "The last 100 ms",
    power: "The last 100 ms",
};

const ALWAYS_SYNCS: &str = "--fsync=always";
const REPLIES_EARLY: &str = "--redis-reply=early";

const SYNCED: &[&str] = &["--appendonly", "yes", "--appendfsync", "always"];

/// A row's id, its name without the server's name, and its other fields.
type Line<'a> = (&'static str, &'static str, Setup<'a>, Workload, Guarantee);

impl<'a> Row<'a> {
    fn new(server_name: &str, line: Line<'a>) -> Self {
        let (id, name, setup, workload, guarantee) = line;
        let name = format!("{server_name}, {name}");
        Self { id, name, setup, workload, transport: Transport::Tcp, guarantee, is_against: false }
    }

    pub(crate) fn is_tollkeeper(&self) -> bool {
        !matches!(self.setup, Setup::Echo | Setup::Valkey { .. })
    }

    /// The same on a Unix socket, if that is measured too.
    fn on_socket(&self) -> Option<Self> {
        let id = match self.id {
            "node" => "node-unix",
            "memory" => "memory-unix",
            "increx" => "increx-unix",
            "increx-replicas" => "increx-replicas-unix",
            _ => return None,
        };
        let name = format!("{}, Unix socket", self.name);
        Some(Self { id, name, setup: self.setup.clone(), transport: Transport::Unix, ..*self })
    }
}

pub(crate) fn echo() -> Row<'static> {
    let row = Row::new("", ("echo", "", Setup::Echo, Workload::Throttle, NOTHING));
    Row { name: "Echo server".into(), ..row }
}

pub(crate) fn tollkeeper_rows<'a>(build: &Build<'a>) -> Vec<Row<'a>> {
    use Workload::{Binary, Client, Increx, Policy, Script, Throttle};

    let binary = build.path;
    let node = || Setup::Node { binary };
    let cluster = |flag: &'static str| Setup::Cluster { binary, flag };
    let lines = [
        ("node", "one node", node(), Throttle, STANDALONE),
        ("node-increx", "one node, `INCREX`", node(), Increx, STANDALONE),
        ("policy", "one node, `TOLL.CHECK`", node(), Policy, STANDALONE),
        ("cluster", "Raft log", cluster(ALWAYS_SYNCS), Throttle, CLUSTER),
        ("cluster-increx", "Raft log, `INCREX`", cluster(ALWAYS_SYNCS), Increx, CLUSTER),
        (
            "spread",
            "Raft log, checks spread over all nodes",
            cluster(ALWAYS_SYNCS),
            Throttle,
            CLUSTER,
        ),
        ("early", "early replies, `INCREX`", cluster(REPLIES_EARLY), Increx, EARLY),
        ("early-lua", "early replies, Lua", cluster(REPLIES_EARLY), Script, EARLY),
        (
            "cluster-bucket",
            "Raft log, binary protocol, one token bucket",
            cluster(ALWAYS_SYNCS),
            Binary("bucket"),
            CLUSTER,
        ),
        ("cluster-os", "Raft log, `--fsync os`", cluster("--fsync=os"), Throttle, CLUSTER_OS),
        ("memory", "quota shares", cluster(ALWAYS_SYNCS), Policy, MEMORY),
        (
            "bucket",
            "one node, binary protocol, one token bucket",
            node(),
            Binary("bucket"),
            STANDALONE,
        ),
        (
            "fixed",
            "one node, binary protocol, two fixed windows",
            node(),
            Binary("fixed"),
            STANDALONE,
        ),
        (
            "sliding",
            "one node, binary protocol, one sliding window",
            node(),
            Binary("sliding"),
            STANDALONE,
        ),
    ];
    let client_lines = [
        ("client", "one node, client library, two limits", node(), Client("GET /"), STANDALONE),
        (
            "cluster-client",
            "Raft log, client library, two limits",
            cluster(ALWAYS_SYNCS),
            Client("GET /"),
            CLUSTER,
        ),
        (
            "cluster-kept",
            "Raft log, client library, two limits, one with `keep`",
            cluster(ALWAYS_SYNCS),
            Client("POST /"),
            CLUSTER,
        ),
    ];
    rows_of("Tollkeeper", client_lines.into_iter().chain(lines))
}

/// The rows that need no `INCREX`. `cell` is the path of redis-cell's module.
pub(crate) fn scripted<'a>(valkey: &'a Valkey, cell: Option<&'a str>) -> Vec<Row<'a>> {
    use Workload::{Ping, Script, ScriptAndWait, Throttle};

    let setup =
        |replicas, flags: &[&'a str]| Setup::Valkey { valkey, replicas, flags: flags.to_vec() };
    let lines = [
        ("ping", "`PING` only", setup(0, &[]), Ping, NOTHING),
        ("valkey", "standalone, Lua", setup(0, &[]), Script, STANDALONE),
        ("replicas", "two replicas, Lua", setup(2, &[]), Script, REPLICAS),
        ("wait", "two replicas, Lua, `WAIT 1`", setup(2, &[]), ScriptAndWait, WAIT),
        (
            "wait-fsync",
            "two replicas, Lua, `WAIT 1`, `appendfsync always`",
            setup(2, SYNCED),
            ScriptAndWait,
            WAIT_FSYNC,
        ),
    ];
    let cell = cell.map(|module| setup(0, &["--loadmodule", module]));
    let cell =
        cell.map(|setup| ("cell", "standalone, with redis-cell", setup, Throttle, STANDALONE));
    rows_of(&valkey.name, lines.into_iter().chain(cell))
}

/// The rows of Redis' own limiter, and of the script that shares a table with them.
pub(crate) fn native<'a>(valkey: &'a Valkey) -> Vec<Row<'a>> {
    use Workload::{Increx, IncrexAndWait, Job};

    let setup =
        |replicas, flags: &[&'a str]| Setup::Valkey { valkey, replicas, flags: flags.to_vec() };
    let lines = [
        ("job", "standalone, the same job in Lua", setup(0, &[]), Job, STANDALONE),
        ("job-replicas", "two replicas, the same job in Lua", setup(2, &[]), Job, REPLICAS),
        ("increx", "standalone", setup(0, &[]), Increx, STANDALONE),
        ("increx-replicas", "two replicas", setup(2, &[]), Increx, REPLICAS),
        ("increx-wait", "two replicas, `WAIT 1`", setup(2, &[]), IncrexAndWait, WAIT),
        (
            "increx-fsync",
            "two replicas, `WAIT 1`, `appendfsync always`",
            setup(2, SYNCED),
            IncrexAndWait,
            WAIT_FSYNC,
        ),
    ];
    rows_of(&valkey.name, lines)
}

fn rows_of<'a>(server_name: &str, lines: impl IntoIterator<Item = Line<'a>>) -> Vec<Row<'a>> {
    let rows = lines.into_iter().map(|line| Row::new(server_name, line));
    rows.flat_map(|row| row.on_socket().into_iter().chain([row])).collect()
}

//! The deployments that are compared, and what each guarantees.

use crate::common::Arguments;
use crate::valkey::Valkey;

/// One row of the tables.
pub(crate) struct Row<'a> {
    /// Its name for `--rows`.
    pub(crate) id: &'static str,
    pub(crate) name: String,
    pub(crate) setup: Setup<'a>,
    pub(crate) guarantee: Guarantee,
    /// Whether it runs the binary of `--against`.
    pub(crate) is_against: bool,
}

pub(crate) enum Setup<'a> {
    Echo,
    /// Asked with `CL.THROTTLE`, or for a `class` over the binary protocol.
    Node {
        binary: &'a str,
        class: Option<&'static str>,
    },
    Cluster {
        binary: &'a str,
        fsync: &'static str,
    },
    /// One node with the policy of [`Setup::Memory`], asked with `TOLL.CHECK`.
    Policy {
        binary: &'a str,
    },
    /// Three nodes with `answer = "memory"`, asked with `TOLL.CHECK`.
    Memory {
        binary: &'a str,
    },
    Valkey {
        valkey: &'a Valkey,
        replicas: usize,
        flags: Vec<&'a str>,
        asks: Asks,
    },
}

/// What a check sends to Valkey.
#[derive(Clone, Copy)]
pub(crate) enum Asks {
    Ping,
    Throttle,
    Script,
    ScriptAndWait,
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

const ALONE: Guarantee = Guarantee {
    answers: "answers from its own memory",
    failover: "there is no failover",
    power: "all since the last snapshot",
};

const REPLICAS: Guarantee = Guarantee {
    answers: "answers before a replica has the charge",
    failover: "the latest charges",
    ..ALONE
};

const WAIT: Guarantee = Guarantee {
    answers: "answers when two of three have the charge in memory",
    failover: "the latest, if a replica without them takes over",
    ..ALONE
};

const WAIT_FSYNC: Guarantee = Guarantee {
    answers: "answers when the primary's disk and a replica have it",
    power: "nothing, if the primary stays the primary",
    ..WAIT
};

const CLUSTER: Guarantee = Guarantee {
    answers: "answers when two of three have the charge on disk",
    failover: "nothing",
    power: "nothing",
};

const CLUSTER_OS: Guarantee = Guarantee {
    answers: WAIT.answers,
    power: "the latest charges, and the nodes refuse to start",
    ..CLUSTER
};

const MEMORY: Guarantee = Guarantee {
    answers: "answers from its own memory, within its share",
    failover: "nothing, but a crashed node's share counts as spent",
    power: "nothing, but three shares count as spent",
};

impl Row<'_> {
    pub(crate) fn is_ours(&self) -> bool {
        !matches!(self.setup, Setup::Echo | Setup::Valkey { .. })
    }
}

/// All rows that can run with these arguments.
pub(crate) fn all<'a>(arguments: &'a Arguments, valkey: Option<&'a Valkey>) -> Vec<Row<'a>> {
    let (name, setup) = ("echo server".into(), Setup::Echo);
    let mut rows = vec![Row { id: "echo", name, setup, guarantee: NOTHING, is_against: false }];
    for (place, binary) in arguments.binaries().into_iter().rev().enumerate() {
        rows.extend(ours(binary).map(|row| Row { is_against: place > 0, ..row }));
    }
    if let Some(valkey) = valkey {
        rows.extend(theirs(valkey, arguments.after("--redis-cell")));
    }
    rows
}

fn ours(binary: &str) -> [Row<'_>; 8] {
    let node = |class: Option<&'static str>| Setup::Node { binary, class };
    let cluster = |fsync: &'static str| Setup::Cluster { binary, fsync };
    let rows = [
        ("node", "one node", node(None), ALONE),
        ("policy", "one node, `TOLL.CHECK`", Setup::Policy { binary }, ALONE),
        ("cluster", "three nodes", cluster("always"), CLUSTER),
        ("cluster-os", "three nodes, `--fsync os`", cluster("os"), CLUSTER_OS),
        ("memory", "three nodes, `answer = \"memory\"`", Setup::Memory { binary }, MEMORY),
        ("bucket", "binary protocol, one bucket", node(Some("bucket")), ALONE),
        ("fixed", "binary protocol, two fixed windows", node(Some("fixed")), ALONE),
        ("sliding", "binary protocol, one sliding window", node(Some("sliding")), ALONE),
    ];
    rows.map(|(id, name, setup, guarantee)| {
        let name = format!("Tollkeeper, {name}");
        Row { id, name, setup, guarantee, is_against: false }
    })
}

fn theirs<'a>(valkey: &'a Valkey, cell: Option<&'a str>) -> impl Iterator<Item = Row<'a>> {
    let setup = |replicas: usize, flags: &[&'a str], asks: Asks| Setup::Valkey {
        valkey,
        replicas,
        flags: flags.to_vec(),
        asks,
    };
    let synced = setup(2, &["--appendonly", "yes", "--appendfsync", "always"], Asks::ScriptAndWait);
    let rows = [
        ("ping", "answering `PING`", setup(0, &[], Asks::Ping), NOTHING),
        ("valkey", "alone", setup(0, &[], Asks::Script), ALONE),
        ("replicas", "two replicas", setup(2, &[], Asks::Script), REPLICAS),
        ("wait", "two replicas, `WAIT 1`", setup(2, &[], Asks::ScriptAndWait), WAIT),
        ("wait-fsync", "two replicas, `WAIT 1`, `appendfsync always`", synced, WAIT_FSYNC),
    ];
    let cell = cell.map(|module| setup(0, &["--loadmodule", module], Asks::Throttle));
    let cell = cell.map(|setup| ("cell", "alone, with redis-cell", setup, ALONE));
    rows.into_iter().chain(cell).map(|(id, name, setup, guarantee)| {
        let name = format!("{}, {name}", valkey.name);
        Row { id, name, setup, guarantee, is_against: false }
    })
}

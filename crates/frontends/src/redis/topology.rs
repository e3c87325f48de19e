//! `CLUSTER`, `SENTINEL`, `ROLE` and `INFO replication`, by which Redis clients discover nodes.
//!
//! The cluster appears as one shard that owns all hash slots. The leader is listed as the master,
//! because it has the lowest latency. Every node accepts every command, though, so each answers
//! `ROLE` as a master. See `relocation` for how clients learn of a new leader.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tollkeeper_service::{DiscoveryMode, RedisNode, Service};

use crate::endpoints::Peer;

use super::error::CommandError;
use super::parse::Arguments;
use super::queue::{ReplyQueue, TopologyQuery};
use super::relocation::SLOTS;
use super::reply::{self, Version, excerpt};
use super::session::Session;

const LAST_SLOT: i64 = SLOTS as i64 - 1;

/// How long a query for the master waits for an election. ioredis gives up after a second.
const ELECTION_WAIT_MAX: Duration = Duration::from_millis(900);

const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(20);

const PARTITIONED: &str = "CLUSTERDOWN this node is cut off: ask another one";

const NO_MASTER: &str = "CLUSTERDOWN this node knows no leader: try again, or ask another node";

/// The names that `SENTINEL MASTERS` lists. The other subcommands accept any name.
const MASTER_NAMES: [&str; 2] = ["tollkeeper", "mymaster"];

/// The topology commands can name only hosts and ports, not Unix sockets.
const ONLY_SOCKET: &str = "ERR this node has no TCP address for Redis clients: connect as to a single \
                           server, or add an address to --resp";

enum TopologyError {
    NoMaster,
    NoNodes(&'static str),
    UnknownSubcommand,
}

enum ReplyValue {
    Text(String),
    Number(i64),
    List(Vec<ReplyValue>),
    Map(Vec<(&'static str, ReplyValue)>),
}

use ReplyValue::{List, Map, Number};

fn text(value: impl ToString) -> ReplyValue {
    ReplyValue::Text(value.to_string())
}

impl ReplyValue {
    fn write(&self, version: Version, out: &mut Vec<u8>) {
        match self {
            Self::Text(text) => reply::bulk(out, text.as_bytes()),
            Number(number) => reply::integer(out, *number),
            List(reply_values) => {
                reply::array(out, reply_values.len());
                for reply_value in reply_values {
                    reply_value.write(version, out);
                }
            }
            Map(pairs) => {
                reply::map(out, version, pairs.len());
                for (name, reply_value) in pairs {
                    reply::bulk(out, name.as_bytes());
                    reply_value.write(version, out);
                }
            }
        }
    }
}

/// Runs a topology command. `name` is in upper case.
pub(super) fn run(
    name: &[u8],
    service: &Service,
    arguments: Arguments<'_>,
    session: &Session,
    queue: &mut ReplyQueue,
) {
    let query = TopologyQuery {
        name: name.to_vec(),
        subcommand: arguments.get(1).to_ascii_uppercase(),
        master_name: excerpt(arguments.get(2)),
    };
    if let Some(mode) = discovery_mode(&query) {
        session.relocation.record_discovery(service, session.client.address, mode);
    }

    match answer(&query, service, session) {
        Ok(reply_value) => queue.push_encoded(|out| reply_value.write(session.version, out)),
        Err(TopologyError::NoMaster) => {
            queue.master_query = Some(Box::new(query));
            queue.is_sealed = true;
        }
        Err(TopologyError::NoNodes(message)) => queue.push_error(message),
        Err(TopologyError::UnknownSubcommand) => {
            queue.push_command_error(&CommandError::unknown_subcommand(arguments));
        }
    }
}

/// Waits a bounded time until there is a master to name.
pub(super) async fn await_master(service: &Service) {
    let elected = async {
        while service.redis_overview().nodes_with_master().is_none() {
            sleep(ELECTION_POLL_INTERVAL).await;
        }
    };
    // After a timeout, the reply reports that there is no master.
    let _ = timeout(ELECTION_WAIT_MAX, elected).await;
}

/// Writes the reply to a query that has waited for an election.
pub(super) fn write_reply(
    query: &TopologyQuery,
    service: &Service,
    session: &Session,
    out: &mut Vec<u8>,
) {
    match answer(query, service, session) {
        Ok(reply_value) => reply_value.write(session.version, out),
        Err(TopologyError::NoNodes(message)) => reply::error(out, message),
        Err(_) => reply::error(out, NO_MASTER),
    }
}

/// Returns `None` unless the reply to `query` tells a client which node is the master.
fn discovery_mode(query: &TopologyQuery) -> Option<DiscoveryMode> {
    match (&query.name[..], &query.subcommand[..]) {
        (b"CLUSTER", b"SLOTS" | b"SHARDS" | b"NODES") => Some(DiscoveryMode::Cluster),
        (
            b"SENTINEL",
            b"GET-MASTER-ADDR-BY-NAME" | b"MASTER" | b"MASTERS" | b"REPLICAS" | b"SLAVES",
        ) => Some(DiscoveryMode::Sentinel),
        _ => None,
    }
}

fn answer(
    query: &TopologyQuery,
    service: &Service,
    session: &Session,
) -> Result<ReplyValue, TopologyError> {
    let mut nodes = match discovery_mode(query) {
        Some(_) => service.redis_overview().nodes_with_master().ok_or(TopologyError::NoMaster)?,
        None => service.redis_overview().nodes(),
    };
    let local_node = service.peers().node();
    for node in nodes.iter_mut().filter(|node| node.host.is_empty()) {
        node.host = session.local_ip.to_string();
    }

    let others = nodes.iter().filter(|node| node.number != local_node);
    let has_only_socket =
        session.client.address == Peer::UnixSocket && service.redis().local_node.get().is_none();
    Ok(match (&query.name[..], &query.subcommand[..], &nodes[..]) {
        (b"ROLE", ..) => {
            let replicas =
                others.map(|node| List(vec![text(&node.host), text(node.port), text(0)]));
            List(vec![text("master"), Number(0), List(replicas.collect())])
        }
        (.., []) if has_only_socket => return Err(TopologyError::NoNodes(ONLY_SOCKET)),
        (.., []) => return Err(TopologyError::NoNodes(PARTITIONED)),
        (b"CLUSTER", b"SLOTS", _) => {
            let slots = [Number(0), Number(LAST_SLOT)].into_iter();
            List(vec![List(slots.chain(nodes.iter().map(slots_entry)).collect())])
        }
        (b"CLUSTER", b"SHARDS", [master, ..]) => List(vec![Map(vec![
            ("slots", List(vec![Number(0), Number(LAST_SLOT)])),
            ("nodes", List(nodes.iter().map(|node| shards_entry(node, master)).collect())),
        ])]),
        (b"CLUSTER", b"NODES", [master, ..]) => {
            text(nodes.iter().map(|node| nodes_line(node, master, local_node)).collect::<String>())
        }
        (b"CLUSTER", b"INFO", _) => text(format!(
            "cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_slots_ok:16384\r\n\
             cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{}\r\n\
             cluster_size:1\r\ncluster_current_epoch:1\r\ncluster_my_epoch:1\r\n\
             cluster_stats_messages_sent:0\r\ncluster_stats_messages_received:0\r\n\
             total_cluster_links_buffer_limit_exceeded:0\r\n",
            nodes.len()
        )),
        (b"CLUSTER" | b"SENTINEL", b"MYID", _) => text(id(local_node)),
        (b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", [master, ..]) => {
            List(vec![text(&master.host), text(master.port)])
        }
        (b"SENTINEL", b"MASTER", [master, ..]) => {
            sentinel_entry(master, &query.master_name, "master", &nodes)
        }
        (b"SENTINEL", b"MASTERS", [master, ..]) => {
            List(MASTER_NAMES.map(|name| sentinel_entry(master, name, "master", &nodes)).into())
        }
        (b"SENTINEL", b"REPLICAS" | b"SLAVES", [_, replicas @ ..]) => List(
            replicas
                .iter()
                .map(|node| sentinel_entry(node, &id(node.number), "slave", &nodes))
                .collect(),
        ),
        (b"SENTINEL", b"SENTINELS", _) => List(
            others.map(|node| sentinel_entry(node, &id(node.number), "sentinel", &nodes)).collect(),
        ),
        _ => return Err(TopologyError::UnknownSubcommand),
    })
}

/// Returns the lines of `INFO` that list the other nodes as replicas.
pub(super) fn replicas(service: &Service) -> String {
    let mut others = service.redis_overview().nodes();
    others.retain(|node| node.number != service.peers().node());
    let lines = others.iter().enumerate().map(|(index, RedisNode { host, port, .. })| {
        format!("slave{index}:ip={host},port={port},state=online,offset=0,lag=0\r\n")
    });
    format!("connected_slaves:{}\r\n{}", others.len(), lines.collect::<String>())
}

/// Formats a Raft node id as a Redis node id of 40 hexadecimal digits.
fn id(node: u64) -> String {
    format!("{node:040x}")
}

fn slots_entry(node: &RedisNode) -> ReplyValue {
    List(vec![text(&node.host), Number(node.port.into()), text(id(node.number))])
}

fn nodes_line(node: &RedisNode, master: &RedisNode, local_node: u64) -> String {
    let myself = if node.number == local_node { "myself," } else { "" };
    let role = match node.number == master.number {
        true => format!("master - 0 0 1 connected 0-{LAST_SLOT}"),
        false => format!("slave {} 0 0 1 connected", id(master.number)),
    };
    format!("{} {}:{}@0 {myself}{role}\n", id(node.number), node.host, node.port)
}

fn shards_entry(node: &RedisNode, master: &RedisNode) -> ReplyValue {
    Map(vec![
        ("id", text(id(node.number))),
        ("port", Number(node.port.into())),
        ("ip", text(&node.host)),
        ("endpoint", text(&node.host)),
        ("role", text(if node.number == master.number { "master" } else { "replica" })),
        ("replication-offset", Number(0)),
        ("health", text("online")),
    ])
}

/// Describes `node` in Sentinel's format. `all` must start with the master.
///
/// Nodes do not ping or replicate as Redis does, so those statistics are the values of a healthy
/// Redis with default settings.
fn sentinel_entry(node: &RedisNode, name: &str, role: &str, all: &[RedisNode]) -> ReplyValue {
    let mut fields = vec![
        ("name", text(name)),
        ("ip", text(&node.host)),
        ("port", text(node.port)),
        ("runid", text(id(node.number))),
        ("flags", text(role)),
        ("link-pending-commands", text(0)),
        ("link-refcount", text(1)),
        ("last-ping-sent", text(0)),
        ("last-ok-ping-reply", text(0)),
        ("last-ping-reply", text(0)),
        ("down-after-milliseconds", text(30_000)),
        ("num-slaves", text(all.len() - 1)),
        ("num-other-sentinels", text(all.len() - 1)),
    ];

    if role != "sentinel" {
        let reported = ("role-reported", text(role));
        fields.extend([("info-refresh", text(0)), reported, ("role-reported-time", text(0))]);
    }
    fields.extend(match (role, all) {
        ("master", _) => vec![
            ("config-epoch", text(1)),
            ("quorum", text(all.len() / 2 + 1)),
            ("failover-timeout", text(180_000)),
            ("parallel-syncs", text(1)),
        ],
        ("slave", [master, ..]) => vec![
            ("master-link-down-time", text(0)),
            ("master-link-status", text("ok")),
            ("master-host", text(&master.host)),
            ("master-port", text(master.port)),
            ("slave-priority", text(100)),
            ("slave-repl-offset", text(0)),
            ("replica-announced", text(1)),
        ],
        _ => vec![
            ("last-hello-message", text(0)),
            ("voted-leader", text("?")),
            ("voted-leader-epoch", text(0)),
        ],
    });
    Map(fields)
}

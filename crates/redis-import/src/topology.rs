//! Discovers the masters of a Redis Cluster, and the hash slots that each one claims.
//!
//! A node's view of the others may be stale, so that view is used only to find them. Each master is
//! queried for its own slots.

use std::collections::{HashSet, VecDeque};
use std::ops::RangeInclusive;

use tollkeeper_engine::cold_sort::ColdSort;

use crate::client::{Client, Route};
use crate::error::Error;
use crate::server::Dialer;

pub(crate) const SLOTS: usize = 16384;

/// The maximum number of nodes to query. No more than this many can own a slot.
const NODES_MAX: usize = SLOTS;

/// One line of `CLUSTER NODES`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) id: String,
    ip: String,
    hostname: String,
    port: u16,
    is_myself: bool,
    is_master: bool,
    has_failed: bool,
    epoch: u64,
    slots: Vec<RangeInclusive<usize>>,
    migrations: Vec<Migration>,
}

/// A slot that is migrating to or from the node with the id `partner`. Both nodes may hold its
/// keys.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Migration {
    slot: usize,
    partner: String,
}

impl Node {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [id, address, flags, _, _, _, epoch, _, slots @ ..] = &words[..] else { return None };
        let has_flag = |expected: &str| flags.split(',').any(|flag| flag == expected);

        // The format is `IP:PORT@BUS_PORT[,HOSTNAME[,NAME=VALUE…]]`.
        let mut names = address.split(',');
        let (ip, port) = names.next()?.split('@').next()?.rsplit_once(':')?;
        let mut node = Self {
            id: (*id).to_owned(),
            ip: ip.to_owned(),
            hostname: names.next().unwrap_or_default().to_owned(),
            port: port.parse().ok()?,
            is_myself: has_flag("myself"),
            is_master: has_flag("master") || has_flag("primary"),
            has_failed: has_flag("fail") || has_flag("noaddr"),
            epoch: epoch.parse().ok()?,
            ..Self::default()
        };

        // `0-5` and `9` are owned slots. `[9->-ID]` is migrating out, and `[9-<-ID]` is migrating
        // in.
        let slot = |text: &str| text.parse().ok().filter(|slot| *slot < SLOTS);
        for word in slots {
            if let Some(migration) = word.strip_prefix('[') {
                let migration = migration.strip_suffix(']')?;
                let (number, other) = migration.split_once("->-").or(migration.split_once("-<-"))?;
                node.migrations.push(Migration { slot: slot(number)?, partner: other.to_owned() });
            } else {
                let (first, last) = word.split_once('-').unwrap_or((word, word));
                node.slots.push(slot(first)?..=slot(last)?);
            }
        }
        Some(node)
    }

    /// Returns whether the node has failed and owns no slots, as after a failover.
    fn is_replaced(&self) -> bool {
        self.has_failed && self.slots.is_empty()
    }
}

/// A master that responded, and the route that reached it.
pub(crate) struct Master {
    pub(crate) node: Node,
    pub(crate) route: Route,
}

/// A master's report that it may hold keys of a slot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotClaim {
    pub(crate) node: String,
    /// A master raises its epoch when it takes over a slot, so the claim differs if a slot moves
    /// away and back.
    epoch: u64,
    basis: ClaimBasis,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimBasis {
    Owner,
    Migration { partner: String },
}

pub(crate) struct Topology {
    pub(crate) masters: Vec<Master>,
    /// The claims on each slot, sorted so that two topologies can be compared.
    pub(crate) claims: Vec<Vec<SlotClaim>>,
    /// The errors of nodes that could not be queried.
    pub(crate) errors: Vec<Error>,
    /// The node that the user named. It keeps the user's route, which may be a tunnel.
    seed: NodeContact,
}

#[derive(Clone)]
struct NodeContact {
    id: String,
    routes: Vec<Route>,
}

impl Topology {
    pub(crate) fn discover(client: &mut Client, dialer: &mut Dialer) -> Result<Self, Error> {
        let (myself, others) = read_nodes(client)?;
        let first = NodeContact { id: myself.id, routes: vec![client.route.clone()] };
        let others = master_contacts(others, dialer);
        Ok(Self::discover_from(first, others, dialer))
    }

    /// Reads the topology again, starting from the seed and the known masters.
    pub(crate) fn refresh(&self, dialer: &mut Dialer) -> Self {
        let known = self.masters.iter().map(|Master { node, route }| NodeContact {
            id: node.id.clone(),
            routes: vec![route.clone()],
        });
        Self::discover_from(self.seed.clone(), known.collect(), dialer)
    }

    /// Returns whether every node that may hold keys of the slot responded: its owner, and both
    /// ends of any migration.
    pub(crate) fn covers_slot(&self, slot: usize) -> bool {
        let mut has_owner = false;
        for claim in &self.claims[slot] {
            match &claim.basis {
                ClaimBasis::Owner => has_owner = true,
                ClaimBasis::Migration { partner } if self.has_responded(partner) => {}
                ClaimBasis::Migration { .. } => return false,
            }
        }
        has_owner
    }

    fn has_responded(&self, id: &str) -> bool {
        self.masters.iter().any(|master| master.node.id == id)
    }

    /// Returns the routes to a redirection's address, preferring one that is known to work.
    pub(crate) fn routes_to(&self, host: &str, port: u16, dialer: &Dialer) -> Vec<Route> {
        let known = self.masters.iter().find(|Master { node, .. }| {
            node.port == port && !host.is_empty() && (node.ip == host || node.hostname == host)
        });
        known.map_or_else(|| dialer.routes(&[host], port), |master| vec![master.route.clone()])
    }

    /// Queries `seed`, `others` and every master that they report, breadth first.
    fn discover_from(seed: NodeContact, others: Vec<NodeContact>, dialer: &mut Dialer) -> Self {
        let mut known = HashSet::new();
        let mut is_new =
            |contact: &NodeContact| known.len() < NODES_MAX && known.insert(contact.id.clone());
        let mut queue = VecDeque::from([seed.clone()]);
        queue.extend(others);
        queue.retain(&mut is_new);

        let claims = vec![Vec::new(); SLOTS];
        let mut topology = Self { masters: Vec::new(), claims, errors: Vec::new(), seed };
        while let Some(NodeContact { id, routes }) = queue.pop_front() {
            match query_node(&id, &routes, dialer) {
                Ok((queried, others)) => {
                    queue.extend(master_contacts(others, dialer).into_iter().filter(&mut is_new));
                    if queried.node.is_master {
                        topology.add(queried);
                    }
                }
                Err(error) => topology.errors.push(error),
            }
        }

        for claims in &mut topology.claims {
            claims.cold_sort();
        }
        topology
    }

    fn add(&mut self, master: Master) {
        let node = &master.node;
        let claim = |basis| SlotClaim { node: node.id.clone(), epoch: node.epoch, basis };
        for slot in node.slots.iter().cloned().flatten() {
            self.claims[slot].push(claim(ClaimBasis::Owner));
        }
        for Migration { slot, partner } in &node.migrations {
            self.claims[*slot].push(claim(ClaimBasis::Migration { partner: partner.clone() }));
        }
        self.masters.push(master);
    }
}

fn master_contacts(mut nodes: Vec<Node>, dialer: &Dialer) -> Vec<NodeContact> {
    nodes.retain(|node| node.is_master && !node.is_replaced());
    let with_routes = nodes.into_iter().map(|node| {
        let routes = dialer.routes(&[&node.hostname, &node.ip], node.port);
        NodeContact { id: node.id, routes }
    });
    with_routes.collect()
}

/// Returns a node's description of itself and of the other nodes. Fails if its id is not `id`.
fn query_node(
    id: &str,
    routes: &[Route],
    dialer: &mut Dialer,
) -> Result<(Master, Vec<Node>), Error> {
    let mut client = dialer.open(routes)?.client;
    let (node, others) = read_nodes(&mut client)?;
    if node.id != id {
        return Err(client.unsuitable_error(&format!(
            "expected node {id} at this address, but found a different node"
        )));
    }
    Ok((Master { node, route: client.route }, others))
}

/// Returns the server's own entry in `CLUSTER NODES`, and the other entries.
fn read_nodes(client: &mut Client) -> Result<(Node, Vec<Node>), Error> {
    let text = client.call(&[b"CLUSTER", b"NODES"])?.into_strings().concat();
    let malformed = || client.unsuitable_error("malformed reply to CLUSTER NODES");
    let lines = text.lines().filter(|line| !line.is_empty());
    let mut nodes = lines.map(Node::parse).collect::<Option<Vec<_>>>().ok_or_else(malformed)?;
    let myself = nodes.iter().position(|node| node.is_myself).ok_or_else(malformed)?;
    Ok((nodes.remove(myself), nodes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_read_with_its_names_and_slots_or_not_at_all() {
        let line = "a fd00::1:7000@17000,a.example,shard-id=s myself,master - 0 0 3 connected \
                    0-5 9 [9->-b] [16383-<-c]";
        let expected = Node {
            id: "a".into(),
            ip: "fd00::1".into(),
            hostname: "a.example".into(),
            port: 7000,
            is_myself: true,
            is_master: true,
            has_failed: false,
            epoch: 3,
            slots: vec![0..=5, 9..=9],
            migrations: vec![
                Migration { slot: 9, partner: "b".into() },
                Migration { slot: 16383, partner: "c".into() },
            ],
        };
        assert_eq!(Node::parse(line), Some(expected));
        for (right, wrong) in [("16383", "16384"), ("0-5", "0-x"), (":7000", ":"), ("b]", "b")] {
            assert_eq!(Node::parse(&line.replace(right, wrong)), None, "{wrong}");
        }
    }
}

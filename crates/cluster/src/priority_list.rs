//! The operator's list of leader priorities, and the mistakes that can be found in it.
//!
//! Each node takes only its own priority from its own list. A list that differs between nodes, or
//! that names the wrong node, would therefore go unnoticed, so nodes exchange a digest of the list.
//!
//! No I/O.

use std::collections::BTreeMap;

use crate::types::{NodeId, stable_node_id};

// The parameters of the 64-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The digest of a node whose release sends none.
const NO_DIGEST: u64 = 0;

/// Leader priorities by stable node id. An entry with priority 0 is the same as no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PriorityList(BTreeMap<NodeId, u8>);

impl PriorityList {
    pub fn new(entries: impl IntoIterator<Item = (NodeId, u8)>) -> Self {
        Self(entries.into_iter().filter(|(_, priority)| *priority > 0).collect())
    }

    /// Returns the priority of the node with this Raft node id.
    pub fn priority(&self, node: NodeId) -> u8 {
        self.0.get(&stable_node_id(node)).copied().unwrap_or_default()
    }

    /// Returns a hash of the entries, which is never `NO_DIGEST`. The hash is part of the peer
    /// protocol.
    pub(crate) fn digest(&self) -> u64 {
        let entries = self.0.iter();
        let bytes =
            entries.flat_map(|(node, priority)| node.to_le_bytes().into_iter().chain([*priority]));
        let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        bytes.fold(FNV_OFFSET_BASIS, add).max(NO_DIGEST + 1)
    }

    /// Describes the mistakes in this list. `digests` has the digest of each peer that responds.
    pub(crate) fn warnings(&self, members: &[NodeId], digests: &[(NodeId, u64)]) -> Vec<String> {
        let mut warnings = Vec::new();
        let own = self.digest();
        let differing = digests.iter().filter(|(_, digest)| ![NO_DIGEST, own].contains(digest));
        if let Some(nodes) = format_nodes(differing.map(|(node, _)| *node)) {
            let entries = self.0.iter().map(|(node, priority)| format!("{node}={priority}"));
            let list = entries.collect::<Vec<_>>().join(",");
            let list = if list.is_empty() { "none" } else { &list };
            warnings.push(format!(
                "--leader-priorities differs between this node ({list}) and {nodes}: each node \
                 uses only its own entry, so set the same list on all nodes"
            ));
        }

        // A node that has just joined knows no members yet.
        let is_unknown = |listed: &NodeId| {
            !members.is_empty() && members.iter().all(|node| stable_node_id(*node) != *listed)
        };
        if let Some(nodes) = format_nodes(self.0.keys().copied().filter(is_unknown)) {
            warnings.push(format!(
                "--leader-priorities names {nodes}, which the cluster does not have: list each \
                 member by its --node-id"
            ));
        }
        warnings
    }
}

/// Formats node ids as `node 1` or `nodes 1, 2`. Returns `None` if there are none.
fn format_nodes(nodes: impl Iterator<Item = NodeId>) -> Option<String> {
    let nodes: Vec<String> = nodes.map(|node| node.to_string()).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    (!nodes.is_empty()).then(|| format!("{noun} {}", nodes.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_differ_only_if_a_priority_does() {
        let list = PriorityList::new([(1, 10), (2, 5)]);
        let digests = [
            (2, PriorityList::new([(2, 5), (3, 0), (1, 10)]).digest()),
            (3, PriorityList::new([(1, 5), (2, 10)]).digest()),
            (4, PriorityList::default().digest()),
            (5, NO_DIGEST),
        ];
        let warnings = list.warnings(&[1, 2, 3, 4, 5], &digests);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("this node (1=10,2=5) and nodes 3, 4:"), "{warnings:?}");
    }

    #[test]
    fn a_replaced_node_is_a_member_under_its_stable_id() {
        let list = PriorityList::new([(2, 5), (7, 1)]);
        assert_eq!(list.priority(10_000_000_002), 5);
        let warnings = list.warnings(&[1, 10_000_000_002], &[]);
        assert_eq!(warnings.len(), 1);
        assert!(warnings[0].contains("names node 7, which"), "{warnings:?}");
        assert_eq!(list.warnings(&[], &[]), [""; 0]);
    }
}

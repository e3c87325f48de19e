//! Tests of the gate with a future version, one above the minimum.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::types::Member;

use super::*;

const NEXT: u8 = APPLY_VERSION_MIN + 1;

/// Nodes 1 and 2, which are connected and support `NEXT`, and node 3.
#[derive(Debug)]
struct ThreeNodes {
    third_version: Option<u8>,
    is_third_up: bool,
}

impl Links for ThreeNodes {
    fn send(&self, _: NodeId, _: Bytes) -> bool {
        false
    }

    fn is_up(&self, to: NodeId) -> bool {
        to != 3 || self.is_third_up
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        self.is_up(node)
    }

    fn last_apply_version(&self, node: NodeId) -> Option<u8> {
        if node == 3 { self.third_version } else { Some(NEXT) }
    }
}

fn gate(links: &ThreeNodes, active: u8) -> VersionGate<'_> {
    let member = || Member { peer: String::new(), clients: String::new() };
    let nodes = BTreeMap::from([1, 2, 3].map(|node| (node, member())));
    let membership = openraft::Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
    VersionGate { members: Arc::new(Membership::new(None, membership)), links, active }
}

#[test]
fn only_versions_above_the_minimum_wait_for_every_member() {
    for (third_version, is_third_up, expected) in [
        (Some(NEXT), true, Ok(())),
        (Some(APPLY_VERSION_MIN), true, Err(OutdatedMember::Connected(3))),
        // The node may have been downgraded since it was last seen.
        (Some(NEXT), false, Err(OutdatedMember::Absent(3))),
        (None, false, Err(OutdatedMember::Absent(3))),
    ] {
        let links = ThreeNodes { third_version, is_third_up };
        for active in FIRST_APPLY_VERSION..=APPLY_VERSION_MIN {
            let gate = gate(&links, active);
            assert_eq!(gate.require(APPLY_VERSION_MIN), Ok(()), "{links:?}");
            assert!(gate.min_for_entry() >= APPLY_VERSION_MIN, "{links:?}");
            assert_eq!(gate.require(NEXT), expected, "{links:?}");
        }
        assert_eq!(gate(&links, NEXT).require(NEXT), Ok(()), "{links:?}");
    }
}

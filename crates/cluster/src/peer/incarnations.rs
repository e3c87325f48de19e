//! Detects peers that have lost acknowledged entries, and processes that share a node id.
//!
//! Raft assumes that a node keeps what it has acknowledged, and that a node id names one process.
//! Starting a node from an old or copied disk breaks these assumptions. Each node therefore
//! remembers, in memory, an index that each peer has had on disk, and both ends of a connection
//! compare their records in the handshake. Only committed entries count, because a later leader may
//! truncate the others.
//!
//! For example, if a peer once had entry 900 but now reports a last index of 700, the peer has
//! *regressed* and the connection is refused.
//!
//! An *incarnation* is one process lifetime of a node, identified by a random number. If an
//! incarnation connects while this node's link leads to another incarnation with the same node id,
//! the newcomer is refused as a suspected *duplicate*. It may just be a restart. The duplicate is
//! confirmed if the linked incarnation keeps responding, which shows that both are alive.

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::formats::wire::Introduction;
use crate::timing::tick::Tick;
use crate::types::{MemberFault, NodeId, Vote};

use super::{PEERS_MAX, lock};

/// The last index that a node reports while it waits to join. It passes every comparison, which is
/// safe because such a node does not vote.
pub(super) const HAS_NO_LOG: u64 = u64::MAX;

/// The `duplicate_incarnation` of an introduction whose sender knows of no duplicate.
const NO_DUPLICATE: u64 = 0;
/// A member counts as empty after this many consecutive responses saying that it waits to join. One
/// is not enough, because a new member briefly says the same.
const EMPTY_RESPONSES_MIN: u32 = 3;

/// This many responses from the linked incarnation confirm a duplicate. One is not enough, because
/// it may already have been in flight.
const CONFIRMATIONS_MIN: u32 = 2;

/// A duplicate is reported until the linked incarnation has responded this many times since the
/// duplicate last connected, which takes about ten minutes.
const DUPLICATE_EXPIRY_RESPONSES: u32 = 600;

/// The end of a connection that failed the comparison of introductions.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FaultyEnd {
    #[error("the peer reports that this node has lost data or is a duplicate")]
    Local(MemberFault),
    #[error("the peer has lost entries, or another process uses its Raft node id")]
    Peer,
}

/// What this node has observed about each peer's process and log.
#[derive(Default)]
pub(super) struct IncarnationTracker(Mutex<BTreeMap<NodeId, PeerRecord>>);

#[derive(Default)]
struct PeerRecord {
    /// The highest committed index that the peer is known to have had on disk.
    durable_index: u64,
    /// This node's vote at the peer's latest acknowledgement, and the acknowledged index.
    acknowledged: Option<(Vote, u64)>,
    /// The incarnation at the other end of this node's outgoing link.
    linked_incarnation: Option<u64>,
    /// Whether the peer lacks entries that it once had.
    has_regressed: bool,
    /// The number of consecutive responses in which the peer was waiting to join.
    empty_responses: u32,
    duplicate: Option<DuplicatePeer>,
}

/// An incarnation that connected while the link led to another one. Until it is confirmed, it may
/// be the successor of a dead process.
struct DuplicatePeer {
    incarnation: u64,
    address: String,
    has_regressed: bool,
    /// The number of responses from another incarnation since this one connected. A reconnect
    /// lowers it to at most `CONFIRMATIONS_MIN`.
    confirmations: u32,
}

impl IncarnationTracker {
    /// Modifies the record for `node`. Ignores a new peer if `PEERS_MAX` are already tracked.
    fn update(&self, node: NodeId, change: impl FnOnce(&mut PeerRecord)) {
        let mut peers = lock(&self.0);
        if peers.len() < PEERS_MAX || peers.contains_key(&node) {
            change(peers.entry(node).or_default());
        }
    }

    /// Returns the part of an introduction that describes the peer.
    ///
    /// Call this before the peer reports its last index. Otherwise the result could include entries
    /// that the peer received later, and the peer would appear to have regressed.
    pub(super) fn introduction_for(&self, node: NodeId) -> Introduction {
        let peers = lock(&self.0);
        let Some(known) = peers.get(&node) else { return Introduction::default() };
        let duplicate_incarnation = match &known.duplicate {
            Some(duplicate) if duplicate.is_confirmed() => duplicate.incarnation,
            _ => NO_DUPLICATE,
        };
        Introduction {
            peer_durable_index: known.durable_index,
            duplicate_incarnation,
            ..Introduction::default()
        }
    }

    /// Compares the introductions of both ends.
    ///
    /// `caller` is the peer's address if the peer dialed. A process that this node dialed at the
    /// member's address is never treated as a duplicate.
    pub(super) fn verify_introductions(
        &self,
        node: NodeId,
        local_intro: &Introduction,
        peer_intro: &Introduction,
        caller: Option<&str>,
    ) -> Result<(), FaultyEnd> {
        if peer_intro.duplicate_incarnation != NO_DUPLICATE
            && peer_intro.duplicate_incarnation == local_intro.incarnation
        {
            return Err(FaultyEnd::Local(MemberFault::Duplicate(String::new())));
        }
        if peer_intro.peer_durable_index > local_intro.last_index {
            return Err(FaultyEnd::Local(MemberFault::Regressed));
        }

        let mut peers = lock(&self.0);
        let has_regressed = local_intro.peer_durable_index > peer_intro.last_index;
        let Some(known) = peers.get_mut(&node) else { return Ok(()) };

        let is_duplicate = known
            .linked_incarnation
            .is_some_and(|linked_incarnation| linked_incarnation != peer_intro.incarnation);
        let Some(address) = caller.filter(|_| is_duplicate) else {
            known.has_regressed = has_regressed;
            known.duplicate.take_if(|duplicate| {
                duplicate.incarnation == peer_intro.incarnation && !duplicate.is_confirmed()
            });
            return if has_regressed { Err(FaultyEnd::Peer) } else { Ok(()) };
        };

        let same = known
            .duplicate
            .take()
            .filter(|duplicate| duplicate.incarnation == peer_intro.incarnation);
        known.duplicate = Some(DuplicatePeer {
            incarnation: peer_intro.incarnation,
            address: address.to_owned(),
            has_regressed,
            confirmations: same
                .map_or(0, |duplicate| duplicate.confirmations.min(CONFIRMATIONS_MIN)),
        });
        Err(FaultyEnd::Peer)
    }

    /// Records the incarnation that the link leads to. `None` means that the link is down, or that
    /// the peer's version sends no introduction.
    pub(super) fn record_link(&self, node: NodeId, incarnation: Option<u64>) {
        if incarnation.is_none() && !lock(&self.0).contains_key(&node) {
            return;
        }

        self.update(node, |known| {
            known.linked_incarnation = incarnation;
            let successor = known.duplicate.take_if(|duplicate| !duplicate.is_confirmed());
            if successor.is_some_and(|successor| successor.has_regressed) {
                known.has_regressed = true;
            }
        });
    }

    /// Waits until the link leads to a new incarnation, other than `incarnation`.
    pub(super) async fn wait_replaced(&self, node: NodeId, incarnation: Option<u64>) {
        let linked_incarnation =
            || lock(&self.0).get(&node).and_then(|known| known.linked_incarnation);
        // Initially, the link may still lead to an even earlier incarnation.
        let old_incarnations = [None, incarnation, linked_incarnation()];
        while old_incarnations.contains(&linked_incarnation()) {
            tokio::time::sleep(Tick::SLOW).await;
        }
    }

    /// Records a peer's status response, which also counts towards confirming a duplicate.
    pub(super) fn record_status(&self, node: NodeId, incarnation: u64, durable_index: u64) {
        self.update(node, |known| {
            known.durable_index = known.durable_index.max(durable_index);
            known.empty_responses = 0;
            let duplicate =
                known.duplicate.as_mut().filter(|duplicate| duplicate.incarnation != incarnation);
            if let Some(duplicate) = duplicate {
                duplicate.confirmations = duplicate.confirmations.saturating_add(1);
            }
        });
    }

    /// Records that a member reported that it is waiting to join.
    pub(super) fn record_empty(&self, node: NodeId) {
        self.update(node, |known| known.empty_responses = known.empty_responses.saturating_add(1));
    }

    /// Records that a follower has the entries up to `index` on disk. `committed` is the leader's
    /// commit index.
    pub(super) fn record_acknowledged(&self, node: NodeId, vote: Vote, index: u64, committed: u64) {
        self.update(node, |known| {
            known.durable_index = known.durable_index.max(index.min(committed));
            known.acknowledged = Some((vote, index));
        });
    }

    /// Returns whether a follower has acknowledged `index` to the leader with this `vote`.
    pub(super) fn has_acknowledged(&self, node: NodeId, vote: Vote, index: u64) -> bool {
        let acknowledged = lock(&self.0).get(&node).and_then(|known| known.acknowledged);
        acknowledged.is_some_and(|(then, last)| then == vote && index <= last)
    }

    /// Records that a follower has lost an acknowledged entry. From now on, a node with this id is
    /// refused however long its log is.
    pub(super) fn record_data_loss(&self, node: NodeId) {
        self.update(node, |known| {
            // This exceeds every real index, but still lets a waiting node pass.
            known.durable_index = HAS_NO_LOG - 1;
            known.has_regressed = true;
        });
    }

    pub(super) fn forget(&self, node: NodeId) {
        lock(&self.0).remove(&node);
    }

    pub(super) fn faults(&self) -> Vec<(NodeId, MemberFault)> {
        lock(&self.0).iter().filter_map(|(node, known)| Some((*node, known.fault()?))).collect()
    }
}

impl PeerRecord {
    fn fault(&self) -> Option<MemberFault> {
        if self.empty_responses >= EMPTY_RESPONSES_MIN {
            return Some(MemberFault::Empty);
        }
        if self.has_regressed {
            return Some(MemberFault::Regressed);
        }

        let duplicate = self.duplicate.as_ref()?;
        let is_recent_duplicate =
            duplicate.is_confirmed() && duplicate.confirmations < DUPLICATE_EXPIRY_RESPONSES;
        is_recent_duplicate.then(|| MemberFault::Duplicate(duplicate.address.clone()))
    }
}

impl DuplicatePeer {
    fn is_confirmed(&self) -> bool {
        self.confirmations >= CONFIRMATIONS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connects node 2 as `incarnation`. Returns the response, and whether the node is accepted.
    fn call(
        incarnations: &IncarnationTracker,
        incarnation: u64,
        last_index: u64,
    ) -> (Result<(), FaultyEnd>, bool) {
        let local_intro =
            Introduction { incarnation: 1, last_index: 100, ..incarnations.introduction_for(2) };
        let peer_intro = Introduction { incarnation, last_index, ..Introduction::default() };
        let peer_result =
            IncarnationTracker::default().verify_introductions(1, &peer_intro, &local_intro, None);
        (
            peer_result,
            incarnations
                .verify_introductions(2, &local_intro, &peer_intro, Some("10.0.0.9:1"))
                .is_ok(),
        )
    }

    fn linked() -> IncarnationTracker {
        let incarnations = IncarnationTracker::default();
        incarnations.record_link(2, Some(20));
        incarnations.record_status(2, 20, 50);
        incarnations
    }

    #[test]
    fn a_restart_is_admitted_once_the_old_link_is_down_and_only_with_all_that_it_had() {
        for (has, faults) in [(50, vec![]), (49, vec![(2, MemberFault::Regressed)])] {
            let incarnations = linked();
            assert!(!call(&incarnations, 21, has).1 && incarnations.faults().is_empty());
            incarnations.record_link(2, None);
            assert_eq!(incarnations.faults(), faults);
            let peer_result =
                if has < 50 { Err(FaultyEnd::Local(MemberFault::Regressed)) } else { Ok(()) };
            assert_eq!(call(&incarnations, 21, has), (peer_result, has >= 50));
            assert_eq!(
                (call(&incarnations, 22, 50), incarnations.faults()),
                ((Ok(()), true), vec![])
            );
        }
    }

    #[test]
    fn a_clone_is_named_once_the_true_node_has_answered_and_that_one_is_left_alone() {
        for has in [49, 50] {
            let incarnations = linked();
            assert!(!call(&incarnations, 21, has).1);
            (0..CONFIRMATIONS_MIN).for_each(|_| incarnations.record_status(2, 20, 50));
            assert_eq!(
                incarnations.faults(),
                [(2, MemberFault::Duplicate("10.0.0.9:1".to_owned()))]
            );
            assert!(matches!(
                call(&incarnations, 21, has),
                (Err(FaultyEnd::Local(MemberFault::Duplicate(_))), false)
            ));
            assert_eq!(call(&incarnations, 20, 50), (Ok(()), true));
            (0..DUPLICATE_EXPIRY_RESPONSES).for_each(|_| incarnations.record_status(2, 20, 50));
            assert_eq!(incarnations.faults(), []);
        }
    }

    #[test]
    fn entries_that_are_not_committed_count_only_for_the_leader_that_sent_them() {
        let (incarnations, vote) = (IncarnationTracker::default(), Vote::new_committed(3, 1));
        incarnations.record_acknowledged(2, vote, 9, 7);
        assert_eq!(incarnations.introduction_for(2).peer_durable_index, 7);
        let queries = [(vote, 9), (vote, 10), (Vote::new_committed(5, 1), 9)];
        assert_eq!(
            queries.map(|(vote, at)| incarnations.has_acknowledged(2, vote, at)),
            [true, false, false]
        );
    }
}

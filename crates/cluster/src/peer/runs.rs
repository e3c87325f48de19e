//! Notices when a peer is not the node that it was: it has lost part of its disk, or it is a clone.
//!
//! Raft trusts that a node keeps what it has acknowledged, and that a number names one process. So
//! each node remembers, in memory, an index that each peer has had on disk, and the two ends of a
//! connection compare before they use it. Only committed entries count, because a later leader may
//! remove others.
//!
//! A *run* is one process of a node, from its start to its end. Its random number is its
//! *incarnation*.
//!
//! A *rival* is a run that connects while this node's [link] leads to another run with that node
//! number. It is refused. If the linked run, the *true node*, goes on answering, both are alive,
//! and the rival is a *clone*.
//!
//! In the handshake each end sends an *introduction* (`handshake.rs`). For example, this node
//! `knows` that a peer had entry 900, but the peer says that it `has` entries up to 700. The peer
//! is *older* than it was, and the connection is refused.
//!
//! [link]: crate::peer::link

use std::collections::BTreeMap;
use std::sync::Mutex;

use crate::formats::wire::Introduction;
use crate::timing::tick::Tick;
use crate::types::{Flaw, NodeId, Vote};

use super::{PEERS_MAX, lock};

/// The last index that a node reports while it waits to join. Such a node passes every comparison,
/// because it has no vote.
pub(super) const HAS_NO_LOG: u64 = u64::MAX;

/// The field `clone` of an introduction whose sender knows of no clone.
const NO_CLONE: u64 = 0;
/// A member counts as empty once this many of its answers in a row say that it waits to join. A new
/// member says so for a moment.
const EMPTY_ANSWERS_MIN: u32 = 3;

/// This many answers of the true node prove that it lives beside a refused run. The first one may
/// have been on its way already.
const PROOFS_MIN: u32 = 2;

/// A clone is reported until the true node has answered this often since the clone was last seen.
/// That is ten minutes.
const NAMED_ANSWERS_MAX: u32 = 600;

/// Which end of a connection must not go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unfit {
    #[error("the peer knows that this node is not what it was")]
    Own(Flaw),
    #[error("the peer has lost entries, or another process has its number")]
    Peer,
}

/// What this node knows about the runs of its peers.
#[derive(Default)]
pub(super) struct Runs(Mutex<BTreeMap<NodeId, PeerRecord>>);

#[derive(Default)]
struct PeerRecord {
    /// The index of a committed entry that the peer has had on disk.
    durable_index: u64,
    /// This node's vote at the peer's last acknowledgement, and the index of the acknowledged
    /// entry.
    acknowledged: Option<(Vote, u64)>,
    /// The run at the other end of this node's link.
    linked: Option<u64>,
    /// Whether the peer lacks entries that it once had.
    is_older: bool,
    /// How many answers in a row have said that the peer waits to join.
    empty_answers: u32,
    rival: Option<Rival>,
}

/// A run that has connected while the link led to another one. It is a clone, or the other one is
/// dead.
struct Rival {
    incarnation: u64,
    address: String,
    is_older: bool,
    /// How often another run has answered since the rival connected. When the rival connects again,
    /// this falls to at most [`PROOFS_MIN`].
    proofs: u32,
}

impl Runs {
    /// Changes what is known of a peer. Does nothing for a new peer if [`PEERS_MAX`] are known.
    fn update(&self, node: NodeId, change: impl FnOnce(&mut PeerRecord)) {
        let mut peers = lock(&self.0);
        if peers.len() < PEERS_MAX || peers.contains_key(&node) {
            change(peers.entry(node).or_default());
        }
    }

    /// The part of an introduction that is about the peer. It must be made before the peer says
    /// what it has, or it could know of entries that came later.
    pub(super) fn about(&self, node: NodeId) -> Introduction {
        let peers = lock(&self.0);
        let Some(known) = peers.get(&node) else { return Introduction::default() };
        let clone = match &known.rival {
            Some(rival) if rival.is_clone() => rival.incarnation,
            _ => NO_CLONE,
        };
        Introduction { knows: known.durable_index, clone, ..Introduction::default() }
    }

    /// Compares the introductions of both ends. `caller` is the peer's address if it has connected.
    /// A process that this node has reached at the member's address is never a rival.
    pub(super) fn meet(
        &self,
        node: NodeId,
        ours: &Introduction,
        theirs: &Introduction,
        caller: Option<&str>,
    ) -> Result<(), Unfit> {
        if theirs.clone != NO_CLONE && theirs.clone == ours.incarnation {
            return Err(Unfit::Own(Flaw::Cloned(String::new())));
        }
        if theirs.knows > ours.has {
            return Err(Unfit::Own(Flaw::Older));
        }

        let mut peers = lock(&self.0);
        let is_older = ours.knows > theirs.has;
        let Some(known) = peers.get_mut(&node) else { return Ok(()) };

        let is_rival = known.linked.is_some_and(|linked| linked != theirs.incarnation);
        let Some(address) = caller.filter(|_| is_rival) else {
            known.is_older = is_older;
            known
                .rival
                .take_if(|rival| rival.incarnation == theirs.incarnation && !rival.is_clone());
            return if is_older { Err(Unfit::Peer) } else { Ok(()) };
        };

        let same = known.rival.take().filter(|rival| rival.incarnation == theirs.incarnation);
        known.rival = Some(Rival {
            incarnation: theirs.incarnation,
            address: address.to_owned(),
            is_older,
            proofs: same.map_or(0, |rival| rival.proofs.min(PROOFS_MIN)),
        });
        Err(Unfit::Peer)
    }

    /// Notes to which run the link leads. `None`: it is down, or the peer runs a version that sends
    /// no introduction.
    pub(super) fn note_link(&self, node: NodeId, incarnation: Option<u64>) {
        if incarnation.is_none() && !lock(&self.0).contains_key(&node) {
            return;
        }

        self.update(node, |known| {
            known.linked = incarnation;
            let successor = known.rival.take_if(|rival| !rival.is_clone());
            if successor.is_some_and(|successor| successor.is_older) {
                known.is_older = true;
            }
        });
    }

    /// Waits until the link leads to another run than `incarnation`.
    pub(super) async fn replaced(&self, node: NodeId, incarnation: Option<u64>) {
        let linked = || lock(&self.0).get(&node).and_then(|known| known.linked);
        // At first, the link may still lead to an earlier run.
        let old_runs = [None, incarnation, linked()];
        while old_runs.contains(&linked()) {
            tokio::time::sleep(Tick::SLOW).await;
        }
    }

    /// Notes what a peer has said in its status: which run it is, and what it has on disk.
    pub(super) fn note_status(&self, node: NodeId, incarnation: u64, durable_index: u64) {
        self.update(node, |known| {
            known.durable_index = known.durable_index.max(durable_index);
            known.empty_answers = 0;
            let rival = known.rival.as_mut().filter(|rival| rival.incarnation != incarnation);
            if let Some(rival) = rival {
                rival.proofs = rival.proofs.saturating_add(1);
            }
        });
    }

    /// Notes that a member has answered like a node that waits to join.
    pub(super) fn note_empty(&self, node: NodeId) {
        self.update(node, |known| known.empty_answers = known.empty_answers.saturating_add(1));
    }

    /// Notes that a follower has the entries up to `index` on disk, and that the log is committed
    /// up to the index `committed`.
    pub(super) fn note_acknowledged(&self, node: NodeId, vote: Vote, index: u64, committed: u64) {
        self.update(node, |known| {
            known.durable_index = known.durable_index.max(index.min(committed));
            known.acknowledged = Some((vote, index));
        });
    }

    /// Whether a follower has acknowledged an entry to the leader with this vote.
    pub(super) fn has_acknowledged(&self, node: NodeId, vote: Vote, index: u64) -> bool {
        let acknowledged = lock(&self.0).get(&node).and_then(|known| known.acknowledged);
        acknowledged.is_some_and(|(then, last)| then == vote && index <= last)
    }

    /// Notes that a follower lacks an entry that it has acknowledged. From now on, no log is long
    /// enough for a node with its number to be accepted.
    pub(super) fn note_lost(&self, node: NodeId) {
        self.update(node, |known| {
            // This is above every real index, but a node that waits to join still passes.
            known.durable_index = HAS_NO_LOG - 1;
            known.is_older = true;
        });
    }

    pub(super) fn forget(&self, node: NodeId) {
        lock(&self.0).remove(&node);
    }

    /// The peers with which something is wrong.
    pub(super) fn flaws(&self) -> Vec<(NodeId, Flaw)> {
        lock(&self.0).iter().filter_map(|(node, known)| Some((*node, known.flaw()?))).collect()
    }
}

impl PeerRecord {
    fn flaw(&self) -> Option<Flaw> {
        if self.empty_answers >= EMPTY_ANSWERS_MIN {
            return Some(Flaw::Empty);
        }
        if self.is_older {
            return Some(Flaw::Older);
        }

        let rival = self.rival.as_ref()?;
        let is_recent_clone = rival.is_clone() && rival.proofs < NAMED_ANSWERS_MAX;
        is_recent_clone.then(|| Flaw::Cloned(rival.address.clone()))
    }
}

impl Rival {
    fn is_clone(&self) -> bool {
        self.proofs >= PROOFS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 2 connects in the run `incarnation`. Returns what it is told, and whether it is let in.
    fn call(runs: &Runs, incarnation: u64, has: u64) -> (Result<(), Unfit>, bool) {
        let ours = Introduction { incarnation: 1, has: 100, ..runs.about(2) };
        let theirs = Introduction { incarnation, has, ..Introduction::default() };
        let told = Runs::default().meet(1, &theirs, &ours, None);
        (told, runs.meet(2, &ours, &theirs, Some("10.0.0.9:1")).is_ok())
    }

    fn linked() -> Runs {
        let runs = Runs::default();
        runs.note_link(2, Some(20));
        runs.note_status(2, 20, 50);
        runs
    }

    #[test]
    fn a_restart_is_let_in_once_the_old_link_is_down_and_only_with_all_that_it_had() {
        for (has, flaws) in [(50, vec![]), (49, vec![(2, Flaw::Older)])] {
            let runs = linked();
            assert!(!call(&runs, 21, has).1 && runs.flaws().is_empty());
            runs.note_link(2, None);
            assert_eq!(runs.flaws(), flaws);
            let told = if has < 50 { Err(Unfit::Own(Flaw::Older)) } else { Ok(()) };
            assert_eq!(call(&runs, 21, has), (told, has >= 50));
            assert_eq!((call(&runs, 22, 50), runs.flaws()), ((Ok(()), true), vec![]));
        }
    }

    #[test]
    fn a_clone_is_named_once_the_true_node_has_answered_and_that_one_is_left_alone() {
        for has in [49, 50] {
            let runs = linked();
            assert!(!call(&runs, 21, has).1);
            (0..PROOFS_MIN).for_each(|_| runs.note_status(2, 20, 50));
            assert_eq!(runs.flaws(), [(2, Flaw::Cloned("10.0.0.9:1".to_owned()))]);
            assert!(matches!(call(&runs, 21, has), (Err(Unfit::Own(Flaw::Cloned(_))), false)));
            assert_eq!(call(&runs, 20, 50), (Ok(()), true));
            (0..NAMED_ANSWERS_MAX).for_each(|_| runs.note_status(2, 20, 50));
            assert_eq!(runs.flaws(), []);
        }
    }

    #[test]
    fn entries_that_are_not_committed_count_only_for_the_leader_that_sent_them() {
        let (runs, vote) = (Runs::default(), Vote::new_committed(3, 1));
        runs.note_acknowledged(2, vote, 9, 7);
        assert_eq!(runs.about(2).knows, 7);
        let asked = [(vote, 9), (vote, 10), (Vote::new_committed(5, 1), 9)];
        assert_eq!(
            asked.map(|(vote, at)| runs.has_acknowledged(2, vote, at)),
            [true, false, false]
        );
    }
}

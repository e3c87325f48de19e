//! Invariant: early replies lose only the last writes of a failed leader, within a bounded span.
//!
//! Each write appends its own number to one Redis list and gets the new length, so the final list
//! shows which writes survived, and in which order.

use std::collections::{BTreeMap, BTreeSet};

/// The longest span of one leader's lost writes: 100 ms, plus the clock error.
const LOSS_NANOS_MAX: u64 = 100_200_000;

#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Write {
    pub(in super::super) called_at: u64,
    pub(in super::super) reply: WriteReply,
    /// Whether a later `WAIT` reported the write as committed.
    pub(in super::super) is_confirmed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(in super::super) enum WriteReply {
    /// The outcome is unknown.
    Missing,
    /// The write was not applied: it was rejected, or its transaction aborted.
    Refused,
    /// The write was acknowledged, with the list's new length.
    Length {
        length: usize,
        at: u64,
        /// The term of the node that replied, if it was the leader.
        leader: Option<u64>,
    },
}

/// Compares the replies with the final `list`, and returns the number of lost writes. `may_lose`
/// says whether the leader of a term has failed.
pub(in super::super) fn check(
    writes: &[Write],
    list: &[usize],
    may_lose: impl Fn(u64) -> bool,
) -> Result<u64, String> {
    let kept: BTreeSet<usize> = list.iter().copied().collect();
    if kept.len() < list.len() {
        return Err("a write was applied twice".to_owned());
    }

    let mut lost = Vec::new();
    // For each term, the greatest length that survived, and the time of the first reply.
    let (mut longest, mut first_reply) = (BTreeMap::new(), BTreeMap::new());
    for (number, write) in writes.iter().enumerate() {
        match (write.reply, kept.contains(&number)) {
            (WriteReply::Missing, _) | (WriteReply::Refused, false) => {}
            (WriteReply::Length { length, at, leader }, true)
                if list.get(length - 1) == Some(&number) =>
            {
                longest
                    .entry(leader)
                    .and_modify(|max_length| *max_length = length.max(*max_length))
                    .or_insert(length);
                first_reply.entry(leader).or_insert(at);
            }
            (_, true) => return Err(format!("the list contradicts a reply: {write:?}")),
            _ if write.is_confirmed => return Err(format!("a confirmed write is lost: {write:?}")),
            (WriteReply::Length { length, at, leader: Some(term) }, _) if may_lose(term) => {
                lost.push((term, length, at, write));
            }
            _ => return Err(format!("a write is lost although no leader has failed: {write:?}")),
        }
    }

    for &(term, length, at, write) in &lost {
        if longest.get(&Some(term)) >= Some(&length) {
            return Err(format!("a lost write is not among the last of its leader: {write:?}"));
        }
        if lost.iter().any(|other| other.0 == term && other.2 + LOSS_NANOS_MAX < at) {
            return Err(format!("the lost writes span more than the bound: {write:?}"));
        }
        if first_reply.range(Some(term + 1)..).any(|(_, at)| *at < write.called_at) {
            return Err(format!("a leader has replied after its successor: {write:?}"));
        }
    }
    Ok(lost.len() as u64)
}

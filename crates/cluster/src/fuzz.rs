//! Fuzzes the decoders for peer messages and log entries.
//!
//! No input may cause a panic, decoded values must survive a round trip, and the engine must be
//! able to apply any batch that decodes.

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use tollkeeper_engine::batch::{CommandBatch, CommandDetails, Outcomes};
use tollkeeper_engine::decision::Refusal;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::{Now, SECOND, Timestamp, UtcTime};
use tollkeeper_policy::maxima::LANGUAGE_MAX;

use crate::batcher::forwarded_batches;
use crate::formats::change::Change;
use crate::formats::entry::{Action, EntryData, decode_batch, encode_batch};
use crate::formats::versions::apply_version_for_change;
use crate::formats::wire::{self, FrameKind};

/// Batches with more charges are decoded but not applied, to keep each run short.
const CHARGES_MAX: usize = 20_000;

/// Runs the decoder that the first byte of `input` selects on the remaining bytes.
pub(crate) fn peers(input: &[u8]) {
    let Some((&kind, rest)) = input.split_first() else { return };
    let bytes = Bytes::copy_from_slice(rest);
    match kind & 7 {
        0 | 1 => frames(rest),
        2 | 3 => body(&bytes),
        4 | 5 => data(bytes),
        6 => batch(bytes, &[]),
        _ => forwarded_batches(bytes).into_iter().for_each(|bytes| batch(bytes, &[])),
    }
}

/// Decodes a stream of frames, after fixing their checksums so that the input reaches the bodies.
fn frames(stream: &[u8]) {
    let (mut bytes, mut at) = (stream.to_vec(), 0);
    while let Some(length) =
        bytes[at..].first_chunk().filter(|_| at + wire::HEADER_BYTES <= bytes.len())
    {
        let end = at + wire::HEADER_BYTES + u32::from_le_bytes(*length) as usize;
        let Some(body) = bytes.get(at + wire::HEADER_BYTES..end) else { break };
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&bytes[at..at + 8]), body);
        bytes[at + 8..at + 12].copy_from_slice(&checksum.to_le_bytes());
        at = end;
    }
    let mut input = BytesMut::from(&bytes[..]);
    while let Ok(Some(frame)) = wire::read_frame(&mut input, FrameKind::ALL) {
        body(&frame.body);
    }
}

/// Decodes `bytes` as the body of every kind of frame.
fn body(bytes: &Bytes) {
    if let Ok((sequence, request)) = wire::read_append(bytes) {
        let (before, entries) = (request.prev_log_id, &request.entries);
        let envelope = wire::Envelope { vote: request.vote, commit: request.leader_commit };
        let mut out = BytesMut::new();
        if wire::put_append(sequence, &envelope, before, entries, &mut out).ok()
            == Some(entries.len())
        {
            let frame =
                wire::read_frame(&mut out, FrameKind::ALL).expect("a frame").expect("all of it");
            let (again, read) = wire::read_append(&frame.body).expect("what was written reads");
            assert_eq!((again, read.entries.len()), (sequence, entries.len()));
        }
        wire::last_log_id(before, entries);
        for entry in entries {
            if let EntryPayload::Normal(entry) = &entry.payload {
                data(entry.0.clone());
            }
        }
    }
    if let Ok(members) = wire::decode_membership(bytes) {
        let again = wire::encode_membership(&members).expect("what was read can be written");
        assert_eq!(wire::decode_membership(&again).ok(), Some(members));
    }
    if let Ok(stored) = wire::decode_stored_membership(bytes) {
        let again = wire::encode_stored_membership(&stored).expect("what was read can be written");
        assert_eq!(wire::decode_stored_membership(&again).ok(), Some(stored));
    }
    let _ = wire::read_append_response(bytes);
    let _ = wire::read_vote(bytes, crate::types::Vote::new(0, 0));
    let _ = wire::read_vote_response(bytes);
    let _ = wire::read_transfer(bytes);
    let _ = wire::read_transfer_response(bytes);
    let _ = wire::read_hello(bytes);
    let _ = wire::read_welcome(bytes);
    let _ = wire::read_refusal(bytes);
    let _ = wire::read_dial_back(bytes);
    let _ = wire::read_numbered(bytes.clone());
    let _ = wire::read_snapshot_begin(bytes);
    let _ = wire::read_snapshot_end(bytes);
    let _ = wire::read_snapshot_done(bytes);
    let _ = wire::decode_snapshot_meta(bytes);
    wire::read_text(bytes);
}

fn data(bytes: Bytes) {
    let Ok(data) = EntryData::decode(bytes) else { return };
    let again = EntryData::decode(data.encode()).expect("what was written reads");
    assert_eq!(format!("{again:?}"), format!("{data:?}"));
    match data.action {
        Action::Batches(batches) => {
            batches.into_iter().for_each(|proposed| batch(proposed.body, &proposed.refused));
        }
        Action::Change { change: bytes, .. } => change(&bytes),
        _ => {}
    }
}

/// Checks only that a change survives a round trip. The `changes` target applies operator changes,
/// and the `policy` target compiles policies.
fn change(bytes: &[u8]) {
    let apply_version = apply_version_for_change(bytes);
    let Ok(change) = Change::decode(bytes) else { return };
    let encoded = match &change {
        // Only stored entries have an earlier language.
        Change::Policy(policy) if policy.language < LANGUAGE_MAX => return,
        Change::Policy(policy) => policy.encode(),
        Change::Operator(operator) => Change::encode_operator(operator),
    };
    let again = Change::decode(&encoded).expect("an encoded change decodes");
    assert_eq!(format!("{again:?}"), format!("{change:?}"));
    assert_eq!(apply_version_for_change(&encoded), apply_version);
}

fn batch(bytes: Bytes, refused: &[(u32, Refusal)]) {
    let mut found = CommandBatch::default();
    let mut again = CommandBatch::default();
    if decode_batch(bytes, &mut found).is_err() {
        return;
    }
    decode_batch(encode_batch(&found), &mut again).expect("what was written reads");
    assert_eq!(again.commands, found.commands);
    assert_eq!(again.steps, found.steps);
    assert_eq!(format!("{:?}", again.charges), format!("{:?}", found.charges));
    if found.charges.len() > CHARGES_MAX {
        return;
    }
    let (state, mut outcomes) = (State::new(200, &Seed::new([3; 16])), Outcomes::default());
    let now =
        Now::new(Timestamp::from_nanos(7 * SECOND), UtcTime::from_nanos(1_714_752_907 * SECOND));
    state.apply_batch(&found, now, refused, Some(&mut outcomes), &mut CommandDetails::default());
    assert_eq!(outcomes.list.len(), found.commands.len());
    state.hash(now);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tollkeeper_disk::{DecodeChangeError, decode_change, encode_change};
    use tollkeeper_engine::fuzzing::{corpus, missing_credit_change_tags};
    use tollkeeper_policy::OperatorChange;
    use tollkeeper_policy::maxima::LANGUAGE_MAX;

    use super::*;

    /// Returns the change in an input that [`peers`] passes directly to [`data`].
    fn logged_change(input: &[u8]) -> Option<Bytes> {
        let (_, entry) = input.split_first().filter(|(kind, _)| matches!(*kind & 7, 4 | 5))?;
        match EntryData::decode(Bytes::copy_from_slice(entry)).ok()?.action {
            Action::Change { change, .. } => Some(change),
            _ => None,
        }
    }

    #[test]
    fn the_corpus_has_every_change_and_order_in_a_log_entry() {
        let is_known =
            |kind: &u16| decode_change(&kind.to_le_bytes()) != Err(DecodeChangeError::UnknownKind);
        let mut kinds: BTreeSet<u16> = (0..=u16::MAX).filter(is_known).collect();
        let mut languages: BTreeSet<u8> = (1..=LANGUAGE_MAX).collect();
        let mut orders = Vec::new();
        for bytes in corpus("peers").iter().filter_map(|(_, input)| logged_change(input)) {
            match Change::decode(&bytes) {
                Ok(Change::Policy(policy)) => _ = languages.remove(&policy.language),
                Ok(Change::Operator(change)) => {
                    let encoded = encode_change(&change);
                    kinds.remove(&u16::from_le_bytes(*encoded.first_chunk().unwrap()));
                    if let OperatorChange::Credits(credits) = change {
                        orders.extend(credits.changes);
                    }
                }
                Err(_) => {}
            }
        }
        let tags = missing_credit_change_tags(&orders);
        assert!(kinds.is_empty(), "fuzz/corpus/peers needs seeds for the kinds {kinds:?}");
        assert!(tags.is_empty(), "fuzz/corpus/peers needs seeds for the orders {tags:?}");
        assert!(languages.is_empty(), "fuzz/corpus/peers needs seeds for languages {languages:?}");
    }
}

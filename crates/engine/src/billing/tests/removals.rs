//! Tests the span of the gap that a removed member leaves.

use crate::billing::totals::{LastResponse, MemberSyncState, ServingState};
use crate::rules;

use super::*;

const SURVIVOR: u64 = 1;
const LOST: u64 = 2;

/// Returns a node whose cluster has last heard from both members at noon, ten minutes ago.
fn cluster() -> Node {
    let mut node = Node::at_noon();
    node.state.totals_writer().sync_members(&[SURVIVOR, LOST], NOON, node.now);
    node.pass(600);
    node
}

fn send(node: &Node, event: TotalsEvent<'_>) {
    let mut bytes = Vec::new();
    event.encode(&mut bytes);
    let mut batch = CommandBatch::default();
    batch.push_events(&bytes);
    node.state.apply_batch(&batch, node.now, &[], None, &mut CommandDetails::default());
}

fn last_response(at: u32, flushed_until: u32) -> TotalsEvent<'static> {
    let response = LastResponse { at: NOON + at, flushed_until: NOON + flushed_until };
    TotalsEvent::LastResponse(LOST, response)
}

/// Removes the lost member, and returns the ends of its gap in seconds after noon.
fn remove(node: &Node) -> Option<(u32, u32)> {
    node.state.totals_writer().sync_members(&[SURVIVOR], node.second(), node.now);
    let head = node.state.totals().head();
    let gaps = head.series[&SERIES].record.gaps.all();
    let gap = gaps.iter().find(|gap| gap.cause == GapCause::NodeLost)?;
    Some((gap.span.from - NOON, gap.span.to - NOON))
}

#[test]
fn a_gap_lasts_from_the_last_flush_until_the_death_or_the_removal() {
    let died = TotalsEvent::Died(LOST, NOON + 30);
    let away = TotalsEvent::Disconnected(LOST, Some(NOON));
    let state = |state| TotalsEvent::SyncState(LOST, MemberSyncState::new(NOON + 20, state));
    for (case, events, expected) in [
        ("no statement", &[][..], Some((0, 605))),
        ("a statement", &[died], Some((0, 31))),
        ("a last response", &[last_response(29, 27), died], Some((27, 31))),
        ("marked as away first", &[away, last_response(29, 27), died], Some((27, 31))),
        ("marked as away later", &[last_response(29, 27), away, died], Some((27, 31))),
        ("an older response", &[last_response(29, 27), last_response(9, 8), died], Some((27, 31))),
        ("a corrected statement", &[died, TotalsEvent::Died(LOST, NOON + 90)], Some((0, 91))),
        ("a withdrawn statement", &[died, TotalsEvent::Died(LOST, 0)], Some((0, 605))),
        ("a statement before the last contact", &[last_response(31, 27), died], Some((27, 605))),
        ("a response after the statement", &[died, last_response(31, 27)], Some((27, 605))),
        ("the node serves again", &[died, state(ServingState::Serving)], Some((20, 605))),
        ("the leader asks it to leave", &[died, state(ServingState::Leaving)], Some((20, 31))),
        ("a graceful shutdown", &[state(ServingState::Stopped(7)), died], None),
    ] {
        let node = cluster();
        for event in events {
            send(&node, *event);
        }
        assert_eq!(remove(&node), expected, "{case}");
    }
}

/// Regression: a removal without a time of death used the time of an earlier, failed removal.
#[test]
fn a_preview_without_a_time_of_death_ignores_an_earlier_statement() {
    let node = cluster();
    send(&node, TotalsEvent::Died(LOST, NOON + 30));
    let span = node.state.totals().head().removal_span(LOST, None, node.second()).unwrap();
    assert_eq!((span.from, span.to), (NOON, NOON + 605));
}

#[test]
fn a_gap_covers_a_batch_that_was_committed_after_the_death() {
    let mut node = cluster();
    node.state.totals_writer().record_proposers(&[LOST], node.now);
    node.pass(600);
    send(&node, TotalsEvent::Died(LOST, NOON + 590));
    assert_eq!(remove(&node), Some((0, 601)), "the gap covers the late batch");
}

#[test]
fn a_sync_state_keeps_its_released_encoding_until_format_8() {
    let node = cluster();
    let encoded = || {
        let state = node.state.totals().head().sync_states[&LOST];
        let mut bytes = Vec::new();
        state.encode(LOST, &mut bytes);
        let mut decoded = SavedTotals::default();
        decoded.decode_sync_state(&mut &bytes[..]).unwrap();
        assert_eq!(decoded.sync_states[&LOST], state);
        bytes.len()
    };

    node.state.reset_rules_version(rules::HOLDS);
    node.state.totals_writer().record_proposers(&[LOST], node.now);
    assert_eq!(encoded(), 13);

    node.state.reset_rules_version(rules::CORRECTIONS);
    node.state.totals_writer().record_proposers(&[LOST], node.now);
    send(&node, last_response(29, 27));
    send(&node, TotalsEvent::Died(LOST, NOON + 30));
    assert_eq!(encoded(), 25);
}

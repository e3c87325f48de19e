//! A fuzz target for the session. The replies must not depend on how the stream is split, or on
//! whether a cluster decides.

use tollkeeper_engine::fuzzing::Choices;
use tollkeeper_protocol::Op;
use tollkeeper_service::fuzz::{ServiceKind, service};

use super::*;

/// An operation for this test only: it lets the given nanoseconds pass.
const PASS: Op = Op(0x7001);

const DEADLINE: u16 = 4;
const ID: u16 = 8;

enum Event {
    Sent(Vec<u8>),
    Passed(u64),
}

/// Each frame gets a reply or closes the connection. The replies are the same if the stream is cut
/// elsewhere, and if a cluster decides. The input is a byte of flags, a byte with the length of the
/// pieces, and the stream.
pub(crate) fn session(input: &[u8]) {
    let mut choices = Choices(input);
    let (flags, cuts, mut rest) = (choices.u8(), usize::from(choices.u8()), choices.0);
    let keys_max = if flags & 1 == 0 { 1000 } else { 3 };
    let compares_cluster = flags & 4 != 0;
    let client = |is_clustered| {
        let kind = ServiceKind { is_clustered, is_overridden: flags & 8 != 0 };
        TestClient::new(&service(kind, keys_max))
    };

    // First frame by frame, with ids from earlier replies filled in. Other bytes are sent as they
    // are.
    let (mut sequential, mut events) = (client(false), Vec::new());
    if flags & 2 == 0 {
        events.push(Event::Sent(hello()));
        sequential.send(&hello());
    }
    while !rest.is_empty() {
        let length = rest.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
        let is_frame = (HEADER_BYTES..=rest.len()).contains(&length);
        let mut bytes = rest
            .split_off(..if is_frame { length } else { rest.len() })
            .unwrap_or_default()
            .to_vec();
        if is_frame && bytes[4..6] == PASS.0.to_le_bytes() && bytes.len() >= HEADER_BYTES + 8 {
            let nanos = bytes[HEADER_BYTES..].first_chunk().map_or(0, |n| u64::from_le_bytes(*n));
            let nanos = nanos % (400 * 86_400 * 1_000_000_000);
            sequential.pass(nanos);
            events.push(Event::Passed(nanos));
            continue;
        }
        if is_frame {
            fill_in(&sequential, &mut bytes, compares_cluster);
        }
        sequential.send(&bytes);
        events.push(Event::Sent(bytes));
    }
    sequential.assert_replies();

    let (mut pieces, mut unsent) = (client(false), Vec::new());
    for event in events.iter().chain([&Event::Passed(0)]) {
        match event {
            Event::Sent(bytes) => unsent.extend_from_slice(bytes),
            Event::Passed(nanos) => {
                let bytes = if cuts == 0 { unsent.len().max(1) } else { cuts };
                unsent.chunks(bytes).for_each(|piece| pieces.send(piece));
                unsent.clear();
                pieces.pass(*nanos);
            }
        }
    }
    pieces.assert_replies();
    assert_same(&sequential, &pieces, "if the stream is cut elsewhere");

    if compares_cluster {
        let mut clustered = client(true);
        for event in &events {
            match event {
                Event::Sent(bytes) => clustered.send(bytes),
                Event::Passed(nanos) => clustered.pass(*nanos),
            }
        }
        clustered.assert_replies();
        assert_same(&sequential, &clustered, "if a cluster decides");
    }
}

fn assert_same(one: &TestClient, other: &TestClient, when: &str) {
    if one.out != other.out {
        let (one, other) = (without_log_position(&one.out), without_log_position(&other.out));
        let differs = one.iter().zip(&other).find(|(one, other)| one != other);
        assert!(one == other, "the replies differ {when}: {differs:#?}\n{one:#?}\n{other:#?}");
    }
}

/// Fills in values that a client learns from replies, where the frame has zeros: the layout of a
/// handle, a permit, a reservation, and a session of request ids.
fn fill_in(client: &TestClient, frame: &mut [u8], compares_cluster: bool) {
    let op = Op(u16::from_le_bytes([frame[4], frame[5]]));
    let (permit, reservation, session) = last_ids(&client.out);
    let fill_in = |op, flags: u16, body: &mut [u8]| {
        // A RESERVE ends with the body of a check.
        let (op, body) = match (op, body.get(8)) {
            (Op::RESERVE, Some(&minimums)) => {
                (Op::CHECK, body.get_mut(9 + 8 * usize::from(minimums)..).unwrap_or_default())
            }
            _ => (op, body),
        };
        let mut put = |at: usize, value: &[u8]| {
            let field = body.get_mut(at..at + value.len());
            if let Some(field) = field.filter(|field| field.iter().all(|byte| *byte == 0)) {
                field.copy_from_slice(value);
            }
        };
        let id_at = match op {
            Op::CHECK | Op::PEEK => 17 + if flags & DEADLINE == 0 { 0 } else { 8 },
            Op::CHECK_INLINE | Op::PEEK_INLINE => 1 + if flags & DEADLINE == 0 { 0 } else { 8 },
            Op::SET | Op::ADJUST => 26,
            Op::ADJUST_INLINE => 8,
            _ => 0,
        };
        if flags & ID != 0 {
            put(id_at, &session.to_le_bytes());
        }
        match op {
            Op::RELEASE | Op::RENEW => put(0, &permit),
            Op::PROLONG | Op::SETTLE | Op::CANCEL => put(0, &reservation),
            Op::CHECK | Op::PEEK | Op::SET | Op::ADJUST => {
                let number = body.first_chunk().map_or(0, |number| u32::from_le_bytes(*number));
                let loaded = client.workspace.decider.service.loaded();
                let layout =
                    loaded.policy.handle(number).map_or(0, tollkeeper_policy::Handle::layout);
                if let Some(field) = body.get_mut(8..16).filter(|field| *field == [0; 8]) {
                    field.copy_from_slice(&layout.to_le_bytes());
                }
            }
            _ => {}
        }
        // A deadline passes at other times if the stream is cut elsewhere. So it is either 0, which
        // has always passed, or never passes.
        let deadline_at = id_at.wrapping_sub(8);
        if flags & DEADLINE != 0
            && matches!(op, Op::CHECK | Op::PEEK | Op::CHECK_INLINE | Op::PEEK_INLINE)
            && let Some(field) = body.get_mut(deadline_at..id_at).filter(|field| **field != [0; 8])
        {
            field.fill(u8::MAX);
        }
    };
    if op != Op::BATCH {
        return fill_in(op, u16::from_le_bytes([frame[6], frame[7]]), &mut frame[HEADER_BYTES..]);
    }
    let mut items = frame.get_mut(HEADER_BYTES + 4..).unwrap_or_default();
    while let Some(&[a, b, c, d, op @ .., e, f]) = items.first_chunk::<8>() {
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        let Some(item) = items.split_off_mut(..length).filter(|item| item.len() >= 8) else {
            return;
        };
        // A cluster answers a peek only after the other items of its frame, so none is sent.
        let op = match Op(u16::from_le_bytes(op)) {
            Op::PEEK if compares_cluster => Op::CHECK,
            Op::PEEK_INLINE if compares_cluster => Op::CHECK_INLINE,
            op => op,
        };
        item[4..6].copy_from_slice(&op.0.to_le_bytes());
        fill_in(op, u16::from_le_bytes([e, f]), &mut item[8..]);
    }
}

/// The last permit, reservation and session of request ids in the replies.
fn last_ids(out: &[u8]) -> ([u8; 16], [u8; 16], u64) {
    let (mut rest, mut permit, mut reservation, mut session) = (out, [0; 16], [0; 16], 0);
    let mut see = |response: &Response<'_>| match response {
        Response::Check(response_future) => {
            permit = response_future.permit.map_or(permit, |permit| permit.id.0);
            reservation = response_future.receipt.map_or(reservation, |receipt| receipt.id.0);
        }
        Response::Session(response_future) => session = response_future.session,
        _ => {}
    };
    while let Ok(Some((frame, bytes))) = next_frame(rest, ANSWER_BYTES_MAX) {
        match Response::decode(&frame.message()) {
            Ok(Response::Batch(batch)) => {
                batch
                    .items
                    .iter()
                    .flat_map(|item| Response::decode(&item))
                    .for_each(|item| see(&item));
            }
            Ok(response) => see(&response),
            Err(_) => {}
        }
        rest = &rest[bytes..];
    }
    (permit, reservation, session)
}

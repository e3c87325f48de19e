//! A fuzz target for the codec: decoding never panics, decoded messages survive a round trip, and
//! framing does not depend on how the stream is split.

use tollkeeper_protocol::limits::{ANSWER_BYTES_MAX, FRAME_BYTES_MAX};
use tollkeeper_protocol::request::{Request, decode_item};
use tollkeeper_protocol::response::{PrepareAnswer, Response};
use tollkeeper_protocol::{Assembler, Envelope, Flags, Message, Op, next_frame};

/// Treats `input` as a stream of frames, one message or a PREPARE body, as its first byte selects.
pub(crate) fn codec(input: &[u8]) {
    let Some((&first, rest)) = input.split_first() else { return };
    match first & 3 {
        0 | 1 => {
            let max = if first & 4 == 0 { FRAME_BYTES_MAX } else { ANSWER_BYTES_MAX };
            let (whole, pieces) =
                (frames(rest, rest.len().max(1), max), frames(rest, 1 + first as usize, max));
            assert_eq!(whole, pieces, "cutting the stream changes the frames");
            let mut left = rest;
            while let Ok(Some((frame, bytes))) = next_frame(left, max) {
                message(&frame.message());
                left = &left[bytes..];
            }
        }
        2 => {
            let Some((&[a, b, c, d], body)) = rest.split_first_chunk() else { return };
            let (op, flags) = (Op(u16::from_le_bytes([a, b])), Flags(u16::from_le_bytes([c, d])));
            message(&Message { op, flags, body, offset: if first & 4 == 0 { 16 } else { 28 } });
        }
        _ => {
            let (prepared, mut out) = (PrepareAnswer::decode_body(rest), Vec::new());
            if let Ok(prepared) = prepared
                && prepared.encode_body(&mut out).is_ok()
            {
                assert_eq!(PrepareAnswer::decode_body(&out), Ok(prepared));
            }
        }
    }
}

/// Feeds `stream` to an assembler in pieces, and returns the frames as text, up to the first error.
fn frames(stream: &[u8], piece_bytes: usize, max: usize) -> Vec<String> {
    let (mut assembler, mut seen) = (Assembler::new(max), Vec::new());
    for piece in stream.chunks(piece_bytes) {
        assembler.extend(piece);
        loop {
            match assembler.next_frame() {
                Ok(Some(frame)) => seen.push(format!("{frame:?}")),
                Ok(None) => break,
                Err(error) => {
                    seen.push(error.to_string());
                    return seen;
                }
            }
        }
    }
    seen
}

fn message(message: &Message<'_>) {
    let mut out = Vec::new();
    if let Ok(request) = Request::decode(message) {
        request.encode(Envelope::Call(7), &mut out).expect("a decoded request can be encoded");
        let (frame, _) = next_frame(&out, FRAME_BYTES_MAX).expect("a frame").expect("all of it");
        let again = Request::decode(&frame.message()).expect("it decodes again");
        if let (Request::Batch(one), Request::Batch(other)) = (&request, &again) {
            // The items' offsets may differ, so compare only their contents.
            let describe =
                |item: Message<'_>| format!("{:?} {:?}", decode_item(&item).ok(), item.body);
            assert!(one.items.iter().map(describe).eq(other.items.iter().map(describe)));
        } else {
            assert_eq!(again, request);
        }
    }
    out.clear();
    if let Ok(response) = Response::decode(message) {
        if let Response::Batch(batch) = &response {
            batch.items.iter().for_each(|item| drop(format!("{:?}", Response::decode(&item))));
        } else if response.encode(Op(message.op.0 & 0x7FFF), Envelope::Call(7), &mut out).is_ok() {
            let (frame, _) = next_frame(&out, 1 << 30).expect("a frame").expect("all of it");
            assert_eq!(Response::decode(&frame.message()).as_ref(), Ok(&response));
        }
    }
}

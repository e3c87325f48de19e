//! Tests of what the codec must not lose or reveal.

use tollkeeper_protocol::codec::{Reader, Writer};
use tollkeeper_protocol::limits::FRAME_BYTES_MAX;
use tollkeeper_protocol::request::Hello;
use tollkeeper_protocol::{Assembler, Envelope, Flags, Op, Request, next_frame};

#[test]
fn debug_output_has_no_token() {
    let hello = Request::Hello(Hello {
        version_min: 1,
        version_max: 1,
        client: "test",
        credential_scheme: Hello::TOKEN,
        credential: b"zzzzzz",
    });
    let mut bytes = Vec::new();
    hello.encode(Envelope::Call(1), &mut bytes).unwrap();
    let (frame, _) = next_frame(&bytes, FRAME_BYTES_MAX).unwrap().unwrap();
    let mut assembler = Assembler::new(FRAME_BYTES_MAX);
    assembler.extend(&bytes);
    let mut out = bytes.clone();
    let writer = Writer::begin(&mut out, Envelope::Call(2), Op::PING, Flags::default());

    let reader = Reader::new(frame.body, 0);
    let text = format!("{:?}", (hello, frame, frame.message(), assembler, reader, writer));
    assert!(!text.contains("zz") && !text.contains("122, 122"), "{text}");
    assert!(text.contains(r#"client: "test""#) && text.contains("credential: <6 bytes>"), "{text}");
}

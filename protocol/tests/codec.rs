//! Tests of what the codec must not lose or reveal.

use tollkeeper_protocol::codec::{Reader, Sparse, Writer};
use tollkeeper_protocol::limits::FRAME_BYTES_MAX;
use tollkeeper_protocol::request::{Check, Form, Hello, Intent};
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

/// Regression: a value beyond the presence bitmap was dropped, and the request was sent without it.
#[test]
fn a_value_that_the_bitmap_cannot_address_fails_the_encoding() {
    for (index, fits) in [(0, true), (31, true), (32, false), (63, false), (64, false), (99, false)]
    {
        let mut values = [None; 100];
        values[index] = Some(&b"v"[..]);
        let check = Request::Check(Check {
            intent: Intent::Charge,
            form: Form::TERSE,
            tied: false,
            no_forward: false,
            handle: 1,
            layout: 1,
            id: None,
            deadline_nanos: None,
            costs: [][..].into(),
            values: Sparse::from(&values[..]),
        });
        let mut out = Vec::new();
        assert_eq!(check.encode(Envelope::Call(1), &mut out).is_ok(), fits, "{index}");
        assert_eq!(out.is_empty(), !fits);
    }
}

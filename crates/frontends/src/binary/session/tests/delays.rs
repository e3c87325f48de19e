//! Tests that only a check with the flag `CAN_WAIT` is delayed instead of denied.

use super::*;

const SECOND: u64 = 1_000_000_000;
const POLICY: &str = "schema = 1\n[api.shop]\nclass.all = ['GET *']\n\
    limit.team = { on = 'all', per = ['team'], bucket = '1/second burst 1', delay = '2s' }\n";

#[test]
fn only_a_check_that_can_wait_is_delayed() {
    for is_clustered in [false, true] {
        let service = service_with(POLICY, 1000);
        let _log = is_clustered.then(|| Log::decides_for(&service));
        let mut client = TestClient::new(&service);
        client.send(&hello());
        let (session, loaded) = (open_session(&mut client), service.loaded());
        let handle = loaded.policy.find_handle("shop", Some("all")).unwrap();
        let values = [Some(&b"t"[..])];
        let mut send = |intent, hints: Flags, sequence: Option<u64>| {
            let check = Check {
                intent,
                form: Form::TERSE,
                tied: false,
                no_forward: false,
                id: sequence.map(|sequence| RequestId { session, sequence }),
                handle: handle.number(),
                layout: handle.layout(),
                deadline_nanos: None,
                costs: List::EMPTY,
                values: Sparse::from(&values[..]),
            };
            let (mut bytes, before) = (Vec::new(), client.out.len());
            check.encode(Envelope::Call(9), &mut bytes).unwrap();
            hints.set_in(&mut bytes);
            client.send(&bytes);
            let (frame, _) = next_frame(&client.out[before..], ANSWER_BYTES_MAX).unwrap().unwrap();
            let Ok(Response::Check(response_future)) = Response::decode(&frame.message()) else {
                panic!()
            };
            (response_future.terse.decision, response_future.terse.retry)
        };
        let (waits, plain) = (Flags::CAN_WAIT, Flags::default());
        let after = |decision, seconds| (decision, Retry::After(seconds * SECOND));
        assert_eq!(send(Intent::Charge, waits, None), (Decision::Allow, Retry::None));
        assert_eq!(send(Intent::Charge, plain, None), after(Decision::Deny, 1));
        assert_eq!(send(Intent::Peek, plain, None), after(Decision::Deny, 1));
        assert_eq!(send(Intent::Peek, waits, None), after(Decision::Allow, 1));
        assert_eq!(send(Intent::Charge, waits, Some(1)), after(Decision::Allow, 1));
        // A retry is not delayed a second time, but must still wait for the first delay.
        assert_eq!(send(Intent::Charge, waits, Some(1)), after(Decision::Allow, 1));
        assert_eq!(send(Intent::Charge, waits, None), after(Decision::Allow, 2));
        assert_eq!(send(Intent::Charge, waits, None), after(Decision::Deny, 1));
    }
}

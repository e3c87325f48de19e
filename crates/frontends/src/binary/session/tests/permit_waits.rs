//! Tests the attempts of a check that waits for a permit.

use tollkeeper_protocol::status::Code;
use tollkeeper_protocol::wait::Ticket;

use super::*;

const MILLISECOND: u64 = 1_000_000;
const POLICY: &str = "schema = 1\n[api.shop]\nclass.all = ['GET *']\n\
    limit.team = { on = 'all', per = ['team'], concurrent = 1, lease = '1h', delay = '2s' }\n";

/// What the client was told: the decision or the error, and any ticket.
type Told = (Result<Decision, Code>, Option<Ticket>);

fn connect(service: &Arc<Service>, flags: Flags) -> TestClient {
    let (mut client, mut hello) = (TestClient::new(service), hello());
    flags.set_in(&mut hello);
    client.send(&hello);
    client
}

fn check_frame(service: &Service, flags: Flags, deadline_nanos: Option<u64>) -> Vec<u8> {
    let loaded = service.loaded();
    let handle = loaded.policy.find_handle("shop", Some("all")).unwrap();
    let values = [Some(&b"t"[..])];
    let check = Check {
        intent: Intent::Charge,
        form: Form::TERSE,
        tied: false,
        no_forward: false,
        id: None,
        handle: handle.number(),
        layout: handle.layout(),
        deadline_nanos,
        costs: List::EMPTY,
        values: Sparse::from(&values[..]),
    };
    let mut bytes = Vec::new();
    check.encode(Envelope::Call(9), &mut bytes).unwrap();
    flags.set_in(&mut bytes);
    bytes
}

fn call(client: &mut TestClient, bytes: &[u8]) -> Told {
    let before = client.out.len();
    client.send(bytes);
    let (frame, _) = next_frame(&client.out[before..], ANSWER_BYTES_MAX).unwrap().unwrap();
    let mut message = frame.message();
    let ticket = Ticket::take(&mut message, Flags::WAITING);
    match Response::decode(&message).unwrap() {
        Response::Check(answer) => (Ok(answer.terse.decision), ticket),
        Response::Error(error) => (Err(error.code), ticket),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_denial_is_provisional_only_with_both_flags() {
    let service = service_with(POLICY, 1000);
    let [plain, can_wait] =
        [Flags::default(), Flags::CAN_WAIT].map(|flags| check_frame(&service, flags, None));
    let mut released = connect(&service, Flags::default());
    assert_eq!(call(&mut released, &can_wait), (Ok(Decision::Allow), None));
    assert_eq!(call(&mut released, &can_wait), (Ok(Decision::Deny), None));

    let mut current = connect(&service, Flags::PERMIT_WAITS);
    assert_eq!(call(&mut current, &plain), (Ok(Decision::Deny), None));
    let (decision, ticket) = call(&mut current, &can_wait);
    assert_eq!((decision, service.permit_queue().stats().0), (Ok(Decision::Deny), 1));

    let mut resumed = can_wait.clone();
    ticket.unwrap().append(Flags::RESUMED, 0, &mut resumed);
    assert_eq!(call(&mut current, &resumed), (Ok(Decision::Deny), ticket));
    assert_eq!(call(&mut released, &resumed), (Err(Code::UnsupportedFlag), None));
    drop(current);
    assert_eq!(service.permit_queue().stats().0, 0);
}

#[test]
fn an_attempt_without_a_deadline_expires_like_the_previous_request() {
    let service = service_with(POLICY, 1000);
    let mut client = connect(&service, Flags::PERMIT_WAITS.union(Flags::RETRIES));
    let first = check_frame(&service, Flags::CAN_WAIT, Some(500 * MILLISECOND));
    assert_eq!(call(&mut client, &first), (Ok(Decision::Allow), None));

    // The node stalls between reading a request and deciding it.
    client.tick = Nanos::new(600 * MILLISECOND);
    let [plain, attempt] =
        [Flags::default(), Flags::CAN_WAIT].map(|flags| check_frame(&service, flags, None));
    assert_eq!(call(&mut client, &plain), (Ok(Decision::Deny), None));
    assert_eq!(call(&mut client, &attempt), (Err(Code::DeadlineExceeded), None));
}

//! Tests of reservations and refunds over the binary protocol.

use tollkeeper_protocol::reservation::{FollowUp, Reserve, Step, Total, Usage};
use tollkeeper_protocol::{Op, ReservationId};
use tollkeeper_service::fuzz::ServiceKind;

use super::*;

const SECOND: u64 = 1_000_000_000;
const TEAM: &[Option<&[u8]>] = &[Some(b"t1")];

/// A check of 3 requests, which is all that the class's bucket holds. It refills 1 in 20 seconds.
fn check_of(service: &Service, api: &str, class: &str) -> Check<'static> {
    let loaded = service.loaded();
    let handle = loaded.policy.find_handle(api, Some(class)).unwrap();
    Check {
        intent: Intent::Charge,
        form: Form::NUMBERS,
        tied: false,
        no_forward: false,
        handle: handle.number(),
        layout: handle.layout(),
        id: None,
        deadline_nanos: None,
        costs: List::from(&[3]),
        values: TEAM.into(),
    }
}

fn client_and_check() -> (TestClient, Check<'static>) {
    let service = service();
    let mut client = TestClient::new(&service);
    client.send(&hello());
    (client, check_of(&service, "narrow", "all"))
}

#[test]
fn a_repeated_reserve_gets_the_same_reservation_until_it_ends() {
    let (mut client, check) = client_and_check();
    let id = Some(RequestId { session: open_session(&mut client), sequence: 1 });
    let reserve = |client: &mut TestClient, at_least: &[u64]| {
        let (check, at_least) = (Check { id, ..check }, at_least.into());
        let request = Request::Reserve(Reserve { lease_nanos: None, at_least, check });
        reply_to(client, &request, |response| match response {
            Response::Check(response_future) => Ok(response_future.receipt.unwrap().id),
            Response::Error(error) => Err(error.code),
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(reserve(&mut client, &[1, 1]), Err(Code::BadCost));
    let reservation = reserve(&mut client, &[]).unwrap();
    assert_eq!(reserve(&mut client, &[]), Ok(reservation));
    let mut input = Vec::new();
    let cancel = FollowUp { reservation, step: Step::Cancel, reply: Reply::None };
    encode(&Request::FollowUp(cancel), 9, &mut input);
    client.send(&input);
    assert_eq!(reserve(&mut client, &[]), Err(Code::ReservationEnded));
    client.assert_replies();
}

#[test]
fn an_adjust_with_the_time_of_its_response_does_not_return_what_has_refilled() {
    for (has_time, left) in [(true, 1), (false, 3)] {
        let (mut client, check) = client_and_check();
        let charge = |client: &mut TestClient, cost| {
            let costs = [cost];
            let request = Request::Check(Check { costs: List::from(&costs), ..check });
            reply_to(client, &request, |response| {
                let Response::Check(response_future) = response else { panic!("{response:?}") };
                let limit = response_future.numbers.unwrap().limits.iter().next().unwrap();
                (response_future.terse.provenance.cluster_nanos, limit.remaining)
            })
        };
        let charged_at = has_time.then_some(charge(&mut client, 3).0);
        client.pass(40 * SECOND);
        assert_eq!(charge(&mut client, 2).1, 0);
        let (Check { handle, layout, values, id, .. }, reply) = (check, Reply::Wanted);
        let adjust =
            Adjust { handle, layout, units: -3, charged_at, limit: None, id, reply, values };
        reply_to(&mut client, &Request::Adjust(adjust), |_| ());
        assert_eq!(charge(&mut client, 0).1, left);
    }
}

#[test]
fn each_step_needs_the_right_to_check() {
    for op in [Op::RESERVE, Op::PROLONG, Op::SETTLE, Op::CANCEL] {
        assert_eq!(crate::binary::convert::required_permissions(op), Permissions::CHECK);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// The fuzz target fills in the ids of the latest reservation and session.
    #[test]
    fn steps_get_the_same_replies_in_pieces_and_from_a_cluster(
        steps in vec((0..6u8, 0..5u64, 0..5u64, any::<bool>()), 1..30),
        piece_bytes: u8,
    ) {
        const COMPARES_CLUSTER: u8 = 4;
        let check = check_of(&tollkeeper_service::fuzz::service(ServiceKind::default(), 9), "small", "read");
        let mut input = vec![COMPARES_CLUSTER, piece_bytes];
        encode(&Request::Session, 2, &mut input);
        for (kind, amount, at_least, flag) in steps {
            let (reservation, reply) = (ReservationId([0; 16]), reply(flag));
            let follow_up = |step| Request::FollowUp(FollowUp { reservation, step, reply });
            let (meter, lease_nanos) = ("requests", Some(30 * SECOND));
            let (totals, used) = ([Total { meter, amount, at_least }], [Usage { meter, amount }]);
            let id = flag.then_some(RequestId { session: 0, sequence: 1 + amount });
            let (costs, at_least) = ([amount], [at_least]);
            let check = Check { id, costs: List::from(&costs), ..check };
            let request = match kind {
                0 => follow_up(Step::Prolong { lease_nanos, totals: List::from(&totals) }),
                1 => follow_up(Step::Settle(List::from(&used))),
                2 => follow_up(Step::Cancel),
                3 => Request::Check(check),
                _ => Request::Reserve(Reserve { lease_nanos, at_least: at_least[..].into(), check }),
            };
            encode(&request, 3, &mut input);
        }
        fuzz::session(&input);
    }
}

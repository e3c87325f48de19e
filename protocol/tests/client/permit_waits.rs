//! Tests of checks that wait for a permit.

use tokio::task::JoinHandle;
use tollkeeper_protocol::client::{self, Trailers};
use tollkeeper_protocol::trailer::{AnswerTrailer, Trailer};
use tollkeeper_protocol::wait::{Ticket, Wait, WaitAnswer};
use tollkeeper_protocol::{Message, next_frame};

use super::*;

const DENY: Terse = Terse { decision: Decision::Deny, ..ALLOW };

impl ReceivedRequest {
    fn message(&self) -> Message<'_> {
        next_frame(&self.bytes, FRAME_BYTES_MAX).unwrap().unwrap().0.message()
    }

    fn sequence(&self) -> u64 {
        self.id().sequence
    }

    fn id(&self) -> RequestId {
        let mut message = self.message();
        Ticket::take(&mut message, Flags::RESUMED);
        let Ok(Request::Check(check)) = Request::decode(&message) else { panic!("not a check") };
        check.id.unwrap()
    }
}

impl Peer {
    async fn expect_check(&mut self, ticket: Option<u64>) -> ReceivedRequest {
        let received = self.next().await.unwrap();
        assert_eq!(received.op, Op::CHECK);
        assert_eq!(Ticket::take(&mut received.message(), Flags::RESUMED), ticket.map(Ticket));
        assert!(ticket.is_none() || !received.flags.contains(Flags::LAST_TRY));
        received
    }

    async fn deny_provisionally(&mut self, check: &ReceivedRequest, ticket: u64) {
        let mut out = Vec::new();
        let denial = Response::Check(DENY.into());
        denial.encode(Op::CHECK, Envelope::Call(check.call), &mut out).unwrap();
        if check.flags.contains(Flags::TRAILER) {
            AnswerTrailer { json: b"{}" }.append(0, &mut out);
        }
        Ticket(ticket).append(Flags::WAITING, 0, &mut out);
        self.write(&out).await;
    }

    /// Queues the next check, and returns its first `WAIT`.
    async fn enqueue(&mut self, ticket: u64) -> ReceivedRequest {
        let check = self.expect_check(None).await;
        self.deny_provisionally(&check, ticket).await;
        self.expect_wait(ticket).await
    }

    async fn expect_wait(&mut self, ticket: u64) -> ReceivedRequest {
        let received = self.next().await.unwrap();
        assert_eq!(received.op, Op::WAIT);
        let wait = Wait::decode(&received.message()).unwrap();
        assert_eq!((wait.ticket, wait.timeout_nanos > 0), (Ticket(ticket), true));
        received
    }

    async fn expect_leave(&mut self, ticket: u64) {
        let received = self.next().await.unwrap();
        let leave = Wait { ticket: Ticket(ticket), timeout_nanos: 0 };
        assert_eq!((received.op, Wait::decode(&received.message())), (Op::WAIT, Ok(leave)));
        self.answer_wait(&received, true).await;
    }

    async fn answer_wait(&mut self, wait: &ReceivedRequest, is_ready: bool) {
        let mut out = Vec::new();
        WaitAnswer { is_ready }.encode(Envelope::Call(wait.call), &mut out);
        self.write(&out).await;
    }
}

/// A client whose connection allows one request in flight, and whose policy fails open.
async fn client_with_peer() -> (Client, Handle, Peer) {
    let (listener, addr) = listen().await;
    let connect = Client::connect(addr, long_timeout_options());
    let (client, mut peer) = tokio::join!(connect, Peer::accept(&listener, 1, 1));
    let client = client.unwrap();
    let prepare = peer.prepare(1, &["team"], WhenUnavailable::Allow);
    let (handle, ()) = tokio::join!(client.prepare("media", None), prepare);
    (client, handle.unwrap(), peer)
}

fn args() -> CheckArgs {
    CheckArgs::new().value_at(0, "t1").can_wait()
}

fn spawn_check(client: &Client, handle: &Handle, args: CheckArgs) -> JoinHandle<client::Answer> {
    let (client, handle) = (client.clone(), handle.clone());
    tokio::spawn(async move { client.check(&handle, &args).await.unwrap() })
}

fn stale_handle(body: &mut Vec<u8>) -> Response<'_> {
    prepared(2, &["ip", "team"], WhenUnavailable::Allow, body);
    Response::Error(ErrorAnswer::new(Code::StaleHandle, "").with_detail(Detail::Layout(body)))
}

#[tokio::test]
async fn a_check_waits_with_its_latest_ticket_and_keeps_its_key_and_slots() {
    let (client, handle, mut peer) = client_with_peer().await;
    let trailers = Trailers::new(Trailer { request_id: b"key", charged_wall_nanos: None });
    let args = args().trailers(&trailers).deadline(Duration::from_secs(60));
    let check = spawn_check(&client, &handle, args);
    let wait = peer.enqueue(5).await;
    assert_eq!(trailers.take_answer().as_deref(), Some("{}"));
    peer.answer_wait(&wait, false).await;
    let wait = peer.expect_wait(5).await;

    // The WAIT does not use the only place for a request in flight.
    let (pong, ()) = tokio::join!(client.ping(), async {
        let ping = peer.next().await.unwrap();
        peer.answer(&ping, &PONG).await;
    });
    pong.unwrap();

    peer.answer_wait(&wait, true).await;
    let attempt = peer.expect_check(Some(5)).await;
    peer.answer(&attempt, &stale_handle(&mut Vec::new())).await;
    let attempt = peer.expect_check(Some(5)).await;
    peer.deny_provisionally(&attempt, 6).await;
    let wait = peer.expect_wait(6).await;
    peer.answer_wait(&wait, true).await;

    let attempt = peer.expect_check(Some(6)).await;
    let mut message = attempt.message();
    Ticket::take(&mut message, Flags::RESUMED);
    assert_eq!(Trailer::take(&mut message).unwrap().request_id, b"key");
    let Ok(Request::Check(sent)) = Request::decode(&message) else { panic!("not a check") };
    assert_eq!(sent.values.iter().collect::<Vec<_>>(), [(1, &b"t1"[..])]);
    peer.answer(&attempt, &granted()).await;
    assert_eq!(check.await.unwrap().permit, Some(PERMIT));
    drop(client);
    assert!(peer.next().await.is_none());
}

#[tokio::test]
async fn a_waiting_check_never_fails_open() {
    let (client, handle, mut peer) = client_with_peer().await;
    let failed_open = Response::Check(Terse { failed_open: true, ..ALLOW }.into());
    for response in [failed_open, refusal(Code::NoQuorum), refusal(Code::UnsupportedFlag)] {
        let check = spawn_check(&client, &handle, args());
        let wait = peer.enqueue(5).await;
        peer.answer_wait(&wait, true).await;
        let attempt = peer.expect_check(Some(5)).await;
        peer.answer(&attempt, &response).await;
        let answer = check.await.unwrap();
        assert!(!answer.is_allowed() && answer.unavailable.is_none(), "{answer:?}");
        peer.expect_leave(5).await;
    }

    let check = spawn_check(&client, &handle, args());
    peer.enqueue(5).await;
    drop(peer);
    assert!(!check.await.unwrap().is_allowed());
    assert_eq!(client.counters().failed_open, 0);
}

#[tokio::test]
async fn dropping_a_check_leaves_the_queue() {
    let (client, handle, mut peer) = client_with_peer().await;
    let check = spawn_check(&client, &handle, args());
    peer.enqueue(5).await;
    check.abort();
    peer.expect_leave(5).await;

    let check = spawn_check(&client, &handle, args());
    let attempt = peer.expect_check(None).await;
    check.abort();
    assert!(check.await.unwrap_err().is_cancelled());
    peer.deny_provisionally(&attempt, 6).await;
    peer.expect_leave(6).await;
}

#[tokio::test]
async fn a_stale_item_that_can_wait_is_retried_in_a_batch() {
    let (client, handle, mut peer) = client_with_peer().await;
    let items = [BatchItem::Handle { handle: &handle, intent: Intent::Charge, args: &args() }];
    let (answers, ()) = tokio::join!(client.batch(&items), async {
        for response in [stale_handle(&mut Vec::new()), Response::Check(DENY.into())] {
            let received = peer.next().await.unwrap();
            assert_eq!(received.op, Op::BATCH);
            let mut out = Vec::new();
            let mut batch = BatchResponse::begin(received.call, 1, &mut out);
            match response {
                Response::Error(error) => batch.error(&error),
                _ => batch.answer(Op::CHECK, &DENY.into()),
            }
            batch.finish();
            peer.write(&out).await;
        }
    });
    assert!(!answers.unwrap()[0].as_ref().unwrap().is_allowed());
}

#[tokio::test]
async fn a_cluster_resumes_with_a_new_sequence_and_releases_a_permit_that_nobody_awaits() {
    let (cluster, handle, mut peer) = cluster_with_peer().await;
    let check = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.check(&handle, &args()).await }
    });
    peer.open_session(100).await;
    let wait = peer.enqueue(5).await;
    peer.answer_wait(&wait, true).await;
    let attempt = peer.expect_check(Some(5)).await;
    peer.answer(&attempt, &refusal(Code::UnknownOutcome)).await;
    let retry = peer.expect_check(Some(5)).await;
    assert_eq!([attempt.sequence(), retry.sequence()], [2, 2]);

    check.abort();
    peer.expect_leave(5).await;
    peer.answer(&retry, &granted()).await;
    assert_eq!(peer.next().await.unwrap().op, Op::RELEASE);
}

#[tokio::test]
async fn a_check_keeps_its_id_after_an_unknown_outcome() {
    for last in [granted(), refusal(Code::StaleSequence), refusal(Code::UnknownSession)] {
        let (cluster, handle, mut peer) = cluster_with_peer().await;
        let args = args();
        let (answer, ()) = tokio::join!(cluster.check(&handle, &args), async {
            peer.open_session(100).await;
            let first = peer.expect_check(None).await;
            peer.answer(&first, &refusal(Code::UnknownOutcome)).await;
            let mut wait = peer.enqueue(5).await;

            // Other calls move to a new session instead of pushing the id out of its window of 4.
            for expected in [(100, 2), (100, 3), (100, 4), (101, 1)] {
                let (other, ()) = tokio::join!(cluster.check(&handle, &args), async {
                    if expected == (101, 1) {
                        peer.open_session(101).await;
                    }
                    let (session, sequence, _) = peer.decide(&terse(7)).await;
                    assert_eq!((session, sequence), expected);
                });
                assert!(other.unwrap().is_allowed());
            }

            for is_last in [false, true] {
                peer.answer_wait(&wait, true).await;
                let attempt = peer.expect_check(Some(5)).await;
                assert_eq!(attempt.id(), first.id());
                assert!(!attempt.flags.contains(Flags::MAY_FORGET_ID));
                if is_last {
                    peer.answer(&attempt, &last).await;
                } else {
                    peer.deny_provisionally(&attempt, 5).await;
                    wait = peer.expect_wait(5).await;
                }
            }
        });
        let answer = answer.unwrap();
        assert_eq!(answer.is_allowed(), matches!(last, Response::Check(_)));
        assert!(answer.unavailable.is_none());
    }
}

#[tokio::test]
async fn a_late_permit_is_released_only_if_the_wait_ends_without_it() {
    for is_granted in [true, false] {
        let (cluster, handle, mut peer) = cluster_with_peer().await;
        let args = args().deadline(Duration::from_secs(1));
        let (answer, ()) = tokio::join!(cluster.check(&handle, &args), async {
            peer.open_session(100).await;
            let wait = peer.enqueue(5).await;
            peer.answer_wait(&wait, true).await;
            let stalled = peer.expect_check(Some(5)).await;
            let retry = peer.expect_check(Some(5)).await;
            peer.deny_provisionally(&retry, 5).await;
            let wait = peer.expect_wait(5).await;
            peer.answer(&stalled, &granted()).await;
            peer.answer_wait(&wait, true).await;

            let attempt = peer.expect_check(Some(5)).await;
            assert_eq!(attempt.id(), stalled.id());
            let response = if is_granted { granted() } else { Response::Check(DENY.into()) };
            peer.answer(&attempt, &response).await;
        });
        assert_eq!(answer.unwrap().is_allowed(), is_granted);
        drop(cluster);
        assert_eq!(
            peer.next().await.map(|request| request.op),
            (!is_granted).then_some(Op::RELEASE)
        );
    }
}

#[tokio::test]
async fn a_late_permit_triggers_one_attempt() {
    for ticket in [None, Some(5)] {
        let (cluster, handle, mut peer) = cluster_with_peer().await;
        let args = args().deadline(Duration::from_secs(1));
        let (answer, ()) = tokio::join!(cluster.check(&handle, &args), async {
            peer.open_session(100).await;
            if let Some(ticket) = ticket {
                let wait = peer.enqueue(ticket).await;
                peer.answer_wait(&wait, true).await;
            }
            let stalled = peer.expect_check(ticket).await;
            let retry = peer.expect_check(ticket).await;
            peer.deny_provisionally(&retry, 5).await;
            let wait = peer.expect_wait(5).await;
            peer.answer(&stalled, &granted()).await;
            peer.answer_wait(&wait, false).await;

            let attempt = peer.expect_check(Some(5)).await;
            assert_eq!(attempt.id(), stalled.id());
            peer.deny_provisionally(&attempt, 5).await;
            for is_ready in [false, true] {
                let wait = peer.expect_wait(5).await;
                peer.answer_wait(&wait, is_ready).await;
            }
            let attempt = peer.expect_check(Some(5)).await;
            peer.answer(&attempt, &granted()).await;
        });
        assert_eq!(answer.unwrap().permit, Some(PERMIT));
        drop(cluster);
        assert!(peer.next().await.is_none());
    }
}

#[tokio::test]
async fn a_check_moves_to_the_next_node_if_its_wait_times_out() {
    let ((first, first_addr), (second, second_addr)) = (listen().await, listen().await);
    let connect = Cluster::connect([first_addr, second_addr], Options::default());
    let (cluster, mut frozen, mut healthy) =
        tokio::join!(connect, Peer::accept(&first, 256, 1), Peer::accept(&second, 256, 1));
    let cluster = cluster.unwrap();
    let prepare = frozen.prepare(1, &["team"], WhenUnavailable::Allow);
    let (handle, ()) = tokio::join!(cluster.prepare("media", None), prepare);

    let (handle, args) = (handle.unwrap(), args().deadline(Duration::from_secs(2)));
    let (answer, ()) = tokio::join!(cluster.check(&handle, &args), async {
        frozen.open_session(100).await;
        frozen.enqueue(5).await;
        let attempt = healthy.expect_check(Some(5)).await;
        healthy.answer(&attempt, &granted()).await;
        frozen.expect_leave(5).await;
    });
    assert_eq!(answer.unwrap().permit, Some(PERMIT));
}

//! The limits, clients and checker for the part of the chaos test that uses quota shares.
//!
//! Requests of a customer who stays at the limit go through the log. To keep exercising shares, all
//! clients switch to a new customer every two seconds and exhaust that customer's quota.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_protocol::request::Form;
use tollkeeper_testkit::connect;

use super::{Admitted, DEADLINE, REST, max_excess, max_within, prepare};

const SECOND: u64 = 1_000_000_000;

const QUOTA: u64 = 64;
const BUCKET_RATE: u64 = 16;

pub(super) const KINDS: [&str; 3] = ["bucket", "sliding", "fixed"];

/// The lines of the policy.
pub(super) fn limits() -> String {
    let bucket = format!("{BUCKET_RATE}/s burst {QUOTA}");
    let quotas = [bucket, format!("{QUOTA}/s"), format!("{QUOTA}/min")];
    let line = |(kind, quota)| {
        format!(
            "memory_{kind} = {{ on = '/{kind}', per = ['user'], {kind} = '{quota}', \
             answer = 'memory', when_unavailable = 'deny' }}\n"
        )
    };
    KINDS.into_iter().zip(quotas).map(line).collect()
}

/// An answer to a client.
pub(super) struct Answered {
    customer: u64,
    /// `None`: it was denied.
    admitted: Option<Admitted>,
    is_from_memory: bool,
    /// When the answer says that the whole quota is back, by the test's clock.
    reset_at: u64,
}

/// Sends checks for one limit to one node, without request ids, until the test stops.
pub(super) async fn send_checks_until_stopped(
    (node, address): (usize, SocketAddr),
    kind: &'static str,
    stop: Arc<AtomicBool>,
    began: Instant,
) -> Vec<Answered> {
    let client = connect(address, DEADLINE).await;
    let (handle, mut answers) = (prepare(&client).await, Vec::new());
    let args = CheckArgs::new().value("method", "POST").value("path", format!("/{kind}"));
    while !stop.load(Ordering::Relaxed) {
        let called = began.elapsed().as_nanos() as u64;
        let customer = called / (2 * SECOND);
        let args = args.clone().value("user", customer.to_string()).form(Form::NUMBERS);
        if let Ok(answer) = client.check(&handle, &args).await {
            let replied = began.elapsed().as_nanos() as u64;
            assert!(!answer.failed_open, "no limit fails open: {answer:?}");
            let admitted = Admitted { called, replied, node, place: (0, 0) };
            answers.push(Answered {
                customer,
                admitted: answer.is_allowed().then_some(admitted),
                is_from_memory: answer.is_from_memory(),
                reset_at: replied + answer.numbers.unwrap().limits[0].full_nanos,
            });
        }
        tokio::time::sleep(REST).await;
    }
    answers
}

/// Asserts that no customer got more than a limit allows, and that the answers put this to the test.
#[allow(clippy::print_stdout, reason = "its figures are what the test is run for")]
pub(super) fn judge(kind: &str, answers: &[Answered]) {
    let mut customers: BTreeMap<u64, Vec<(u64, Admitted)>> = BTreeMap::new();
    for answer in answers {
        if let Some(admitted) = answer.admitted {
            customers.entry(answer.customer).or_default().push((answer.reset_at, admitted));
        }
    }
    let (mut allowed, mut at_limit) = (0, 0);
    for (customer, all) in &mut customers {
        let admitted: Vec<Admitted> = all.iter().map(|(_, answer)| *answer).collect();
        let max_allowed = match kind {
            "bucket" => max_excess(&admitted, BUCKET_RATE).max(0) as usize,
            "sliding" => max_within(&admitted, SECOND),
            _ => {
                // The ends of two windows are a minute apart, and no answer takes half as long.
                all.sort_unstable_by_key(|(reset_at, _)| *reset_at);
                let windows = all.chunk_by(|one, next| next.0 - one.0 < 30 * SECOND);
                windows.map(<[_]>::len).max().unwrap()
            }
        };
        assert!(
            max_allowed <= QUOTA as usize,
            "{kind} from memory: customer {customer} got {max_allowed}"
        );
        allowed += admitted.len();
        at_limit += usize::from(max_allowed == QUOTA as usize);
    }
    let from_memory = answers.iter().filter(|answer| answer.is_from_memory).count();
    let denied = answers.len() - allowed;
    println!(
        "{kind} from memory: admitted {allowed}, {from_memory} of them from memory · denied {denied} \
         · {at_limit} of {} customers reached the limit, and none got more",
        customers.len()
    );
    assert!(denied > 0 && from_memory > allowed / 5, "{kind}: the test has proved too little");
}

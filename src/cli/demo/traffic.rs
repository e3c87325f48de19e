//! Sends each simulated customer's requests from its own thread.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::policy::ExampleRequest;

use super::http_client::HttpClient;
use super::requests::{CUSTOMERS, SimulatedCustomer, check_body};
use super::tally::{CheckResponse, Tally};

/// A running node responds within 3 s, with or without a decision.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The time limit for all attempts of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Traffic {
    tallies: Vec<Arc<Mutex<Tally>>>,
}

impl Traffic {
    /// Starts the threads, which run until the process exits. `nodes` are the nodes' HTTP
    /// addresses.
    pub(super) fn start(request: &ExampleRequest, nodes: &[SocketAddr]) -> Self {
        let mut tallies = Vec::new();
        for customer in CUSTOMERS {
            let tally = Arc::new(Mutex::new(Tally::new(customer.customer.name)));
            tallies.push(Arc::clone(&tally));

            let body = check_body(request, customer.customer);
            let balancer =
                Balancer { client: HttpClient::new(ATTEMPT_TIMEOUT), nodes: nodes.into() };
            std::thread::spawn(move || run_customer(&customer, body, balancer, &tally));
        }
        Self { tallies }
    }

    pub(super) fn tallies(&self) -> Vec<Tally> {
        self.tallies.iter().map(|tally| lock(tally).clone()).collect()
    }
}

fn run_customer(
    customer: &SimulatedCustomer,
    mut body: Value,
    mut balancer: Balancer,
    tally: &Mutex<Tally>,
) {
    for number in 1..u64::MAX {
        // With an idempotency key, a retried request is charged only once.
        body["request_id"] = format!("{}-{number}", customer.customer.name).into();
        let sent_at = Instant::now();
        let Some(mut answer) = balancer.check(&body) else {
            lock(tally).unanswered += 1;
            continue;
        };

        let permit = answer.permit.take();
        lock(tally).add(answer, sent_at, sent_at.elapsed());

        std::thread::sleep(customer.think_time);
        if let Some(permit) = permit {
            balancer.release(&permit);
        }
    }
}

fn lock(tally: &Mutex<Tally>) -> MutexGuard<'_, Tally> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A round-robin load balancer that retries at the next node.
struct Balancer {
    client: HttpClient,
    /// The most recently used node comes first.
    nodes: Vec<SocketAddr>,
}

impl Balancer {
    fn check(&mut self, body: &Value) -> Option<CheckResponse> {
        self.try_nodes(|client, node| {
            let answer: CheckResponse = client.post(node, "/v1/check", body).ok()?;
            Some(answer).filter(|answer| !answer.is_undecided())
        })
    }

    /// Releases a permit. If every attempt fails, the permit expires with its lease.
    fn release(&mut self, permit: &str) {
        let body = json!({ "permit": permit });
        self.try_nodes(|client, node| client.post::<Value>(node, "/v1/release", &body).ok());
    }

    /// Calls each node in turn until `call` returns `Some` or `REQUEST_TIMEOUT` passes.
    fn try_nodes<T>(&mut self, call: impl Fn(&HttpClient, SocketAddr) -> Option<T>) -> Option<T> {
        let began_at = Instant::now();
        while began_at.elapsed() < REQUEST_TIMEOUT {
            self.nodes.rotate_left(1);
            if let Some(result) = call(&self.client, self.nodes[0]) {
                return Some(result);
            }
            std::thread::sleep(RETRY_DELAY);
        }
        None
    }
}

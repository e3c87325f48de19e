//! `POST /v1/tail`, which streams this node's requests as JSON lines until the client disconnects.

use std::sync::Arc;

use hyper::StatusCode;
use hyper::body::Bytes;
use tokio::sync::mpsc;
use tollkeeper_engine::hex;
use tollkeeper_frontends::http::json::excerpt;
use tollkeeper_frontends::http::request::HttpRequest;
use tollkeeper_frontends::http::response::{HttpError, HttpResult, respond_stream};
use tollkeeper_platform::clock::ticks::aligned_interval;
use tollkeeper_policy::{Policy, Principals, did_you_mean, printable};
use tollkeeper_service::Service;
use tollkeeper_service::observe::tail::{
    POLL_INTERVAL, Subscription, TailEvent, TailQuery, TailStart,
};

use super::AdminPort;
use super::input::deserialize;

pub(super) const QUERY_BYTES_MAX: usize = 16 * 1024;

/// After this many polls, the stream reports dropped lines, or else has an empty line so that both
/// ends notice a dead connection.
const POLLS_PER_HEARTBEAT: u32 = 5;

pub(super) async fn tail(port: &AdminPort, request: HttpRequest) -> HttpResult {
    let service = Arc::clone(&port.service);
    let loaded = service.loaded_arc();
    let query: TailQuery = deserialize(&request)?;
    // Such a filter would hide every request, which looks like a gateway that sends none.
    if let Some(problem) =
        query.attributes.keys().find_map(|name| unknown_attribute(&loaded.policy, name))
    {
        return Err(HttpError::bad_request("BAD_ATTRIBUTE", problem));
    }
    let start = TailStart {
        instance: hex::encode(&service.id()),
        node: service.tail().node(),
        warnings: warnings(&loaded.policy, &query),
    };

    let subscription = service.tail().subscribe(query).map_err(|error| {
        HttpError::new(StatusCode::CONFLICT, "TOO_MANY_ITEMS", error.to_string())
    })?;
    if let Some(revealed) = subscription.audit_text() {
        request.audit(&service, "tail".to_owned(), String::new(), revealed);
    }

    let (chunks, body) = mpsc::channel(1);
    let principals = Arc::clone(&loaded.principals);
    tokio::task::spawn_local(Stream { service, principals, subscription, chunks }.run(start));
    Ok(respond_stream("application/x-ndjson", body))
}

fn warnings(policy: &Policy, query: &TailQuery) -> Vec<String> {
    let api = query.api.iter().filter(|api| policy.find_handle(api, None).is_none());
    let api = api.map(|api| format!("the policy has no API `{}`", excerpt(api)));
    api.chain(query.show.iter().find_map(|name| unknown_attribute(policy, name))).collect()
}

/// Describes the problem if no API reads the attribute `name`.
fn unknown_attribute(policy: &Policy, name: &str) -> Option<String> {
    let apis = || policy.handles().iter().filter(|handle| handle.class().is_none());
    let slots = || apis().flat_map(|api| api.slots().iter()).filter(|slot| !slot.is_carrier());
    let names = || slots().map(|slot| &*slot.name);
    if names().any(|known| known == name) {
        return None;
    }
    let help = did_you_mean(name, names()).map_or(String::new(), |help| format!("; {help}"));
    Some(format!("the policy reads no attribute `{}`{help}", excerpt(name)))
}

struct Stream {
    service: Arc<Service>,
    /// The principals that the watcher was authorized by.
    principals: Arc<Principals>,
    subscription: Subscription,
    chunks: mpsc::Sender<Bytes>,
}

impl Stream {
    /// Sends events until the response is dropped. Also ends when the principals change, because
    /// the watcher may have lost its permission.
    async fn run(mut self, start: TailStart) {
        let mut ticks = aligned_interval(POLL_INTERVAL);
        let mut events = vec![TailEvent::Start(start)];
        for poll in (0..POLLS_PER_HEARTBEAT).cycle() {
            if poll == 0 {
                events.extend(self.subscription.poll_dropped().map(TailEvent::Dropped));
            }
            if (poll == 0 || !events.is_empty()) && self.chunks.send(encode(events)).await.is_err()
            {
                return;
            }

            ticks.tick().await;
            let is_authorized = Arc::ptr_eq(&self.service.loaded().principals, &self.principals);
            if !is_authorized || self.chunks.is_closed() {
                return;
            }
            events = self.subscription.poll_events();
        }
    }
}

/// Encodes one event per line. Without events, the result is an empty line.
fn encode(events: Vec<TailEvent>) -> Bytes {
    // An event has only strings, numbers and collections of them, so serializing it cannot fail.
    let lines = events.into_iter().map(|event| serde_json::to_string(&event).unwrap_or_default());
    let lines: Vec<String> = lines.map(|json| printable(&json).into_owned()).collect();
    (lines.join("\n") + "\n").into()
}

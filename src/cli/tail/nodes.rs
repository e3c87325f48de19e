//! Keeps a subscription at each node, and says which nodes are not watched.
//!
//! The nodes are those in `--admin`, and the other members of their cluster. A token is sent only to
//! listed nodes, as in every command.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, Read};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::mpsc::SyncSender;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::admin::bodies::{ClusterStatus, MemberStatus, TailEvent, TailQuery, TailStart};
use crate::cli::http::{AdminClient, AdminError};
use crate::cli::{fail_with, warn};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Far more than the longest line that a node sends.
const LINE_BYTES_MAX: u64 = 1 << 20;

type Stream = Box<dyn BufRead + Send>;

pub(super) struct NodeEvent {
    /// `None` for a standalone node.
    pub(super) node: Option<u64>,
    /// `node 2`, or the address of a standalone node.
    pub(super) title: String,
    pub(super) event: TailEvent,
}

pub(super) struct Nodes {
    client: AdminClient,
    query: TailQuery,
    events: SyncSender<NodeEvent>,
    listed: Vec<String>,
    has_token: bool,
    watched: Vec<WatchedNode>,
    /// Addresses that lead to a node that is already watched. A second stream would repeat its lines.
    aliases: BTreeSet<String>,
    /// The problems that were printed, and that have not ended since.
    problems: BTreeSet<String>,
}

struct WatchedNode {
    address: String,
    start: TailStart,
    reader: JoinHandle<()>,
}

impl Nodes {
    pub(super) fn new(
        client: AdminClient,
        query: TailQuery,
        events: SyncSender<NodeEvent>,
    ) -> Result<Self, ExitCode> {
        Ok(Self {
            listed: client.listed_addresses().map_err(|error| error.print(&client))?,
            has_token: client.token.read().map_err(fail_with)?.is_some(),
            client,
            query,
            events,
            watched: Vec::new(),
            aliases: BTreeSet::new(),
            problems: BTreeSet::new(),
        })
    }

    pub(super) fn keep_subscribed(mut self) {
        loop {
            thread::sleep(RETRY_INTERVAL);
            self.subscribe_all();
        }
    }

    /// Subscribes at each node that is not watched, and prints what has changed. Returns whether
    /// any node is watched.
    pub(super) fn subscribe_all(&mut self) -> bool {
        let before = self.watched.len();
        self.watched.retain(|node| !node.reader.is_finished());
        if self.watched.len() < before {
            self.aliases.clear();
        }

        let before = self.watched.len();
        let mut problems = BTreeSet::new();
        let mut failures = self.subscribe_at(self.listed.clone());
        let members = self.unwatched_members(&mut problems);
        let unlisted = members.keys().filter(|address| !self.listed.contains(address));
        failures.extend(self.subscribe_at(unlisted.cloned().collect()));
        problems.extend(failures.iter().map(|(address, reason)| match members.get(address) {
            Some(node) => format!("cannot watch node {node} at {address}: {reason}"),
            None => format!("cannot watch {address}: {reason}"),
        }));
        problems.extend(self.watched.iter().flat_map(|node| node.start.warnings.clone()));

        problems.difference(&self.problems).for_each(|problem| warn(problem));
        self.problems = problems;
        if self.watched.len() > before {
            warn(&format!("watching {}", self.watched_text()));
        }
        !self.watched.is_empty()
    }

    fn watched_text(&self) -> String {
        let mut ids: Vec<u64> = self.watched.iter().filter_map(|node| node.start.node).collect();
        ids.sort_unstable();
        let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
        let members = match &ids[..] {
            [] => None,
            [only] => Some(format!("node {only}")),
            all => Some(format!("nodes {}", all.join(", "))),
        };
        let standalone = self.watched.iter().filter(|node| node.start.node.is_none());
        let titles = members.into_iter().chain(standalone.map(|node| node.address.clone()));
        titles.collect::<Vec<_>>().join(", ")
    }

    /// Subscribes concurrently, so that a node that hangs does not delay the others. Returns each
    /// address that failed, with the reason.
    fn subscribe_at(&mut self, mut addresses: Vec<String>) -> Vec<(String, String)> {
        addresses.retain(|address| {
            !self.aliases.contains(address)
                && self.watched.iter().all(|node| node.address != *address)
        });
        let attempts = addresses.iter().map(|address| {
            let (client, query) = (self.client.for_address(address), self.query.clone());
            thread::spawn(move || subscribe(&client, &query))
        });
        let attempts: Vec<_> = attempts.collect();

        let mut failures = Vec::new();
        for (address, attempt) in addresses.into_iter().zip(attempts) {
            match attempt.join().unwrap_or_else(|_| Err("the attempt has failed".to_owned())) {
                Ok((start, _)) if self.is_watched(&start.instance, start.node) => {
                    self.aliases.insert(address);
                }
                Ok((start, stream)) => {
                    let title = start.node.map_or(address.clone(), |node| format!("node {node}"));
                    let (node, events) = (start.node, self.events.clone());
                    let reader = thread::spawn(move || forward(stream, node, &title, &events));
                    self.watched.push(WatchedNode { address, start, reader });
                }
                Err(reason) => failures.push((address, reason)),
            }
        }
        failures
    }

    fn is_watched(&self, instance: &str, node: Option<u64>) -> bool {
        self.watched
            .iter()
            .any(|known| known.start.instance == instance && known.start.node == node)
    }

    /// Returns the admin addresses of the members that are not watched, each with its node id.
    fn unwatched_members(&self, problems: &mut BTreeSet<String>) -> BTreeMap<String, u64> {
        let mut addresses = BTreeMap::new();
        let mut clusters = BTreeSet::new();
        for WatchedNode { address: asked, start, .. } in &self.watched {
            if start.node.is_none() || !clusters.insert(&start.instance) {
                continue;
            }
            let Ok((status, _)) =
                self.client.for_address(asked).get::<ClusterStatus>("/v1/cluster")
            else {
                problems.insert(format!("cannot get the list of nodes from {asked}"));
                continue;
            };

            for member in &status.nodes {
                let reason = match self.usable_address(member, asked) {
                    _ if self.is_watched(&start.instance, Some(member.node)) => continue,
                    Ok(address) if self.aliases.contains(address) => {
                        format!("its admin address {address} leads to another node")
                    }
                    Ok(address) => {
                        addresses.insert(address.clone(), member.node);
                        continue;
                    }
                    Err(reason) => reason,
                };
                problems.insert(format!("cannot watch node {}: {reason}", member.node));
            }
        }
        addresses
    }

    /// Returns the admin address that the node at `asked` gave for `member`, or why the command
    /// does not use it.
    fn usable_address<'m>(
        &self,
        member: &'m MemberStatus,
        asked: &str,
    ) -> Result<&'m String, String> {
        match &member.admin {
            None if !member.reachable => Err("it is unreachable".to_owned()),
            None => Err("its admin address is not known; add it to --admin".to_owned()),
            Some(address) if self.listed.contains(address) => Ok(address),
            Some(address)
                if is_loopback(address) && !(is_loopback(&member.peer) && is_loopback(asked)) =>
            {
                Err(format!("its admin port is {address} on its own machine; run `tail` there too"))
            }
            Some(address) if self.has_token => {
                Err(format!("a token is sent only to listed nodes; add {address} to --admin"))
            }
            Some(address) => Ok(address),
        }
    }
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

fn subscribe(client: &AdminClient, query: &TailQuery) -> Result<(TailStart, Stream), String> {
    let mut stream = client.post_for_stream("/v1/tail", query).map_err(|error| match error {
        AdminError::Unreachable(error) => format!("it is unreachable: {error}"),
        // The usual text goes on to warn about a change, which this request is not.
        AdminError::Refused(reason) if reason.starts_with("no response") => {
            reason.split(';').next().unwrap_or_default().to_owned()
        }
        AdminError::Refused(reason) => reason,
    })?;
    match read_event(&mut stream)? {
        Some(TailEvent::Start(start)) => Ok((start, stream)),
        _ => Err("the response is not a stream of requests".to_owned()),
    }
}

/// Forwards a node's events until its stream ends.
fn forward(mut stream: Stream, node: Option<u64>, title: &str, events: &SyncSender<NodeEvent>) {
    loop {
        match read_event(&mut stream) {
            Ok(Some(event)) => {
                if events.send(NodeEvent { node, title: title.to_owned(), event }).is_err() {
                    return;
                }
            }
            Ok(None) => {}
            Err(reason) => {
                return warn(&format!(
                    "lost {title} ({reason}); its lines are dropped until it is watched again"
                ));
            }
        }
    }
}

/// Returns `None` for a heartbeat, or for an event that only a later release knows.
fn read_event(stream: &mut Stream) -> Result<Option<TailEvent>, String> {
    let mut line = Vec::new();
    if let Err(error) = stream.take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
        let is_timeout = matches!(ureq::Error::from(error), ureq::Error::Timeout(_));
        return Err(if is_timeout { "timed out" } else { "disconnected" }.to_owned());
    }
    if !line.ends_with(b"\n") {
        return Err("disconnected".to_owned());
    }
    Ok(serde_json::from_slice(&line).ok())
}

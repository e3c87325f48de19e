//! The live view of requests behind `tollkeeper tail`.
//!
//! A gateway that skips or repeats requests looks fine from the outside, so operators need to see
//! what it sends. A *watcher* subscribes with a [`TailQuery`], and gets a [`TailLine`] for each
//! request that this node finishes. Nothing is stored, and no worker ever waits for a watcher.
//!
//! Workers test [`Tail::is_watched`] once per batch, and do nothing else without a watcher.
//! `check/tail.rs` describes the requests that reached the service. A frontend describes those that
//! it refused itself, as a [`Rejection`].

mod line;

mod query;

mod watcher;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use tokio::sync::mpsc;
use tollkeeper_engine::key::{KeySpace, Seed};
use tollkeeper_policy::Routing;

use crate::{Core, lock};

use line::{VALUE_BYTES_MAX, excerpt, format_micros};
use query::PATH;
use watcher::{QUEUED_MAX, Watcher};

pub use line::{Caller, RequestKind, TailLimit, TailLine, TailOutcome};
pub use query::TailQuery;
pub(crate) use query::{RequestValues, Selection};
pub(crate) use watcher::LineSender;
pub use watcher::{DroppedLines, POLL_INTERVAL, TailEvent, TailStart};

const WATCHERS_MAX: usize = 8;

const MESSAGE_BYTES_MAX: usize = 512;

/// The watchers of one node.
pub(super) struct Watchers {
    /// Whether `list` has an entry. Relaxed ordering is enough, because `list` publishes itself.
    is_watched: AtomicBool,
    list: ArcSwap<Vec<Arc<Watcher>>>,
    /// Serializes changes to the list. Workers never take this lock.
    changing: Mutex<()>,
    seed: Seed,
}

impl Watchers {
    pub(super) fn new(seed: &Seed) -> Self {
        Self {
            is_watched: false.into(),
            list: ArcSwap::default(),
            changing: Mutex::default(),
            seed: *seed,
        }
    }

    fn change<R>(&self, edit: impl FnOnce(&mut Vec<Arc<Watcher>>) -> R) -> R {
        let _changing = lock(&self.changing);
        let mut list = Vec::clone(&self.list.load());
        let result = edit(&mut list);
        let is_watched = !list.is_empty();
        self.list.store(Arc::new(list));
        self.is_watched.store(is_watched, Ordering::Relaxed);
        result
    }
}

/// A view of the service for watching requests.
#[derive(Clone, Copy)]
pub struct Tail<'a> {
    pub(super) core: &'a Core,
    pub(super) watchers: &'a Arc<Watchers>,
}

#[derive(Debug, thiserror::Error)]
#[error("this node already has {WATCHERS_MAX} watchers, the maximum: end another `tail` first")]
pub struct TooManyWatchers;

/// A request that a frontend refused, and that therefore never reached the service.
#[derive(Clone, Copy, Debug)]
pub struct Rejection<'a> {
    pub kind: RequestKind,
    pub outcome: TailOutcome,
    /// The API as the caller named it.
    pub api: Option<&'a str>,
    /// The path of a request for which the port has no route.
    pub path: Option<&'a str>,
    pub code: &'a str,
    /// May quote a caller's value only after "but is", where lines end the message.
    pub message: &'a str,
}

impl<'a> Rejection<'a> {
    /// Creates the rejection of a malformed request whose API is not known.
    pub fn new(kind: RequestKind, message: &'a str) -> Self {
        let outcome = TailOutcome::Invalid;
        Self { kind, outcome, api: None, path: None, code: "BAD_REQUEST", message }
    }
}

impl Tail<'_> {
    #[inline]
    pub fn is_watched(self) -> bool {
        self.watchers.is_watched.load(Ordering::Relaxed)
    }

    /// Adds a watcher until the subscription is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the node has `WATCHERS_MAX` watchers.
    pub fn subscribe(self, query: TailQuery) -> Result<Subscription, TooManyWatchers> {
        let key_space = KeySpace::derive(&self.watchers.seed, [&b"tail"[..]]);
        let (sender, events) = mpsc::channel(QUEUED_MAX);
        let watcher = Arc::new(Watcher::new(Selection::new(query, key_space), sender));
        self.watchers.change(|list| {
            (list.len() < WATCHERS_MAX)
                .then(|| list.push(Arc::clone(&watcher)))
                .ok_or(TooManyWatchers)
        })?;
        Ok(Subscription { watchers: Arc::clone(self.watchers), watcher, events })
    }

    /// Returns this node's id, or `None` on a standalone node.
    pub fn node(self) -> Option<u64> {
        self.core.is_in_cluster().then(|| self.core.peers().node())
    }

    #[cold]
    pub fn record_rejection(self, caller: Caller, rejection: &Rejection<'_>) {
        if !self.is_watched() {
            return;
        }
        let Rejection { kind, outcome, api, path, code, .. } = *rejection;
        self.for_each_watcher(&mut |sender| {
            let selection = &sender.watcher.selection;
            if !selection.matches(api, outcome, None) {
                return;
            }
            sender.send(|| {
                let message = self.message_without_values(rejection);
                let mut line = TailLine {
                    api: api.map(|api| excerpt(api.as_bytes(), VALUE_BYTES_MAX)),
                    error: Some(code.to_owned()),
                    message: Some(excerpt(message.as_bytes(), MESSAGE_BYTES_MAX)),
                    ..self.new_line(caller, kind, outcome)
                };
                if let Some(path) = path {
                    let path = Routing::normalize_path(path.as_bytes());
                    selection.add_unlogged_value(PATH, &path, &mut line);
                }
                line
            });
        });
    }

    fn message_without_values(self, rejection: &Rejection<'_>) -> String {
        if rejection.code != "UNKNOWN_API" {
            return rejection.message.split(", but is ").next().unwrap_or_default().to_owned();
        }
        let loaded = self.core.loaded();
        let known: Vec<&str> = loaded.policy.apis().collect();
        format!("the policy has no such API: choose one of {}", known.join(", "))
    }

    pub(crate) fn for_each_watcher(self, visit: &mut dyn FnMut(&mut LineSender<'_>)) {
        for watcher in self.watchers.list.load().iter() {
            visit(&mut LineSender::new(watcher));
        }
    }

    /// Returns a line with the fields that every request has.
    pub(crate) fn new_line(
        self,
        caller: Caller,
        kind: RequestKind,
        outcome: TailOutcome,
    ) -> TailLine {
        TailLine {
            time: format_micros(self.core.now().utc),
            node: self.node(),
            protocol: caller.protocol_name().into(),
            kind: kind.name().into(),
            outcome: outcome.name().into(),
            from: caller.address,
            ..TailLine::default()
        }
    }
}

/// The reader's end of a watcher. Dropping it removes the watcher.
pub struct Subscription {
    watchers: Arc<Watchers>,
    watcher: Arc<Watcher>,
    events: mpsc::Receiver<TailEvent>,
}

impl Subscription {
    /// Returns the queued events, and allows workers to queue more. Call this at most once per
    /// [`POLL_INTERVAL`].
    pub fn poll_events(&mut self) -> Vec<TailEvent> {
        let queued = core::iter::from_fn(|| self.events.try_recv().ok());
        let events = queued.take(QUEUED_MAX).collect();
        self.watcher.refill();
        events
    }

    /// Returns the lines that were dropped since the last call, if any.
    pub fn poll_dropped(&mut self) -> Option<DroppedLines> {
        self.watcher.drain_dropped()
    }

    /// Describes the hidden values that the watcher sees or filters on, or returns `None` if there
    /// are none.
    pub fn audit_text(&self) -> Option<String> {
        self.watcher.selection.audit_text()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.watchers.change(|list| list.retain(|watcher| !Arc::ptr_eq(watcher, &self.watcher)));
    }
}

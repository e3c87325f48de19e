//! Counts the calls of Redis clients, and finds their nodes and their fullest keys.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use crate::engine::key::Key;
use crate::engine::store::{Call, CallOutcome, DATABASES, PAGES, Program, Store, StoreEntry};
use crate::policy::Subject;

use super::activity::{Answer, Question, Recorder};
use super::{Author, RedisLimiter, RedisNode, Service};

impl Service {
    /// The number of this node. One that runs alone has number 0.
    pub fn node(&self) -> u64 {
        self.consensus.get().map_or(0, |log| log.node())
    }

    /// Asks the other nodes where Redis clients reach them.
    pub async fn find_redis_nodes(&self) {
        let Some(cluster) = self.cluster_control.get() else { return };
        let answers = cluster.ask_others(Question::RedisNode).await.unwrap_or_default();
        let found = answers.into_iter().filter_map(|(number, answer)| match answer? {
            Answer::RedisNode(node) => Some(RedisNode { number, ..node? }),
            _ => None,
        });
        *self.redis.others.lock().unwrap_or_else(PoisonError::into_inner) = found.collect();
    }

    /// The nodes that Redis clients can use. The leader comes first, or else this node. Empty if
    /// this node is cut off, so that its clients ask another one.
    pub fn redis_nodes(&self) -> Vec<RedisNode> {
        let mut nodes = self.redis.others.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let log = self.consensus.get();
        if !nodes.is_empty() || log.is_none_or(|log| log.is_in_contact()) {
            nodes.extend(self.redis.own.get().cloned());
        }
        let leader = log.and_then(|log| log.other_leader());
        nodes.sort_by_key(|node| (Some(node.number) != leader, node.number != self.node()));
        nodes
    }

    /// The `count` keys with the highest usage, among those that `is_meant` accepts. It reads all
    /// keys, but holds the store's lock only to fetch each page.
    pub fn fullest_keys(
        &self,
        count: usize,
        is_meant: impl Fn(Key, &StoreEntry) -> bool,
    ) -> Vec<(Key, StoreEntry)> {
        let now = self.clock.now().time;
        let keys = Store::new(self.state.seed());
        let mut found: Vec<(Key, StoreEntry)> = Vec::new();
        for page in (0..PAGES).map_while(|index| self.state.store().page(index)) {
            for entry in page.live(now).filter(|entry| entry.database() < DATABASES) {
                let key = keys.key(entry.name());
                if !is_meant(key, entry) {
                    continue;
                }
                let is_before = |(_, other): &(Key, StoreEntry)| other.used(now) >= entry.used(now);
                if found.len() < count || !found.last().is_some_and(is_before) {
                    found.insert(found.partition_point(is_before), (key, entry.clone()));
                    found.truncate(count);
                }
            }
        }
        found
    }

    /// Counts calls for the metrics. `called` is empty if they got no decision.
    pub(super) fn count_calls(
        &self,
        calls: &[u8],
        called: &[CallOutcome],
        author: Option<&Author>,
    ) {
        for (index, call) in Call::all(calls).enumerate() {
            let called = called.get(index).filter(|called| called.reply.is_ok());
            if call.program.counts_request() {
                let is_denied = |of: &CallOutcome| of.usage.is_some_and(|usage| usage.is_denied);
                let requests = &self.redis.requests
                    [usize::from(RedisLimiter::of_number(call.project).number())];
                requests[called.map_or(2, |of| is_denied(of).into())]
                    .fetch_add(1, Ordering::Relaxed);
            }
            if let (Program::Delete | Program::Clear, Some(author)) = (call.program, author)
                && called.is_none_or(|called| called.reply != Ok(0.into()))
            {
                let what = match call.program {
                    Program::Clear => "all keys of Redis clients, or those with one prefix",
                    _ => "key of a Redis client",
                };
                let after =
                    called.map_or("unknown, because the cluster did not answer", |_| "unused");
                self.audit.push_counters(author, || [what, "used", after].map(str::to_owned));
            }
        }
    }

    /// Notes the keys of calls that were denied, or are over half of their quotas.
    pub(super) fn note_offenders(
        &self,
        calls: &[u8],
        called: &[CallOutcome],
        offenders: &mut Recorder,
    ) {
        for (call, called) in Call::all(calls).zip(called) {
            if let Some(usage) = called.usage.filter(|of| of.is_denied || of.used > of.quota / 2) {
                let name = call.names[usize::from(call.program == Program::SlidingWindow)];
                let key = self.state.store().key(name);
                let limit = RedisLimiter::of_number(call.project).limit();
                offenders.note_redis_key(&Subject::of_name(limit, key, name), usage);
            }
        }
    }
}

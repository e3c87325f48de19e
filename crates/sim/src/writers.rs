//! The Redis clients of the early reply scenario.
//!
//! Each write appends its own number to one list. A writer calls the service, usually at the
//! leader, and keeps its connection for a while even if that node stops leading.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tollkeeper_engine::batch::SubmitError;
use tollkeeper_redis::early::CommitStatus;
use tollkeeper_redis::lua::sha1_hex;
use tollkeeper_redis::request::{AtomicUnit, ResponsePart, flag, put_command};
use tollkeeper_service::{StoreRequest, UnconfirmedReplies};

use super::invariants::early_replies::{Write, WriteReply};
use super::random::Random;
use super::world::World;

pub(super) const LIST_KEY: &[u8] = b"writes";

/// Appends to the list and returns its length.
///
/// The keys come in pairs that agree unless a script was applied in part. The short-lived key
/// `large` must exceed 512 bytes, or the log would carry its whole value instead of its changes.
const SCRIPT: &str = "for i = 1, tonumber(ARGV[3]) do end
    local size = tonumber(redis.call('get', 'size') or 0)
    if redis.call('llen', 'large') ~= size then return redis.error_reply('ERR applied in part') end
    redis.call('rpush', 'large', ARGV[1] .. string.rep('.', 200), ARGV[1])
    if size > 8 then redis.call('ltrim', 'large', 2, -1) else size = size + 2 end
    redis.call('set', 'size', size, 'px', ARGV[2])
    redis.call('pexpire', 'large', ARGV[2])
    local length = redis.call('rpush', 'writes', ARGV[1])
    if redis.call('incr', 'length') ~= length then return redis.error_reply('ERR applied in part') end
    return length";

enum Completion {
    /// A finished request, with its index in `World::writes` if it is a write.
    Request(Option<usize>, StoreRequest),
    /// A finished `WAIT`. `None` if it timed out.
    Wait(Option<CommitStatus>),
}

#[derive(Default)]
struct Connection {
    node: usize,
    boot: u64,
    unconfirmed: UnconfirmedReplies,
    /// The writes that the next successful `WAIT` confirms.
    written: Vec<usize>,
    /// The watch token, and the list's length when it was watched.
    watched: Option<(Vec<u8>, usize)>,
    /// The length that the pending transaction must return if it runs.
    expected_length: Option<usize>,
    pending: Option<Pin<Box<dyn Future<Output = Completion>>>>,
}

pub(super) struct Writer {
    random: Random,
    connection: Option<Connection>,
    /// How often a command is a `WAIT`. A client that waits often rarely sees a loss.
    wait_per_mille: u64,
    next_at: u64,
}

impl Writer {
    pub(super) fn new(mut random: Random) -> Self {
        Self {
            wait_per_mille: random.pick(&[0, 30, 150]).unwrap(),
            random,
            connection: None,
            next_at: 300,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.connection.as_ref().is_none_or(|connection| connection.pending.is_none())
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        self.connection.take_if(|connection| world.boot(connection.node) != connection.boot);
        if may_send && world.tick >= self.next_at && self.is_done() {
            self.connect(world);
            self.send(world);
        }

        let Some(connection) =
            self.connection.as_mut().filter(|candidate| !world.is_paused(candidate.node))
        else {
            return;
        };
        let Some(pending) = &mut connection.pending else { return };
        let Poll::Ready(result) = world.running_node(connection.node).poll(pending.as_mut()) else {
            return;
        };
        connection.pending = None;
        self.next_at = world.tick + self.random.between(1, 40);
        match result {
            Completion::Request(number, request) => {
                let checked = connection.on_reply(number, &request, world);
                world.oracle.lock().unwrap().require(checked);
            }
            Completion::Wait(Some(CommitStatus::Committed)) => {
                for number in connection.written.drain(..) {
                    world.writes[number].is_confirmed = true;
                }
            }
            Completion::Wait(Some(CommitStatus::InDoubt)) => self.connection = None,
            Completion::Wait(None) => {}
        }
    }

    /// Connects if necessary, and sometimes reconnects. Prefers the leader.
    fn connect(&mut self, world: &World) {
        let is_at_leader =
            self.connection.as_ref().map(|connection| connection.node) == world.leader();
        if self.connection.is_none()
            || self.random.chance_per_mille(if is_at_leader { 10 } else { 100 })
        {
            let any = world.random_running_node(&mut self.random);
            let node = world.leader().filter(|_| self.random.chance_per_mille(700)).or(any);
            self.connection = node.map(|node| Connection {
                node,
                boot: world.boot(node),
                ..Connection::default()
            });
        }
    }

    fn send(&mut self, world: &mut World) {
        let Some(connection) =
            self.connection.as_mut().filter(|candidate| !world.is_paused(candidate.node))
        else {
            return;
        };
        let service = Arc::clone(world.running_node(connection.node).host.service());
        let unconfirmed = connection.unconfirmed;
        if self.random.chance_per_mille(self.wait_per_mille) {
            let within = Duration::from_millis(self.random.pick(&[5, 2000]).unwrap());
            let wait = async move { Completion::Wait(unconfirmed.confirm(&service, within).await) };
            return connection.pending = Some(Box::pin(wait));
        }

        let mut request = StoreRequest::default();
        request.unconfirmed = unconfirmed;
        let mut push = |flags, watched: &[u8], words: &[&[u8]]| {
            let mut commands = Vec::new();
            put_command(&mut commands, words.iter().copied());
            AtomicUnit { flags, database: 0, watched, commands: &commands }
                .encode(&mut request.units);
        };
        let (watched, length) = connection.watched.take().unzip();
        connection.expected_length = length.map(|length| length + 1);
        let number =
            (watched.is_some() || self.random.chance_per_mille(900)).then_some(world.writes.len());
        if let Some(number) = number {
            world.writes.push(Write {
                called_at: world.nanos(),
                reply: WriteReply::Missing,
                is_confirmed: false,
            });
            // 30,000 iterations exceed the budget of a worker thread.
            let rounds = if self.random.chance_per_mille(20) { 30_000 } else { 0 };
            let arguments = [number as u64, self.random.between(1, 120), rounds]
                .map(|candidate| candidate.to_string());
            let [number, millis, rounds] = arguments.each_ref().map(String::as_bytes);
            let flags = if watched.is_some() { flag::TRANSACTION } else { 0 };
            let (hash, script) = (sha1_hex(SCRIPT.as_bytes()), SCRIPT.as_bytes());
            push(
                flags,
                &watched.unwrap_or_default(),
                &[b"eval", &hash, b"0", number, millis, rounds, script],
            );
        } else {
            push(0, b"", &[b"llen", LIST_KEY]);
            push(0, b"", &[b"watch", LIST_KEY]);
        }

        connection.pending = Some(Box::pin(async move {
            request.execute(&service, &|| service.now()).await;
            Completion::Request(number, request)
        }));
    }
}

impl Connection {
    fn on_reply(
        &mut self,
        number: Option<usize>,
        request: &StoreRequest,
        world: &mut World,
    ) -> Result<(), String> {
        world.tally.early_replies += u64::from(request.unconfirmed != self.unconfirmed);
        self.unconfirmed = request.unconfirmed;
        let leader = world.running_node(self.node).in_runtime(|node| {
            node.raft.as_leader().ok().map(|leader| leader.to_committed_leader_id().term)
        });

        let mut write_reply = WriteReply::Refused;
        for part in ResponsePart::decode_all(&request.response) {
            match (part, write_reply) {
                (ResponsePart::Watched(watched), WriteReply::Length { length, .. }) => {
                    self.watched = Some((watched.to_vec(), length));
                }
                (ResponsePart::Reply(b"*-1\r\n" | b"+OK\r\n"), _) => {}
                (ResponsePart::Reply(reply), _) => {
                    let reply = String::from_utf8_lossy(reply);
                    write_reply = match reply.rsplit(':').next().unwrap().trim_end().parse() {
                        Ok(length) => WriteReply::Length { length, at: world.nanos(), leader },
                        Err(_) if reply.contains(SubmitError::UnknownOutcome.describe()) => {
                            WriteReply::Missing
                        }
                        Err(_) if reply.starts_with("-CLUSTERDOWN") => WriteReply::Refused,
                        Err(_) => return Err(format!("a writer hears {reply}")),
                    };
                }
                _ => {}
            }
        }

        let Some(number) = number else { return Ok(()) };
        world.writes[number].reply = write_reply;
        self.written.push(number);
        let words = [10, number as u64];
        world.oracle.lock().unwrap().record_event(
            || format!("write {number} at node {}: {write_reply:?}", self.node),
            &words,
        );
        match (write_reply, self.expected_length) {
            (WriteReply::Length { length, .. }, Some(expected)) if length != expected => {
                Err(format!("a transaction has run although its key has changed: {write_reply:?}"))
            }
            _ => Ok(()),
        }
    }
}

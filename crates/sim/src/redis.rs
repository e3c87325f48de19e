//! A Redis client that increments one key through the log, by scripts, transactions and `WATCH`.
//!
//! It starts with the legacy calls of format 3, and switches to commands and scripts at a random
//! tick.

use tokio::sync::oneshot::error::TryRecvError;
use tollkeeper_engine::batch::{ANY_POLICY, Command, CommandBatch, Outcome, Outcomes, SubmitError};
use tollkeeper_engine::store::{Call, Program, ReplyField, StoreReply};
use tollkeeper_redis::lua::sha1_hex;
use tollkeeper_redis::request::{AtomicUnit, ResponsePart, flag, put_command};

use super::clients::ReplyReceiver;
use super::invariants::redis_sum::{Addition, SUM_KEY};
use super::random::Random;
use super::world::World;

/// Increments the sum. Also keeps a short-lived list and a count of its items, which must agree.
const SCRIPT: &str = "for i = 1, tonumber(ARGV[2]) do end
    local count = tonumber(redis.call('get', 'count') or 0)
    if redis.call('llen', 'list') ~= count then return redis.error_reply('the list differs') end
    local sum = redis.call('incr', 'sum')
    redis.call('rpush', 'list', sum .. string.rep('.', 40), sum)
    if count > 8 then redis.call('ltrim', 'list', 2, -1) else count = count + 2 end
    redis.call('set', 'count', count, 'px', ARGV[1])
    redis.call('pexpire', 'list', ARGV[1])
    return sum";

pub(super) struct RedisClient {
    random: Random,
    /// The tick at which the client stops sending legacy calls.
    upgrades_at: u64,
    /// The watch token, and the sum that was read with it.
    watched: Option<(Vec<u8>, i64)>,
    /// Whether a reply has shown that the cluster has the script.
    is_script_loaded: bool,
    /// The node, its boot count, the call time and the reply.
    pending: Option<(usize, u64, u64, ReplyReceiver)>,
    /// Whether the pending request increments the sum.
    adds: bool,
    next_at: u64,
}

impl RedisClient {
    pub(super) fn new(mut random: Random) -> Self {
        let (upgrades_at, next_at) = (random.between(300, 4000), 100);
        let (watched, is_script_loaded, pending, adds) = Default::default();
        Self { random, upgrades_at, watched, is_script_loaded, pending, adds, next_at }
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_none()
    }

    pub(super) fn step(&mut self, world: &mut World, may_send: bool) {
        if let Some((node, boot, called_at, answer)) = &mut self.pending {
            let called_at = *called_at;
            let sum = match answer.try_recv() {
                Err(TryRecvError::Empty) if world.boot(*node) == *boot => return,
                Ok(Ok(applied)) => self.parse_sum(&applied.outcomes).map(|sum| sum.map(Some)),
                Ok(Err(SubmitError::UnknownOutcome)) | Err(_) => Ok(Some(None)),
                Ok(Err(_)) => Ok(None),
            };
            let mut oracle = world.oracle.lock().unwrap();
            if let (true, Ok(Some(sum))) = (self.adds, &sum) {
                oracle.additions.push(Addition { called_at, replied_at: world.nanos(), sum: *sum });
                oracle.record_event(
                    || format!("a Redis client hears {sum:?}"),
                    &[9, sum.unwrap_or(0) as u64],
                );
            }
            oracle.require(sum.map(drop));
            (self.pending, self.next_at) = (None, world.tick + self.random.between(1, 15));
        }
        if may_send
            && world.tick >= self.next_at
            && let Some(node) = world.random_running_node(&mut self.random)
        {
            let (batch, policy) = match world.tick < self.upgrades_at {
                true => (self.legacy_calls(), world.policy_at(node)),
                false => (self.request(), ANY_POLICY),
            };
            let answer = world.submit(node, &batch, policy);
            self.pending = Some((node, world.boot(node), world.nanos(), answer));
        }
    }

    /// Returns an increment of the sum, and a random call on another, expiring key.
    fn legacy_calls(&mut self) -> CommandBatch {
        let (name, millis) = ([self.random.below(8) as u8], self.random.between(1, 900) as i64);
        let others = [
            (Program::Set, [7, millis, 0]),
            (Program::Express, [millis, 0, 0]),
            (Program::MovingWindow, [3, 1, 1]),
            (Program::Delete, [0; 3]),
        ];
        let (other, mut calls) = (self.random.pick(&others).unwrap(), Vec::new());
        for ((program, [a, b, c]), name) in [((Program::Add, [1, 0, 0]), SUM_KEY), (other, &name)] {
            Call { program, project: 0, names: [name, b""], numbers: [a, b, c, 0, 0] }
                .encode(&mut calls);
        }
        self.adds = true;
        CommandBatch::for_store(
            Command::Call { bytes: calls.len() as u32, bytes_max: 1 << 20 },
            calls,
        )
    }

    fn request(&mut self) -> CommandBatch {
        let (mut request, choice) = (Vec::new(), self.random.below(10));
        let mut push = |flags, watched: &[u8], all: &[&[&[u8]]]| {
            let mut commands = Vec::new();
            all.iter().for_each(|words| put_command(&mut commands, words.iter().copied()));
            AtomicUnit { flags, database: 0, watched, commands: &commands }.encode(&mut request);
        };
        self.adds = self.watched.is_some() || choice > 1;
        if let Some((watched, sum)) = self.watched.take() {
            let sum = sum.to_string();
            push(
                flag::TRANSACTION,
                &watched,
                &[&[b"set", SUM_KEY, sum.as_bytes()], &[b"incr", SUM_KEY]],
            );
        } else if choice <= 1 {
            // Both commands are quick, so nothing runs between them.
            push(0, b"", &[&[b"incrby", SUM_KEY, b"0"]]);
            push(0, b"", &[&[b"watch", SUM_KEY]]);
        } else if choice == 2 {
            push(
                flag::TRANSACTION,
                b"",
                &[&[b"type", &[self.random.below(8) as u8]], &[b"incr", SUM_KEY]],
            );
        } else {
            let (hash, millis) =
                (sha1_hex(SCRIPT.as_bytes()), self.random.between(1, 80).to_string());
            // 30,000 iterations exceed the budget of the first attempt.
            let rounds: &[u8] = if choice == 3 { b"30000" } else { b"0" };
            match self.is_script_loaded {
                true => push(0, b"", &[&[b"evalsha", &hash, b"0", millis.as_bytes(), rounds]]),
                false => {
                    push(
                        0,
                        b"",
                        &[&[b"eval", &hash, b"0", millis.as_bytes(), rounds, SCRIPT.as_bytes()]],
                    );
                }
            }
        }
        let command = Command::Evaluate { bytes: request.len() as u32, bytes_max: 1 << 20 };
        CommandBatch::for_store(command, request)
    }

    /// Returns the sum in the reply, or `None` if the request was ignored or its transaction
    /// aborted.
    fn parse_sum(&mut self, outcomes: &Outcomes) -> Result<Option<i64>, String> {
        let mut sum =
            match (&outcomes.list[..], outcomes.call_outcomes.first().map(|called| called.reply)) {
                ([Outcome::Ignored], _) | ([Outcome::StoreApplied(_)], None) => None,
                (_, Some(Ok(StoreReply::One(ReplyField::Integer(sum))))) => Some(sum),
                other => return Err(format!("a Redis client hears {other:?}")),
            };
        for part in ResponsePart::decode_all(&outcomes.reply) {
            match part {
                ResponsePart::Watched(watched) => {
                    self.watched = sum.map(|sum| (watched.to_vec(), sum))
                }
                ResponsePart::Counted { limiter: 1.., .. } => self.is_script_loaded = true,
                ResponsePart::Reply(b"*-1\r\n" | b"+OK\r\n") => {}
                ResponsePart::Reply(reply) => {
                    let reply = String::from_utf8_lossy(reply);
                    let number =
                        reply.rsplit(':').next().and_then(|called| called.trim_end().parse().ok());
                    sum = Some(number.ok_or_else(|| format!("a Redis client hears {reply}"))?);
                }
                _ => {}
            }
        }
        Ok(sum)
    }
}

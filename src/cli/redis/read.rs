//! Reads keys from Redis, with their expiry. Each is read in one transaction, so it is whole
//! although limiters go on changing it.

use std::time::{Duration, Instant};

use super::client::{Command, REPLIES_BYTES_MAX, Reply};
use super::error::Error;
use super::server::Server;

/// How a type of Redis is read and written.
pub(super) struct KeyType {
    name: &'static str,
    /// The command that reads it, and the words after the key.
    read_command: &'static [u8],
    read_arguments: &'static [&'static [u8]],
    pub(super) write_command: &'static [u8],
    /// How many words an element has.
    pub(super) words_per_element: usize,
}

static TYPES: [KeyType; 5] = [
    KeyType {
        name: "string",
        read_command: b"GET",
        read_arguments: &[],
        write_command: b"SET",
        words_per_element: 1,
    },
    KeyType {
        name: "list",
        read_command: b"LRANGE",
        read_arguments: &[b"0", b"-1"],
        write_command: b"RPUSH",
        words_per_element: 1,
    },
    KeyType {
        name: "set",
        read_command: b"SMEMBERS",
        read_arguments: &[],
        write_command: b"SADD",
        words_per_element: 1,
    },
    KeyType {
        name: "hash",
        read_command: b"HGETALL",
        read_arguments: &[],
        write_command: b"HSET",
        words_per_element: 2,
    },
    KeyType {
        name: "zset",
        read_command: b"ZRANGE",
        read_arguments: &[b"0", b"-1", b"WITHSCORES"],
        write_command: b"ZADD",
        words_per_element: 2,
    },
];

/// The most fields whose expiry one command asks for.
const FIELDS_MAX: usize = 1000;

/// A key is read with `MULTI`, `PTTL`, the command for its type, and `EXEC`.
const TRANSACTION_COMMANDS: usize = 4;

/// What `PTTL` answers in place of a time.
const PTTL_NO_KEY: i64 = -2;
const PTTL_NO_EXPIRY: i64 = -1;

/// The content of a key when it was read.
pub(super) struct Value {
    pub(super) key_type: &'static KeyType,
    /// The arguments of the command that writes it.
    pub(super) words: Vec<Vec<u8>>,
    time_to_live: Option<Duration>,
    read_at: Instant,
}

impl Value {
    pub(super) fn remaining_ttl(&self) -> Option<Duration> {
        Some(self.time_to_live?.saturating_sub(self.read_at.elapsed()))
    }
}

/// What a server is to the slot of a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotRole {
    /// It serves the key, as far as we know. A reply `MOVED` names such a server.
    Owner,
    /// It is taking the slot over, and serves the key only after `ASKING`. A reply `ASK` names it.
    Importer,
}

/// A reply `MOVED` or `ASK`.
pub(super) struct Redirection {
    pub(super) role: SlotRole,
    pub(super) slot: u16,
    pub(super) host: String,
    pub(super) port: u16,
}

impl Redirection {
    fn parse(error: &str) -> Option<Self> {
        let words: Vec<&str> = error.split(' ').collect();
        let [kind @ ("MOVED" | "ASK"), slot, address] = words[..] else { return None };
        let (host, port) = address.rsplit_once(':')?;
        Some(Self {
            role: if kind == "ASK" { SlotRole::Importer } else { SlotRole::Owner },
            slot: slot.parse().ok()?,
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().ok()?,
        })
    }
}

/// Why a key was not read.
pub(super) enum ReadFailure {
    /// It has expired, or was deleted.
    NotFound,
    Redirected(Redirection),
    /// Another attempt for this key alone may succeed.
    Temporary(String),
    Failed(String),
}

impl ReadFailure {
    fn from_error(error: &str) -> Self {
        match Redirection::parse(error) {
            Some(redirection) => Self::Redirected(redirection),
            // The key has got another type since it was asked for that.
            None if error.starts_with("WRONGTYPE") => Self::Temporary(error.to_owned()),
            None if error.starts_with("TRYAGAIN") => Self::Temporary(error.to_owned()),
            None => Self::Failed(error.to_owned()),
        }
    }
}

pub(super) type ReadResult = Result<Value, ReadFailure>;

/// Reads keys of the selected database, and returns a reading for each.
pub(super) fn read_keys(
    server: &mut Server,
    names: &[&[u8]],
    role: SlotRole,
) -> Result<Vec<ReadResult>, Error> {
    let asking: &[Command<'_>] = if role == SlotRole::Importer { &[vec![b"ASKING"]] } else { &[] };

    let mut commands = Vec::new();
    for name in names {
        commands.extend_from_slice(asking);
        commands.push(vec![b"TYPE", name]);
    }
    let mut replies = server.client.pipeline(&commands)?.into_iter();
    let mut types = Vec::new();
    for _ in names {
        types.push(last_reply(replies.by_ref().take(asking.len() + 1)).and_then(parse_key_type));
    }

    commands.clear();
    for (name, key_type) in names.iter().zip(&types) {
        let Ok(KeyType { read_command, read_arguments, .. }) = key_type else { continue };
        commands.extend_from_slice(asking);
        commands.push(vec![b"MULTI"]);
        commands.push(vec![b"PTTL", name]);
        commands.push([&[*read_command, name], *read_arguments].concat());
        commands.push(vec![b"EXEC"]);
    }
    let mut replies = server.client.pipeline(&commands)?.into_iter();
    let read_at = Instant::now();

    let mut readings = Vec::new();
    for (name, key_type) in names.iter().zip(types) {
        let mut reading = key_type.and_then(|key_type| {
            match last_reply(replies.by_ref().take(asking.len() + TRANSACTION_COMMANDS))? {
                Reply::TooLarge => Err(too_large(names.len())),
                reply => parse_value(key_type, reply, read_at),
            }
        });
        if let Ok(value) = &reading
            && let Some(read_failure) = check_field_expiry(server, name, value, asking)?
        {
            reading = Err(read_failure);
        }
        readings.push(reading);
    }
    Ok(readings)
}

/// Takes the replies for one key, and returns the last, unless one of them is an error.
fn last_reply(replies: impl Iterator<Item = Reply>) -> Result<Reply, ReadFailure> {
    let mut replies: Vec<Reply> = replies.collect();
    match replies.iter().find_map(Reply::error) {
        Some(error) => Err(ReadFailure::from_error(error)),
        None => Ok(replies.pop().unwrap_or(Reply::Null)),
    }
}

fn parse_key_type(reply: Reply) -> Result<&'static KeyType, ReadFailure> {
    let name = reply.into_strings().concat();
    match TYPES.iter().find(|known| known.name == name) {
        Some(key_type) => Ok(key_type),
        None if name == "none" => Err(ReadFailure::NotFound),
        None => Err(ReadFailure::Failed(format!("there is no type {name} here"))),
    }
}

/// Keys that were read together have shared the memory, so each may still fit alone.
fn too_large(keys_read: usize) -> ReadFailure {
    let reason = format!("it takes more than {REPLIES_BYTES_MAX} bytes");
    if keys_read == 1 { ReadFailure::Failed(reason) } else { ReadFailure::Temporary(reason) }
}

/// The content of a key, by the reply to its transaction.
fn parse_value(key_type: &'static KeyType, reply: Reply, read_at: Instant) -> ReadResult {
    let unclear =
        || ReadFailure::Failed("the reply to its transaction cannot be understood".to_owned());
    let mut texts = reply.into_texts().into_iter();
    let millis = texts.next().and_then(|text| String::from_utf8(text).ok()?.parse::<i64>().ok());
    let mut words: Vec<Vec<u8>> = texts.collect();

    let time_to_live = match millis.ok_or_else(unclear)? {
        _ if words.is_empty() => return Err(ReadFailure::NotFound),
        PTTL_NO_KEY => return Err(ReadFailure::NotFound),
        PTTL_NO_EXPIRY => None,
        millis => Some(Duration::from_millis(millis.try_into().map_err(|_| unclear())?)),
    };
    if !words.len().is_multiple_of(key_type.words_per_element) {
        return Err(unclear());
    }

    // `ZRANGE` gives the member first, and `ZADD` takes the score first.
    if key_type.name == "zset" {
        for pair in words.chunks_mut(2) {
            pair.reverse();
        }
    }
    Ok(Value { key_type, words, time_to_live, read_at })
}

/// Refuses a hash whose fields expire one by one. In a copy they would count for ever.
fn check_field_expiry(
    server: &mut Server,
    name: &[u8],
    value: &Value,
    asking: &[Command<'_>],
) -> Result<Option<ReadFailure>, Error> {
    if value.key_type.name != "hash" || !server.info.has_expiring_fields {
        return Ok(None);
    }
    for pairs in value.words.chunks(2 * FIELDS_MAX) {
        let count = (pairs.len() / 2).to_string();
        let mut command = vec![b"HPTTL", name, b"FIELDS", count.as_bytes()];
        command.extend(pairs.iter().step_by(2).map(Vec::as_slice));

        let replies = server.client.pipeline(&[asking, &[command]].concat())?;
        let times = match last_reply(replies.into_iter()) {
            Ok(reply) => reply.into_texts(),
            Err(read_failure) => return Ok(Some(read_failure)),
        };
        if times.iter().any(|millis| !millis.starts_with(b"-")) {
            let reason = "its fields have an expiry of their own, which no hash has here";
            return Ok(Some(ReadFailure::Failed(reason.to_owned())));
        }
    }
    Ok(None)
}

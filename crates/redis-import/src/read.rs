//! Reads the values and TTLs of keys from a source server. Each key is read in one transaction, so
//! its copy is consistent despite concurrent writes.

use std::time::{Duration, Instant};

use crate::client::{Command, REPLIES_BYTES_MAX, Reply};
use crate::error::Error;
use crate::server::Server;

/// A Redis data type, with the commands that read and write a whole value.
pub(crate) struct KeyType {
    name: &'static str,
    /// Sent as `read_command KEY read_arguments`.
    read_command: &'static [u8],
    read_arguments: &'static [&'static [u8]],
    pub(crate) write_command: &'static [u8],
    pub(crate) words_per_element: usize,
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

/// The maximum number of fields per `HPTTL` command.
const FIELDS_MAX: usize = 1000;

/// `MULTI`, `PTTL`, the read command and `EXEC`.
const TRANSACTION_COMMANDS: usize = 4;

const PTTL_NO_KEY: i64 = -2;
const PTTL_NO_EXPIRY: i64 = -1;

pub(crate) struct Value {
    pub(crate) key_type: &'static KeyType,
    /// The elements, in the order that the write command expects.
    pub(crate) words: Vec<Vec<u8>>,
    time_to_live: Option<Duration>,
    read_at: Instant,
}

impl Value {
    /// Returns the TTL minus the time since the read, or `None` if the key does not expire.
    pub(crate) fn remaining_ttl(&self) -> Option<Duration> {
        Some(self.time_to_live?.saturating_sub(self.read_at.elapsed()))
    }
}

/// A cluster node's relation to a hash slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotRole {
    Owner,
    /// The slot is migrating to the node, so each command must follow `ASKING`.
    Importer,
}

/// A `MOVED` or `ASK` reply.
pub(crate) struct Redirection {
    pub(crate) role: SlotRole,
    pub(crate) slot: u16,
    pub(crate) host: String,
    pub(crate) port: u16,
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

pub(crate) enum ReadFailure {
    /// The key has expired or was deleted.
    NotFound,
    Redirected(Redirection),
    /// A retry of this key alone may succeed.
    Temporary(String),
    Failed(String),
}

impl ReadFailure {
    fn from_error(error: &str) -> Self {
        match Redirection::parse(error) {
            Some(redirection) => Self::Redirected(redirection),
            // The key's type changed after `TYPE`.
            None if error.starts_with("WRONGTYPE") => Self::Temporary(error.to_owned()),
            None if error.starts_with("TRYAGAIN") => Self::Temporary(error.to_owned()),
            None => Self::Failed(error.to_owned()),
        }
    }
}

pub(crate) type ReadResult = Result<Value, ReadFailure>;

/// Reads keys from the selected database, and returns one result for each name.
pub(crate) fn read_keys(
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

    let mut results = Vec::new();
    for (name, key_type) in names.iter().zip(types) {
        let mut result = key_type.and_then(|key_type| {
            match last_reply(replies.by_ref().take(asking.len() + TRANSACTION_COMMANDS))? {
                Reply::TooLarge => Err(too_large(names.len())),
                reply => parse_value(key_type, reply, read_at),
            }
        });
        if let Ok(value) = &result
            && let Some(read_failure) = check_field_expiry(server, name, value, asking)?
        {
            result = Err(read_failure);
        }
        results.push(result);
    }
    Ok(results)
}

/// Consumes `replies`, and returns the first error or else the last reply.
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
        None => Err(ReadFailure::Failed(format!("Tollkeeper does not support the type {name}"))),
    }
}

/// Returns the failure for a value that exceeds the reply budget. The keys of a batch share that
/// budget, so the key may fit when read alone.
fn too_large(keys_read: usize) -> ReadFailure {
    let reason = format!("the value exceeds {REPLIES_BYTES_MAX} bytes");
    if keys_read == 1 { ReadFailure::Failed(reason) } else { ReadFailure::Temporary(reason) }
}

fn parse_value(key_type: &'static KeyType, reply: Reply, read_at: Instant) -> ReadResult {
    let malformed =
        || ReadFailure::Failed("malformed reply to the transaction that reads the key".to_owned());
    let mut texts = reply.into_texts().into_iter();
    let millis = texts.next().and_then(|text| String::from_utf8(text).ok()?.parse::<i64>().ok());
    let mut words: Vec<Vec<u8>> = texts.collect();

    let time_to_live = match millis.ok_or_else(malformed)? {
        _ if words.is_empty() => return Err(ReadFailure::NotFound),
        PTTL_NO_KEY => return Err(ReadFailure::NotFound),
        PTTL_NO_EXPIRY => None,
        millis => Some(Duration::from_millis(millis.try_into().map_err(|_| malformed())?)),
    };
    if !words.len().is_multiple_of(key_type.words_per_element) {
        return Err(malformed());
    }

    // `ZRANGE` returns the member first, but `ZADD` takes the score first.
    if key_type.name == "zset" {
        for pair in words.chunks_mut(2) {
            pair.reverse();
        }
    }
    Ok(Value { key_type, words, time_to_live, read_at })
}

/// Returns a failure for a hash with per-field TTLs. Tollkeeper does not support them, so the
/// copied fields would never expire.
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
            let reason = "the hash has per-field TTLs, which Tollkeeper does not support";
            return Ok(Some(ReadFailure::Failed(reason.to_owned())));
        }
    }
    Ok(None)
}

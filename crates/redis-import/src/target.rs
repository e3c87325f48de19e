//! Writes keys to Tollkeeper's Redis port, in transactions that fit the server's size limits.

use std::sync::Arc;

use tollkeeper_protocol::client::tls::ClientConfig;

use crate::address::Endpoint;
use crate::client::{Client, Command, Reply, Route};
use crate::error::Error;
use crate::read::Value;
use crate::server::Info;

const CHUNK_WORDS_MAX: usize = 1000;
/// A chunk exceeds this size only if it is a single element.
const CHUNK_BYTES_MAX: usize = 32 << 10;

pub(crate) const NAME_BYTES_MAX: usize = 65_535;

/// The maximum size of a string, a member, a field name or a field value.
const ELEMENT_BYTES_MAX: usize = 128 << 10;

/// The maximum size of a key's name plus one element. The server closes the connection if a command
/// exceeds 256 KiB.
const COMMAND_BYTES_MAX: usize = (256 << 10) - 128;

/// The reason why the target rejects one key. The import continues.
#[derive(Clone)]
pub(crate) struct Refusal(pub(crate) String);

pub struct Target(Client);

impl Target {
    /// Connects and authenticates, and verifies that the server is Tollkeeper.
    pub fn connect(
        endpoint: &Endpoint,
        tls: Option<Arc<ClientConfig>>,
        token: Option<&str>,
    ) -> Result<Self, Error> {
        let mut client = Client::connect(&Route::new(endpoint), tls)?;
        if let Some(token) = token {
            client.call(&[b"AUTH", token.as_bytes()])?;
        }
        // Guards against overwriting the source, which often listens on the default `--to` address.
        if !Info::read(&mut client)?.is_tollkeeper() {
            let reason = "this is not a Tollkeeper server; set --to to Tollkeeper's Redis port";
            return Err(client.unsuitable_error(reason));
        }
        Ok(Self(client))
    }

    /// Selects `database`, also for later writes, and returns whether each key exists.
    pub(crate) fn exists(
        &mut self,
        database: u32,
        names: &[&[u8]],
    ) -> Result<Vec<Result<bool, Refusal>>, Error> {
        match self.0.select(database) {
            Ok(()) => {}
            Err(Error::Refused { reply, .. }) => {
                let refusal =
                    Refusal(format!("cannot select the key's database on the target: {reply}"));
                return Ok(vec![Err(refusal); names.len()]);
            }
            Err(error) => return Err(Error::Target(error.into())),
        }

        let commands: Vec<_> = names.iter().map(|name| vec![&b"EXISTS"[..], name]).collect();
        let answers = self.pipeline_and_wait(&commands)?.into_iter().map(|reply| match reply {
            Reply::Error(error) => Err(Refusal(error)),
            reply => Ok(reply.into_texts() == [b"1"]),
        });
        Ok(answers.collect())
    }

    /// Replaces each key in one transaction, and returns `None` for each success. All values must
    /// satisfy `is_small`.
    pub(crate) fn write_small(
        &mut self,
        keys: &[(&[u8], &Value)],
    ) -> Result<Vec<Option<Refusal>>, Error> {
        let expiries: Vec<_> = keys.iter().map(|(_, value)| ttl_millis(value)).collect();
        let mut commands = Vec::new();
        let mut lengths = Vec::new();
        for ((name, value), millis) in keys.iter().zip(&expiries) {
            assert!(is_small(value), "a large key is written in parts");
            let transaction =
                transaction(name, value, &value.words, millis.as_deref(), WriteMode::Replace);
            lengths.push(transaction.len());
            commands.extend(transaction);
        }

        let mut replies = self.pipeline_and_wait(&commands)?.into_iter();
        let refusals = lengths.into_iter().map(|length| {
            let key_replies: Vec<Reply> = replies.by_ref().take(length).collect();
            find_refusal(&key_replies)
        });
        Ok(refusals.collect())
    }

    /// Writes a key in several transactions.
    ///
    /// Each transaction sets the TTL, so that a partial key still expires if the import is
    /// interrupted. If a later transaction is rejected, the key is deleted, because it would look
    /// complete.
    pub(crate) fn write_large(
        &mut self,
        name: &[u8],
        value: &Value,
    ) -> Result<Option<Refusal>, Error> {
        for (number, part) in chunks(value).into_iter().enumerate() {
            let millis = ttl_millis(value);
            let mode = if number == 0 { WriteMode::Replace } else { WriteMode::Append };
            let commands = transaction(name, value, part, millis.as_deref(), mode);
            let Some(Refusal(mut reason)) = find_refusal(&self.pipeline_and_wait(&commands)?)
            else {
                continue;
            };
            if number > 0 {
                let deletion = [vec![&b"MULTI"[..]], vec![b"DEL", name], vec![b"EXEC"]];
                if find_refusal(&self.pipeline_and_wait(&deletion)?).is_some() {
                    reason.push_str("; a partial copy of the key remains on the target");
                }
            }
            return Ok(Some(Refusal(reason)));
        }
        Ok(None)
    }

    /// Sends the commands, and returns their replies once no failover can undo them. The server
    /// closes the connection if a failover may have done so.
    fn pipeline_and_wait(&mut self, commands: &[Command<'_>]) -> Result<Vec<Reply>, Error> {
        let target_error = |error: Error| Error::Target(error.into());
        let replies = self.0.pipeline(commands).map_err(target_error)?;
        self.0.call(&[b"WAIT", b"1", b"0"]).map_err(target_error)?;
        Ok(replies)
    }
}

/// Returns a refusal if an element is too large for one command.
pub(crate) fn too_large(name: &[u8], value: &Value) -> Option<Refusal> {
    if value.words.iter().any(|word| word.len() > ELEMENT_BYTES_MAX) {
        return Some(Refusal(format!(
            "the key has an element of more than {ELEMENT_BYTES_MAX} bytes"
        )));
    }
    let mut elements = value.words.chunks(value.key_type.words_per_element);
    elements.any(|element| name.len() + total_bytes(element) > COMMAND_BYTES_MAX).then(|| {
        Refusal(format!("the key name and one element together exceed {COMMAND_BYTES_MAX} bytes"))
    })
}

/// Returns whether the value fits in one transaction.
pub(crate) fn is_small(value: &Value) -> bool {
    chunks(value).len() == 1
}

/// Splits the value's words at element boundaries, into one chunk per transaction.
fn chunks(value: &Value) -> Vec<&[Vec<u8>]> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut end = 0;
    let mut bytes = 0;
    for element in value.words.chunks(value.key_type.words_per_element) {
        let is_full =
            bytes + total_bytes(element) > CHUNK_BYTES_MAX || end - start >= CHUNK_WORDS_MAX;
        if is_full && end > start {
            parts.push(&value.words[start..end]);
            start = end;
            bytes = 0;
        }
        end += element.len();
        bytes += total_bytes(element);
    }
    parts.push(&value.words[start..]);
    parts
}

fn total_bytes(words: &[Vec<u8>]) -> usize {
    words.iter().map(Vec::len).sum()
}

/// Returns the argument for `PEXPIRE`, which is at least 1, or `None` if the key does not expire.
fn ttl_millis(value: &Value) -> Option<String> {
    Some(value.remaining_ttl()?.as_millis().max(1).to_string())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// For a key's first chunk. Deleting the key first makes the import idempotent.
    Replace,
    Append,
}

fn transaction<'a>(
    name: &'a [u8],
    value: &Value,
    part: &'a [Vec<u8>],
    millis: Option<&'a str>,
    mode: WriteMode,
) -> Vec<Command<'a>> {
    let mut commands = vec![vec![&b"MULTI"[..]]];
    if mode == WriteMode::Replace {
        commands.push(vec![b"DEL", name]);
    }

    let mut write_command = vec![value.key_type.write_command, name];
    write_command.extend(part.iter().map(Vec::as_slice));
    commands.push(write_command);

    if let Some(millis) = millis {
        commands.push(vec![b"PEXPIRE", name, millis.as_bytes()]);
    }
    commands.push(vec![b"EXEC"]);
    commands
}

/// Returns why a transaction failed, given the replies from `MULTI` to `EXEC`.
fn find_refusal(replies: &[Reply]) -> Option<Refusal> {
    match (replies.iter().find_map(Reply::error), replies.last()) {
        (Some(error), _) => Some(Refusal(error.to_owned())),
        (None, Some(Reply::Array(_))) => None,
        (None, _) => Some(Refusal("the target did not execute the transaction".to_owned())),
    }
}

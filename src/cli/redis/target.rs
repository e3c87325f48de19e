//! Writes keys to Tollkeeper.

use std::sync::Arc;

use tollkeeper_protocol::client::tls::ClientConfig;

use super::address::Endpoint;
use super::client::{Client, Command, Reply, Route};
use super::error::Error;
use super::read::Value;
use super::server::Info;

/// One command writes at most so many words, and so many bytes unless one element has more.
const CHUNK_WORDS_MAX: usize = 1000;
const CHUNK_BYTES_MAX: usize = 32 << 10;

/// The longest name of a key.
pub(super) const NAME_BYTES_MAX: usize = 65_535;

/// The longest string, member, field or value of a field.
const ELEMENT_BYTES_MAX: usize = 128 << 10;

/// The most bytes of a key's name and one element together. The server closes the connection if a
/// command has more than 256 KiB.
const COMMAND_BYTES_MAX: usize = (256 << 10) - 128;

/// Why the server has refused something.
#[derive(Clone)]
pub(super) struct Refusal(pub(super) String);

pub(super) struct Target(Client);

impl Target {
    pub(super) fn connect(
        endpoint: &Endpoint,
        tls: Option<Arc<ClientConfig>>,
        token: Option<&str>,
    ) -> Result<Self, Error> {
        let mut client = Client::connect(&Route::new(endpoint), tls)?;
        if let Some(token) = token {
            client.call(&[b"AUTH", token.as_bytes()])?;
        }
        // Above all it must not be the Redis itself, which often has the default address.
        if !Info::read(&mut client)?.is_tollkeeper() {
            let reason = "this is no Tollkeeper; give its port for Redis clients with --to";
            return Err(client.unsuitable_error(reason));
        }
        Ok(Self(client))
    }

    /// Selects a database, and says of each key whether it exists there.
    pub(super) fn exists(
        &mut self,
        database: u32,
        names: &[&[u8]],
    ) -> Result<Vec<Result<bool, Refusal>>, Error> {
        match self.0.select(database) {
            Ok(()) => {}
            Err(Error::Refused { reply, .. }) => {
                let refusal = Refusal(format!("its database cannot be used here: {reply}"));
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

    /// Writes keys that are small, each in one transaction. Returns a refusal or none for each.
    pub(super) fn write_small(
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
            let of_key: Vec<Reply> = replies.by_ref().take(length).collect();
            find_refusal(&of_key)
        });
        Ok(refusals.collect())
    }

    /// Writes a key in parts. Each sets the expiry, so that none stays for ever if the import is
    /// stopped. If a later part is refused, the key is deleted: its beginning would pass for all of
    /// it.
    pub(super) fn write_large(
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
                    reason.push_str("; a part of the key is left on the server");
                }
            }
            return Ok(Some(Refusal(reason)));
        }
        Ok(None)
    }

    /// Returns the replies once no failover can undo them. If one may have, the server hangs up.
    fn pipeline_and_wait(&mut self, commands: &[Command<'_>]) -> Result<Vec<Reply>, Error> {
        let of_target = |error: Error| Error::Target(error.into());
        let replies = self.0.pipeline(commands).map_err(of_target)?;
        self.0.call(&[b"WAIT", b"1", b"0"]).map_err(of_target)?;
        Ok(replies)
    }
}

/// Says so if no command can write this key.
pub(super) fn too_large(name: &[u8], value: &Value) -> Option<Refusal> {
    if value.words.iter().any(|word| word.len() > ELEMENT_BYTES_MAX) {
        return Some(Refusal(format!("it has an element of more than {ELEMENT_BYTES_MAX} bytes")));
    }
    let mut elements = value.words.chunks(value.key_type.words_per_element);
    elements.any(|element| name.len() + total_bytes(element) > COMMAND_BYTES_MAX).then(|| {
        Refusal(format!("its name and an element have more than {COMMAND_BYTES_MAX} bytes"))
    })
}

/// Whether one command can write it.
pub(super) fn is_small(value: &Value) -> bool {
    chunks(value).len() == 1
}

/// Its words, in parts that each fit a command. A part keeps pairs together.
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

fn ttl_millis(value: &Value) -> Option<String> {
    Some(value.remaining_ttl()?.as_millis().max(1).to_string())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    /// The first part of a key replaces it, so a second import doubles nothing.
    Replace,
    Append,
}

/// The commands that write one part of a key.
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

/// Why a transaction has failed, by its replies.
fn find_refusal(replies: &[Reply]) -> Option<Refusal> {
    match (replies.iter().find_map(Reply::error), replies.last()) {
        (Some(error), _) => Some(Refusal(error.to_owned())),
        (None, Some(Reply::Array(_))) => None,
        (None, _) => Some(Refusal("the server has not performed its transaction".to_owned())),
    }
}

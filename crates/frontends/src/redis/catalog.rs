//! `COMMAND`, from which clients learn which commands exist and which arguments are keys.
//!
//! Flags are derived from a command's [`KeyAccess`]. They match Redis for the increment and
//! decrement commands, and are coarser for the rest.

use tollkeeper_redis::commands::{self, KeyAccess, KeyPositions};

use super::error::{CommandError, KeysError};
use super::parse::Arguments;
use super::reply::Reply;

/// The maximum number of names in one `COMMAND INFO`. Each adds about 300 bytes to the reply.
const NAMES_MAX: usize = 512;

/// The description of one command. The fields are as in [`commands::Command`].
#[derive(Clone, Copy)]
pub(super) struct CatalogEntry {
    pub(super) name: &'static str,
    /// The number of words, including the name. A negative value `-n` means at least `n`.
    pub(super) arity: i64,
    pub(super) keys: KeyPositions,
    pub(super) access: KeyAccess,
}

/// Returns the reply to `COMMAND`, given the entries of `all` commands.
pub(super) fn reply(
    all: impl Iterator<Item = CatalogEntry> + Clone,
    arguments: Arguments<'_>,
) -> Result<Reply, CommandError> {
    let find =
        |name: &[u8]| all.clone().find(|entry| name.eq_ignore_ascii_case(entry.name.as_bytes()));
    Ok(match (&arguments.get(1).to_ascii_uppercase()[..], arguments.len()) {
        (b"", 1) => Reply::Array(all.map(CatalogEntry::summary).collect()),
        (b"COUNT", 2) => Reply::Integer(all.count() as i64),
        (b"LIST", 2) => Reply::Array(all.map(|entry| text(entry.name)).collect()),
        // Clients use this only for autocompletion, and accept an empty reply.
        (b"DOCS", _) => Reply::Map(Vec::new()),
        (b"INFO", 2) => Reply::Array(all.map(CatalogEntry::info).collect()),
        (b"INFO", count) if count - 2 <= NAMES_MAX => {
            let found = arguments.iter_from(2).map(find);
            Reply::Array(found.map(|entry| entry.map_or(Reply::Null, CatalogEntry::info)).collect())
        }
        (b"INFO", _) | (b"GETKEYS" | b"GETKEYSANDFLAGS", 2) => {
            return Err(CommandError::subcommand_argument_count(arguments));
        }
        (subcommand @ (b"GETKEYS" | b"GETKEYSANDFLAGS"), _) => {
            let entry = find(arguments.get(2)).ok_or(KeysError::UnknownCommand)?;
            let words: Vec<_> = arguments.iter_from(2).collect();
            let keys = entry.extract_keys(&words)?.into_iter().map(|key| Reply::Bulk(key.to_vec()));
            Reply::Array(match subcommand {
                b"GETKEYS" => keys.collect(),
                _ => keys.map(|key| Reply::Array(vec![key, entry.key_flags()])).collect(),
            })
        }
        _ => return Err(CommandError::unknown_subcommand(arguments)),
    })
}

impl CatalogEntry {
    /// Returns the entry in Redis 6 format, without flags. Cluster clients use it to locate keys.
    fn summary(self) -> Reply {
        let mut fields =
            vec![text(self.name), Reply::Integer(self.arity), Reply::Array(Vec::new())];
        fields.extend([self.keys.first, self.keys.last, self.keys.step].map(Reply::Integer));
        fields.push(Reply::Array(Vec::new()));
        Reply::Array(fields)
    }

    /// Returns the entry in Redis 7 format, without tips or subcommands.
    fn info(self) -> Reply {
        let is_counter_command = self.name.starts_with("incr") || self.name.starts_with("decr");
        let [flags, categories] = match self.access {
            KeyAccess::None => ["", ""],
            KeyAccess::Read | KeyAccess::List => ["readonly", "@read"],
            KeyAccess::CountRequest if is_counter_command => {
                ["write denyoom fast", "@write @string @fast"]
            }
            KeyAccess::CountRequest | KeyAccess::Write | KeyAccess::Delete | KeyAccess::Clear => {
                ["write", "@write"]
            }
        };
        let key_specs = Reply::Set(self.key_spec().into_iter().collect());

        let mut fields = vec![text(self.name), Reply::Integer(self.arity), set(flags)];
        fields.extend([self.keys.first, self.keys.last, self.keys.step].map(Reply::Integer));
        fields.extend([set(categories), set(""), key_specs, set("")]);
        Reply::Array(fields)
    }

    fn key_spec(self) -> Option<Reply> {
        let KeyPositions { first, last, step } = self.keys;
        if first == 0 {
            return None;
        }

        let start = map([("index", Reply::Integer(first))]);
        let range = map([
            ("lastkey", Reply::Integer(if last < 0 { last } else { last - first })),
            ("keystep", Reply::Integer(step)),
            ("limit", Reply::Integer(0)),
        ]);
        Some(map([
            ("flags", self.key_flags()),
            ("begin_search", map([("type", text("index")), ("spec", start)])),
            ("find_keys", map([("type", text("range")), ("spec", range)])),
        ]))
    }

    fn key_flags(self) -> Reply {
        set(match self.access {
            KeyAccess::Read => "RO access",
            KeyAccess::Delete => "RM delete",
            _ => "RW access update",
        })
    }

    /// Returns the keys among `words`, which start with the command's name.
    fn extract_keys<'a>(self, words: &[&'a [u8]]) -> Result<Vec<&'a [u8]>, KeysError> {
        let KeyPositions { first, last, step } = self.keys;
        let is_script = self.name.starts_with("eval");
        if first == 0 && !is_script {
            return Err(KeysError::NoKeys);
        }

        let count = words.len() as i64;
        if count < self.arity.abs() || self.arity > 0 && count > self.arity {
            return Err(KeysError::ArgumentCount);
        }
        if is_script {
            return Ok(counted_keys(words).unwrap_or_default().to_vec());
        }

        let end = usize::try_from(last).map_or(words.len(), |last| last + 1);
        let range = words.get(first as usize..end).ok_or(KeysError::ArgumentCount)?;
        let mut keys: Vec<_> = range.iter().copied().step_by(step as usize).collect();
        if matches!(self.name, "zunionstore" | "zinterstore") {
            keys.extend(counted_keys(words).ok_or(KeysError::KeyCount)?);
        }
        Ok(keys)
    }
}

/// Returns the keys of a command whose third word is the number of keys that follow, as in `EVAL`.
fn counted_keys<'a, 'w>(words: &'w [&'a [u8]]) -> Option<&'w [&'a [u8]]> {
    let [_, _, count, rest @ ..] = words else { return None };
    rest.get(..usize::try_from(commands::integer(count).ok()?).ok()?)
}

fn text(text: &str) -> Reply {
    Reply::Bulk(text.into())
}

fn set(words: &'static str) -> Reply {
    Reply::Set(words.split_whitespace().map(|word| Reply::Status(word.as_bytes().into())).collect())
}

fn map<const N: usize>(fields: [(&str, Reply); N]) -> Reply {
    Reply::Map(fields.into_iter().flat_map(|(name, value)| [text(name), value]).collect())
}

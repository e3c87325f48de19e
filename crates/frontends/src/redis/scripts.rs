//! Authorizes `EVAL`, `EVALSHA` and `SCRIPT` on the node that receives them, and encodes them for
//! the store.
//!
//! A [`KnownScript`] is recognized by its hash, and is passed on without its text. Any other script
//! must be allowed by the node's settings, and sending its text requires [`Permissions::SCRIPTS`].

use tollkeeper_engine::store::Program;
use tollkeeper_policy::Permissions;
use tollkeeper_redis::known::KnownScript;
use tollkeeper_redis::lua::sha1_hex;
use tollkeeper_redis::request::put_command;
use tollkeeper_service::{RequestBatch, Service, UnservedCause};

use super::error::{CommandError, ScriptError, ScriptRefusal, TransactionError};
use super::parse::Arguments;
use super::reply::Reply;
use super::session::Session;

pub(super) enum ScriptCommand {
    /// The command was appended to the session's transaction, and needs these permissions.
    Encoded(Permissions),
    /// The command does not need the store.
    Replied(Reply),
}

/// Encodes a script command. `name` is in lower case.
///
/// The store receives the hash in place of the script. If the store needs the text, the text
/// follows as the last word.
pub(super) fn encode_command(
    session: &mut Session,
    name: &'static str,
    service: &Service,
    arguments: Arguments<'_>,
    batch: &RequestBatch,
) -> Result<ScriptCommand, CommandError> {
    if name == "script" {
        return encode_script_subcommand(session, service, arguments, batch);
    }

    let given = arguments.get(1);
    let is_read_only = name.ends_with("_ro");
    let text = (!name.starts_with("evalsha")).then_some(given);
    let mut hash = match text {
        Some(text) => session.transaction.last_script.hash(text),
        // A hash of the wrong length is replaced with one that matches no script.
        None => given.try_into().unwrap_or([b'-'; 40]),
    };
    hash.make_ascii_lowercase();

    let program = KnownScript::from_hash(&hash).map(|known| known.program);
    let needed = match program {
        Some(Program::Clear) if session.transaction.is_open => {
            return Err(TransactionError::Clear.into());
        }
        Some(Program::Clear) => Permissions::ADJUST,
        Some(program) if program.is_read_only() => Permissions::PEEK,
        Some(_) => Permissions::CHECK,
        None => {
            authorize(session, service, &hash, text.is_some(), batch)?;
            if is_read_only { Permissions::PEEK } else { Permissions::CHECK }
        }
    };

    let text = text.filter(|_| program.is_none());
    let name = match text {
        Some(_) => name,
        None if is_read_only => "evalsha_ro",
        None => "evalsha",
    };
    let words = [name.as_bytes(), &hash].into_iter();
    let words = words.chain((2..arguments.len()).map(|index| arguments.get(index))).chain(text);
    put_command(&mut session.transaction.commands, words);
    Ok(ScriptCommand::Encoded(needed.union(Permissions::INLINE)))
}

/// Encodes a `SCRIPT` subcommand.
fn encode_script_subcommand(
    session: &mut Session,
    service: &Service,
    arguments: Arguments<'_>,
    batch: &RequestBatch,
) -> Result<ScriptCommand, CommandError> {
    let can_reply_immediately = !session.transaction.is_open;
    let may_send =
        session.client.access(&batch.loaded().principals).has_permission(Permissions::SCRIPTS);
    let is_mode = |mode: &[u8]| matches!(&mode.to_ascii_lowercase()[..], b"sync" | b"async");
    let hash = sha1_hex(arguments.get(2));

    let mut words = vec![&b"script"[..]];
    match (&arguments.get(1).to_ascii_lowercase()[..], arguments.len()) {
        (b"load", 3) => {
            match KnownScript::from_hash(&hash) {
                Some(_) if can_reply_immediately => {
                    return Ok(ScriptCommand::Replied(Reply::Bulk(hash.to_vec())));
                }
                Some(_) => {}
                None => authorize(session, service, &hash, true, batch)?,
            }
            words.extend([b"load", &hash[..], arguments.get(2)]);
        }
        (b"exists", count @ 3..) => {
            if can_reply_immediately
                && arguments.iter_from(2).all(|hash| KnownScript::from_hash(hash).is_some())
            {
                let all_exist = Reply::Array(vec![Reply::Integer(1); count - 2]);
                return Ok(ScriptCommand::Replied(all_exist));
            }
            words.push(b"exists");
            words.extend((2..count).map(|index| arguments.get(index)));
        }
        (b"flush", count) if count == 2 || (count == 3 && is_mode(arguments.get(2))) => {
            match may_send {
                true => words.push(b"flush"),
                // This client cannot have loaded any scripts, and must not remove those of others.
                false if can_reply_immediately => return Ok(ScriptCommand::Replied(Reply::OK)),
                false => return Err(ScriptError::FlushForbidden.into()),
            }
        }
        (b"flush", _) => return Err(ScriptError::FlushOption.into()),
        (b"kill", 2) => return Err(ScriptError::NothingToKill.into()),
        (b"load" | b"exists" | b"kill", _) => {
            return Err(CommandError::subcommand_argument_count(arguments));
        }
        _ => return Err(CommandError::unknown_subcommand(arguments)),
    }

    put_command(&mut session.transaction.commands, words);
    Ok(ScriptCommand::Encoded(Permissions::NONE))
}

/// Checks that `--resp-scripts` allows the script. A client that sends the text (`is_sent`) rather
/// than only the hash also needs the `scripts` permission.
fn authorize(
    session: &mut Session,
    service: &Service,
    hash: &[u8; 40],
    is_sent: bool,
    batch: &RequestBatch,
) -> Result<(), ScriptError> {
    let access = session.client.access(&batch.loaded().principals);
    let refusal = match service.redis().scripts.get().filter(|allowed| !allowed.allows(hash)) {
        Some(allowed) if allowed.is_disabled() => ScriptRefusal::ScriptsOff { hash: *hash },
        Some(_) => ScriptRefusal::NotListed { hash: *hash },
        None if is_sent && !access.has_permission(Permissions::SCRIPTS) => ScriptRefusal::Access {
            hash: *hash,
            source: access.permission_error(Permissions::SCRIPTS),
        },
        None => return Ok(()),
    };
    session.client.reporter.report(UnservedCause::RefusedScript, &refusal);
    Err(ScriptError::Refused(refusal))
}

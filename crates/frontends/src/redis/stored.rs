//! Commands that use the store: their rights, and `MULTI`, `EXEC` and `WATCH`.
//!
//! One command, or all between `MULTI` and `EXEC`, become one [`Unit`]. It is performed atomically,
//! and all its commands see the same time.

use tollkeeper_policy::Rights;
use tollkeeper_redis::commands::{self, Access};
use tollkeeper_redis::request::{Unit, flag, put_command};
use tollkeeper_service::{Batch, Core, NewerChange, Service, UnservedCause};

use super::builtin::{self, ok};
use super::error::{CommandError, TransactionError};
use super::parse::Arguments;
use super::queue::{QueuedReply, ReplyQueue};
use super::reply::{self, Version, shown};
use super::scripts::{self, ScriptCommand};
use super::session::Session;
use super::transaction::{COMMANDS, Transaction};
use super::{COMMANDS_MAX, TRANSACTION_BYTES_MAX};

fn rights_for(access: Access) -> Rights {
    Rights::INLINE.union(match access {
        Access::None => Rights::NONE,
        Access::Read => Rights::PEEK,
        Access::Write | Access::Count => Rights::CHECK,
        Access::Delete | Access::Clear => Rights::ADJUST,
        Access::List => Rights::ADMIN,
    })
}

impl Session {
    /// Runs a command if it uses the store, or comes within a transaction. Returns whether it did.
    pub(super) fn run_stored(
        &mut self,
        service: &Service,
        arguments: Arguments<'_>,
        batch: &Batch,
        queue: &mut ReplyQueue,
    ) -> bool {
        let given = arguments.get(0);
        let count = arguments.len() as i64;
        let is = |name: &str| given.eq_ignore_ascii_case(name.as_bytes());
        let is_open = self.transaction.is_open;

        let done = if let Some(&(name, arity)) = COMMANDS.iter().find(|(name, _)| is(name)) {
            // A negative arity is the least number of words, and a positive one the only number.
            let fits_arity = if arity > 0 { count == arity } else { count >= -arity };
            if fits_arity {
                self.run_transaction_or_script_command(name, service, arguments, batch, queue)
            } else {
                Err(CommandError::argument_count(arguments))
            }
        } else {
            match commands::find(given) {
                // By themselves, these need no decision, and `DEL` also resets keys of
                // `CL.THROTTLE`.
                Some(command)
                    if !is_open && matches!(command.access, Access::None | Access::Delete) =>
                {
                    return false;
                }
                Some(command) if command.takes(arguments.len()) => {
                    self.run_on_keys(command, service, arguments, batch, queue)
                }
                Some(_) => Err(CommandError::argument_count(arguments)),
                None if !is_open || is("quit") || is("reset") => return false,
                None if builtin::COMMANDS.into_iter().any(is) => {
                    Err(TransactionError::NotOnKeys { name: shown(given) }.into())
                }
                None => Err(self.unknown_command(arguments)),
            }
        };

        if let Err(error) = done {
            self.transaction.has_failed = true;
            queue.push_refusal(&error);
        }
        if !self.transaction.is_open {
            self.transaction.discard();
        }
        true
    }

    #[inline]
    fn run_on_keys(
        &mut self,
        command: &commands::Command,
        core: &Core,
        arguments: Arguments<'_>,
        batch: &Batch,
        queue: &mut ReplyQueue,
    ) -> Result<(), CommandError> {
        // An older leader takes a command that it does not know for `SCRIPT`, and performs the rest
        // of its transaction. The totals own the flag that says whether a member may be older.
        if command.name == commands::INCREX
            && core.state().totals().has_old_rules()
            && let Some(obstacle) = core.peers().obstacle_to(NewerChange::Increx)
        {
            let error = CommandError::OlderNode { obstacle };
            self.client.reporter.report(UnservedCause::FailedCommand, &error);
            return Err(error);
        }

        put_command(&mut self.transaction.commands, arguments.from(0));
        if command.name == "select"
            && let Ok(database) = builtin::database(arguments)
        {
            self.transaction.selected = Some(database);
        }
        self.queue_or_submit(rights_for(command.access), batch, queue)
    }

    fn run_transaction_or_script_command(
        &mut self,
        name: &'static str,
        service: &Service,
        arguments: Arguments<'_>,
        batch: &Batch,
        queue: &mut ReplyQueue,
    ) -> Result<(), CommandError> {
        match (name, self.transaction.is_open) {
            ("multi", true) => queue.push_error("ERR MULTI calls can not be nested"),
            ("watch", true) => queue.push_error("ERR WATCH inside MULTI is not allowed"),
            ("multi", false) => {
                self.transaction.is_open = true;
                ok(queue);
            }
            ("discard", true) => {
                self.transaction.discard();
                ok(queue);
            }
            ("exec" | "discard", false) => {
                return Err(TransactionError::NotOpen { name }.into());
            }
            ("exec", true) => {
                let submitted = match self.transaction.has_failed {
                    true => Err(TransactionError::Aborted.into()),
                    false => self.submit(batch, queue),
                };
                self.transaction.discard();
                submitted?;
            }
            ("watch", false) => {
                let words = [&b"watch"[..]].into_iter().chain(arguments.from(1));
                put_command(&mut self.transaction.commands, words);
                self.queue_or_submit(Rights::INLINE, batch, queue)?;
                self.transaction.begin_watch();
                queue.ends_here = true;
            }
            _ => match scripts::put(self, name, service, arguments, batch)? {
                ScriptCommand::Encoded(needed) => self.queue_or_submit(needed, batch, queue)?,
                ScriptCommand::Answered(reply) => {
                    queue.push_encoded(|out| reply.write(self.version, out))
                }
            },
        }
        Ok(())
    }

    /// Goes on with the command that was just encoded, and needs these rights.
    fn queue_or_submit(
        &mut self,
        needed: Rights,
        batch: &Batch,
        queue: &mut ReplyQueue,
    ) -> Result<(), CommandError> {
        let transaction = &mut self.transaction;
        transaction.needed = transaction.needed.union(needed);
        transaction.count += 1;
        if !transaction.is_open {
            return self.submit(batch, queue);
        }

        if transaction.count > COMMANDS_MAX || transaction.commands.len() > TRANSACTION_BYTES_MAX {
            transaction.commands = Vec::new();
            return Err(TransactionError::TooLong.into());
        }
        queue.push_encoded(|out| reply::simple(out, "QUEUED"));
        Ok(())
    }

    fn submit(&mut self, batch: &Batch, queue: &mut ReplyQueue) -> Result<(), CommandError> {
        let Transaction { is_open, commands, needed, selected, watched, .. } = &self.transaction;
        let access = self.client.access(&batch.loaded().principals);
        if !access.may(*needed) {
            let lacks = access.lacks(*needed);
            self.client.reporter.report(UnservedCause::NotAllowed, &lacks);
            return Err(lacks.into());
        }

        let bit = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = bit(self.version == Version::Three, flag::RESP3)
            | bit(*is_open, flag::TRANSACTION)
            | bit(access.may(Rights::ADJUST), flag::MAY_CLEAR)
            | bit(access.may(Rights::ADMIN), flag::MAY_LIST);

        let watched = if *is_open { &watched[..] } else { &[] };
        Unit { flags, database: self.database, watched, commands }.encode(&mut queue.store.units);
        queue.push(QueuedReply::Stored);
        self.next_database = *selected;
        queue.ends_here |= selected.is_some();
        Ok(())
    }
}

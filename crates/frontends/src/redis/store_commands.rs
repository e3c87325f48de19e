//! Authorizes store commands, and implements `MULTI`, `EXEC` and `WATCH`.
//!
//! A single command, or all commands between `MULTI` and `EXEC`, become one [`AtomicUnit`]. The
//! unit is applied atomically, and all its commands see the same time.

use tollkeeper_policy::Permissions;
use tollkeeper_redis::commands::{self, KeyAccess};
use tollkeeper_redis::request::{AtomicUnit, flag, put_command};
use tollkeeper_service::{RequestBatch, Service, UnservedCause};

use super::builtin::{self, push_ok};
use super::error::{CommandError, TransactionError};
use super::parse::Arguments;
use super::queue::{QueuedReply, ReplyQueue};
use super::reply::{self, Version, excerpt};
use super::scripts::{self, ScriptCommand};
use super::session::Session;
use super::transaction::{COMMANDS, Transaction};
use super::{COMMANDS_MAX, TRANSACTION_BYTES_MAX};

fn required_permissions(access: KeyAccess) -> Permissions {
    Permissions::INLINE.union(match access {
        KeyAccess::None => Permissions::NONE,
        KeyAccess::Read => Permissions::PEEK,
        KeyAccess::Write | KeyAccess::CountRequest => Permissions::CHECK,
        KeyAccess::Delete | KeyAccess::Clear => Permissions::ADJUST,
        KeyAccess::List => Permissions::ADMIN,
    })
}

impl Session {
    /// Handles a store command, or any command in a transaction except `QUIT` and `RESET`. Returns
    /// false if the caller must handle the command.
    pub(super) fn run_store_command(
        &mut self,
        service: &Service,
        arguments: Arguments<'_>,
        batch: &RequestBatch,
        queue: &mut ReplyQueue,
    ) -> bool {
        let given = arguments.get(0);
        let count = arguments.len() as i64;
        let is = |name: &str| given.eq_ignore_ascii_case(name.as_bytes());
        let is_open = self.transaction.is_open;

        let result = if let Some(&(name, arity)) = COMMANDS.iter().find(|(name, _)| is(name)) {
            // A positive arity is the exact number of words, and a negative arity is the minimum.
            let fits_arity = if arity > 0 { count == arity } else { count >= -arity };
            if fits_arity {
                self.run_transaction_or_script_command(name, service, arguments, batch, queue)
            } else {
                Err(CommandError::argument_count(arguments))
            }
        } else {
            match commands::find(given) {
                // Outside a transaction, commands without keys do not need the store, and `DEL`
                // must also reset `CL.THROTTLE` buckets.
                Some(command)
                    if !is_open
                        && matches!(command.access, KeyAccess::None | KeyAccess::Delete) =>
                {
                    return false;
                }
                Some(command) if command.accepts_arity(arguments.len()) => {
                    self.run_on_keys(command, arguments, batch, queue)
                }
                Some(_) => Err(CommandError::argument_count(arguments)),
                None if !is_open || is("quit") || is("reset") => return false,
                None if builtin::COMMANDS.into_iter().any(is) => {
                    Err(TransactionError::NotKeyCommand { name: excerpt(given) }.into())
                }
                None => Err(self.unknown_command(arguments)),
            }
        };

        if let Err(error) = result {
            self.transaction.has_failed = true;
            queue.push_command_error(&error);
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
        arguments: Arguments<'_>,
        batch: &RequestBatch,
        queue: &mut ReplyQueue,
    ) -> Result<(), CommandError> {
        put_command(&mut self.transaction.commands, arguments.iter_from(0));
        if command.name == "select"
            && let Ok(database) = builtin::parse_database(arguments)
        {
            self.transaction.selected = Some(database);
        }
        self.queue_or_submit(required_permissions(command.access), batch, queue)
    }

    fn run_transaction_or_script_command(
        &mut self,
        name: &'static str,
        service: &Service,
        arguments: Arguments<'_>,
        batch: &RequestBatch,
        queue: &mut ReplyQueue,
    ) -> Result<(), CommandError> {
        match (name, self.transaction.is_open) {
            ("multi", true) => queue.push_error("ERR MULTI calls can not be nested"),
            ("watch", true) => queue.push_error("ERR WATCH inside MULTI is not allowed"),
            ("multi", false) => {
                self.transaction.is_open = true;
                push_ok(queue);
            }
            ("discard", true) => {
                self.transaction.discard();
                push_ok(queue);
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
                let words = [&b"watch"[..]].into_iter().chain(arguments.iter_from(1));
                put_command(&mut self.transaction.commands, words);
                self.queue_or_submit(Permissions::INLINE, batch, queue)?;
                self.transaction.begin_watch();
                queue.is_sealed = true;
            }
            _ => match scripts::encode_command(self, name, service, arguments, batch)? {
                ScriptCommand::Encoded(needed) => self.queue_or_submit(needed, batch, queue)?,
                ScriptCommand::Replied(reply) => {
                    queue.push_encoded(|out| reply.write(self.version, out))
                }
            },
        }
        Ok(())
    }

    /// Counts the command that was just encoded, and submits it unless a transaction is open.
    fn queue_or_submit(
        &mut self,
        needed: Permissions,
        batch: &RequestBatch,
        queue: &mut ReplyQueue,
    ) -> Result<(), CommandError> {
        let transaction = &mut self.transaction;
        transaction.required_permissions = transaction.required_permissions.union(needed);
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

    /// Checks the permissions, and adds the collected commands to the store request as one atomic
    /// unit.
    fn submit(&mut self, batch: &RequestBatch, queue: &mut ReplyQueue) -> Result<(), CommandError> {
        let Transaction { is_open, commands, required_permissions, selected, watched, .. } =
            &self.transaction;
        let access = self.client.access(&batch.loaded().principals);
        if !access.has_permission(*required_permissions) {
            let missing = access.permission_error(*required_permissions);
            self.client.reporter.report(UnservedCause::NotAllowed, &missing);
            return Err(missing.into());
        }

        let bit = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = bit(self.version == Version::Resp3, flag::RESP3)
            | bit(*is_open, flag::TRANSACTION)
            | bit(access.has_permission(Permissions::ADJUST), flag::MAY_CLEAR)
            | bit(access.has_permission(Permissions::ADMIN), flag::MAY_LIST);

        let watched = if *is_open { &watched[..] } else { &[] };
        AtomicUnit { flags, database: self.database, watched, commands }
            .encode(&mut queue.store.units);
        queue.push(QueuedReply::StoreReply);
        self.relocation.has_used_store = true;
        self.next_database = *selected;
        queue.is_sealed |= selected.is_some();
        Ok(())
    }
}

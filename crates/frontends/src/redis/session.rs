//! The protocol state of a Redis connection, and the dispatch of its commands. No I/O.
//!
//! [`Session::parse`] turns commands into a batch of requests. The caller has the batch decided,
//! and then calls [`ReplyQueue::write`] to encode the replies.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::Amend;
use tollkeeper_policy::Permissions;
use tollkeeper_service::{Intent, RequestBatch, Service, UnservedCause};

use crate::Client;
use crate::access::AccessError;

use super::check;
use super::error::{ArgumentError, CommandError};
use super::parse::{Arguments, OversizedCommand, ProtocolError, RedisCommand};
use super::queue::{QueuedReply, ReplyQueue};
use super::relocation::Relocation;
use super::reply::Version;
use super::reservation;
use super::tail;
use super::throttle::{self, LastQuota, Throttle};
use super::transaction::Transaction;

/// Relaxed ordering is enough: no other data is published through this value.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Returns a client id that is unique within this process.
pub(super) fn next_id() -> u64 {
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

/// Returns the number of sessions since the process started.
pub(super) fn count() -> u64 {
    NEXT_ID.load(Ordering::Relaxed) - 1
}

pub(super) struct Session {
    pub(super) id: u64,
    pub(super) version: Version,
    pub(super) client: Client,
    /// The address that the client connected to.
    pub(super) local_ip: IpAddr,
    /// Set by `CLIENT SETNAME`.
    pub(super) name: Vec<u8>,
    pub(super) database: u8,
    /// The database that a submitted transaction selects. It takes effect only if the transaction
    /// runs.
    pub(super) next_database: Option<u8>,
    last_quota: LastQuota,
    pub(super) transaction: Transaction,
    pub(super) relocation: Relocation,
    /// The number of keys of a long `DEL` that have not been parsed yet.
    del_keys_remaining: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ParseProgress {
    /// The number of input bytes that were parsed. The caller must discard them.
    pub(super) consumed: usize,
    /// Whether parsing stopped because the batch is full, with input left.
    pub(super) has_more: bool,
    /// Whether to close the connection after sending the replies.
    pub(super) should_close: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NextAction {
    Continue,
    Close,
}

impl Session {
    pub(super) fn new(id: u64, client: Client) -> Self {
        let name = Vec::new();
        let last_quota = LastQuota::default();
        Self {
            id,
            version: Version::Resp2,
            client,
            local_ip: Ipv4Addr::LOCALHOST.into(),
            name,
            database: 0,
            next_database: None,
            last_quota,
            transaction: Transaction::default(),
            relocation: Relocation::default(),
            del_keys_remaining: 0,
        }
    }

    /// Returns whether the connection may migrate. An unauthenticated connection may not, because
    /// its authentication timeout would restart.
    pub(super) fn may_move(&self) -> bool {
        self.client.can_migrate() && self.client.cached_access().is_known()
    }

    /// Returns whether later commands depend on earlier ones: after `MULTI` or `WATCH`, or within a
    /// long `DEL`.
    pub(super) fn is_in_transaction(&self) -> bool {
        let transaction = &self.transaction;
        transaction.is_open || !transaction.watched.is_empty() || self.del_keys_remaining > 0
    }

    /// Implements `RESET`.
    pub(super) fn reset(&mut self) {
        self.client.clear_token();
        self.version = Version::Resp2;
        self.last_quota = LastQuota::default();
        self.name.clear();
        self.database = 0;
        self.transaction = Transaction::default();
    }

    /// Parses and dispatches commands until no complete command is left or the batch is full.
    ///
    /// Requests go into `batch`, and each command's reply into `queue`. `command` is scratch space.
    pub(super) fn parse(
        &mut self,
        service: &Service,
        input: &[u8],
        command: &mut RedisCommand,
        batch: &mut RequestBatch,
        queue: &mut ReplyQueue,
    ) -> ParseProgress {
        let mut consumed = 0;
        loop {
            // One `DEL` adds many requests, and all must fit into one command batch in the log.
            if queue.is_full() || batch.len() >= super::COMMANDS_MAX {
                let has_more = consumed < input.len();
                return ParseProgress { consumed, has_more, should_close: false };
            }

            let rest = &input[consumed..];
            let is_part = self.del_keys_remaining > 0;
            let parsed = if is_part {
                command.parse_keys(rest, self.del_keys_remaining)
            } else {
                command.parse(rest)
            };

            let is_long = match parsed {
                Ok(length) => length.is_some() && command.arguments(rest).len() > super::WORDS_MAX,
                Err(error) => {
                    !is_part
                        && matches!(
                            error,
                            ProtocolError::InvalidCount | ProtocolError::CommandTooLong
                        )
                }
            };
            // A transaction is atomic, so a `DEL` in it is never split into parts.
            if is_long && !self.transaction.is_open {
                match OversizedCommand::detect(rest) {
                    OversizedCommand::Unknown => {
                        return ParseProgress { consumed, has_more: false, should_close: false };
                    }
                    OversizedCommand::Deletion { keys, bytes } => {
                        self.del_keys_remaining = keys;
                        consumed += bytes;
                        continue;
                    }
                    OversizedCommand::Other => {}
                }
            }

            match parsed {
                Ok(None) => {
                    return ParseProgress { consumed, has_more: false, should_close: false };
                }
                Ok(Some(length)) => {
                    let arguments = command.arguments(rest);
                    consumed += length;
                    if arguments.len() == 0 {
                        continue;
                    }
                    queue.commands += 1;
                    if self.run(service, arguments, batch, queue) == NextAction::Close {
                        return ParseProgress { consumed, has_more: false, should_close: true };
                    }
                    if is_part {
                        self.del_keys_remaining -= arguments.len() as u64 - 1;
                        queue
                            .push(QueuedReply::EndOfPart { is_last: self.del_keys_remaining == 0 });
                    }
                }
                Err(error) => {
                    queue.commands += 1;
                    self.client.reporter.report(UnservedCause::BadRequest, &error.message());
                    queue.push_error(&format!("ERR {}", error.message()));
                    return ParseProgress {
                        consumed: input.len(),
                        has_more: false,
                        should_close: true,
                    };
                }
            }
        }
    }

    /// Dispatches one command. `CL.THROTTLE` is tested first, because it is the hot path.
    fn run(
        &mut self,
        service: &Service,
        arguments: Arguments<'_>,
        batch: &mut RequestBatch,
        queue: &mut ReplyQueue,
    ) -> NextAction {
        let name = arguments.get(0);
        let is_known = self.client.access(&batch.loaded().principals).is_known();
        if is_known && !self.transaction.is_open && name.eq_ignore_ascii_case(b"CL.THROTTLE") {
            match self.throttle(service, arguments, batch) {
                Ok(index) => queue.push(QueuedReply::Throttle(index)),
                Err(error) => queue.push_command_error(&error),
            }
            return NextAction::Continue;
        }

        // A web page may have made a browser send this HTTP request, so its body must not run as
        // commands.
        if name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"HOST:") {
            queue.push_error("ERR this is not an HTTP server");
            return NextAction::Close;
        }

        if self.relocation.redirect_to.is_some()
            && is_known
            && let Some(moved) = self.relocation.redirect(service, arguments)
        {
            self.transaction.has_failed |= self.transaction.is_open;
            queue.push_error(&moved);
            return NextAction::Continue;
        }

        let may_be_store_command =
            self.transaction.is_open || name.get("TOLL".len()) != Some(&b'.');
        if is_known
            && may_be_store_command
            && self.run_store_command(service, arguments, batch, queue)
        {
            return NextAction::Continue;
        }

        let upper = match name.eq_ignore_ascii_case(b"TOLL.CHECK") {
            // Avoids an allocation for the most common command.
            true => Cow::Borrowed(&b"TOLL.CHECK"[..]),
            false => Cow::Owned(name.to_ascii_uppercase()),
        };
        if !is_known && !matches!(&upper[..], b"AUTH" | b"HELLO" | b"QUIT" | b"RESET") {
            // Health probes and libraries send these before they authenticate, so they are not
            // reported.
            if !matches!(&upper[..], b"PING" | b"CLIENT" | b"COMMAND" | b"INFO") {
                let detail = "a client sends commands without a password or a certificate";
                self.client.reporter.report(UnservedCause::NotAllowed, &detail);
                let error = AccessError::UnknownClient.into();
                tail::record_rejection(service, self.client.address.ip(), arguments, &error);
            }
            queue.push_error("NOAUTH Authentication required.");
            return NextAction::Continue;
        }
        self.run_named(&upper, service, arguments, batch, queue)
    }

    /// Runs a `TOLL.*` command, a deletion or a built-in command. `name` is in upper case.
    #[inline]
    fn run_named(
        &mut self,
        name: &[u8],
        service: &Service,
        arguments: Arguments<'_>,
        batch: &mut RequestBatch,
        queue: &mut ReplyQueue,
    ) -> NextAction {
        let needed = match name {
            b"TOLL.CHECK" | b"TOLL.REPORT" => Permissions::CHECK,
            b"TOLL.RESERVE" | b"TOLL.PROLONG" | b"TOLL.SETTLE" | b"TOLL.CANCEL" => {
                Permissions::CHECK
            }
            b"TOLL.PEEK" => Permissions::PEEK,
            b"TOLL.RELEASE" | b"TOLL.RENEW" => Permissions::PERMITS,
            b"DEL" | b"UNLINK" => Permissions::ADJUST.union(Permissions::INLINE),
            _ => {
                return self.run_builtin(
                    name,
                    service,
                    arguments,
                    &batch.loaded().principals,
                    queue,
                );
            }
        };
        if needed.contains(Permissions::ADJUST) {
            batch.set_author(self.client.author());
        }

        let version = self.version;
        let access = self.client.access(&batch.loaded().principals);
        let added = match name {
            _ if !access.has_permission(needed) => Err(access.permission_error(needed).into()),
            b"TOLL.CHECK" => check::check(arguments, access, batch, Some(Intent::Charge), version),
            b"TOLL.PEEK" => check::check(arguments, access, batch, Some(Intent::Peek), version),
            b"TOLL.REPORT" => check::check(arguments, access, batch, None, version),
            b"TOLL.RESERVE" => reservation::reserve(arguments, access, batch, version),
            b"TOLL.PROLONG" | b"TOLL.SETTLE" | b"TOLL.CANCEL" => {
                reservation::update_reservation(name, arguments, access, batch, version)
            }
            b"TOLL.RELEASE" => check::release(arguments, access, batch),
            b"TOLL.RENEW" => check::renew(arguments, access, batch),
            _ => throttle::delete(arguments, service, self.database, batch, queue),
        };
        match added {
            Ok(reply) => queue.push(reply),
            Err(error) => {
                tail::record_rejection(service, self.client.address.ip(), arguments, &error);
                self.reject(&error, queue);
            }
        }
        NextAction::Continue
    }

    /// Queues an error, and reports it if the command names an unknown API.
    #[cold]
    fn reject(&self, error: &CommandError, queue: &mut ReplyQueue) {
        if let CommandError::Argument(ArgumentError::UnknownApi { found, known }) = error {
            let detail = format_args!("the policy has no API `{found}`: choose one of {known}");
            self.client.reporter.report_unknown_name(&detail);
        }
        queue.push_command_error(error);
    }

    /// Adds a `CL.THROTTLE` to `batch`, and returns its index.
    fn throttle(
        &mut self,
        service: &Service,
        arguments: Arguments<'_>,
        batch: &mut RequestBatch,
    ) -> Result<usize, CommandError> {
        let command = throttle::parse(arguments, &service.inline().bucket, &mut self.last_quota)?;
        let needed = Permissions::INLINE.union(match command {
            Throttle::Consume(_) => Permissions::CHECK,
            Throttle::Refund(..) => Permissions::ADJUST,
        });
        let access = self.client.access(&batch.loaded().principals);
        if !access.has_permission(needed) {
            return Err(access.permission_error(needed).into());
        }

        Ok(match command {
            Throttle::Consume(charge) => batch.inline(&[charge], Intent::Charge),
            Throttle::Refund(charge, units) => {
                batch.set_author(self.client.author());
                batch.amend_inline(charge, Amend::Subtract(units), None)
            }
        })
    }
}

#[cfg(any(test, fuzzing))]
pub(super) mod tests;

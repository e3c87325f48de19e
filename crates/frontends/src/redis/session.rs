//! One connection without its socket. [`Session::parse`] turns commands into requests of a batch.
//! The caller lets the service decide the batch, and [`ReplyQueue::write`] then turns the outcomes
//! into replies.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::charge::Amend;
use tollkeeper_policy::Permissions;
use tollkeeper_service::{Intent, RequestBatch, Service, UnservedCause};

use crate::Client;

use super::check;
use super::error::CommandError;
use super::parse::{Arguments, OversizedCommand, ProtocolError, RedisCommand};
use super::queue::{QueuedReply, ReplyQueue};
use super::reply::Version;
use super::reservation;
use super::throttle::{self, LastQuota, Throttle};
use super::transaction::Transaction;

/// The id of the next session. They count from 1 for the whole process.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Takes the id for a new session.
pub(super) fn next_id() -> u64 {
    NEXT_ID.fetch_add(1, Ordering::Relaxed)
}

/// How many sessions there have been.
pub(super) fn count() -> u64 {
    NEXT_ID.load(Ordering::Relaxed) - 1
}

/// The state of one connection.
pub(super) struct Session {
    pub(super) id: u64,
    pub(super) version: Version,
    pub(super) client: Client,
    /// The address of this node to which the client has connected.
    pub(super) local_ip: IpAddr,
    /// The name that the client has given to the connection.
    pub(super) name: Vec<u8>,
    pub(super) database: u8,
    /// The database that the last `EXEC` selects, unless it aborts.
    pub(super) next_database: Option<u8>,
    last_quota: LastQuota,
    pub(super) transaction: Transaction,
    /// How many keys of a long `DEL` are yet to be parsed.
    del_keys_remaining: u64,
}

/// How far a session got with the bytes that it was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ParseProgress {
    /// Bytes of the commands that were parsed. The caller drops them.
    pub(super) consumed: usize,
    /// Whether more commands are left, because the replies so far must be sent first.
    pub(super) has_more: bool,
    /// Whether to close the connection once the replies are sent.
    pub(super) should_close: bool,
}

/// What happens to the connection after a command.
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
            del_keys_remaining: 0,
        }
    }

    /// Whether the connection may go to another worker. Its time for a password would begin again
    /// there.
    pub(super) fn may_move(&self) -> bool {
        self.client.can_migrate() && self.client.cached_access().is_known()
    }

    /// Sets everything back to how it was when the client connected.
    pub(super) fn reset(&mut self) {
        self.client.clear_token();
        self.version = Version::Resp2;
        self.last_quota = LastQuota::default();
        self.name.clear();
        self.database = 0;
        self.transaction = Transaction::default();
    }

    /// Parses the commands of `input` until the queue is full. Requests go to the `batch`, and for
    /// each command a reply to the `queue`.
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
            // One `DEL` makes many requests, and all of a batch must fit one group of the log.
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
            // A transaction is performed whole or not at all, so nothing in it is taken in parts.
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

    /// Runs one command: adds its request to the batch, or its reply to the queue.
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

        // An HTTP request. Perhaps a web page made a browser send it here, so nothing in its body
        // may run as a command.
        if name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"HOST:") {
            queue.push_error("ERR this is not an HTTP server");
            return NextAction::Close;
        }

        let may_be_stored = self.transaction.is_open || name.get("TOLL".len()) != Some(&b'.');
        if is_known && may_be_stored && self.run_store_command(service, arguments, batch, queue) {
            return NextAction::Continue;
        }

        let upper = match name.eq_ignore_ascii_case(b"TOLL.CHECK") {
            // The usual command allocates nothing.
            true => Cow::Borrowed(&b"TOLL.CHECK"[..]),
            false => Cow::Owned(name.to_ascii_uppercase()),
        };
        if !is_known && !matches!(&upper[..], b"AUTH" | b"HELLO" | b"QUIT" | b"RESET") {
            // Probes and libraries send these before they show a password.
            if !matches!(&upper[..], b"PING" | b"CLIENT" | b"COMMAND" | b"INFO") {
                let detail = "a client sends commands without a password or a certificate";
                self.client.reporter.report(UnservedCause::NotAllowed, &detail);
            }
            queue.push_error("NOAUTH Authentication required.");
            return NextAction::Continue;
        }
        self.run_named(&upper, service, arguments, batch, queue)
    }

    /// Runs a `TOLL.*` command, a `DEL`, or one of Redis' own. `name` is in capitals.
    #[inline(always)]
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
            Err(error) => queue.push_command_error(&error),
        }
        NextAction::Continue
    }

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

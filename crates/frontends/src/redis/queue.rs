//! Keeps the replies to pipelined commands in order.
//!
//! Some replies are known during parsing, some once the batch is decided, and some once the store
//! has responded. The queue has an entry for each, and encodes them in the order of the commands.

use tollkeeper_policy::RenderedReply;
use tollkeeper_redis::request::ResponsePart;
use tollkeeper_service::{ItemOutcome, RequestBatch, Service, StoreRequest, TokenValidity};

use super::error::{CommandError, OutcomeError};
use super::outcomes::{write_deleted, write_number, write_receipt, write_throttle};
use super::parse::Arguments;
use super::reply::{self, Version};
use super::wait::{Wait, write_confirmed};
use super::{CHECKS_MAX, COMMANDS_MAX, REPLY_BYTES_MAX, check_reply};

/// A larger buffer is freed after use, so that idle connections stay small.
pub(super) const RETAINED_BYTES_MAX: usize = 4096;

/// The replies to one batch of commands.
#[derive(Default)]
pub(super) struct ReplyQueue {
    /// The replies that were known during parsing.
    encoded: Vec<u8>,
    replies: Vec<QueuedReply>,
    /// The index in `replies` at which `write` resumes.
    replies_written: usize,
    /// The offset in `encoded` at which `write` resumes.
    encoded_written: usize,
    /// The batch's store commands, and the store's response.
    pub(super) store: StoreRequest,
    /// Whether the batch must end, because later commands depend on the result of the last one.
    pub(super) is_sealed: bool,
    /// A `WAIT` that ends the batch. Its reply follows all others.
    pub(super) wait: Option<Wait>,
    /// A query that ends the batch, and waits for an election. Its reply follows all others.
    pub(super) master_query: Option<Box<TopologyQuery>>,
    pub(super) commands: u64,
    errors: u64,
    checks: usize,
    /// The encoded reply to the parts of a long `DEL` so far: their sum, or the first error.
    /// `clear` keeps it.
    del_total: Vec<u8>,
    /// Scratch space for a check's headers and body.
    rendered: RenderedReply,
    /// The result of an authentication attempt, which ends the batch and may delay the replies.
    pub(super) token: Option<TokenValidity>,
}

/// A `CLUSTER`, `SENTINEL` or `ROLE` command.
pub(super) struct TopologyQuery {
    /// In upper case, like `subcommand`.
    pub(super) name: Vec<u8>,
    pub(super) subcommand: Vec<u8>,
    pub(super) master_name: String,
}

/// A reply that has not been written yet. Indexes refer to items of the batch.
pub(super) enum QueuedReply {
    /// One or more replies in `ReplyQueue::encoded`, up to this offset.
    Encoded(usize),
    Throttle(usize),
    Check(usize, Version),
    /// A reservation's state, with the meters to list.
    Receipt(usize, Box<[Box<str>]>, Version),
    /// The reply to `DEL`, which needs two batch items per key and the store's next reply.
    Deleted {
        first: usize,
        keys: usize,
    },
    /// Marks the preceding reply as belonging to one part of a long `DEL`.
    EndOfPart {
        is_last: bool,
    },
    /// The next reply in the store's response.
    StoreReply,
    /// The reply to `TOLL.REPORT`, `TOLL.RELEASE` or `TOLL.RENEW`.
    Number(usize),
}

impl ReplyQueue {
    pub(super) fn clear(&mut self) {
        self.encoded.clear();
        self.replies.clear();
        self.commands = 0;
        self.errors = 0;
        self.checks = 0;
        self.store.clear_response();
        self.token = None;
        self.replies_written = 0;
        self.encoded_written = 0;
        self.is_sealed = false;
        if self.encoded.capacity() > RETAINED_BYTES_MAX {
            self.encoded = Vec::new();
        }
    }

    /// Returns whether the batch must be processed before another command is parsed.
    pub(super) fn is_full(&self) -> bool {
        self.token.is_some()
            || self.wait.is_some()
            || self.is_sealed
            || self.store.units.len() >= REPLY_BYTES_MAX
            || self.checks >= CHECKS_MAX
            || self.commands >= COMMANDS_MAX as u64
            || self.encoded.len() >= REPLY_BYTES_MAX
    }

    pub(super) fn push(&mut self, reply: QueuedReply) {
        self.checks += usize::from(matches!(reply, QueuedReply::Check(..)));
        self.replies.push(reply);
    }

    pub(super) fn push_encoded(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.encoded);
        match self.replies.last_mut() {
            Some(QueuedReply::Encoded(end)) => *end = self.encoded.len(),
            _ => self.replies.push(QueuedReply::Encoded(self.encoded.len())),
        }
    }

    /// Queues a `WAIT`. Without early replies, all earlier writes are committed by the time of the
    /// reply, so there is nothing to wait for.
    pub(super) fn push_wait(&mut self, service: &Service, arguments: Arguments<'_>) {
        if !service.replies_early() {
            return self.push_encoded(|out| write_confirmed(service, out));
        }
        match Wait::parse(arguments) {
            Ok(wait) => self.wait = Some(wait),
            Err(message) => self.push_error(message),
        }
    }

    pub(super) fn push_error(&mut self, message: &str) {
        self.errors += 1;
        self.push_encoded(|out| reply::error(out, message));
    }

    #[cold]
    pub(super) fn push_command_error(&mut self, error: &CommandError) {
        self.push_error(&error.to_string());
    }

    /// Appends the replies to `out`, and returns how many are errors. `batch` must be decided.
    ///
    /// Returns `None` if the store's response has run out. The caller must then fetch the next part
    /// of the response and call again.
    pub(super) fn write(&mut self, batch: &RequestBatch, out: &mut Vec<u8>) -> Option<u64> {
        let mut stored =
            ResponsePart::decode_all(&self.store.response).filter_map(|part| match part {
                ResponsePart::Reply(bytes) => Some(bytes),
                _ => None,
            });

        for reply in &self.replies[self.replies_written..] {
            let written = match *reply {
                QueuedReply::Encoded(end) => {
                    out.extend_from_slice(&self.encoded[self.encoded_written..end]);
                    self.encoded_written = end;
                    Ok(())
                }
                QueuedReply::Throttle(index) => write_throttle(batch, index, out),
                QueuedReply::Check(index, version) => {
                    check_reply::write(batch, index, version, &mut self.rendered, out)
                }
                QueuedReply::Receipt(index, ref meters, version) => {
                    match batch.item(index).outcome() {
                        ItemOutcome::Reservation(receipt) => {
                            write_receipt(receipt, meters, version, out);
                            Ok(())
                        }
                        ItemOutcome::Failed(check) => Err(check.into()),
                        _ => Err(OutcomeError::Mismatch),
                    }
                }
                QueuedReply::Deleted { first, keys } => {
                    write_deleted(batch, first, keys, stored.next()?, out)
                }
                QueuedReply::EndOfPart { is_last } => {
                    add_to_del_total(&mut self.del_total, is_last, out);
                    Ok(())
                }
                QueuedReply::StoreReply => {
                    let bytes = stored.next()?;
                    self.errors += u64::from(bytes.starts_with(b"-"));
                    out.extend_from_slice(bytes);
                    Ok(())
                }
                QueuedReply::Number(index) => write_number(batch, index, out),
            };

            if let Err(error) = written {
                reply::error(out, &error.to_string());
                self.errors += 1;
            }
            self.replies_written += 1;
        }
        Some(self.errors)
    }
}

/// Merges the replies to the parts of a long `DEL` into one: `:3` and `:2` give `:5`.
///
/// Removes the last line from `out` and adds it to `del_total`. The first error replaces the sum.
/// After the last part, moves the total to `out`.
fn add_to_del_total(del_total: &mut Vec<u8>, is_last: bool, out: &mut Vec<u8>) {
    let start =
        out.trim_ascii_end().iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    let part = out.split_off(start);
    match (parse_integer(del_total), parse_integer(&part)) {
        (Some(before), Some(more)) => {
            del_total.clear();
            reply::integer(del_total, before.saturating_add(more));
        }
        _ if del_total.starts_with(b"-") => {}
        _ => *del_total = part,
    }
    if is_last {
        out.append(del_total);
    }
}

fn parse_integer(reply: &[u8]) -> Option<i64> {
    str::from_utf8(reply.strip_prefix(b":")?).ok()?.trim_end().parse().ok()
}

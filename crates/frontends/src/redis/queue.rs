//! The replies to the commands of one read, in their order. Some are known when their command is
//! parsed; the others are written from the outcomes of the service's [`RequestBatch`], and from the
//! store's answers.

use tollkeeper_policy::RenderedReply;
use tollkeeper_redis::request::ResponsePart;
use tollkeeper_service::{ItemOutcome, RequestBatch, Service, StoreRequest, TokenValidity};

use super::error::{CommandError, OutcomeError};
use super::outcomes::{write_deleted, write_number, write_receipt, write_throttle};
use super::parse::Arguments;
use super::reply::{self, Version};
use super::wait::{Wait, write_confirmed};
use super::{CHECKS_MAX, COMMANDS_MAX, REPLY_BYTES_MAX, check_reply};

/// The most capacity that each buffer of a connection keeps. One that grew larger is freed.
pub(super) const RETAINED_BYTES_MAX: usize = 4096;

/// The replies that the client has not got yet.
#[derive(Default)]
pub(super) struct ReplyQueue {
    /// Replies that were known at once, as bytes.
    encoded: Vec<u8>,
    replies: Vec<QueuedReply>,
    /// How many of `replies` are written.
    replies_written: usize,
    /// How many bytes of `encoded` are written.
    encoded_written: usize,
    /// The commands for the store.
    pub(super) store: StoreRequest,
    /// Whether the next command depends on what came of the last one.
    pub(super) is_sealed: bool,
    /// The last command, if it is a `WAIT` that may have to wait.
    pub(super) wait: Option<Wait>,
    /// How many commands are answered.
    pub(super) commands: u64,
    /// How many of the encoded and written replies are errors.
    errors: u64,
    checks: usize,
    /// The reply to the parts of a long `DEL` so far: their sum, or the first error.
    del_total: Vec<u8>,
    /// Memory for the headers and the body of a check.
    rendered: RenderedReply,
    /// The token in the last command, if it had one. The replies may then have to wait.
    pub(super) token: Option<TokenValidity>,
}

/// One reply to come, or several encoded ones. Indexes are those of requests in the batch.
pub(super) enum QueuedReply {
    /// The encoded replies up to this byte.
    Encoded(usize),
    /// The reply to `CL.THROTTLE`.
    Throttle(usize),
    /// The reply to `TOLL.CHECK`, `TOLL.PEEK` or `TOLL.RESERVE`.
    Check(usize, Version),
    /// The reply to the other commands of reservations, with the meters that they named.
    Receipt(usize, Box<[Box<str>]>, Version),
    /// The reply to `DEL`. Each of the `keys` has two requests: a check, and then a reset.
    /// The store's next reply says for each key whether it was there.
    Deleted { first: usize, keys: usize },
    /// The reply before this is that to one part of a long `DEL`. The client gets one for all.
    EndOfPart { is_last: bool },
    /// The store's next reply.
    StoreReply,
    /// A single number: the reply to `TOLL.REPORT`, `TOLL.RELEASE` or `TOLL.RENEW`.
    Number(usize),
}

impl ReplyQueue {
    /// Empties the queue and keeps its buffers.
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

    /// Whether the replies must be sent before more commands are parsed.
    pub(super) fn is_full(&self) -> bool {
        self.token.is_some()
            || self.wait.is_some()
            || self.is_sealed
            || self.store.units.len() >= REPLY_BYTES_MAX
            || self.checks >= CHECKS_MAX
            || self.commands >= COMMANDS_MAX as u64
            || self.encoded.len() >= REPLY_BYTES_MAX
    }

    /// Adds a reply that needs the outcome of a request.
    pub(super) fn push(&mut self, reply: QueuedReply) {
        self.checks += usize::from(matches!(reply, QueuedReply::Check(..)));
        self.replies.push(reply);
    }

    /// Adds a reply that is known at once.
    pub(super) fn push_encoded(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.encoded);
        match self.replies.last_mut() {
            Some(QueuedReply::Encoded(end)) => *end = self.encoded.len(),
            _ => self.replies.push(QueuedReply::Encoded(self.encoded.len())),
        }
    }

    /// Adds the reply to a `WAIT`.
    pub(super) fn push_wait(&mut self, service: &Service, arguments: Arguments<'_>) {
        if !service.replies_early() {
            // Each reply has waited for a majority already.
            return self.push_encoded(|out| write_confirmed(service, out));
        }
        match Wait::parse(arguments) {
            Ok(wait) => self.wait = Some(wait),
            Err(message) => self.push_error(message),
        }
    }

    /// Adds an error that is known at once.
    pub(super) fn push_error(&mut self, message: &str) {
        self.errors += 1;
        self.push_encoded(|out| reply::error(out, message));
    }

    /// Adds the error reply for a command that is refused.
    #[cold]
    pub(super) fn push_command_error(&mut self, error: &CommandError) {
        self.push_error(&error.to_string());
    }

    /// Appends replies, once the batch is decided. Returns how many of all are errors, or `None` if
    /// the others need the store's next answer.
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

/// A `DEL` with many keys is performed in parts, but gets one reply. This takes the reply to one
/// part, which is the last line of `out`, and adds it to `del_total`: `:3` and `:2` give `:5`.
/// After the last part, it appends the total to `out`.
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

/// The number in a reply, if that is an integer.
fn parse_integer(reply: &[u8]) -> Option<i64> {
    str::from_utf8(reply.strip_prefix(b":")?).ok()?.trim_end().parse().ok()
}

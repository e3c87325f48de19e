//! Serves a connection for as long as its requests are [usual](super::usual_request) and prompt.
//! The first other one goes to hyper unread, with the rest of the connection. So the rules for
//! wrong, long and slow requests exist once.

use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf};
use tollkeeper_platform::clock::wall_now;

use crate::socket::Socket;
use crate::wakes::within;

use super::date::Date;
use super::exchange::{Answer, Exchange, Failure};
use super::request::RequestBody;
use super::response::HttpResponse;
use super::usual_request::{self, BYTES_MAX, Parsed};

/// A prompt request takes at most so many reads after its first. Each parses it from the start.
const LATER_READS_MAX: u32 = 4;

/// How long each of them may take.
const READ_TIME_MAX: Duration = Duration::from_millis(50);

/// The most that a connection keeps of the buffer for its responses.
const KEPT_BYTES_MAX: usize = 4096;

/// How the short way has ended.
pub(super) enum End {
    Closed,
    /// A request needs hyper. Its bytes were put back into the socket, so that hyper reads them.
    Unusual,
}

/// What one read of the socket has brought.
#[derive(PartialEq, Eq)]
enum Received {
    Bytes,
    /// The client sends no more.
    EndOfInput,
}

pub(super) struct ShortWay<'c, S> {
    socket: &'c mut Socket<S>,
    exchange: &'c Exchange,
    input: Box<[u8]>,
    /// The part of `input` that is not parsed.
    unread: Range<usize>,
    out: Vec<u8>,
    date: Date,
}

impl<'c, S: FnMut(&[u8]) + Unpin> ShortWay<'c, S> {
    pub(super) fn new(socket: &'c mut Socket<S>, exchange: &'c Exchange) -> Self {
        let input = vec![0; BYTES_MAX].into_boxed_slice();
        Self { socket, exchange, input, unread: 0..0, out: Vec::new(), date: Date::default() }
    }

    /// After `requests_per_turn` requests in a row, the other connections of the thread go first.
    pub(super) async fn serve(mut self, requests_per_turn: usize) -> Result<End, Failure> {
        let exchange = self.exchange;
        let mut later_reads = 0;
        while poll_fn(|context| self.poll_next_request(context)).await {
            let mut answer = match usual_request::parse(&self.input[self.unread.clone()]) {
                Parsed::Whole { head, body, bytes } => {
                    self.unread.start += bytes;
                    exchange.port.answer(exchange, head, RequestBody::Whole(body))
                }
                Parsed::Unusual => return Ok(self.give_up()),
                // A proxy may announce the body of its client's request, and never send it.
                Parsed::WithoutBody(head) if !exchange.port.reads_body(&head) => {
                    return Ok(self.give_up());
                }
                Parsed::WithoutBody(_) | Parsed::PartOfHead => {
                    later_reads += 1;
                    if later_reads > LATER_READS_MAX || !self.read_more().await {
                        return Ok(self.give_up());
                    }
                    continue;
                }
            };
            later_reads = 0;

            let is_turn_over = exchange.begin_request().is_multiple_of(requests_per_turn);
            if is_turn_over && !self.unread.is_empty() {
                tokio::task::yield_now().await;
            }
            let mut response = poll_fn(|context| self.poll_answer(&mut answer, context)).await?;
            if exchange.is_closing.get() {
                response.close_connection();
            }

            usual_request::write(&response, self.date.at(wall_now()), &mut self.out);
            self.socket.write_all(&self.out).await?;
            self.socket.flush().await?;
            self.out.clear();
            self.out.shrink_to(KEPT_BYTES_MAX);
            if response.closes_connection() {
                break;
            }
        }

        // It fails if the client has reset the connection, which it may do between requests.
        let _ = self.socket.shutdown().await;
        Ok(End::Closed)
    }

    fn give_up(self) -> End {
        self.socket.put_back(&self.input[self.unread]);
        End::Unusual
    }

    /// Waits for the first byte of a request. `false`: the connection ends instead.
    fn poll_next_request(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if !self.unread.is_empty() {
            return Poll::Ready(true);
        }
        let read = self.poll_read(context);
        self.exchange.is_idle.set(read.is_pending());
        if read.is_pending() && self.exchange.is_closing.get() {
            return Poll::Ready(false);
        }
        read.map(|read| matches!(read, Ok(Received::Bytes)))
    }

    /// Whether more of a request has come in time, and had room.
    async fn read_more(&mut self) -> bool {
        if self.unread.len() == self.input.len() {
            return false;
        }
        let read = within(READ_TIME_MAX, poll_fn(|context| self.poll_read(context))).await;
        matches!(read, Ok(Ok(Received::Bytes)))
    }

    /// Waits for the response, unless the client leaves. One that has left already is not charged.
    fn poll_answer(
        &mut self,
        answer: &mut Answer<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Result<HttpResponse, Failure>> {
        if self.unread.is_empty() && self.poll_read(context)? == Poll::Ready(Received::EndOfInput) {
            return Poll::Ready(Err(Failure::Left));
        }
        answer.as_mut().poll(context).map(Ok)
    }

    /// Reads once.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Received>> {
        if !self.unread.is_empty() {
            self.input.copy_within(self.unread.clone(), 0);
        }
        self.unread = 0..self.unread.len();

        let mut buffer = ReadBuf::new(&mut self.input[self.unread.end..]);
        ready!(Pin::new(&mut *self.socket).poll_read(context, &mut buffer))?;
        self.unread.end += buffer.filled().len();
        Poll::Ready(Ok(if buffer.filled().is_empty() {
            Received::EndOfInput
        } else {
            Received::Bytes
        }))
    }
}

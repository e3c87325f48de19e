//! Serves a connection for as long as its requests are [usual](super::fast_codec) and prompt.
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
use crate::wakes::lazy_timeout;

use super::context::{ConnectionContext, ConnectionError, ResponseFuture};
use super::date::DateCache;
use super::fast_codec::{self, BYTES_MAX, ParseOutcome};
use super::request::RequestBody;
use super::response::HttpResponse;

/// A prompt request takes at most so many reads after its first. Each parses it from the start.
const EXTRA_READS_MAX: u32 = 4;

/// How long each of them may take.
const READ_TIME_MAX: Duration = Duration::from_millis(50);

/// The most that a connection keeps of the buffer for its responses.
const RETAINED_BYTES_MAX: usize = 4096;

/// How the short way has ended.
pub(super) enum FastPathExit {
    Closed,
    /// A request needs hyper. Its bytes were put back into the socket, so that hyper reads them.
    NeedsSlowPath,
}

/// What one read of the socket has brought.
#[derive(PartialEq, Eq)]
enum ReadOutcome {
    Bytes,
    /// The client sends no more.
    EndOfInput,
}

pub(super) struct FastPath<'c, S> {
    socket: &'c mut Socket<S>,
    connection: &'c ConnectionContext,
    input: Box<[u8]>,
    /// The part of `input` that is not parsed.
    unread: Range<usize>,
    out: Vec<u8>,
    date: DateCache,
}

impl<'c, S: FnMut(&[u8]) + Unpin> FastPath<'c, S> {
    pub(super) fn new(socket: &'c mut Socket<S>, connection: &'c ConnectionContext) -> Self {
        let input = vec![0; BYTES_MAX].into_boxed_slice();
        Self {
            socket,
            connection,
            input,
            unread: 0..0,
            out: Vec::new(),
            date: DateCache::default(),
        }
    }

    /// After `requests_per_turn` requests in a row, the other connections of the thread go first.
    pub(super) async fn serve(
        mut self,
        requests_per_yield: usize,
    ) -> Result<FastPathExit, ConnectionError> {
        let exchange = self.connection;
        let mut later_reads = 0;
        while poll_fn(|context| self.poll_next_request(context)).await {
            let mut answer = match fast_codec::parse(&self.input[self.unread.clone()]) {
                ParseOutcome::Complete { head, body, bytes } => {
                    self.unread.start += bytes;
                    exchange.port.handle_request(exchange, head, RequestBody::Buffered(body))
                }
                ParseOutcome::Unsupported => return Ok(self.fall_back()),
                // A proxy may announce the body of its client's request, and never send it.
                ParseOutcome::PartialBody(head) if !exchange.port.reads_body(&head) => {
                    return Ok(self.fall_back());
                }
                ParseOutcome::PartialBody(_) | ParseOutcome::PartialHead => {
                    later_reads += 1;
                    if later_reads > EXTRA_READS_MAX || !self.read_more().await {
                        return Ok(self.fall_back());
                    }
                    continue;
                }
            };
            later_reads = 0;

            let should_yield = exchange.begin_request().is_multiple_of(requests_per_yield);
            if should_yield && !self.unread.is_empty() {
                tokio::task::yield_now().await;
            }
            let mut response = poll_fn(|context| self.poll_response(&mut answer, context)).await?;
            if exchange.is_closing.get() {
                response.close_connection();
            }

            fast_codec::write(&response, self.date.format(wall_now()), &mut self.out);
            self.socket.write_all(&self.out).await?;
            self.socket.flush().await?;
            self.out.clear();
            self.out.shrink_to(RETAINED_BYTES_MAX);
            if response.closes_connection() {
                break;
            }
        }

        // It fails if the client has reset the connection, which it may do between requests.
        let _ = self.socket.shutdown().await;
        Ok(FastPathExit::Closed)
    }

    fn fall_back(self) -> FastPathExit {
        self.socket.push_back(&self.input[self.unread]);
        FastPathExit::NeedsSlowPath
    }

    /// Waits for the first byte of a request. `false`: the connection ends instead.
    fn poll_next_request(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if !self.unread.is_empty() {
            return Poll::Ready(true);
        }
        let read = self.poll_read(context);
        self.connection.is_idle.set(read.is_pending());
        if read.is_pending() && self.connection.is_closing.get() {
            return Poll::Ready(false);
        }
        read.map(|read| matches!(read, Ok(ReadOutcome::Bytes)))
    }

    /// Whether more of a request has come in time, and had room.
    async fn read_more(&mut self) -> bool {
        if self.unread.len() == self.input.len() {
            return false;
        }
        let read = lazy_timeout(READ_TIME_MAX, poll_fn(|context| self.poll_read(context))).await;
        matches!(read, Ok(Ok(ReadOutcome::Bytes)))
    }

    /// Waits for the response, unless the client leaves. One that has left already is not charged.
    fn poll_response(
        &mut self,
        answer: &mut ResponseFuture<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Result<HttpResponse, ConnectionError>> {
        if self.unread.is_empty()
            && self.poll_read(context)? == Poll::Ready(ReadOutcome::EndOfInput)
        {
            return Poll::Ready(Err(ConnectionError::Disconnected));
        }
        answer.as_mut().poll(context).map(Ok)
    }

    /// Reads once.
    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ReadOutcome>> {
        if !self.unread.is_empty() {
            self.input.copy_within(self.unread.clone(), 0);
        }
        self.unread = 0..self.unread.len();

        let mut buffer = ReadBuf::new(&mut self.input[self.unread.end..]);
        ready!(Pin::new(&mut *self.socket).poll_read(context, &mut buffer))?;
        self.unread.end += buffer.filled().len();
        Poll::Ready(Ok(if buffer.filled().is_empty() {
            ReadOutcome::EndOfInput
        } else {
            ReadOutcome::Bytes
        }))
    }
}

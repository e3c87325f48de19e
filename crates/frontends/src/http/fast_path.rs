//! Serves typical HTTP/1.1 requests without the overhead of hyper.
//!
//! The fast path continues while requests arrive promptly and [`fast_codec`] supports them. At the
//! first other request, the unconsumed bytes are pushed back into the socket, and hyper serves the
//! rest of the connection. The rules for invalid, oversized and slow requests therefore exist only
//! once.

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

/// The maximum number of reads for one request, after the first. Each read parses the request again
/// from the start.
const EXTRA_READS_MAX: u32 = 4;

/// The timeout for each extra read.
const READ_TIME_MAX: Duration = Duration::from_millis(50);

/// The maximum capacity that the output buffer keeps between responses.
const RETAINED_BYTES_MAX: usize = 4096;

pub(super) enum FastPathExit {
    Closed,
    /// A request needs hyper. Its bytes have been pushed back into the socket.
    NeedsSlowPath,
}

#[derive(PartialEq, Eq)]
enum ReadOutcome {
    Bytes,
    EndOfInput,
}

pub(super) struct FastPath<'c, S> {
    socket: &'c mut Socket<S>,
    connection: &'c ConnectionContext,
    input: Box<[u8]>,
    /// The part of `input` that has been received but not yet consumed.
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

    /// Serves requests until the connection closes or needs the slow path. While requests are
    /// pipelined, yields to the thread's other connections every `requests_per_yield` requests.
    pub(super) async fn serve(
        mut self,
        requests_per_yield: usize,
    ) -> Result<FastPathExit, ConnectionError> {
        let connection = self.connection;
        let mut extra_reads = 0;
        while poll_fn(|context| self.poll_next_request(context)).await {
            let mut response_future = match fast_codec::parse(&self.input[self.unread.clone()]) {
                ParseOutcome::Complete { head, body, bytes } => {
                    self.unread.start += bytes;
                    connection.port.handle_request(connection, head, RequestBody::Buffered(body))
                }
                ParseOutcome::Unsupported => return Ok(self.fall_back()),
                // A proxy may declare the length of its client's body and never send that body.
                ParseOutcome::PartialBody(head) if !connection.port.reads_body(&head) => {
                    return Ok(self.fall_back());
                }
                ParseOutcome::PartialBody(_) | ParseOutcome::PartialHead => {
                    extra_reads += 1;
                    if extra_reads > EXTRA_READS_MAX || !self.read_more().await {
                        return Ok(self.fall_back());
                    }
                    continue;
                }
            };
            extra_reads = 0;

            let should_yield = connection.begin_request().is_multiple_of(requests_per_yield);
            if should_yield && !self.unread.is_empty() {
                tokio::task::yield_now().await;
            }
            let mut response =
                poll_fn(|context| self.poll_response(&mut response_future, context)).await?;
            if connection.is_closing.get() {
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

        // Shutdown fails if the client has reset the connection, which is legitimate between
        // requests.
        let _ = self.socket.shutdown().await;
        Ok(FastPathExit::Closed)
    }

    fn fall_back(self) -> FastPathExit {
        self.socket.push_back(&self.input[self.unread]);
        FastPathExit::NeedsSlowPath
    }

    /// Polls for the first byte of a request. Returns `false` if the connection should close
    /// instead.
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

    /// Reads more of a partial request. Returns `false` if the buffer is full or no bytes arrive in
    /// time.
    async fn read_more(&mut self) -> bool {
        if self.unread.len() == self.input.len() {
            return false;
        }
        let read = lazy_timeout(READ_TIME_MAX, poll_fn(|context| self.poll_read(context))).await;
        matches!(read, Ok(Ok(ReadOutcome::Bytes)))
    }

    /// Polls for the response, and fails if the client disconnects. The socket is polled first, so
    /// that a client that has already disconnected is not charged.
    fn poll_response(
        &mut self,
        response_future: &mut ResponseFuture<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Result<HttpResponse, ConnectionError>> {
        if self.unread.is_empty()
            && self.poll_read(context)? == Poll::Ready(ReadOutcome::EndOfInput)
        {
            return Poll::Ready(Err(ConnectionError::Disconnected));
        }
        response_future.as_mut().poll(context).map(Ok)
    }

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

//! A stream wrapper for connections that an HTTP library serves.
//!
//! hyper and h2 do their own I/O and buffering. The wrapper adds a timeout for clients that stop
//! reading, a callback that sees input before the library does, memory accounting and a lingering
//! close. It also reports problems that the libraries hide: clients of another protocol, and reset
//! streams.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use tollkeeper_platform::tls::Stream;
use tollkeeper_service::UnservedCause;

use super::buffer_memory::BufferMemoryGuard;
use super::detected_protocol::HTTP2_PREFACE;
use super::frame_scanner::FrameScanner;
use super::head_scanner::HeadScanner;
use super::reporter::UnservedReporter;

/// The HTTP/2 error codes of streams that end normally or are no longer needed.
const NO_ERROR: u32 = 0;
const CANCEL: u32 = 8;

/// The HTTP/2 error code for a stream beyond the concurrency limit.
const REFUSED_STREAM: u32 = 7;

/// The maximum input that a lingering connection discards.
const LINGER_BYTES_MAX: usize = 64 << 20;

/// The start of hyper's response to an oversized request head, after which it closes the
/// connection.
const HEAD_REFUSAL: &[u8] = b"HTTP/1.1 431";

/// The largest read buffer that hyper retains after a long HTTP/1 head.
const LIBRARY_BUFFER_BYTES_MAX: usize = 256 << 10;

/// A buffer up to this size is never refused once it holds a complete HTTP/1 head. Otherwise hyper
/// would drop the connection without telling the client that there is no memory for the body.
const FIRST_READ_BYTES_MAX: usize = 12 << 10;

/// A response up to this size is copied into one buffer, which is cheaper than a vectored write.
const COALESCED_BYTES_MAX: usize = 2048;

pub(super) struct Socket<S> {
    stream: Stream,
    /// Called with all bytes that are read from the stream.
    on_read: S,
    /// Bytes to return before reading from the stream.
    pushback: Vec<u8>,
    stall_timeout: Duration,
    /// Runs while a write is blocked.
    stall_timer: Option<Pin<Box<Sleep>>>,
    reporter: UnservedReporter,
    has_first_bytes: bool,
    /// Finds stream resets in the output. `None` once the client is known not to speak HTTP/2.
    sent_frames: Option<FrameScanner>,
    linger: Option<Linger>,
    /// Scans the HTTP/1 input since the last response.
    head_scanner: HeadScanner,
    /// Bytes read since the last write, all of which the library may still hold.
    unanswered_bytes: usize,
    /// An estimate of the read buffer that hyper retains between HTTP/1 requests.
    library_buffer_bytes: usize,
    memory: BufferMemoryGuard,
}

/// The state of a lingering close, which discards input after the last response.
///
/// Closing a socket with unread input resets the connection, and the client may then lose the
/// response.
struct Linger {
    timeout: Duration,
    is_enabled: Arc<AtomicBool>,
    bytes_remaining: usize,
    /// Starts when discarding begins.
    timer: Option<Pin<Box<Sleep>>>,
    is_shut_down: bool,
}

impl Linger {
    /// Discards input until it ends, `is_last` returns true, or the time or byte limit is reached.
    fn poll_discard(
        &mut self,
        stream: &mut Stream,
        context: &mut Context<'_>,
        mut is_last: impl FnMut(&[u8]) -> bool,
    ) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(self.timeout)));
        let mut bytes = [0; 8192];
        while self.bytes_remaining > 0 && timer.as_mut().poll(context).is_pending() {
            let mut buffer = ReadBuf::new(&mut bytes);
            let read = ready!(Pin::new(&mut *stream).poll_read(context, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() || is_last(buffer.filled()) {
                break;
            }
            self.bytes_remaining = self.bytes_remaining.saturating_sub(buffer.filled().len());
        }
        Poll::Ready(())
    }

    fn poll_shutdown(
        &mut self,
        stream: &mut Stream,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            ready!(Pin::new(&mut *stream).poll_shutdown(context))?;
            self.is_shut_down = true;
            self.timer = None;
        }
        // Relaxed ordering is enough: the connection's own task sets the flag.
        if self.is_enabled.load(Ordering::Relaxed) {
            ready!(self.poll_discard(stream, context, |_| false));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: FnMut(&[u8]) + Unpin> Socket<S> {
    pub(super) fn new(
        stream: Stream,
        reporter: UnservedReporter,
        stall_timeout: Duration,
        on_read: S,
    ) -> Self {
        let sent_frames = Some(FrameScanner::for_server());
        Self {
            stream,
            on_read,
            pushback: Vec::new(),
            stall_timeout,
            stall_timer: None,
            unanswered_bytes: 0,
            library_buffer_bytes: 0,
            memory: BufferMemoryGuard::new(&reporter),
            reporter,
            has_first_bytes: false,
            sent_frames,
            linger: None,
            head_scanner: HeadScanner::default(),
        }
    }

    /// Enables lingering: a 431 response waits for the end of the request head, and while
    /// `is_enabled` is true, shutdown waits for the client to close. Each wait lasts at most
    /// `timeout`.
    pub(super) fn with_linger(self, timeout: Duration, is_enabled: Arc<AtomicBool>) -> Self {
        let linger = Linger {
            timeout,
            is_enabled,
            bytes_remaining: LINGER_BYTES_MAX,
            timer: None,
            is_shut_down: false,
        };
        Self { linger: Some(linger), ..self }
    }

    /// Makes the next reads return `bytes`, which must be the start of a request.
    pub(super) fn push_back(&mut self, bytes: &[u8]) {
        self.pushback = bytes.to_vec();
        self.head_scanner = HeadScanner::default();
        self.head_scanner.scan(bytes);
    }

    #[cold]
    fn read_pushback(&mut self, buffer: &mut ReadBuf<'_>) {
        let (now, later) = self.pushback.split_at(self.pushback.len().min(buffer.remaining()));
        buffer.put_slice(now);
        self.pushback = later.to_vec();
    }

    fn is_http1(&self) -> bool {
        self.sent_frames.is_none()
    }

    fn record_received(&mut self, bytes: &[u8]) {
        if !self.has_first_bytes && !bytes.is_empty() {
            self.has_first_bytes = true;
            self.reporter.check_protocol(bytes);
            let is_http2 =
                bytes.iter().zip(HTTP2_PREFACE).all(|(found, expected)| found == expected);
            if !is_http2 {
                self.sent_frames = None;
            }
        }
        if self.is_http1() {
            self.head_scanner.scan(bytes);
        }
        (self.on_read)(bytes);
    }

    /// Delays a 431 response until the rest of the request head has been discarded. See
    /// [`HeadScanner`] for why.
    fn poll_head_end(&mut self, response: &[u8], context: &mut Context<'_>) -> Poll<()> {
        let Self { stream, linger, head_scanner, .. } = self;
        let Some(linger) = linger else { return Poll::Ready(()) };
        if head_scanner.is_complete() || !response.starts_with(HEAD_REFUSAL) {
            return Poll::Ready(());
        }

        linger.poll_discard(stream, context, |bytes| {
            head_scanner.scan(bytes);
            head_scanner.is_complete()
        })
    }

    /// Updates the memory estimate, and reports HTTP/2 stream resets in `bytes`.
    fn record_sent(&mut self, bytes: &[u8]) {
        let answered = std::mem::take(&mut self.unanswered_bytes);
        if self.is_http1() {
            self.head_scanner.record_response();
            self.library_buffer_bytes =
                self.library_buffer_bytes.max(answered).min(LIBRARY_BUFFER_BYTES_MAX);
        }
        self.memory.resize(self.library_buffer_bytes);

        let Some(sent_frames) = &mut self.sent_frames else { return };
        sent_frames.scan(bytes, |_, code| {
            let detail = match code {
                NO_ERROR | CANCEL => return,
                REFUSED_STREAM => "a stream was refused: its connection has too many at a time",
                _ => {
                    "a stream was reset: its `:authority` or other headers are invalid or too large"
                }
            };
            self.reporter.report(UnservedCause::ResetStream, &detail);
        });
    }

    /// Turns a write that has been pending for `stall_timeout` into an error.
    fn enforce_stall_timeout<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.stall_timer = None;
            return polled;
        }
        let stall_timeout = self.stall_timeout;
        let stall_timer = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(stall_timeout)));
        stall_timer.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: FnMut(&[u8]) + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.pushback.is_empty() {
            self.read_pushback(buffer);
            return Poll::Ready(Ok(()));
        }

        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if let Poll::Ready(Ok(())) = polled {
            self.record_received(&buffer.filled()[before..]);
            self.unanswered_bytes += buffer.filled().len() - before;
            // A growing buffer has up to twice the capacity that it needs, so assume 1.5 times.
            let bytes =
                self.library_buffer_bytes.max(self.unanswered_bytes + self.unanswered_bytes / 2);
            if bytes <= FIRST_READ_BYTES_MAX && self.head_scanner.is_complete() {
                self.memory.resize(bytes);
            } else if !self.memory.try_resize(bytes) {
                return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
            }
        }
        polled
    }
}

impl<S: FnMut(&[u8]) + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_head_end(bytes, context));
        let polled = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(written)) = polled {
            self.record_sent(&bytes[..written]);
        }
        self.enforce_stall_timeout(polled, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(context);
        self.enforce_stall_timeout(polled, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { stream, linger, .. } = &mut *self;
        match linger {
            Some(linger) => linger.poll_shutdown(stream, context),
            None => Pin::new(stream).poll_shutdown(context),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = [MaybeUninit::uninit(); COALESCED_BYTES_MAX];
        match slices {
            [only] => return self.poll_write(context, only),
            [head, body] if head.len() + body.len() <= COALESCED_BYTES_MAX => {
                let mut joined = ReadBuf::uninit(&mut buffer);
                joined.put_slice(head);
                joined.put_slice(body);
                return self.poll_write(context, joined.filled());
            }
            _ => {}
        }

        ready!(self.poll_head_end(slices.first().map_or(&[], |first| first), context));
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        if let Poll::Ready(Ok(mut written)) = polled {
            for slice in slices {
                let part = written.min(slice.len());
                self.record_sent(&slice[..part]);
                written -= part;
            }
        }
        self.enforce_stall_timeout(polled, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

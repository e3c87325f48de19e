//! A connection that carries [frames]. It buffers incomplete input and output itself. So a caller
//! may stop waiting at any time, and the next caller continues at the same byte.
//!
//! The node that *uses* a connection sends the requests, and the other one *serves* it. The names
//! say `dialed` and `accepted` for these roles, even if the serving node has connected
//! (`callbacks.rs`).
//!
//! Each start of a node begins another of its [runs]. A connection knows which run is at the other
//! end, if that has introduced itself.
//!
//! [frames]: crate::wire
//! [runs]: crate::peer::incarnations

use core::future::poll_fn;
use core::pin::{Pin, pin};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Sleep, sleep_until};

use crate::formats::wire::{self, Frame, FrameKind, WireError};
use crate::timing::tick::{Tick, TickInstant};

use super::net::{Stream, timed_out};
use super::{Environment, TransportCounts};

/// The node that uses a connection closes it after this many slow ticks without any input. A long
/// election timeout raises this number and [`IDLE_TICKS_MAX_ACCEPTED`].
const IDLE_TICKS_MAX_DIALED: u32 = 4;
/// The node that serves a connection waits longer, because the other end may pause between two
/// uses.
const IDLE_TICKS_MAX_ACCEPTED: u32 = 20;
/// How often the node that serves a connection sends a ping.
const ACCEPTED_PING_INTERVAL: Duration = Tick::SLOW.saturating_mul(2);
/// How often the node that uses it does. That is enough, because the other end waits longer.
const DIALED_PING_INTERVAL: Duration = Tick::SLOW.saturating_mul(8);

/// How many bytes one read asks for. The rest of a longer frame is read at once.
const READ_BYTES: usize = 64 << 10;
/// No more frames are encoded while this many bytes wait to be written. One frame may exceed it.
pub(super) const WRITE_BYTES: usize = 256 << 10;

/// An empty output buffer with more capacity than this is freed.
const KEPT_OUTPUT_BYTES_MAX: usize = 4 * WRITE_BYTES;
/// The input buffer grows before a read if it has less free capacity than this.
const SPARE_INPUT_BYTES_MIN: usize = READ_BYTES / 16;

/// A connection to a peer.
pub(super) struct PeerConnection {
    stream: Stream,
    /// Bytes that were read and do not make a whole frame yet.
    input: BytesMut,
    /// Bytes that are yet to be written.
    output: BytesMut,
    expected: &'static [FrameKind],
    counts: Arc<TransportCounts>,
    /// Whether bytes arrived since [`PeerConnection::has_read`] was last called.
    has_read: bool,
    /// The highest version of the protocol that both nodes speak; 0 until the handshake is done.
    pub(super) version: u16,
    /// The id of the cluster for which the connection was opened; zeros until the handshake is
    /// done.
    pub(super) cluster: [u8; 16],
    /// The run of the other end, if it has sent an introduction.
    pub(super) incarnation: Option<u64>,
}

impl PeerConnection {
    /// Accepts only frames of the `expected` kinds. Any other frame is an error.
    pub(super) fn new(
        stream: Stream,
        expected: &'static [FrameKind],
        counts: Arc<TransportCounts>,
    ) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            expected,
            counts,
            has_read: false,
            version: 0,
            cluster: [0; 16],
            incarnation: None,
        }
    }

    /// Changes the kinds of frames that are accepted.
    pub(super) fn set_expected(&mut self, expected: &'static [FrameKind]) {
        self.expected = expected;
    }

    /// Whether the caller should stop encoding frames, see [`WRITE_BYTES`].
    pub(super) fn is_full(&self) -> bool {
        self.output.len() >= WRITE_BYTES
    }

    /// Whether everything is written.
    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty()
    }

    /// Whether bytes arrived since the last call.
    pub(super) fn take_has_read(&mut self) -> bool {
        core::mem::take(&mut self.has_read)
    }

    /// Encodes a frame, to be written later.
    pub(super) fn put<T>(
        &mut self,
        put: impl FnOnce(&mut BytesMut) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let value = put(&mut self.output)?;
        self.counts.frames_sent.fetch_add(1, Relaxed);
        Ok(value)
    }

    /// Writes the buffered output.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.counts.bytes_sent.fetch_add(written as u64, Relaxed);
            self.output.advance(written);
        }

        // One long frame must not keep its memory for the life of the connection.
        if self.output.capacity() > KEPT_OUTPUT_BYTES_MAX {
            self.output = BytesMut::new();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Reads the next frame. Returns `None` at the end of the stream.
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Frame>>> {
        loop {
            if let Some(frame) = wire::read_frame(&mut self.input, self.expected)? {
                self.counts.frames_received.fetch_add(1, Relaxed);
                return Poll::Ready(Ok(Some(frame)));
            }

            if self.input.capacity() - self.input.len() < SPARE_INPUT_BYTES_MIN {
                self.input.reserve(READ_BYTES);
            }
            let read = ready!(self.poll_read(cx))?;
            if read == 0 && self.input.is_empty() {
                return Poll::Ready(Ok(None));
            }
            if read == 0 {
                let text = "the connection closed in the middle of a frame";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, text)));
            }
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
        self.counts.bytes_received.fetch_add(read as u64, Relaxed);
        self.has_read |= read > 0;
        Poll::Ready(Ok(read))
    }

    /// Writes the buffered output.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Reads the next frame, and writes the buffered output meanwhile. Returns `None` at the end of
    /// the stream.
    pub(super) async fn read_frame(&mut self) -> io::Result<Option<Frame>> {
        poll_fn(|cx| {
            if let Poll::Ready(Err(error)) = self.poll_flush(cx) {
                return Poll::Ready(Err(error));
            }
            self.poll_frame(cx)
        })
        .await
    }

    /// Waits for the next frame. If `wants_capacity`, it also returns once everything is written.
    pub(super) async fn next_event(&mut self, wants_capacity: bool) -> io::Result<Event> {
        poll_fn(|cx| {
            match self.poll_flush(cx) {
                Poll::Ready(Ok(())) if wants_capacity => return Poll::Ready(Ok(Event::Flushed)),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                _ => {}
            }
            Poll::Ready(match ready!(self.poll_frame(cx))? {
                Some(frame) => Ok(Event::Frame(frame)),
                None => Err(closed_by_peer()),
            })
        })
        .await
    }

    /// Writes the buffered output. If `reads`, also waits for the next frame. Otherwise it returns
    /// only with an error.
    pub(super) async fn flush_and_read_if(&mut self, reads: bool) -> io::Result<Frame> {
        poll_fn(|cx| match self.poll_flush(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ if reads => Poll::Ready(ready!(self.poll_frame(cx))?.ok_or_else(closed_by_peer)),
            _ => Poll::Pending,
        })
        .await
    }

    /// Like [`PeerConnection::read_frame`], but the end of the stream is an error.
    pub(super) async fn expect_frame(&mut self) -> io::Result<Frame> {
        self.read_frame().await?.ok_or_else(closed_by_peer)
    }
}

/// What happened on a connection.
pub(super) enum Event {
    /// A frame arrived.
    Frame(Frame),
    /// Everything is written.
    Flushed,
}

/// Sends pings, and notices when the other end is silent.
pub(super) struct KeepAlive {
    tick: Tick,
    next: Pin<Box<Sleep>>,
    ping_interval: Duration,
    /// When the next ping is due. All connections keep to one grid, so the peer wakes once for
    /// them.
    ping_at: TickInstant,
    /// The slow ticks in a row in which nothing has arrived.
    idle_ticks: u32,
    idle_ticks_max: u32,
}

impl KeepAlive {
    /// For the node that uses the connection.
    pub(super) fn dialed(environment: &Environment) -> Self {
        // One tick between two pings is silent anyway.
        let idle_ticks_max = environment.timing.stall_ticks(IDLE_TICKS_MAX_DIALED, Tick::SLOW) + 1;
        Self { ping_interval: DIALED_PING_INTERVAL, idle_ticks_max, ..Self::accepted(environment) }
    }

    /// For the node that serves the connection.
    pub(super) fn accepted(environment: &Environment) -> Self {
        let Environment { tick, timing, .. } = *environment;
        let next = Box::pin(sleep_until(tick.slow()));
        let idle_ticks_max = timing.stall_ticks(IDLE_TICKS_MAX_ACCEPTED, Tick::SLOW);
        Self {
            tick,
            next,
            ping_interval: ACCEPTED_PING_INTERVAL,
            ping_at: tick.slow(),
            idle_ticks: 0,
            idle_ticks_max,
        }
    }

    /// Waits for the next slow tick, at which the caller must call [`KeepAlive::ping`].
    pub(super) fn poll_tick(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.next.as_mut().poll(cx));
        self.next.as_mut().reset(self.tick.slow());
        Poll::Ready(())
    }

    /// Waits for the next slow tick, at which the caller must call [`KeepAlive::ping`].
    pub(super) async fn wait_tick(&mut self) {
        poll_fn(|cx| self.poll_tick(cx)).await;
    }

    /// Forgets the silence so far, because this end has not been reading.
    pub(super) fn reset_idle(&mut self) {
        self.idle_ticks = 0;
    }

    /// Encodes a ping, if one is due.
    ///
    /// # Errors
    /// Nothing has arrived for too long.
    pub(super) fn ping(&mut self, connection: &mut PeerConnection) -> io::Result<()> {
        self.idle_ticks = if connection.take_has_read() { 0 } else { self.idle_ticks + 1 };
        if self.idle_ticks >= self.idle_ticks_max {
            return Err(timed_out(Tick::SLOW * self.idle_ticks_max));
        }

        if TickInstant::now() < self.ping_at {
            return Ok(());
        }
        self.ping_at = self.tick.next(self.ping_interval);
        // While the peer does not read, one ping in the buffer is enough.
        if connection.is_flushed() {
            connection.put(|out| wire::put_empty(FrameKind::Ping, out))?;
        }
        Ok(())
    }
}

/// The error for a connection that the peer closed.
pub(super) fn closed_by_peer() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")
}

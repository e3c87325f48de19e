//! A buffered, framed connection to a peer, and the keep-alive that detects a dead one.
//!
//! Partial input and output stay in the connection's buffers, so all operations are cancel safe.
//!
//! One end of a connection sends the requests, and the other serves them. Names in this file call
//! these roles `dialed` and `accepted`, even after a dial-back, in which the serving node dials.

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

/// The requesting end closes a connection after this many slow ticks without input. A long election
/// timeout raises both idle limits.
const IDLE_TICKS_MAX_DIALED: u32 = 4;
/// The serving end waits longer, because the requesting end may pause between uses.
const IDLE_TICKS_MAX_ACCEPTED: u32 = 20;
const ACCEPTED_PING_INTERVAL: Duration = Tick::SLOW.saturating_mul(2);
/// The requesting end can ping less often, because the serving end has the longer idle limit.
const DIALED_PING_INTERVAL: Duration = Tick::SLOW.saturating_mul(8);

/// The space reserved for a read. The remainder of a longer frame is read in one call.
const READ_BYTES: usize = 64 << 10;
/// Callers stop encoding frames while this much output is buffered. The last frame may overshoot
/// it.
pub(super) const WRITE_BYTES: usize = 256 << 10;

/// A drained output buffer with a larger capacity is freed, so that one large frame does not pin
/// memory for the life of the connection.
const KEPT_OUTPUT_BYTES_MAX: usize = 4 * WRITE_BYTES;
/// The input buffer grows before a read if it has less spare capacity than this.
const SPARE_INPUT_BYTES_MIN: usize = READ_BYTES / 16;

/// A stream of frames in both directions.
pub(super) struct PeerConnection {
    stream: Stream,
    input: BytesMut,
    output: BytesMut,
    /// The frame kinds that the peer may send. Any other kind is an error.
    expected: &'static [FrameKind],
    counts: Arc<TransportCounts>,
    has_read: bool,
    /// The negotiated protocol version, or 0 during the handshake.
    pub(super) version: u16,
    /// The id of the cluster that the connection was opened for, or zeros during the handshake.
    pub(super) cluster: [u8; 16],
    /// The peer's incarnation, if it sent an introduction.
    pub(super) incarnation: Option<u64>,
}

impl PeerConnection {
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

    pub(super) fn set_expected(&mut self, expected: &'static [FrameKind]) {
        self.expected = expected;
    }

    /// Returns whether the caller should stop encoding frames until the output has been flushed.
    pub(super) fn is_full(&self) -> bool {
        self.output.len() >= WRITE_BYTES
    }

    pub(super) fn is_flushed(&self) -> bool {
        self.output.is_empty()
    }

    /// Returns whether any bytes have arrived since the previous call.
    pub(super) fn take_has_read(&mut self) -> bool {
        core::mem::take(&mut self.has_read)
    }

    /// Encodes one frame into the output buffer, without writing it.
    pub(super) fn encode_frame<T>(
        &mut self,
        put: impl FnOnce(&mut BytesMut) -> Result<T, WireError>,
    ) -> Result<T, WireError> {
        let value = put(&mut self.output)?;
        self.counts.frames_sent.fetch_add(1, Relaxed);
        Ok(value)
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.counts.bytes_sent.fetch_add(written as u64, Relaxed);
            self.output.advance(written);
        }

        if self.output.capacity() > KEPT_OUTPUT_BYTES_MAX {
            self.output = BytesMut::new();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Polls for the next frame. Returns `None` at the end of the stream.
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

    pub(super) async fn flush(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Reads the next frame while flushing the output. Returns `None` at the end of the stream.
    pub(super) async fn read_frame(&mut self) -> io::Result<Option<Frame>> {
        poll_fn(|cx| {
            if let Poll::Ready(Err(error)) = self.poll_flush(cx) {
                return Poll::Ready(Err(error));
            }
            self.poll_frame(cx)
        })
        .await
    }

    /// Waits for the next frame while flushing the output. With `wants_capacity`, also returns once
    /// the output has been flushed.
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

    /// Flushes the output and, if `reads` is set, waits for the next frame. Without `reads`, it
    /// completes only on an error.
    pub(super) async fn flush_and_read_if(&mut self, reads: bool) -> io::Result<Frame> {
        poll_fn(|cx| match self.poll_flush(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            _ if reads => Poll::Ready(ready!(self.poll_frame(cx))?.ok_or_else(closed_by_peer)),
            _ => Poll::Pending,
        })
        .await
    }

    /// Reads a frame like `read_frame`, but treats the end of the stream as an error.
    pub(super) async fn expect_frame(&mut self) -> io::Result<Frame> {
        self.read_frame().await?.ok_or_else(closed_by_peer)
    }
}

pub(super) enum Event {
    Frame(Frame),
    Flushed,
}

/// A timer that sends pings and detects a silent peer.
pub(super) struct KeepAlive {
    tick: Tick,
    next: Pin<Box<Sleep>>,
    ping_interval: Duration,
    /// When the next ping is due. All connections share one schedule, so the peer wakes once for
    /// all of their pings.
    ping_at: TickInstant,
    /// The number of consecutive slow ticks without input.
    idle_ticks: u32,
    idle_ticks_max: u32,
}

impl KeepAlive {
    /// Creates the keep-alive for the requesting end.
    pub(super) fn dialed(environment: &Environment) -> Self {
        // Allow one more, because even a healthy peer is silent for one tick between pings.
        let idle_ticks_max = environment.timing.stall_ticks(IDLE_TICKS_MAX_DIALED, Tick::SLOW) + 1;
        Self { ping_interval: DIALED_PING_INTERVAL, idle_ticks_max, ..Self::accepted(environment) }
    }

    /// Creates the keep-alive for the serving end.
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

    /// Polls for the next slow tick. The caller must then call `ping`.
    pub(super) fn poll_tick(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.next.as_mut().poll(cx));
        self.next.as_mut().reset(self.tick.slow());
        Poll::Ready(())
    }

    /// Waits for the next slow tick. The caller must then call `ping`.
    pub(super) async fn wait_tick(&mut self) {
        poll_fn(|cx| self.poll_tick(cx)).await;
    }

    /// Resets the idle count. Call it while this end is not reading, when silence proves nothing.
    pub(super) fn reset_idle(&mut self) {
        self.idle_ticks = 0;
    }

    /// Encodes a ping if one is due.
    ///
    /// # Errors
    ///
    /// Fails if the peer has been silent for too long.
    pub(super) fn ping(&mut self, connection: &mut PeerConnection) -> io::Result<()> {
        self.idle_ticks = if connection.take_has_read() { 0 } else { self.idle_ticks + 1 };
        if self.idle_ticks >= self.idle_ticks_max {
            return Err(timed_out(Tick::SLOW * self.idle_ticks_max));
        }

        if TickInstant::now() < self.ping_at {
            return Ok(());
        }
        self.ping_at = self.tick.next(self.ping_interval);
        // Do not accumulate pings while the peer is not reading.
        if connection.is_flushed() {
            connection.encode_frame(|out| wire::put_empty(FrameKind::Ping, out))?;
        }
        Ok(())
    }
}

pub(super) fn closed_by_peer() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection")
}

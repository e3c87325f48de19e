//! Transfers snapshots between nodes.
//!
//! The sender sends the length and metadata, then the chunks, then a CRC-32C of all bytes. The
//! receiver installs the snapshot, replacing its own state, only after verifying all of it. An
//! incomplete snapshot is discarded.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{interval, timeout};

use crate::formats::wire::{self, CHUNK_BYTES_MAX, Frame, FrameKind, SnapshotBegin};
use crate::runtime::blocking::run_blocking;
use crate::types::{Snapshot, SnapshotFile, SnapshotMeta, Vote};

use super::Environment;
use super::connection::{Event, PeerConnection};
use super::net::{timed_out, with_timeout};

/// The timeout for one chunk, and for the next progress frame from a receiver that is installing.
pub(super) const CHUNK_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a receiver sends a progress frame while it installs a snapshot.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How many snapshots a node receives concurrently.
pub(super) const RECEIVING_MAX: usize = 1;
/// How long an incoming snapshot waits for the previous transfer to end.
pub(super) const RECEIVING_WAIT: Duration = Duration::from_secs(1);

/// The storage for a node's snapshots. All methods may block.
pub trait SnapshotStore: Send + Sync + 'static {
    /// Opens a snapshot for sending. It stays readable until the returned value is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is missing or corrupt.
    fn read(&self, file: SnapshotFile) -> io::Result<Box<dyn OutgoingSnapshot>>;

    /// Prepares to receive a snapshot of `length` bytes, without putting it into use.
    ///
    /// # Errors
    ///
    /// Fails if there is not enough disk space.
    fn receive(&self, meta: &SnapshotMeta, length: u64) -> io::Result<Box<dyn IncomingSnapshot>>;
}

/// A snapshot that is open for sending.
pub trait OutgoingSnapshot: Send {
    /// Returns the total size in bytes.
    fn length(&self) -> u64;

    /// Reads between 1 and `length` bytes at `offset`. Offsets increase from call to call.
    ///
    /// # Errors
    ///
    /// Fails if the disk cannot be read.
    fn chunk(&mut self, offset: u64, length: usize) -> io::Result<Bytes>;
}

/// A partially received snapshot. Dropping it discards the data.
pub trait IncomingSnapshot: Send {
    /// Appends the next chunk.
    ///
    /// # Errors
    ///
    /// Fails if the disk cannot be written. The caller must then drop the snapshot.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Verifies the snapshot and syncs it to disk. Returns the node's latest snapshot, which is
    /// this one unless the node already has a later one.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is corrupt, or on a disk error.
    fn finish(self: Box<Self>) -> io::Result<Snapshot>;
}

/// Sends a snapshot, and returns the receiver's vote once the receiver has installed it.
pub(super) async fn send(
    environment: &Environment,
    connection: &mut PeerConnection,
    vote: Vote,
    meta: SnapshotMeta,
    file: SnapshotFile,
) -> io::Result<Vote> {
    let snapshots = Arc::clone(&environment.snapshots);
    let mut reading = run_blocking(move || snapshots.read(file)).await??;
    let length = reading.length();

    connection
        .encode_frame(|out| wire::put_snapshot_begin(&SnapshotBegin { vote, length, meta }, out))?;
    let frame = read_response(connection).await?;
    if frame.kind != FrameKind::SnapshotReady {
        return parse_outcome(&frame);
    }

    let mut offset = 0;
    let mut checksum = 0;
    while offset < length {
        let chunk_bytes_max =
            CHUNK_BYTES_MAX.min(usize::try_from(length - offset).unwrap_or(usize::MAX));
        let (returned, chunk) = run_blocking(move || {
            let chunk = reading.chunk(offset, chunk_bytes_max);
            (reading, chunk)
        })
        .await?;
        reading = returned;
        let chunk = chunk?;
        if chunk.is_empty() || chunk.len() > chunk_bytes_max {
            let text = format!(
                "reading the snapshot gave {} bytes at offset {offset} of {length}",
                chunk.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        checksum = crc32c::crc32c_append(checksum, &chunk);
        connection.encode_frame(|out| {
            wire::put_numbered(FrameKind::SnapshotChunk, offset, &chunk, out)
        })?;
        offset += chunk.len() as u64;

        // Wait for the chunk to be flushed. The receiver sends a frame here only to abort.
        match with_timeout(CHUNK_TIME_MAX, connection.next_event(true)).await? {
            Event::Flushed => {}
            Event::Frame(frame) => return parse_outcome(&frame),
        }
    }

    debug_assert_eq!(offset, length, "the chunks add up to the announced length");
    connection.encode_frame(|out| wire::put_snapshot_end(checksum, out))?;
    loop {
        let frame = read_response(connection).await?;
        if frame.kind != FrameKind::SnapshotWorking {
            let vote = parse_outcome(&frame)?;
            environment.counts.snapshots_sent.fetch_add(1, Relaxed);
            return Ok(vote);
        }
    }
}

async fn read_response(connection: &mut PeerConnection) -> io::Result<Frame> {
    with_timeout(CHUNK_TIME_MAX, connection.expect_frame()).await
}

/// Decodes the receiver's final frame into its vote or its error.
fn parse_outcome(frame: &Frame) -> io::Result<Vote> {
    match frame.kind {
        FrameKind::SnapshotDone => Ok(wire::read_snapshot_done(&frame.body)?),
        FrameKind::SnapshotFailed => Err(io::Error::other(wire::read_text(&frame.body))),
        _ => Err(wire::WireError::Kind(frame.kind as u8).into()),
    }
}

/// Receives and verifies a snapshot's chunks, and returns the result of
/// [`IncomingSnapshot::finish`].
pub(super) async fn receive(
    environment: &Environment,
    connection: &mut PeerConnection,
    begin: &SnapshotBegin,
) -> io::Result<Snapshot> {
    let snapshots = Arc::clone(&environment.snapshots);
    let meta = begin.meta.clone();
    let length = begin.length;
    let mut receiving = run_blocking(move || snapshots.receive(&meta, length)).await??;
    connection.encode_frame(|out| wire::put_empty(FrameKind::SnapshotReady, out))?;

    let mut received = 0;
    let mut checksum = 0;
    let expected = loop {
        let frame = with_timeout(CHUNK_TIME_MAX, connection.expect_frame()).await?;
        match frame.kind {
            FrameKind::SnapshotChunk => {}
            FrameKind::SnapshotEnd => break wire::read_snapshot_end(&frame.body)?,
            kind => return Err(wire::WireError::Kind(kind as u8).into()),
        }

        let (offset, chunk) = wire::read_numbered(frame.body)?;
        let chunk_end = received + chunk.len() as u64;
        if offset != received || chunk.is_empty() || chunk_end > length {
            let text = format!(
                "received a chunk of {} bytes for offset {offset} of {length}, expected {received}",
                chunk.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        checksum = crc32c::crc32c_append(checksum, &chunk);
        received = chunk_end;
        let (returned, written) = run_blocking(move || {
            let written = receiving.write(&chunk);
            (receiving, written)
        })
        .await?;
        receiving = returned;
        written?;
    };

    if received != length || checksum != expected {
        let text = format!(
            "received a snapshot of {received} bytes with checksum {checksum:#010x}, expected \
             {length} with {expected:#010x}"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    let finishing = run_blocking(move || receiving.finish());
    // The three errors are from the connection, the blocking task and the snapshot.
    let snapshot = with_progress(connection, finishing).await???;
    environment.counts.snapshots_received.fetch_add(1, Relaxed);
    Ok(snapshot)
}

/// Awaits `work`, and sends progress frames meanwhile so that the sender does not time out. `work`
/// has no timeout, because its duration depends on the size of the table.
pub(super) async fn with_progress<T>(
    connection: &mut PeerConnection,
    work: impl Future<Output = T>,
) -> io::Result<T> {
    let mut work = core::pin::pin!(work);
    let mut sign = interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return Ok(done),
            _ = sign.tick() => {
                connection.encode_frame(|out| wire::put_empty(FrameKind::SnapshotWorking, out))?;
                if timeout(CHUNK_TIME_MAX, connection.flush()).await.is_err() {
                    return Err(timed_out(CHUNK_TIME_MAX));
                }
            }
        }
    }
}

/// Tells the sender why receiving or installing failed.
pub(super) async fn send_failure(
    connection: &mut PeerConnection,
    error: &io::Error,
) -> io::Result<()> {
    let text = error.to_string();
    connection.encode_frame(|out| wire::put_snapshot_failed(&text, out))?;
    with_timeout(CHUNK_TIME_MAX, connection.flush()).await
}

//! Sends and receives snapshots. A snapshot travels as its length and [meta], then chunks, then a
//! checksum of all bytes. The receiver uses it only after it has verified the whole. An incomplete
//! snapshot is discarded.
//!
//! To *install* a snapshot is to replace the node's state by it.
//!
//! [meta]: crate::SnapshotMeta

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

/// The time limit for one chunk, and for the next sign that the receiver is still installing.
pub(super) const CHUNK_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a receiver that is installing a snapshot says so.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How many snapshots a node receives at a time.
pub(super) const RECEIVING_MAX: usize = 1;
/// How long a new snapshot waits for the one before it to end.
pub(super) const RECEIVING_WAIT: Duration = Duration::from_secs(1);

/// Where a node keeps its snapshots. All functions may block.
pub trait SnapshotStore: Send + Sync + 'static {
    /// Opens a snapshot for sending. It stays readable until dropped.
    ///
    /// # Errors
    /// The snapshot is gone or damaged.
    fn read(&self, file: SnapshotFile) -> io::Result<Box<dyn OutgoingSnapshot>>;

    /// Begins to receive a snapshot of `length` bytes. It is not in use yet.
    ///
    /// # Errors
    /// The disk has no space for the snapshot.
    fn receive(&self, meta: &SnapshotMeta, length: u64) -> io::Result<Box<dyn IncomingSnapshot>>;
}

/// A snapshot that is being sent.
pub trait OutgoingSnapshot: Send {
    /// The bytes of all chunks together.
    fn length(&self) -> u64;

    /// Reads at least one and at most `length` bytes at `offset`. Called with rising offsets.
    ///
    /// # Errors
    /// The disk cannot be read.
    fn chunk(&mut self, offset: u64, length: usize) -> io::Result<Bytes>;
}

/// A snapshot that is being received. Dropping it discards it.
pub trait IncomingSnapshot: Send {
    /// Appends the next chunk.
    ///
    /// # Errors
    /// The disk cannot be written. The snapshot must then be dropped.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Verifies the snapshot and syncs it to disk. Returns the node's last snapshot: this one, or a
    /// later one that it has already.
    ///
    /// # Errors
    /// The snapshot is damaged, or the disk failed.
    fn finish(self: Box<Self>) -> io::Result<Snapshot>;
}

/// Sends a snapshot and waits until the receiver has installed it. Returns the receiver's vote.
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

    connection.put(|out| wire::put_snapshot_begin(&SnapshotBegin { vote, length, meta }, out))?;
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
        connection.put(|out| wire::put_numbered(FrameKind::SnapshotChunk, offset, &chunk, out))?;
        offset += chunk.len() as u64;

        // Wait until the chunk is written. The receiver sends a frame here only if it gives up.
        match with_timeout(CHUNK_TIME_MAX, connection.next_event(true)).await? {
            Event::Flushed => {}
            Event::Frame(frame) => return parse_outcome(&frame),
        }
    }

    debug_assert_eq!(offset, length, "the chunks add up to the announced length");
    connection.put(|out| wire::put_snapshot_end(checksum, out))?;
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

/// The result that the receiver reports.
fn parse_outcome(frame: &Frame) -> io::Result<Vote> {
    match frame.kind {
        FrameKind::SnapshotDone => Ok(wire::read_snapshot_done(&frame.body)?),
        FrameKind::SnapshotFailed => Err(io::Error::other(wire::read_text(&frame.body))),
        _ => Err(wire::WireError::Kind(frame.kind as u8).into()),
    }
}

/// Receives the chunks of a snapshot, and returns what [`IncomingSnapshot::finish`] does.
pub(super) async fn receive(
    environment: &Environment,
    connection: &mut PeerConnection,
    begin: &SnapshotBegin,
) -> io::Result<Snapshot> {
    let snapshots = Arc::clone(&environment.snapshots);
    let meta = begin.meta.clone();
    let length = begin.length;
    let mut receiving = run_blocking(move || snapshots.receive(&meta, length)).await??;
    connection.put(|out| wire::put_empty(FrameKind::SnapshotReady, out))?;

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
                "a chunk of {} bytes came for offset {offset} of {length}, expected {received}",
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
            "a snapshot of {received} bytes with checksum {checksum:#010x} came, expected {length} \
             with {expected:#010x}"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }

    let finishing = run_blocking(move || receiving.finish());
    // The connection, the blocking task and the snapshot itself can each fail.
    let snapshot = with_progress(connection, finishing).await???;
    environment.counts.snapshots_received.fetch_add(1, Relaxed);
    Ok(snapshot)
}

/// Runs `work`, and tells the sender at intervals that it is still running. There is no time limit,
/// because tables differ in size.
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
                connection.put(|out| wire::put_empty(FrameKind::SnapshotWorking, out))?;
                if timeout(CHUNK_TIME_MAX, connection.flush()).await.is_err() {
                    return Err(timed_out(CHUNK_TIME_MAX));
                }
            }
        }
    }
}

/// Tells the sender that receiving or installing failed, and why.
pub(super) async fn send_failure(
    connection: &mut PeerConnection,
    error: &io::Error,
) -> io::Result<()> {
    let text = error.to_string();
    connection.put(|out| wire::put_snapshot_failed(&text, out))?;
    with_timeout(CHUNK_TIME_MAX, connection.flush()).await
}

//! Groups records into checksummed sections and writes them to a snapshot file.
//!
//! The `pace` callbacks are called between steps, and may sleep to yield the CPU. See
//! [`crate::pacer`].

use std::io::{self, Write};

use tollkeeper_engine::table::{Counter, FoundIn};

use crate::chunks::{CHUNK_BYTES, LazyChunks};
use crate::layout::{
    COUNTER_KINDS, SECTION_BYTES, SectionEncoder, SectionKind, SnapshotCounts, SnapshotHeader,
    put_counter, section_kind_for,
};
use crate::storage::File;

/// The file is synced after this many bytes, so that no single sync is long.
const SYNC_BYTES: u64 = 16 << 20;

pub(super) struct SectionWriter {
    file: Box<dyn File>,
    encoder: SectionEncoder,
    /// Bytes written since the last sync.
    unsynced: u64,
}

impl SectionWriter {
    pub(super) fn begin(mut file: Box<dyn File>, header: &SnapshotHeader) -> io::Result<Self> {
        let header = header.encode();
        file.write_all(&header)?;
        Ok(Self { file, encoder: SectionEncoder::new(&header), unsynced: 0 })
    }

    /// Writes the end of the snapshot and syncs the file.
    pub(super) fn finish(mut self) -> io::Result<SnapshotCounts> {
        let (snapshot_counts, end) = self.encoder.finish();
        self.file.write_all(&end)?;
        self.file.sync_all()?;
        Ok(snapshot_counts)
    }

    /// Writes `items` as sections of `kind`. `encode` returns how many records it appended.
    pub(super) fn put_all<T>(
        &mut self,
        kind: SectionKind,
        items: impl IntoIterator<Item = T>,
        pace: &mut dyn FnMut(),
        mut encode: impl FnMut(&mut Vec<u8>, T) -> u32,
    ) -> io::Result<()> {
        let has_one_section =
            matches!(kind, SectionKind::Limits | SectionKind::Windows | SectionKind::Sessions);
        let mut record_buffer = RecordBuffer::default();
        for item in items {
            record_buffer.count += encode(&mut record_buffer.payload, item);
            if record_buffer.payload.len() >= SECTION_BYTES && !has_one_section {
                self.put(kind, false, &mut record_buffer)?;
                pace();
            }
        }
        self.put(kind, false, &mut record_buffer)
    }

    /// Like `put_all`, with one record per item.
    pub(super) fn put_each<T>(
        &mut self,
        kind: SectionKind,
        items: impl IntoIterator<Item = T>,
        pace: &mut dyn FnMut(),
        mut encode: impl FnMut(&mut Vec<u8>, T),
    ) -> io::Result<()> {
        self.put_all(kind, items, pace, |out, item| {
            encode(out, item);
            1
        })
    }

    /// Writes the buffer as one section and clears it. An empty buffer writes nothing.
    fn put(
        &mut self,
        kind: SectionKind,
        is_before_image: bool,
        record_buffer: &mut RecordBuffer,
    ) -> io::Result<()> {
        if record_buffer.count == 0 {
            return Ok(());
        }

        let RecordBuffer { payload, count } = record_buffer;
        self.file.write_all(&self.encoder.encode_header(kind, is_before_image, *count, payload))?;
        self.write(payload)?;
        payload.clear();
        *count = 0;
        Ok(())
    }

    /// Writes the chunks as a section with one record, unless they are empty. The chunks are
    /// produced twice instead of buffered, because the section header needs their length and
    /// checksum.
    pub(super) fn put_chunks(
        &mut self,
        kind: SectionKind,
        lazy_chunks: &LazyChunks,
        pace: &mut dyn FnMut(),
    ) -> io::Result<()> {
        let mut length = 0;
        let mut checksum = 0;
        lazy_chunks.write_to(&mut |piece| {
            length += piece.len();
            checksum = crc32c::crc32c_append(checksum, piece);
            if piece.len() >= CHUNK_BYTES {
                pace();
            }
            Ok(())
        })?;
        if length > 0 {
            self.file.write_all(
                &self.encoder.encode_header_with_checksum(kind, false, 1, length, checksum),
            )?;
        }

        lazy_chunks.write_to(&mut |piece| {
            if piece.len() >= CHUNK_BYTES {
                pace();
            }
            self.write(piece)
        })
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.unsynced += bytes.len() as u64;
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.sync()?;
        }
        Ok(())
    }
}

#[derive(Default)]
struct RecordBuffer {
    payload: Vec<u8>,
    count: u32,
}

/// Buffered counter records, for each of [`COUNTER_KINDS`].
#[derive(Default)]
pub(super) struct CounterRecords {
    ordinary: [RecordBuffer; COUNTER_KINDS.len()],
    /// The old states of counters that changed during the snapshot, which go in separate sections.
    pre_images: [RecordBuffer; COUNTER_KINDS.len()],
}

impl CounterRecords {
    pub(super) fn add(&mut self, found_in: FoundIn, counter: &Counter<'_>) {
        let kind = section_kind_for(counter);
        let index = COUNTER_KINDS.iter().position(|known| *known == kind).unwrap_or_default();
        let record_buffer = if found_in == FoundIn::BeforeImage {
            &mut self.pre_images[index]
        } else {
            &mut self.ordinary[index]
        };
        put_counter(&mut record_buffer.payload, counter);
        record_buffer.count += 1;
    }

    /// Writes each buffer that holds at least `bytes_min` bytes.
    pub(super) fn flush(&mut self, bytes_min: usize, out: &mut SectionWriter) -> io::Result<()> {
        for (is_before_image, kinds) in [(false, &mut self.ordinary), (true, &mut self.pre_images)]
        {
            for (kind, record_buffer) in COUNTER_KINDS.into_iter().zip(kinds) {
                if record_buffer.payload.len() >= bytes_min {
                    out.put(kind, is_before_image, record_buffer)?;
                }
            }
        }
        Ok(())
    }
}

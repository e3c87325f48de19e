//! Streams a large value in chunks, so that its encoding is never in memory all at once.
//!
//! A snapshot's cluster section is written this way. The section may end with the *operator
//! records*: all overrides, identities and principals.

use std::io;

use super::format::Format;

/// The target size of a chunk. Producing one takes well under a millisecond.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

pub(super) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

type Producer = Box<dyn Fn(Sink<'_>) -> io::Result<()> + Send + Sync>;

/// A byte sequence that is produced on demand, one chunk at a time. The sequence can be read
/// repeatedly, and must be the same each time.
pub struct LazyChunks {
    producer: Producer,
    /// The snapshot's data format.
    format: Format,
    /// Whether the bytes end with operator records, and so get a format trailer.
    has_records: bool,
}

impl Default for LazyChunks {
    fn default() -> Self {
        Self::new(|_| Ok(()))
    }
}

impl LazyChunks {
    pub fn new(producer: impl Fn(Sink<'_>) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self { producer: Box::new(producer), format: Format::LATEST, has_records: false }
    }

    /// Marks the bytes as operator records.
    pub(super) fn into_records(self) -> Self {
        Self { has_records: true, ..self }
    }

    /// Sets the format of the snapshot, which is the latest by default.
    #[must_use]
    pub fn with_format(self, format: Format) -> Self {
        Self { format, ..self }
    }

    pub(super) fn format(&self) -> Format {
        self.format
    }

    /// Appends the [format trailer](Format::trailer) if the bytes end with operator records.
    pub(super) fn with_format_trailer(self) -> Self {
        let Self { producer, format, has_records: true } = self else { return self };
        Self::new(move |sink| producer(sink).and_then(|()| sink(format.trailer())))
    }

    #[must_use]
    pub fn with_prefix(self, first: Vec<u8>) -> Self {
        let producer = self.producer;
        Self { producer: Box::new(move |sink| sink(&first).and_then(|()| producer(sink))), ..self }
    }

    /// Prepends bytes that are computed only when the sequence is read.
    #[must_use]
    pub fn with_lazy_prefix(self, first: impl Fn() -> Vec<u8> + Send + Sync + 'static) -> Self {
        let producer = self.producer;
        Self {
            producer: Box::new(move |sink| sink(&first()).and_then(|()| producer(sink))),
            ..self
        }
    }

    /// Passes each chunk to `sink`, and stops at the first error.
    pub fn write_to(&self, sink: Sink<'_>) -> io::Result<()> {
        (self.producer)(sink)
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write_to(&mut |chunk| io::Write::write_all(&mut bytes, chunk))
            .expect("writing to a `Vec` cannot fail");
        bytes
    }
}

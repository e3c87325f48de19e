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
    /// Computes the data format that the bytes require. This is slow, so it is deferred to the
    /// snapshot writer. `None` unless the bytes end with operator records.
    format: Option<Box<dyn Fn() -> Format + Send + Sync>>,
}

impl Default for LazyChunks {
    fn default() -> Self {
        Self::new(|_| Ok(()))
    }
}

impl LazyChunks {
    pub fn new(producer: impl Fn(Sink<'_>) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self { producer: Box::new(producer), format: None }
    }

    /// Marks the bytes as operator records, which require the format that `format` computes.
    pub(super) fn with_format(self, format: impl Fn() -> Format + Send + Sync + 'static) -> Self {
        Self { format: Some(Box::new(format)), ..self }
    }

    /// Raises the required format to at least `min_format`. Does nothing unless the bytes end with
    /// operator records.
    #[must_use]
    pub fn with_min_format(self, min_format: Format) -> Self {
        let Self { producer, format: Some(format) } = self else { return self };
        Self { producer, format: Some(Box::new(move || format().max(min_format))) }
    }

    /// Appends the [format trailer](Format::trailer) if the bytes end with operator records, and
    /// returns the snapshot's format. `min_format` is what the other sections require.
    pub(super) fn with_format_trailer(self, min_format: Format) -> (Self, Format) {
        let Self { producer, format: Some(format) } = self else { return (self, min_format) };
        let format = format().max(min_format);
        (Self::new(move |sink| producer(sink).and_then(|()| sink(format.trailer()))), format)
    }

    #[must_use]
    pub fn with_prefix(self, first: Vec<u8>) -> Self {
        let Self { producer, format } = self;
        Self { format, ..Self::new(move |sink| sink(&first).and_then(|()| producer(sink))) }
    }

    /// Prepends bytes that are computed only when the sequence is read.
    #[must_use]
    pub fn with_lazy_prefix(self, first: impl Fn() -> Vec<u8> + Send + Sync + 'static) -> Self {
        let Self { producer, format } = self;
        Self { format, ..Self::new(move |sink| sink(&first()).and_then(|()| producer(sink))) }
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

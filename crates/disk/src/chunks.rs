//! Bytes that are made while they are written, so that they are never in memory all at once.
//!
//! The cluster's section of a snapshot is written this way. It may end with *operators' records*:
//! all overrides, identities and principals (`change_codec.rs`).

use std::io;

use super::format::Format;

/// A piece is full with this many bytes. Making one takes well below a millisecond.
pub(super) const CHUNK_BYTES: usize = 64 << 10;

/// Takes one piece after the other.
pub(super) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

type Producer = Box<dyn Fn(Sink<'_>) -> io::Result<()> + Send + Sync>;

/// Bytes in pieces. They can be read several times, and are the same each time.
pub struct LazyChunks {
    producer: Producer,
    /// Finds the format that the bytes need. That takes time too, so it is left to the writer.
    /// Only operators' records have this.
    format: Option<Box<dyn Fn() -> Format + Send + Sync>>,
}

impl Default for LazyChunks {
    fn default() -> Self {
        Self::new(|_| Ok(()))
    }
}

impl LazyChunks {
    /// The pieces that `make` gives to its sink.
    pub fn new(producer: impl Fn(Sink<'_>) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self { producer: Box::new(producer), format: None }
    }

    /// Marks the pieces as operators' records. `format` finds the format that they need.
    pub(super) fn with_format(self, format: impl Fn() -> Format + Send + Sync + 'static) -> Self {
        Self { format: Some(Box::new(format)), ..self }
    }

    /// Raises the format that the pieces need to `least`, if they end with operators' records.
    #[must_use]
    pub fn with_min_format(self, min_format: Format) -> Self {
        let Self { producer, format: Some(format) } = self else { return self };
        Self { producer, format: Some(Box::new(move || format().max(min_format))) }
    }

    /// Appends the [mark](Format::trailer) of the snapshot's format, if the pieces end with operators'
    /// records. Also returns that format. `least` is what the other sections need.
    pub(super) fn with_format_trailer(self, min_format: Format) -> (Self, Format) {
        let Self { producer, format: Some(format) } = self else { return (self, min_format) };
        let format = format().max(min_format);
        (Self::new(move |sink| producer(sink).and_then(|()| sink(format.trailer()))), format)
    }

    /// Puts `first` before the pieces.
    #[must_use]
    pub fn with_prefix(self, first: Vec<u8>) -> Self {
        let Self { producer, format } = self;
        Self { format, ..Self::new(move |sink| sink(&first).and_then(|()| producer(sink))) }
    }

    /// Gives all pieces to a sink.
    ///
    /// # Errors
    /// The first one of the sink.
    pub fn write_to(&self, sink: Sink<'_>) -> io::Result<()> {
        (self.producer)(sink)
    }

    /// All bytes.
    #[cfg(any(test, feature = "testing"))]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write_to(&mut |piece| io::Write::write_all(&mut bytes, piece))
            .expect("a `Vec` has room");
        bytes
    }
}

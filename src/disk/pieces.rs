//! Bytes that are made while they are written, so that they are never in memory all at once.

use std::io;

/// A piece is full with so many bytes. Making one takes well below a millisecond.
pub(super) const PIECE_BYTES: usize = 64 << 10;

/// Takes one piece after the other.
pub(super) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

type Make = Box<dyn Fn(Sink<'_>) -> io::Result<()> + Send + Sync>;

/// Bytes in pieces. They can be read several times, and are the same each time.
pub struct Pieces(Make);

impl Default for Pieces {
    fn default() -> Self {
        Self::new(|_| Ok(()))
    }
}

impl Pieces {
    /// The pieces that `make` gives to its sink.
    pub fn new(make: impl Fn(Sink<'_>) -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self(Box::new(make))
    }

    /// These pieces, after `first`.
    #[must_use]
    pub fn after(self, first: Vec<u8>) -> Self {
        Self::new(move |sink| sink(&first).and_then(|()| self.each(sink)))
    }

    /// Gives all pieces to a sink.
    ///
    /// # Errors
    /// The first one of the sink.
    pub fn each(&self, sink: Sink<'_>) -> io::Result<()> {
        self.0(sink)
    }

    /// All bytes.
    #[cfg(any(test, fuzzing))]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut all = Vec::new();
        self.each(&mut |piece| io::Write::write_all(&mut all, piece)).expect("a `Vec` has room");
        all
    }
}

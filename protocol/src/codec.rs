//! The primitives from which messages are decoded and encoded.
//!
//! [`Reader`] and [`Writer`] handle little-endian integers and length-prefixed strings. [`List`]
//! and [`Sparse`] borrow either the caller's slice or validated wire bytes, so one message type
//! serves both directions and decoding never allocates.

use alloc::vec::Vec;
use core::fmt;
use core::hint::cold_path;

use crate::error::{DecodeError, EncodeError};
use crate::header::{CALL_FIELD, Envelope, FLAGS_FIELD, Flags, OP_FIELD, Op};
use crate::limits::{HEADER_BYTES, ITEM_HEADER_BYTES, NAME_BYTES_MAX, TERSE_BYTES};
use crate::status::Code;

/// A bounds-checked cursor over the bytes of a message.
///
/// Each read takes the name of the field, which is reported in the [`DecodeError`] if the read
/// fails. To report an error at the start of a field, copy the reader before reading the field. The
/// methods that build errors take `self` by value, so that the fast path can keep the reader in
/// registers.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// The frame offset just past `rest`. Storing the end means that a read updates only `rest`.
    end: u32,
}

impl fmt::Debug for Reader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("rest", &Redacted(self.rest))
            .field("end", &self.end)
            .finish()
    }
}

/// Bytes that may contain a credential. `Debug` prints only their length.
pub(crate) struct Redacted<'a>(pub(crate) &'a [u8]);

impl fmt::Debug for Redacted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{} bytes>", self.0.len())
    }
}

macro_rules! read_number {
    ($($(#[$meta:meta])* $name:ident $repr:ident,)+) => {
        $($(#[$meta])*
        ///
        /// # Errors
        ///
        /// Fails with `BAD_FRAME` if the field is truncated.
        #[inline]
        pub fn $name(&mut self, field: &'static str) -> Result<$repr, DecodeError> {
            match self.rest.split_first_chunk() {
                Some((head, rest)) => {
                    self.rest = rest;
                    Ok($repr::from_le_bytes(*head))
                }
                None => Err(self.truncated(field, size_of::<$repr>())),
            }
        })+
    };
}

impl<'a> Reader<'a> {
    /// Creates a reader over `bytes`, which start `offset` bytes into their frame.
    #[inline]
    pub fn new(bytes: &'a [u8], offset: u32) -> Self {
        Self { rest: bytes, end: offset.wrapping_add(bytes.len() as u32) }
    }

    /// Returns the offset of the next byte from the start of the frame.
    #[inline]
    pub fn offset(&self) -> u32 {
        self.end.wrapping_sub(self.rest.len() as u32)
    }

    /// Returns the unread bytes without consuming them.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    read_number! {
        /// Reads one byte.
        u8 u8,
        /// Reads a little-endian `u16`.
        u16 u16,
        /// Reads a little-endian `u32`.
        u32 u32,
        /// Reads a little-endian `u64`.
        u64 u64,
    }

    /// Reads `count` bytes.
    ///
    /// # Errors
    ///
    /// Fails with `BAD_FRAME` if fewer bytes remain.
    #[inline]
    pub fn take(&mut self, count: usize, field: &'static str) -> Result<&'a [u8], DecodeError> {
        match self.rest.split_at_checked(count) {
            Some((head, rest)) => {
                self.rest = rest;
                Ok(head)
            }
            None => Err(self.truncated(field, count)),
        }
    }

    /// Reads `N` bytes into an array.
    ///
    /// # Errors
    ///
    /// Fails with `BAD_FRAME` if fewer bytes remain.
    #[inline]
    pub fn bytes<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], DecodeError> {
        match self.rest.split_first_chunk() {
            Some((head, rest)) => {
                self.rest = rest;
                Ok(*head)
            }
            None => Err(self.truncated(field, N)),
        }
    }

    /// Reads a byte string of at most `max` bytes, prefixed with a `u16` length.
    ///
    /// # Errors
    ///
    /// Fails with `TOO_LARGE` if the length exceeds `max`, or `BAD_FRAME` if the field is
    /// truncated.
    #[inline]
    pub fn bytes16(&mut self, field: &'static str, max: usize) -> Result<&'a [u8], DecodeError> {
        self.try_bytes16(max).ok_or_else(|| self.bytes16_error(field, max))
    }

    /// Reads like `bytes16`, but builds no error. Consumes nothing on failure.
    #[inline(always)]
    fn try_bytes16(&mut self, max: usize) -> Option<&'a [u8]> {
        let (length, rest) = self.rest.split_first_chunk()?;
        let length = usize::from(u16::from_le_bytes(*length));
        if length > max {
            return None;
        }
        let (bytes, rest) = rest.split_at_checked(length)?;
        self.rest = rest;
        Some(bytes)
    }

    /// Builds the error for a failed `try_bytes16` at this position.
    #[inline(always)]
    fn bytes16_error(self, field: &'static str, max: usize) -> DecodeError {
        cold_path();
        let mut cursor = self;
        match cursor.u16(field) {
            Err(error) => error,
            Ok(length) if usize::from(length) > max => {
                self.out_of_range(Code::TooLarge, field, u64::from(length), 0, max as u64)
            }
            Ok(length) => cursor.truncated(field, usize::from(length)),
        }
    }

    /// Reads a UTF-8 string of at most `max` bytes, prefixed with a `u16` length.
    ///
    /// # Errors
    ///
    /// Fails like [`Reader::bytes16`], and with `BAD_FRAME` if the string is not UTF-8.
    pub fn text16(&mut self, field: &'static str, max: usize) -> Result<&'a str, DecodeError> {
        let at = *self;
        let bytes = self.bytes16(field, max)?;
        core::str::from_utf8(bytes).map_err(|error| at.utf8_error(field, error.valid_up_to()))
    }

    /// Reads a UTF-8 string of at most [`NAME_BYTES_MAX`] bytes, prefixed with a `u8` length.
    ///
    /// # Errors
    ///
    /// Fails with `TOO_LARGE` if the name is too long, or `BAD_FRAME` if it is truncated or not
    /// UTF-8.
    pub fn name(&mut self, field: &'static str) -> Result<&'a str, DecodeError> {
        let at = *self;
        let length = usize::from(self.u8(field)?);
        if length > NAME_BYTES_MAX {
            let max = NAME_BYTES_MAX as u64;
            return Err(at.out_of_range(Code::TooLarge, field, length as u64, 0, max));
        }
        let bytes = self.take(length, field)?;
        core::str::from_utf8(bytes).map_err(|error| at.utf8_error(field, error.valid_up_to()))
    }

    /// Reads and validates `count` elements, so that iterating over the list cannot fail.
    ///
    /// # Errors
    ///
    /// Returns the error of the first invalid element.
    pub fn list<T: Element<'a>>(&mut self, count: usize) -> Result<List<'a, T>, DecodeError> {
        let begin = *self;
        for _ in 0..count {
            T::read(self)?;
        }
        Ok(List(Repr::Wire { count, reader: begin }))
    }

    /// Reads and validates one `u16`-prefixed byte string for each bit set in `presence`.
    ///
    /// # Errors
    ///
    /// Fails with `TOO_LARGE` if a value is longer than `max`, or `BAD_FRAME` if a value is
    /// truncated.
    #[inline(always)]
    pub fn sparse(
        &mut self,
        presence: u64,
        field: &'static str,
        max: usize,
    ) -> Result<Sparse<'a>, DecodeError> {
        let begin = *self;
        let mut left = presence;
        while left != 0 {
            left &= left - 1;
            if self.try_bytes16(max).is_none() {
                return Err(self.bytes16_error(field, max));
            }
        }
        Ok(Sparse(SparseRepr::Wire { presence, reader: begin }))
    }

    /// Checks that the whole body has been read, as the protocol requires for requests.
    ///
    /// # Errors
    ///
    /// Fails with `BAD_FRAME`, reporting the number of unread bytes.
    #[inline]
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(self.out_of_range(Code::BadFrame, "bytes after body", self.rest.len() as u64, 0, 0))
        }
    }

    /// Returns the error for a field that needs `needed` bytes when fewer remain.
    #[inline]
    pub fn truncated(self, field: &'static str, needed: usize) -> DecodeError {
        let needed = needed as u64;
        self.out_of_range(Code::BadFrame, field, self.rest.len() as u64, needed, needed)
    }

    /// Returns the error for a value at this position that is outside `min..=max`.
    #[inline]
    pub fn out_of_range(
        self,
        code: Code,
        field: &'static str,
        found: u64,
        min: u64,
        max: u64,
    ) -> DecodeError {
        // A call would keep the reader in memory instead of in registers.
        cold_path();
        DecodeError { code, field, offset: self.offset(), found, min, max }
    }

    /// Returns the error for an unknown enum value at this position.
    #[cold]
    #[inline(never)]
    pub fn unknown(self, field: &'static str, found: u64) -> DecodeError {
        DecodeError::without_range(Code::BadFrame, field, self.offset(), found)
    }

    #[cold]
    #[inline(never)]
    fn utf8_error(self, field: &'static str, valid_up_to: usize) -> DecodeError {
        DecodeError::without_range(Code::BadFrame, field, self.offset(), valid_up_to as u64)
    }
}

/// A value that can be stored in a [`List`].
pub trait Element<'a>: Copy {
    /// Reads and validates one element.
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError>;

    /// Writes one element. Errors are recorded in `writer`.
    fn write(&self, writer: &mut Writer<'_>);
}

impl<'a> Element<'a> for u64 {
    #[inline]
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        reader.u64("number")
    }

    #[inline]
    fn write(&self, writer: &mut Writer<'_>) {
        writer.u64(*self);
    }
}

/// A name, such as that of a meter or header.
impl<'a> Element<'a> for &'a str {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        reader.name("name")
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.name("name", self);
    }
}

/// A borrowed sequence, backed by either a slice or validated wire bytes.
///
/// Build a list from a slice or array reference with `into()`. A decoded list parses its elements
/// again on each iteration.
#[derive(Clone, Copy)]
pub struct List<'a, T>(Repr<'a, T>);

#[derive(Clone, Copy)]
enum Repr<'a, T> {
    Values(&'a [T]),
    /// `reader` is positioned at the first of `count` validated elements.
    Wire {
        count: usize,
        reader: Reader<'a>,
    },
}

impl<'a, T: Element<'a>> List<'a, T> {
    /// The empty list.
    pub const EMPTY: Self = Self(Repr::Values(&[]));

    /// Returns the `count` elements at `reader`, which the caller has validated.
    #[inline]
    pub(crate) fn validated(count: usize, reader: Reader<'a>) -> Self {
        Self(Repr::Wire { count, reader })
    }

    /// Returns the number of elements.
    #[inline]
    pub fn len(&self) -> usize {
        match self.0 {
            Repr::Values(values) => values.len(),
            Repr::Wire { count, .. } => count,
        }
    }

    /// Returns `true` if the list has no elements.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns an iterator over the elements, by value.
    #[inline]
    pub fn iter(&self) -> ListIter<'a, T> {
        ListIter(self.0)
    }

    /// Writes the elements, without a count.
    pub fn write(&self, writer: &mut Writer<'_>) {
        for element in self.iter() {
            element.write(writer);
        }
    }
}

impl<'a, T> From<&'a [T]> for List<'a, T> {
    fn from(values: &'a [T]) -> Self {
        Self(Repr::Values(values))
    }
}

impl<'a, T, const N: usize> From<&'a [T; N]> for List<'a, T> {
    fn from(values: &'a [T; N]) -> Self {
        Self(Repr::Values(values))
    }
}

impl<'a, T: Element<'a> + PartialEq> PartialEq for List<'a, T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<'a, T: Element<'a> + fmt::Debug> fmt::Debug for List<'a, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<'a, T: Element<'a>> IntoIterator for List<'a, T> {
    type Item = T;
    type IntoIter = ListIter<'a, T>;

    #[inline]
    fn into_iter(self) -> ListIter<'a, T> {
        self.iter()
    }
}

/// An iterator over a [`List`].
#[derive(Clone)]
pub struct ListIter<'a, T>(Repr<'a, T>);

impl<'a, T: Element<'a>> Iterator for ListIter<'a, T> {
    type Item = T;

    #[inline]
    fn next(&mut self) -> Option<T> {
        match &mut self.0 {
            Repr::Values(values) => {
                let (first, rest) = values.split_first()?;
                *values = rest;
                Some(*first)
            }
            Repr::Wire { count, reader } => {
                *count = count.checked_sub(1)?;
                T::read(reader).ok()
            }
        }
    }
}

/// A borrowed sequence of up to 64 optional byte strings, such as slot values or header values.
///
/// On the wire, a presence bitmap says which indexes have a value. Only those values are sent, in
/// index order, each with a `u16` length. An empty value is distinct from an absent one.
#[derive(Clone, Copy)]
pub struct Sparse<'a>(SparseRepr<'a>);

#[derive(Clone, Copy)]
enum SparseRepr<'a> {
    Values { values: &'a [Option<&'a [u8]>], may_be_long: bool },
    Wire { presence: u64, reader: Reader<'a> },
}

impl<'a> Sparse<'a> {
    /// A sequence with no values.
    pub const EMPTY: Self = Self(SparseRepr::Values { values: &[], may_be_long: false });

    /// Wraps slot values that may be as long as
    /// [`LONG_VALUE_BYTES_MAX`](crate::limits::LONG_VALUE_BYTES_MAX).
    ///
    /// Encoding sets [`Flags::LONG_VALUES`] only if a value needs the flag.
    pub fn long(values: &'a [Option<&'a [u8]>]) -> Self {
        Self(SparseRepr::Values { values, may_be_long: true })
    }

    /// Returns `true` if encoding may set `LONG_VALUES`. Decoded values qualify, so that any
    /// decoded request can be encoded again.
    pub(crate) fn may_be_long(&self) -> bool {
        !matches!(self.0, SparseRepr::Values { may_be_long: false, .. })
    }

    /// Returns the presence bitmap, in which bit `i` is set if index `i` has a value. The bitmap has no
    /// bit for an index above 63, so [`write`](Self::write) fails if such an index has a value.
    #[inline]
    pub fn presence(&self) -> u64 {
        match self.0 {
            SparseRepr::Values { values, .. } => values
                .iter()
                .take(u64::BITS as usize)
                .enumerate()
                .fold(0, |bits, (index, value)| bits | u64::from(value.is_some()) << index),
            SparseRepr::Wire { presence, .. } => presence,
        }
    }

    /// Returns an iterator over the present values and their indexes, in index order.
    #[inline]
    pub fn iter(&self) -> SparseIter<'a> {
        SparseIter { left: self.presence(), repr: self.0 }
    }

    /// Returns the wire encoding of the present values, followed by the rest of their message.
    /// Returns `None` unless the values were decoded.
    #[inline]
    pub fn as_wire(&self) -> Option<&'a [u8]> {
        match self.0 {
            SparseRepr::Values { .. } => None,
            SparseRepr::Wire { reader, .. } => Some(reader.rest),
        }
    }

    /// Returns the value at `index`, or `None` if it is absent. Finding any value but the first
    /// takes a linear search.
    #[inline]
    pub fn value(&self, index: usize) -> Option<&'a [u8]> {
        if let SparseRepr::Wire { presence, mut reader } = self.0
            && presence.trailing_zeros() as usize == index
        {
            return reader.try_bytes16(usize::MAX);
        }
        self.iter().find(|(at, _)| *at == index).map(|(_, value)| value)
    }

    /// Writes the present values, each of at most `max` bytes, without the bitmap.
    pub fn write(&self, writer: &mut Writer<'_>, field: &'static str, max: usize) {
        let write = |value: &[u8]| writer.bytes16(field, value, max);
        match self.0 {
            SparseRepr::Values { values, .. } => {
                values.iter().flatten().copied().for_each(write);
                let indexes = values.iter().rposition(Option::is_some).map_or(0, |last| last + 1);
                writer.check("slot", indexes as u64, u64::BITS.into());
            }
            SparseRepr::Wire { .. } => self.iter().map(|(_, value)| value).for_each(write),
        }
    }
}

impl<'a> From<&'a [Option<&'a [u8]>]> for Sparse<'a> {
    fn from(values: &'a [Option<&'a [u8]>]) -> Self {
        Self(SparseRepr::Values { values, may_be_long: false })
    }
}

impl PartialEq for Sparse<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl fmt::Debug for Sparse<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

/// An iterator over the `(index, value)` pairs of a [`Sparse`].
#[derive(Clone)]
pub struct SparseIter<'a> {
    /// The presence bits of the values not yet yielded.
    left: u64,
    repr: SparseRepr<'a>,
}

impl<'a> Iterator for SparseIter<'a> {
    type Item = (usize, &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            return None;
        }
        let index = self.left.trailing_zeros() as usize;
        self.left &= self.left - 1;
        let value = match &mut self.repr {
            SparseRepr::Values { values, .. } => (*values.get(index)?)?,
            SparseRepr::Wire { reader, .. } => reader.try_bytes16(usize::MAX)?,
        };
        Some((index, value))
    }
}

/// An encoder that appends one message to a buffer.
///
/// Writes do not return errors. The writer records the first field that exceeds its maximum, and
/// [`Writer::finish`] then removes the partial message and returns that error.
pub struct Writer<'b> {
    out: &'b mut Vec<u8>,
    /// Where the message starts in `out`.
    start: usize,
    error: Option<EncodeError>,
}

impl fmt::Debug for Writer<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("out", &Redacted(self.out))
            .field("start", &self.start)
            .field("error", &self.error)
            .finish()
    }
}

impl<'b> Writer<'b> {
    /// Starts a message by writing its header. [`Writer::finish`] fills in the length.
    #[inline(always)]
    pub fn begin(out: &'b mut Vec<u8>, envelope: Envelope, op: Op, flags: Flags) -> Self {
        let start = out.len();
        let mut header = [0; HEADER_BYTES];
        header[OP_FIELD].copy_from_slice(&op.0.to_le_bytes());
        header[FLAGS_FIELD].copy_from_slice(&flags.0.to_le_bytes());
        match envelope {
            Envelope::Call(call) => {
                header[CALL_FIELD].copy_from_slice(&call.to_le_bytes());
                out.extend_from_slice(&header);
            }
            Envelope::Item => out.extend_from_slice(&header[..ITEM_HEADER_BYTES]),
        }
        Self { out, start, error: None }
    }

    /// Like [`Self::begin`], followed by the `body` of a response's summary, with one capacity check.
    #[inline(always)]
    pub(crate) fn begin_with(
        out: &'b mut Vec<u8>,
        envelope: Envelope,
        op: Op,
        flags: Flags,
        body: [u8; TERSE_BYTES],
    ) -> Self {
        let Envelope::Call(call) = envelope else {
            let mut writer = Self::begin(out, envelope, op, flags);
            writer.raw(&body);
            return writer;
        };
        let start = out.len();
        let mut bytes = [0; HEADER_BYTES + TERSE_BYTES];
        bytes[OP_FIELD].copy_from_slice(&op.0.to_le_bytes());
        bytes[FLAGS_FIELD].copy_from_slice(&flags.0.to_le_bytes());
        bytes[CALL_FIELD].copy_from_slice(&call.to_le_bytes());
        bytes[HEADER_BYTES..].copy_from_slice(&body);
        out.extend_from_slice(&bytes);
        Self { out, start, error: None }
    }

    /// Starts writing without a header. End with [`Writer::finish_bare`].
    pub fn bare(out: &'b mut Vec<u8>) -> Self {
        let start = out.len();
        Self { out, start, error: None }
    }

    /// Sets `flags` in the header. The writer must have been created with `begin`.
    #[inline]
    pub(crate) fn add_flags(&mut self, flags: Flags) {
        if let Some(message) = self.out.get_mut(self.start..) {
            flags.set_in(message);
        }
    }

    /// Returns the position of the next byte, for [`Self::patch`].
    #[inline]
    pub(crate) fn position(&self) -> usize {
        self.out.len()
    }

    /// Writes the first `length` of `bytes`. Copying a fixed number of bytes needs no call.
    #[inline(always)]
    pub(crate) fn prefix<const N: usize>(&mut self, bytes: [u8; N], length: usize) {
        let end = self.out.len() + length;
        self.out.extend_from_slice(&bytes);
        self.out.truncate(end);
    }

    /// Overwrites bytes that were written at `position`.
    #[inline(always)]
    pub(crate) fn patch<const N: usize>(&mut self, position: usize, bytes: [u8; N]) {
        self.out[position..position + N].copy_from_slice(&bytes);
    }

    /// Writes one byte.
    #[inline]
    pub fn u8(&mut self, value: u8) {
        self.out.push(value);
    }

    /// Writes a little-endian `u16`.
    #[inline]
    pub fn u16(&mut self, value: u16) {
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a little-endian `u32`.
    #[inline]
    pub fn u32(&mut self, value: u32) {
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a little-endian `u64`.
    #[inline]
    pub fn u64(&mut self, value: u64) {
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes `bytes` without a length prefix.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Writes a byte string of at most `max` bytes, prefixed with a `u16` length.
    #[inline]
    pub fn bytes16(&mut self, field: &'static str, bytes: &[u8], max: usize) {
        if self.check(field, bytes.len() as u64, max.min(usize::from(u16::MAX)) as u64) {
            self.u16(bytes.len() as u16);
            self.raw(bytes);
        }
    }

    /// Writes a string of at most [`NAME_BYTES_MAX`] bytes, prefixed with a `u8` length.
    pub fn name(&mut self, field: &'static str, name: &str) {
        if self.check(field, name.len() as u64, NAME_BYTES_MAX as u64) {
            self.u8(name.len() as u8);
            self.raw(name.as_bytes());
        }
    }

    /// Returns whether `found` is at most `max`, and records an error for `field` if it is not.
    #[inline]
    pub fn check(&mut self, field: &'static str, found: u64, max: u64) -> bool {
        let fits = found <= max;
        if !fits {
            cold_path();
            self.error.get_or_insert(EncodeError { field, found, max });
        }
        fits
    }

    /// Completes the message by filling in its length.
    ///
    /// # Errors
    ///
    /// Fails if a field exceeded its maximum, or the message is longer than `max` bytes including
    /// its header. The buffer is then restored to its original length.
    #[inline(always)]
    pub fn finish(mut self, max: usize) -> Result<(), EncodeError> {
        let length = self.out.len() - self.start;
        self.check("length", length as u64, max as u64);
        match self.error {
            None => {
                self.patch(self.start, (length as u32).to_le_bytes());
                Ok(())
            }
            Some(error) => self.roll_back(error),
        }
    }

    /// Completes a write started with [`Writer::bare`]. On error, the buffer is restored to its
    /// original length.
    pub fn finish_bare(self) -> Result<(), EncodeError> {
        match self.error {
            None => Ok(()),
            Some(error) => self.roll_back(error),
        }
    }

    #[inline]
    fn roll_back(self, error: EncodeError) -> Result<(), EncodeError> {
        self.out.truncate(self.start);
        Err(error)
    }
}

/// Overwrites the little-endian `u32` at `at`. Does nothing if `out` is too short.
#[inline]
pub(crate) fn patch_u32(out: &mut [u8], at: usize, value: u32) {
    if let Some(bytes) = out.get_mut(at..at + 4) {
        bytes.copy_from_slice(&value.to_le_bytes());
    }
}

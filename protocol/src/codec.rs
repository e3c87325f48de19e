//! Reads and writes single fields. No other file takes bytes apart.
//!
//! A [`Reader`] reads fields from a slice, and a [`Writer`] appends one message to a vector that
//! the caller reuses. A [`List`] or [`Sparse`] has either values that are to be written, or
//! received bytes that were checked once. So reading a message allocates nothing.

use alloc::vec::Vec;
use core::fmt;

use crate::error::{DecodeError, EncodeError};
use crate::header::{CALL_FIELD, Envelope, FLAGS_FIELD, Flags, OP_FIELD, Op};
use crate::limits::{HEADER_BYTES, NAME_BYTES_MAX};
use crate::status::Code;

/// Reads the fields of one body. The methods that make errors take it by value, so that the fast
/// path can keep it in registers.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
    /// Offset in the frame of the first byte after `rest`.
    end: u32,
}

macro_rules! read_number {
    ($($(#[$meta:meta])* $name:ident $repr:ident,)+) => {
        $($(#[$meta])*
        ///
        /// # Errors
        /// `BAD_FRAME` if the bytes end before the field does.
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
    /// A reader of `bytes`, which begin at byte `offset` of their frame.
    #[inline]
    pub fn new(bytes: &'a [u8], offset: u32) -> Self {
        Self { rest: bytes, end: offset.wrapping_add(bytes.len() as u32) }
    }

    /// Offset of the next field in the frame.
    #[inline]
    pub fn offset(&self) -> u32 {
        self.end.wrapping_sub(self.rest.len() as u32)
    }

    /// The bytes that have not been read yet.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    read_number! {
        /// Reads one byte.
        u8 u8,
        /// Reads a number of two bytes.
        u16 u16,
        /// Reads a number of four bytes.
        u32 u32,
        /// Reads a number of eight bytes.
        u64 u64,
    }

    /// Reads `count` bytes.
    ///
    /// # Errors
    /// `BAD_FRAME` if there are fewer.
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

    /// Reads `N` bytes as an array.
    ///
    /// # Errors
    /// `BAD_FRAME` if there are fewer.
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

    /// Reads a two-byte length of at most `max`, and that many bytes.
    ///
    /// # Errors
    /// `TOO_LARGE` above `max`, `BAD_FRAME` if the bytes end before the field does.
    #[inline]
    pub fn bytes16(&mut self, field: &'static str, max: usize) -> Result<&'a [u8], DecodeError> {
        self.try_bytes16(max).ok_or_else(|| self.bytes16_error(field, max))
    }

    /// Like [`bytes16`](Self::bytes16), for the fast path: if it fails, it makes no error and reads
    /// nothing.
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

    #[cold]
    #[inline(never)]
    fn bytes16_error(self, field: &'static str, max: usize) -> DecodeError {
        let mut walk = self;
        match walk.u16(field) {
            Err(error) => error,
            Ok(length) if usize::from(length) > max => {
                self.out_of_range(Code::TooLarge, field, u64::from(length), 0, max as u64)
            }
            Ok(length) => walk.truncated(field, usize::from(length)),
        }
    }

    /// Reads a two-byte length of at most `max`, and that many bytes of UTF-8.
    ///
    /// # Errors
    /// Those of [`bytes16`](Self::bytes16), and `BAD_FRAME` if the bytes are not UTF-8.
    pub fn text16(&mut self, field: &'static str, max: usize) -> Result<&'a str, DecodeError> {
        let at = *self;
        let bytes = self.bytes16(field, max)?;
        core::str::from_utf8(bytes).map_err(|error| at.utf8_error(field, error.valid_up_to()))
    }

    /// Reads a name: a one-byte length of at most [`NAME_BYTES_MAX`], and that many bytes of UTF-8.
    ///
    /// # Errors
    /// `TOO_LARGE` above the maximum, `BAD_FRAME` if it is cut off or not UTF-8.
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

    /// Reads a list of `count` elements. It checks each one now, so that iterating later cannot
    /// fail.
    ///
    /// # Errors
    /// That of the first malformed element.
    pub fn list<T: Element<'a>>(&mut self, count: usize) -> Result<List<'a, T>, DecodeError> {
        let begin = *self;
        for _ in 0..count {
            T::read(self)?;
        }
        Ok(List(Repr::Wire { count, reader: begin }))
    }

    /// Reads one value with a two-byte length for each bit of `presence`, and checks each one now.
    ///
    /// # Errors
    /// `TOO_LARGE` for a value above `max`, `BAD_FRAME` if the bytes end too early.
    #[inline]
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

    /// Ends a request: no bytes may be left.
    ///
    /// # Errors
    /// `BAD_FRAME` with the number of bytes left.
    #[inline]
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(self.out_of_range(Code::BadFrame, "bytes after body", self.rest.len() as u64, 0, 0))
        }
    }

    /// The error for a field of `needed` bytes that is cut off.
    #[cold]
    #[inline(never)]
    pub fn truncated(self, field: &'static str, needed: usize) -> DecodeError {
        let needed = needed as u64;
        self.out_of_range(Code::BadFrame, field, self.rest.len() as u64, needed, needed)
    }

    /// The error for a number here that is not between `min` and `max`.
    #[cold]
    #[inline(never)]
    pub fn out_of_range(
        self,
        code: Code,
        field: &'static str,
        found: u64,
        min: u64,
        max: u64,
    ) -> DecodeError {
        DecodeError { code, field, offset: self.offset(), found, min, max }
    }

    /// The error for a number here that has no meaning.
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

/// An element of a [`List`].
pub trait Element<'a>: Copy {
    /// Reads one element.
    ///
    /// # Errors
    /// If the bytes are not a valid element.
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError>;

    /// Appends this element.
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

/// The name of a meter or a header.
impl<'a> Element<'a> for &'a str {
    fn read(reader: &mut Reader<'a>) -> Result<Self, DecodeError> {
        reader.name("name")
    }

    fn write(&self, writer: &mut Writer<'_>) {
        writer.name("name", self);
    }
}

/// A list of elements: either values to write, or received bytes that were already checked.
#[derive(Clone, Copy)]
pub struct List<'a, T>(Repr<'a, T>);

#[derive(Clone, Copy)]
enum Repr<'a, T> {
    Values(&'a [T]),
    Wire { count: usize, reader: Reader<'a> },
}

impl<'a, T: Element<'a>> List<'a, T> {
    /// No elements.
    pub const EMPTY: Self = Self(Repr::Values(&[]));

    /// The number of elements.
    #[inline]
    pub fn len(&self) -> usize {
        match self.0 {
            Repr::Values(values) => values.len(),
            Repr::Wire { count, .. } => count,
        }
    }

    /// Whether the list has no elements.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The elements in order.
    #[inline]
    pub fn iter(&self) -> ListIter<'a, T> {
        ListIter(self.0)
    }

    /// Appends every element.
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

/// The elements of a [`List`] in order.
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

/// Values for some indexes of a known list of names: the slots or the headers of a handle.
#[derive(Clone, Copy)]
pub struct Sparse<'a>(SparseRepr<'a>);

#[derive(Clone, Copy)]
enum SparseRepr<'a> {
    Values { values: &'a [Option<&'a [u8]>], may_be_long: bool },
    Wire { presence: u64, reader: Reader<'a> },
}

impl<'a> Sparse<'a> {
    /// No values.
    pub const EMPTY: Self = Self(SparseRepr::Values { values: &[], may_be_long: false });

    /// Like [`Sparse::from`], but a request takes longer values, and then has
    /// [`Flags::LONG_VALUES`].
    pub fn long(values: &'a [Option<&'a [u8]>]) -> Self {
        Self(SparseRepr::Values { values, may_be_long: true })
    }

    /// Whether values may be long. Decoded ones may, so that they can be encoded again.
    pub(crate) fn may_be_long(&self) -> bool {
        !matches!(self.0, SparseRepr::Values { may_be_long: false, .. })
    }

    /// The values in `bytes`, if `bytes` has exactly one for each bit of `presence` and none is
    /// longer than `max`. This is for the fast path: its only state is the position in `bytes`.
    #[inline(always)]
    pub(crate) fn try_from_exact(presence: u64, bytes: &'a [u8], max: usize) -> Option<Self> {
        let mut left = presence;
        let mut rest = bytes;
        while left != 0 {
            left &= left - 1;
            let (length, behind) = rest.split_first_chunk()?;
            let length = usize::from(u16::from_le_bytes(*length));
            if length > max {
                return None;
            }
            rest = behind.get(length..)?;
        }
        if !rest.is_empty() {
            return None;
        }
        Some(Self(SparseRepr::Wire { presence, reader: Reader::new(bytes, 0) }))
    }

    /// One bit for each index that has a value. Values at indexes above 63 are ignored.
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

    /// The index and value of each value that is present, in order.
    #[inline]
    pub fn iter(&self) -> SparseIter<'a> {
        SparseIter { left: self.presence(), repr: self.0 }
    }

    /// The value at `index`, if present. This searches the list, except for the first value.
    #[inline(always)]
    pub fn value(&self, index: usize) -> Option<&'a [u8]> {
        if let SparseRepr::Wire { presence, mut reader } = self.0
            && presence.trailing_zeros() as usize == index
        {
            return reader.try_bytes16(usize::MAX);
        }
        self.iter().find(|(at, _)| *at == index).map(|(_, value)| value)
    }

    /// Appends each present value with a two-byte length.
    pub fn write(&self, writer: &mut Writer<'_>, field: &'static str, max: usize) {
        for (_, value) in self.iter() {
            writer.bytes16(field, value, max);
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

/// The index and value of each present value of a [`Sparse`], in order.
#[derive(Clone)]
pub struct SparseIter<'a> {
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

/// Appends one message to a vector. If a field does not fit, [`finish`](Self::finish) fails and
/// removes what was appended.
#[derive(Debug)]
pub struct Writer<'b> {
    out: &'b mut Vec<u8>,
    start: usize,
    error: Option<EncodeError>,
}

impl<'b> Writer<'b> {
    /// Begins a message with its header. [`finish`](Self::finish) fills in the length.
    #[inline]
    pub fn begin(out: &'b mut Vec<u8>, envelope: Envelope, op: Op, flags: Flags) -> Self {
        let start = out.len();
        let mut header = [0; HEADER_BYTES];
        header[OP_FIELD].copy_from_slice(&op.0.to_le_bytes());
        header[FLAGS_FIELD].copy_from_slice(&flags.0.to_le_bytes());
        if let Envelope::Call(call) = envelope {
            header[CALL_FIELD].copy_from_slice(&call.to_le_bytes());
        }
        out.extend_from_slice(&header[..envelope.header_bytes()]);
        Self { out, start, error: None }
    }

    /// Begins fields without a header.
    pub fn bare(out: &'b mut Vec<u8>) -> Self {
        let start = out.len();
        Self { out, start, error: None }
    }

    /// Adds flags to the header with which the message began.
    pub(crate) fn add_flags(&mut self, flags: Flags) {
        flags.set_in(self.out.get_mut(self.start..).unwrap_or_default());
    }

    /// Appends a byte.
    #[inline]
    pub fn u8(&mut self, value: u8) {
        self.out.push(value);
    }

    /// Appends a number of two bytes.
    #[inline]
    pub fn u16(&mut self, value: u16) {
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Appends a number of four bytes.
    #[inline]
    pub fn u32(&mut self, value: u32) {
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Appends a number of eight bytes.
    #[inline]
    pub fn u64(&mut self, value: u64) {
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Appends bytes as they are.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// Appends a two-byte length and the bytes.
    #[inline]
    pub fn bytes16(&mut self, field: &'static str, bytes: &[u8], max: usize) {
        if self.check(field, bytes.len() as u64, max.min(usize::from(u16::MAX)) as u64) {
            self.u16(bytes.len() as u16);
            self.raw(bytes);
        }
    }

    /// Appends a one-byte length and the name.
    pub fn name(&mut self, field: &'static str, name: &str) {
        if self.check(field, name.len() as u64, NAME_BYTES_MAX as u64) {
            self.u8(name.len() as u8);
            self.raw(name.as_bytes());
        }
    }

    /// Checks that `found` is at most `max`. If not, it records the error, which makes the message
    /// fail, and returns false.
    #[inline]
    pub fn check(&mut self, field: &'static str, found: u64, max: u64) -> bool {
        let fits = found <= max;
        if !fits && self.error.is_none() {
            self.error = Some(EncodeError { field, found, max });
        }
        fits
    }

    /// Ends a message that began with a header, of at most `max` bytes.
    ///
    /// # Errors
    /// The first field that did not fit, or the length. Then nothing is appended.
    #[inline]
    pub fn finish(mut self, max: usize) -> Result<(), EncodeError> {
        let length = self.out.len() - self.start;
        self.check("length", length as u64, max as u64);
        match self.error {
            None => {
                patch_u32(self.out, self.start, length as u32);
                Ok(())
            }
            Some(error) => self.roll_back(error),
        }
    }

    /// Ends fields that began without a header.
    ///
    /// # Errors
    /// The first field that did not fit. Then nothing is appended.
    pub fn finish_bare(self) -> Result<(), EncodeError> {
        match self.error {
            None => Ok(()),
            Some(error) => self.roll_back(error),
        }
    }

    #[cold]
    fn roll_back(self, error: EncodeError) -> Result<(), EncodeError> {
        self.out.truncate(self.start);
        Err(error)
    }
}

/// Overwrites the four bytes at `at` with a number.
#[inline]
pub(crate) fn patch_u32(out: &mut [u8], at: usize, value: u32) {
    if let Some(bytes) = out.get_mut(at..at + 4) {
        bytes.copy_from_slice(&value.to_le_bytes());
    }
}

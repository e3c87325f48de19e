//! Overwrites the `:authority` of each call before `h2` parses it.
//!
//! Envoy sends its cluster's name as the authority, and Istio's cluster names look like
//! `outbound|8081||tollkeeper.default.svc.cluster.local`. That is not a host name, so `h2` would
//! reset every call. This frontend does not need the header.
//!
//! The header cannot simply be removed or shortened. With HPACK (RFC 7541), both ends keep a table
//! of earlier headers, and the size of an entry depends on the length of its text. Each character
//! is therefore replaced by a valid one whose code has the same number of bits, which preserves all
//! lengths on the wire and in the table. A header in an unrecognized form is left for `h2` to
//! validate.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::detected_protocol::HTTP2_PREFACE;
use crate::frame_scanner::HEADER_BYTES;

// The HEADERS frame type, and the flags that add fields before its header block.
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

const PRIORITY_BYTES: usize = 5;

/// The default maximum frame size of HTTP/2. Larger frames are passed through, and `h2` rejects
/// them.
const PAYLOAD_BYTES_MAX: usize = 16_384;

/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;

/// The Huffman codes of one length.
struct CodeLength {
    bits: usize,
    /// The highest code of this length.
    last: u16,
    /// The code of a character that is valid in an authority.
    replacement: Option<u16>,
}

/// HPACK's Huffman codes of up to 13 bits, which cover all visible ASCII except ``<\^`{}``.
const CODES: [CodeLength; 8] = [
    CodeLength { bits: 5, last: 0x09, replacement: Some(0x00) }, // 0
    CodeLength { bits: 6, last: 0x2D, replacement: Some(0x16) }, // -
    CodeLength { bits: 7, last: 0x7B, replacement: Some(0x5D) }, // B
    CodeLength { bits: 8, last: 0xFD, replacement: Some(0xFC) }, // X
    CodeLength { bits: 10, last: 0x3FC, replacement: Some(0x3F8) }, // !
    CodeLength { bits: 11, last: 0x7FC, replacement: Some(0x7FB) }, // +
    CodeLength { bits: 12, last: 0xFFB, replacement: None },     // Only # and > have 12 bits.
    CodeLength { bits: 13, last: 0x1FFD, replacement: Some(0x1FF9) }, // $
];

/// A stream that rewrites what is read from it. Writes pass through.
pub(super) struct AuthorityRewriter<T> {
    inner: T,
    /// How many incoming bytes to pass through before the next frame header.
    skip: usize,
    /// Bytes that are held back until a frame header or a HEADERS frame is complete. Usually empty,
    /// and at most one frame plus one read.
    buffered: Vec<u8>,
    /// How many bytes at the start of `buffered` can be passed on.
    ready_bytes: usize,
}

impl<T> AuthorityRewriter<T> {
    pub(super) fn new(inner: T) -> Self {
        Self { inner, skip: HTTP2_PREFACE.len(), buffered: Vec::new(), ready_bytes: 0 }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, skip, buffered, ready_bytes } = self.get_mut();
        let before = buffer.filled().len();
        while *ready_bytes == 0 {
            ready!(Pin::new(&mut *inner).poll_read(context, buffer))?;
            let arrived = &mut buffer.filled_mut()[before..];
            if arrived.is_empty() {
                return Poll::Ready(Ok(()));
            }

            if buffered.is_empty() {
                let passed = overwrite_frames(arrived, skip);
                buffered.extend_from_slice(&arrived[passed..]);
                buffer.set_filled(before + passed);
                if passed > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                buffered.extend_from_slice(arrived);
                buffer.set_filled(before);
                *ready_bytes = overwrite_frames(buffered, skip);
            }
        }

        let passed = buffer.remaining().min(*ready_bytes);
        buffer.put_slice(&buffered[..passed]);
        buffered.drain(..passed);
        *ready_bytes -= passed;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriter<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }
}

/// Rewrites the complete HEADERS frames after the first `skip` bytes, and returns how many bytes
/// can be passed on. The caller must pass the rest again with more input.
fn overwrite_frames(bytes: &mut [u8], skip: &mut usize) -> usize {
    let mut at = 0;
    loop {
        let skipped = (bytes.len() - at).min(*skip);
        at += skipped;
        *skip -= skipped;

        let Some((header, rest)) = bytes[at..].split_first_chunk_mut::<HEADER_BYTES>() else {
            return at;
        };
        let [l0, l1, l2, kind, flags, ..] = *header;
        let length = u32::from_be_bytes([0, l0, l1, l2]) as usize;
        if kind == HEADERS && length <= PAYLOAD_BYTES_MAX {
            let Some(payload) = rest.get_mut(..length) else { return at };
            header_block(payload, flags).and_then(overwrite_block);
        }
        *skip = HEADER_BYTES + length;
    }
}

/// Returns a HEADERS payload without its padding and priority.
fn header_block(payload: &mut [u8], flags: u8) -> Option<&mut [u8]> {
    let (start, padding) = if flags & PADDED == 0 { (0, 0) } else { (1, *payload.first()?) };
    let start = start + if flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
    let end = payload.len().checked_sub(padding.into())?;
    payload.get_mut(start..end)
}

/// Overwrites the first literal `:authority` in an HPACK block. Returns `None` if there is none.
fn overwrite_block(mut block: &mut [u8]) -> Option<()> {
    loop {
        // An indexed field, a literal with indexing, a table size update, or another literal.
        let (index_bits, has_value) = match block.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = read_integer(&mut block, index_bits)?;
        if !has_value {
            continue;
        }

        let is_authority = match index {
            0 => read_string(&mut block)?.0 == b":authority",
            index => index == AUTHORITY_INDEX,
        };
        match (is_authority, read_string(&mut block)?) {
            (false, _) => continue,
            (true, (value, StringEncoding::Plain)) => value.fill(b'x'),
            (true, (value, StringEncoding::Huffman)) => overwrite_codes(value),
        }
        return Some(());
    }
}

enum StringEncoding {
    Plain,
    Huffman,
}

/// Reads an integer with a prefix of `bits` bits (RFC 7541, section 5.1).
fn read_integer(block: &mut &mut [u8], bits: u32) -> Option<usize> {
    let all_ones = (1 << bits) - 1;
    let mut value = usize::from(*block.split_off_first_mut()?) & all_ones;
    if value < all_ones {
        return Some(value);
    }

    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first_mut()?;
        value += usize::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Reads a string literal without decoding it (RFC 7541, section 5.2).
fn read_string<'b>(block: &mut &'b mut [u8]) -> Option<(&'b mut [u8], StringEncoding)> {
    let coding =
        if *block.first()? < 0x80 { StringEncoding::Plain } else { StringEncoding::Huffman };
    let length = read_integer(block, 7)?;
    Some((block.split_off_mut(..length)?, coding))
}

/// Replaces each Huffman code with a valid one of the same length. Stops at the padding, or at a
/// code that has no replacement.
fn overwrite_codes(value: &mut [u8]) {
    let mut at = 0;
    loop {
        let bit = |at: usize| value.get(at / 8).map(|byte| u16::from(byte >> (7 - at % 8) & 1));
        let code = |bits: usize| (at..at + bits).try_fold(0, |code, at| Some(code << 1 | bit(at)?));
        // The code is canonical, so the prefix of a longer code is greater than all shorter codes.
        let found = CODES.iter().find(|CodeLength { bits, last, .. }| {
            code(*bits).is_some_and(|prefix| prefix <= *last)
        });
        let Some(&CodeLength { bits, replacement: Some(replacement), .. }) = found else { return };

        for shift in (0..bits).rev() {
            let mask = 0x80 >> (at % 8);
            value[at / 8] &= !mask;
            value[at / 8] |= if replacement >> shift & 1 == 1 { mask } else { 0 };
            at += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
    }

    /// The text as a string of HPACK with Huffman codes. The library writes it, as the last header
    /// of a request.
    async fn huffman(text: &str) -> Vec<u8> {
        let (near, mut far) = duplex(1 << 16);
        let (mut send, connection) = h2::client::handshake(near).await.unwrap();
        tokio::spawn(connection);
        let request = Request::get("http://a/").header("accept", text).body(()).unwrap();
        let _call = send.send_request(request, true).unwrap();
        // The preface, empty settings, and the header of the next frame.
        let mut start = [0; 24 + 9 + 9];
        far.read_exact(&mut start).await.unwrap();
        let mut block = vec![0; usize::from(u16::from_be_bytes([start[34], start[35]]))];
        far.read_exact(&mut block).await.unwrap();
        // The method, the scheme, the authority in three bytes, the path, and the name.
        block.split_off(7)
    }

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [.., high, low] = payload.len().to_be_bytes();
        [&[0, high, low, kind, flags, 0, 0, 0, stream], payload].concat()
    }

    /// A connection on which the bytes arrive in pieces of `piece` bytes. It stays open.
    fn connection(bytes: Vec<u8>, piece: usize) -> impl AsyncRead + AsyncWrite + Unpin {
        let (mut near, far) = duplex(piece);
        tokio::spawn(async move {
            near.write_all(&bytes).await.unwrap();
            std::future::pending::<()>().await;
        });
        AuthorityRewriter::new(tokio::io::join(far, tokio::io::sink()))
    }

    proptest! {
        // The second call refers to both entries that the first one has put into the table.
        #[test]
        fn calls_are_accepted_whatever_the_cluster_is_called(
            name in r#"[a-zA-Z0-9|/:@ %?"'_.~*\[\]-]{1,126}"#,
            is_huffman: bool,
            spells_name: bool,
            is_padded: bool,
            piece in 1_usize..300,
        ) {
            block_on(async {
                let plain = [&[name.len() as u8], name.as_bytes()].concat();
                let value = if is_huffman { huffman(&name).await } else { plain };
                let key: &[u8] = if spells_name { b"\x40\x0a:authority" } else { b"\x41" };
                let block = [b"\x3f\xe1\x1f\x83\x86\x04\x02/p", key, &value, b"\x40\x01k\x03a|b"].concat();
                let first = match is_padded {
                    true => frame(1, 0x2D, 1, &[&[2, 0, 0, 0, 0, 9], &block[..], &[0, 0]].concat()),
                    false => frame(1, 0x05, 1, &block),
                };
                let second = frame(1, 0x05, 3, b"\x83\x86\x04\x02/p\xbf\xbe");
                let bytes = [HTTP2_PREFACE, &frame(4, 0, 0, b""), &first, &second].concat();
                let open = connection(bytes, piece);
                let mut server = h2::server::handshake(open).await.unwrap();
                for _ in 0..2 {
                    let (request, _) = server.accept().await.unwrap().unwrap();
                    assert_eq!(request.uri().authority().unwrap().as_str().len(), name.len());
                    assert_eq!(request.uri().path(), "/p");
                    assert_eq!(request.headers()["k"], "a|b");
                }
            });
        }

        #[test]
        fn any_frames_keep_their_length_and_only_headers_change(
            frames in prop::collection::vec((0_u8..3, any::<u8>(), any::<Vec<u8>>()), 0..8),
            piece in 1_usize..300,
        ) {
            let sent = frames.iter().flat_map(|(kind, flags, payload)| frame(*kind, *flags, 1, payload));
            let sent: Vec<u8> = HTTP2_PREFACE.iter().copied().chain(sent).collect();
            let mut found = vec![0; sent.len()];
            block_on(async { connection(sent.clone(), piece).read_exact(&mut found).await }).unwrap();
            let mut at = HTTP2_PREFACE.len();
            for (kind, _, payload) in frames {
                let same = HEADER_BYTES + if kind == HEADERS { 0 } else { payload.len() };
                prop_assert_eq!(&found[at..at + same], &sent[at..at + same]);
                at += HEADER_BYTES + payload.len();
            }
        }
    }
}

//! Finds `RST_STREAM` frames in the bytes of an HTTP/2 connection. No I/O.
//!
//! The HTTP/2 library hides two kinds of reset: those that arrive late from the client, and those
//! that the library sends on its own.

use super::detected_protocol::HTTP2_PREFACE;

/// The length of a frame header.
pub(super) const HEADER_BYTES: usize = 9;

/// The frame type of a stream reset, whose payload is a four-byte error code.
const RST_STREAM: u8 = 3;
const RESET_BYTES: usize = HEADER_BYTES + 4;

/// A scanner for one direction of a connection. It reads frame headers, and skips every payload
/// except that of a reset.
pub(super) struct FrameScanner {
    /// Bytes left to skip before the next frame header.
    skip: usize,
    /// The first bytes of the current frame.
    start: [u8; RESET_BYTES],
    filled: usize,
    /// How many bytes of `start` are needed: 9 for a header, or 13 once the header shows a reset.
    wanted: usize,
    /// The highest stream id seen so far.
    pub(super) last_stream: u32,
}

impl FrameScanner {
    /// Creates a scanner for the bytes that the server sends on a new connection.
    pub(super) const fn for_server() -> Self {
        Self { skip: 0, start: [0; RESET_BYTES], filled: 0, wanted: HEADER_BYTES, last_stream: 0 }
    }

    /// Creates a scanner for the bytes that the client sends on a new connection.
    pub(super) const fn for_client() -> Self {
        Self { skip: HTTP2_PREFACE.len(), ..Self::for_server() }
    }

    /// Scans the next bytes, which may be split anywhere. Calls `on_reset` with the stream id and
    /// error code of each reset.
    pub(super) fn scan(&mut self, mut bytes: &[u8], mut on_reset: impl FnMut(u32, u32)) {
        loop {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            bytes = &bytes[skipped..];

            let consumed = match bytes.first_chunk::<HEADER_BYTES>() {
                // Almost every header arrives in one piece, and a fixed-length copy is inlined.
                Some(header) if self.filled == 0 => {
                    self.start[..HEADER_BYTES].copy_from_slice(header);
                    HEADER_BYTES
                }
                _ if bytes.is_empty() => return,
                _ => {
                    let consumed = (self.wanted - self.filled).min(bytes.len());
                    self.start[self.filled..][..consumed].copy_from_slice(&bytes[..consumed]);
                    consumed
                }
            };
            self.filled += consumed;
            bytes = &bytes[consumed..];
            if self.filled < self.wanted {
                return;
            }

            let [l0, l1, l2, kind, _, s0, s1, s2, s3, code @ ..] = self.start;
            let length = u32::from_be_bytes([0, l0, l1, l2]) as usize;
            // The most significant bit is reserved.
            let stream = u32::from_be_bytes([s0, s1, s2, s3]) & (u32::MAX >> 1);
            self.last_stream = self.last_stream.max(stream);

            if self.filled == RESET_BYTES {
                on_reset(stream, u32::from_be_bytes(code));
            } else if kind == RST_STREAM && length == code.len() {
                self.wanted = RESET_BYTES;
                continue;
            } else {
                self.skip = length;
            }
            self.filled = 0;
            self.wanted = HEADER_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    struct Frame {
        kind: u8,
        stream: u32,
        payload: Vec<u8>,
    }

    fn frames() -> impl Strategy<Value = Vec<Frame>> {
        let frame = (0_u8..10, 0_u32..1 << 31, prop::collection::vec(any::<u8>(), 0..40));
        let frame = frame.prop_map(|(kind, stream, mut payload)| {
            if kind == RST_STREAM {
                payload.resize(4, 0);
            }
            Frame { kind, stream, payload }
        });
        prop::collection::vec(frame, 0..12)
    }

    fn bytes_of(frames: &[Frame]) -> Vec<u8> {
        let mut bytes = HTTP2_PREFACE.to_vec();
        for Frame { kind, stream, payload } in frames {
            bytes.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
            bytes.extend_from_slice(&[*kind, 0]);
            // The scanner must ignore the reserved bit.
            bytes.extend_from_slice(&(stream | 1 << 31).to_be_bytes());
            bytes.extend_from_slice(payload);
        }
        bytes
    }

    proptest! {
        #[test]
        fn every_reset_is_found_wherever_reads_are_cut(
            frames in frames(),
            cuts in prop::collection::vec(1_usize..20, 1..200),
        ) {
            let bytes = bytes_of(&frames);
            let (mut scanner, mut seen) = (FrameScanner::for_client(), Vec::new());
            let mut rest = &bytes[..];
            for cut in cuts.iter().cycle() {
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                scanner.scan(now, |stream, code| seen.push((stream, code)));
                rest = later;
                if rest.is_empty() {
                    break;
                }
            }
            let resets = frames.iter().filter(|frame| frame.kind == RST_STREAM);
            let code = |frame: &Frame| u32::from_be_bytes(frame.payload[..].try_into().unwrap());
            let expected: Vec<_> = resets.map(|frame| (frame.stream, code(frame))).collect();
            prop_assert_eq!(seen, expected);
        }

        #[test]
        fn any_bytes_are_scanned(bytes: Vec<u8>) {
            FrameScanner::for_client().scan(&bytes, |_, _| {});
        }
    }
}

//! Detects the end of an HTTP/1 request head (the request line and headers), so that a rejection
//! can be delayed until the whole head has arrived.
//!
//! Traefik before 3.7.6 discards a response that arrives while it is still sending the head of a
//! retryable request. Traefik then synthesizes an empty 200, which forward-auth treats as an allow.

/// A scanner that finds the first empty line received after each response.
#[derive(Default)]
pub(super) struct HeadScanner {
    /// The last two bytes scanned, because the empty line may span reads.
    last: [u8; 2],
    is_complete: bool,
    /// Whether the server has sent a response since the last scan.
    has_responded: bool,
}

impl HeadScanner {
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Makes the next bytes start a new head. If no more bytes arrive, any further head was
    /// pipelined, and the scanner stays complete so that nothing waits for that head.
    pub(super) fn record_response(&mut self) {
        self.has_responded = true;
    }

    pub(super) fn scan(&mut self, bytes: &[u8]) {
        if std::mem::take(&mut self.has_responded) {
            self.is_complete = false;
        }
        if bytes.ends_with(b"\r\n\r\n") {
            self.is_complete = true;
            self.last = [0; 2];
            return;
        }

        // Matches `\n\n` and `\n\r\n`. The middle byte needs no test, because no other valid line
        // is that short.
        let is_end = |[first, second, third]: [u8; 3]| {
            (third == b'\n') & ((second == b'\n') | (first == b'\n'))
        };
        for byte in bytes.iter().take(2) {
            self.is_complete |= is_end([self.last[0], self.last[1], *byte]);
            self.last = [self.last[1], *byte];
        }
        // A fold has no early exit, so the compiler can vectorize it.
        self.is_complete = self.is_complete
            || bytes.array_windows().fold(false, |any, three| any | is_end(*three));
        self.last = bytes.last_chunk().copied().unwrap_or(self.last);
    }
}

#[cfg(test)]
mod tests {
    use super::HeadScanner;

    #[test]
    fn a_head_that_begins_after_a_response_is_waited_for() {
        let mut end = HeadScanner::default();
        end.scan(b"POST / HTTP/1.1\r\n\r\na body\n\n");
        end.record_response();
        end.scan(b"GET / HTTP/1.1\r\n");
        assert!(!end.is_complete());
    }

    #[test]
    fn the_end_arrives_with_the_last_byte_of_the_head_however_the_bytes_are_cut() {
        for head in ["GET / HTTP/1.1\r\na: b\r\nc:\r\n\r\n", "\r\nGET / HTTP/1.1\na: b\n\n"] {
            let request = format!("{head}a body\n");
            for size in 1..=request.len() {
                let (mut end, mut received) = (HeadScanner::default(), 0);
                for piece in request.as_bytes().chunks(size) {
                    end.scan(piece);
                    received += piece.len();
                    assert_eq!(end.is_complete(), received >= head.len(), "{size}, {received}");
                }
            }
        }
    }
}

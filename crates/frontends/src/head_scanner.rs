//! Finds the end of a request's head in HTTP/1 (its first line and its headers), so that a refusal
//! can wait for it.
//!
//! Traefik before 3.7.6 drops an answer that comes while it still sends the head, if it may retry.
//! It then makes up an empty 200, which forward-auth takes for an allowed request.

/// Scans received bytes for the first empty line after an answer.
#[derive(Default)]
pub(super) struct HeadScanner {
    /// The last bytes so far. An end may begin in them.
    last: [u8; 2],
    is_complete: bool,
    /// Whether the server has sent an answer since the last bytes.
    has_responded: bool,
}

impl HeadScanner {
    /// Whether the bytes so far have the whole head.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Lets the next bytes begin another head. If none come, any further head was pipelined, and is
    /// not waited for.
    pub(super) fn record_response(&mut self) {
        self.has_responded = true;
    }

    /// Takes the next bytes.
    pub(super) fn scan(&mut self, bytes: &[u8]) {
        if std::mem::take(&mut self.has_responded) {
            self.is_complete = false;
        }
        if bytes.ends_with(b"\r\n\r\n") {
            self.is_complete = true;
            self.last = [0; 2];
            return;
        }

        // An empty line may have a carriage return too. No other valid line is as short.
        let is_end = |[first, second, third]: [u8; 3]| {
            (third == b'\n') & ((second == b'\n') | (first == b'\n'))
        };
        for byte in bytes.iter().take(2) {
            self.is_complete |= is_end([self.last[0], self.last[1], *byte]);
            self.last = [self.last[1], *byte];
        }
        // Without an early exit, the compiler checks many bytes at once.
        self.is_complete = self.is_complete
            || bytes.array_windows().fold(false, |any, three| any | is_end(*three));
        self.last = bytes.last_chunk().copied().unwrap_or(self.last);
    }
}

#[cfg(test)]
mod tests {
    use super::HeadScanner;

    #[test]
    fn a_head_that_begins_after_an_answer_is_waited_for() {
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

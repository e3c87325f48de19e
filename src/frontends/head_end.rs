//! Finds the end of a request's head in HTTP/1, so that a refusal can wait for it.
//!
//! Traefik before 3.7.6 drops an answer that comes while it still sends the head, if it may retry. It
//! then makes up an empty 200, which forward-auth takes for an allowed request.

use std::io::BufRead;

/// Scans received bytes for the first empty line.
#[derive(Default)]
pub(super) struct HeadEnd {
    /// The bytes since the last line feed.
    line_bytes: usize,
    has_arrived: bool,
}

impl HeadEnd {
    /// Whether the bytes so far have the whole head.
    pub(super) fn has_arrived(&self) -> bool {
        self.has_arrived
    }

    /// Takes the next bytes.
    pub(super) fn scan(&mut self, mut bytes: &[u8]) {
        self.has_arrived |= bytes.ends_with(b"\r\n\r\n");
        while !self.has_arrived {
            let line = bytes;
            let Ok(count @ 1..) = bytes.skip_until(b'\n') else { return };
            self.line_bytes = self.line_bytes.saturating_add(count);
            if line[..count].ends_with(b"\n") {
                // An empty line may have a carriage return too. No other valid line is as short.
                self.has_arrived = std::mem::take(&mut self.line_bytes) <= 2;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::HeadEnd;

    #[test]
    fn the_end_arrives_with_the_last_byte_of_the_head_however_the_bytes_are_cut() {
        for head in ["GET / HTTP/1.1\r\na: b\r\nc:\r\n\r\n", "GET / HTTP/1.1\na: b\n\n"] {
            let request = format!("{head}a body\n");
            for size in 1..=request.len() {
                let (mut end, mut received) = (HeadEnd::default(), 0);
                for piece in request.as_bytes().chunks(size) {
                    end.scan(piece);
                    received += piece.len();
                    assert_eq!(end.has_arrived(), received >= head.len(), "{size}, {received}");
                }
            }
        }
    }
}

//! Recognizes a protocol from a connection's first bytes, to diagnose clients on the wrong port.

pub(super) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetectedProtocol {
    Binary,
    Tls,
    Http1,
    Http2,
    Redis,
    /// HAProxy's PROXY protocol, version 1 or 2.
    Proxy,
    Unknown,
}

impl DetectedProtocol {
    pub(super) fn detect(first: &[u8]) -> Self {
        let line = first.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii_end();
        match first {
            // HELLO's magic number follows the frame header.
            _ if first.get(16..20) == Some(b"TOLL") && first[2..4] == [0, 0] => Self::Binary,
            // A handshake record, and the TLS version.
            [0x16, 0x03, 1..=4, ..] => Self::Tls,
            [b'*', b'1'..=b'9', ..] => Self::Redis,
            _ if first.starts_with(b"PRI * HTTP/2") => Self::Http2,
            _ if line.ends_with(b" HTTP/1.1") || line.ends_with(b" HTTP/1.0") => Self::Http1,
            _ if first.starts_with(b"PROXY ") || first.starts_with(b"\r\n\r\n\0\r\nQUIT\n") => {
                Self::Proxy
            }
            _ => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_is_known_by_its_first_bytes() {
        for (first, detected) in [
            (&b"*\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0TOLL"[..], DetectedProtocol::Binary),
            (b"\x16\x03\x01\x02\0", DetectedProtocol::Tls),
            (b"GET /a HTTP/1.1\r\nhost: x\r\n", DetectedProtocol::Http1),
            (HTTP2_PREFACE, DetectedProtocol::Http2),
            (b"*12\r\n$123456789\r\nTOLL.CHECK", DetectedProtocol::Redis),
            (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", DetectedProtocol::Proxy),
            // Inline commands of Redis.
            (b"GET /a\r\n", DetectedProtocol::Unknown),
            (b"ECHO 0123456789 TOLL\r\n", DetectedProtocol::Unknown),
        ] {
            assert_eq!(DetectedProtocol::detect(first), detected, "{first:?}");
        }
    }
}

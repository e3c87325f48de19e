//! Reports that the client of a connection gets no decision, and tells by its first bytes which
//! protocol it speaks.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::{Connections, UnservedCause};

/// The first bytes of every client of HTTP/2.
pub(super) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Reports for one connection. The default belongs to no port, and reports nothing.
#[derive(Clone, Default)]
pub(super) struct Reporter(Option<Arc<Caller>>);

struct Caller {
    protocol: Protocol,
    connections: Arc<Connections>,
    address: IpAddr,
    /// Whether it speaks another protocol. All its later errors follow from that, and do not count.
    is_foreign: AtomicBool,
    /// The bytes of all its [`Loan`]s. One thread at a time touches this.
    buffers: AtomicU64,
}

/// So many bytes of buffers are part of what every connection counts. It borrows the rest.
const OWN_BYTES: u64 = 8 << 10;

/// The most that one read takes while there is little to borrow. Then fewer requests wait.
const SHORT_READ_BYTES: usize = 1024;

/// About what requests take while they wait for a cluster, for each of their bytes.
pub(super) const WAITING_BYTES_PER_BYTE: usize = 16;

/// What a client is told whose request finds no memory.
pub(super) const NO_MEMORY: &str = "connections have used up their part of the server's memory";

/// The memory of one buffer of a connection. Dropping it gives that back.
#[derive(Default)]
pub(super) struct Loan {
    reporter: Reporter,
    bytes: usize,
}

impl Loan {
    /// Notes the size of the buffer. `false`: there is no memory for it, so the caller must free it.
    /// That has been reported then.
    #[inline]
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        if bytes == self.bytes || self.change(bytes) {
            return true;
        }
        self.reporter.report(UnservedCause::TooManyConnections, &NO_MEMORY);
        false
    }

    /// As [`Loan::hold`], for a connection with only one such buffer. A short one is never refused.
    #[inline]
    pub(super) fn hold_if_long(&mut self, bytes: usize) -> bool {
        if bytes as u64 > OWN_BYTES {
            return self.hold(bytes);
        }
        self.note(bytes);
        true
    }

    /// Notes the size of something that soon ends by itself.
    #[inline]
    pub(super) fn note(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.change(bytes);
        }
    }

    /// How many bytes the next read may take, if the buffer has `headroom` bytes free.
    #[inline]
    pub(super) fn read_max(&self, headroom: usize) -> usize {
        if self.reporter.is_short() { headroom.min(SHORT_READ_BYTES) } else { headroom }
    }

    fn change(&mut self, bytes: usize) -> bool {
        let from = std::mem::replace(&mut self.bytes, bytes) as u64;
        let to = bytes as u64;
        let Some(caller) = &self.reporter.0 else { return true };
        let before = caller.buffers.load(Ordering::Relaxed);
        let after = before - from + to;
        caller.buffers.store(after, Ordering::Relaxed);
        let had = before.saturating_sub(OWN_BYTES);
        let needs = after.saturating_sub(OWN_BYTES);
        had == needs || caller.connections.borrow(had, needs, to)
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.note(0);
    }
}

/// A protocol that a client may speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Spoken {
    Binary,
    Tls,
    Http1,
    Http2,
    Redis,
    Proxy,
    Unknown,
}

impl Reporter {
    pub(super) fn new(protocol: Protocol, connections: Arc<Connections>, address: IpAddr) -> Self {
        let is_foreign = AtomicBool::new(false);
        let buffers = AtomicU64::new(0);
        Self(Some(Arc::new(Caller { protocol, connections, address, is_foreign, buffers })))
    }

    /// Whether connections have little memory left to borrow.
    #[inline]
    pub(super) fn is_short(&self) -> bool {
        self.0.as_ref().is_some_and(|caller| caller.connections.is_short())
    }

    /// An empty buffer of this connection.
    pub(super) fn loan(&self) -> Loan {
        Loan { reporter: self.clone(), bytes: 0 }
    }

    /// Reports a failure. `detail` is a sentence that says what happened.
    #[cold]
    pub(super) fn report(&self, cause: UnservedCause, detail: &dyn Display) {
        if let Some(caller) =
            self.0.as_ref().filter(|caller| !caller.is_foreign.load(Ordering::Relaxed))
        {
            caller.connections.unserved.note(cause, Some(caller.address), detail);
        }
    }

    /// Reports a request that was answered with an error, unless an operator has sent it to the
    /// admin port.
    pub(super) fn report_request(&self, cause: UnservedCause, detail: &dyn Display) {
        if self.0.as_ref().is_some_and(|caller| caller.protocol != Protocol::Admin) {
            self.report(cause, detail);
        }
    }

    /// Reports the client if its first bytes are those of a protocol that the port does not speak.
    #[cold]
    pub(super) fn check_greeting(&self, first: &[u8]) {
        let Some(caller) = self.0.as_ref().filter(|_| !first.is_empty()) else { return };
        let name = match (Spoken::of(first), caller.protocol) {
            (Spoken::Binary, Protocol::Binary)
            | (Spoken::Redis, Protocol::Resp)
            | (Spoken::Http1, Protocol::Http | Protocol::Admin)
            | (Spoken::Http2, Protocol::Http | Protocol::Envoy) => return,
            (Spoken::Unknown, Protocol::Envoy) if !HTTP2_PREFACE.starts_with(first) => {
                "another protocol"
            }
            // These may be the first few bytes of the right protocol. Its parser will tell.
            (Spoken::Unknown, _) => return,
            (Spoken::Binary, _) => "the binary protocol",
            (Spoken::Tls, _) => "TLS, but the port does not",
            (Spoken::Http1, _) => "HTTP/1",
            (Spoken::Http2, _) => "HTTP/2 or gRPC",
            (Spoken::Redis, _) => "the Redis protocol",
            (Spoken::Proxy, _) => "the PROXY protocol, which no port does",
        };
        let cause = match Spoken::of(first) {
            Spoken::Tls => UnservedCause::UnexpectedTls,
            _ => UnservedCause::WrongProtocol,
        };
        self.report(cause, &format_args!("a client speaks {name}"));
        caller.is_foreign.store(true, Ordering::Relaxed);
    }
}

impl Spoken {
    fn of(first: &[u8]) -> Self {
        let line = first.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii_end();
        match first {
            // The magic of HELLO, behind the header of its frame.
            _ if first.get(16..20) == Some(b"TOLL") && first[2..4] == [0, 0] => Self::Binary,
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
        for (first, spoken) in [
            (&b"*\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0TOLL"[..], Spoken::Binary),
            (b"\x16\x03\x01\x02\0", Spoken::Tls),
            (b"GET /a HTTP/1.1\r\nhost: x\r\n", Spoken::Http1),
            (HTTP2_PREFACE, Spoken::Http2),
            (b"*12\r\n$123456789\r\nTOLL.CHECK", Spoken::Redis),
            (b"PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n", Spoken::Proxy),
            // Inline commands of Redis.
            (b"GET /a\r\n", Spoken::Unknown),
            (b"ECHO 0123456789 TOLL\r\n", Spoken::Unknown),
        ] {
            assert_eq!(Spoken::of(first), spoken, "{first:?}");
        }
    }
}

//! Tells operators that the client of a connection gets no decision, and the [`UnservedCause`].

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::{Connections, UnservedCause};

use super::detected_protocol::{DetectedProtocol, HTTP2_PREFACE};

/// Reports for one connection. The default belongs to no port, and reports nothing.
#[derive(Clone, Default)]
pub(super) struct UnservedReporter(pub(super) Option<Arc<ConnectionAccount>>);

/// What the reporters and loans of one connection share.
pub(super) struct ConnectionAccount {
    protocol: Protocol,
    pub(super) connections: Arc<Connections>,
    address: IpAddr,
    /// Once this is set, later errors are not reported, because they all follow from it.
    speaks_other_protocol: AtomicBool,
    /// The bytes of all its [`BufferMemoryGuard`](crate::buffer_memory::BufferMemoryGuard)s. One thread at a time touches this.
    pub(super) buffer_bytes: AtomicU64,
}

impl UnservedReporter {
    pub(super) fn new(protocol: Protocol, connections: Arc<Connections>, address: IpAddr) -> Self {
        let speaks_other_protocol = AtomicBool::new(false);
        let buffer_bytes = AtomicU64::new(0);
        Self(Some(Arc::new(ConnectionAccount {
            protocol,
            connections,
            address,
            speaks_other_protocol,
            buffer_bytes,
        })))
    }

    /// Whether connections have little memory left to borrow.
    #[inline]
    pub(super) fn is_memory_low(&self) -> bool {
        self.0.as_ref().is_some_and(|account| account.connections.is_memory_low())
    }

    /// Reports a failure. `detail` is a sentence that says what happened.
    #[cold]
    pub(super) fn report(&self, cause: UnservedCause, detail: &dyn Display) {
        if let Some(account) = &self.0
            && !account.speaks_other_protocol.load(Ordering::Relaxed)
        {
            account.connections.unserved.record(cause, Some(account.address), detail);
        }
    }

    /// Reports a request that was answered with an error, unless an operator has sent it to the
    /// admin port.
    pub(super) fn report_request(&self, cause: UnservedCause, detail: &dyn Display) {
        if self.0.as_ref().is_some_and(|account| account.protocol != Protocol::Admin) {
            self.report(cause, detail);
        }
    }

    /// Reports the client if its first bytes are those of a protocol that the port does not speak.
    #[cold]
    pub(super) fn check_protocol(&self, first: &[u8]) {
        let Some(account) = self.0.as_ref().filter(|_| !first.is_empty()) else { return };
        let name = match (DetectedProtocol::detect(first), account.protocol) {
            (DetectedProtocol::Binary, Protocol::Binary)
            | (DetectedProtocol::Redis, Protocol::Resp)
            | (DetectedProtocol::Http1, Protocol::Http | Protocol::Admin)
            | (DetectedProtocol::Http2, Protocol::Http | Protocol::Envoy) => return,
            (DetectedProtocol::Unknown, Protocol::Envoy) if !HTTP2_PREFACE.starts_with(first) => {
                "another protocol"
            }
            // These may be the first few bytes of the right protocol. Its parser will tell.
            (DetectedProtocol::Unknown, _) => return,
            (DetectedProtocol::Binary, _) => "the binary protocol",
            (DetectedProtocol::Tls, _) => "TLS, but the port does not",
            (DetectedProtocol::Http1, _) => "HTTP/1",
            (DetectedProtocol::Http2, _) => "HTTP/2 or gRPC",
            (DetectedProtocol::Redis, _) => "the Redis protocol",
            (DetectedProtocol::Proxy, _) => "the PROXY protocol, which no port does",
        };

        let cause = match DetectedProtocol::detect(first) {
            DetectedProtocol::Tls => UnservedCause::UnexpectedTls,
            _ => UnservedCause::WrongProtocol,
        };
        self.report(cause, &format_args!("a client speaks {name}"));
        account.speaks_other_protocol.store(true, Ordering::Relaxed);
    }
}

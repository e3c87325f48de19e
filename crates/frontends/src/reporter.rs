//! Reports connections and requests that got no decision, so that operators can find misconfigured
//! clients.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::{Connections, UnservedCause};

use super::detected_protocol::{DetectedProtocol, HTTP2_PREFACE};

/// A handle for reporting one connection's problems. The default reports nothing.
#[derive(Clone, Default)]
pub(super) struct UnservedReporter(pub(super) Option<Arc<ConnectionAccount>>);

/// The state that a connection's reporters and memory guards share.
///
/// Only one thread uses a connection at a time, so relaxed ordering is enough.
pub(super) struct ConnectionAccount {
    protocol: Protocol,
    pub(super) connections: Arc<Connections>,
    address: IpAddr,
    /// Suppresses further reports, which would only be consequences of the wrong protocol.
    speaks_other_protocol: AtomicBool,
    /// The sum of the connection's `BufferMemoryGuard`s.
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

    /// Reports a request that got an error response, unless an operator sent it to the admin port.
    pub(super) fn report_request(&self, cause: UnservedCause, detail: &dyn Display) {
        if !self.is_admin_port() {
            self.report(cause, detail);
        }
    }

    pub(super) fn is_admin_port(&self) -> bool {
        self.0.as_ref().is_some_and(|account| account.protocol == Protocol::Admin)
    }

    /// Reports a request for an API or class that the policy does not have.
    #[cold]
    pub(super) fn report_unknown_name(&self, detail: &dyn Display) {
        if let Some(account) = &self.0 {
            account.connections.unserved.record_unknown_name(Some(account.address), detail);
        }
    }

    /// Reports a client whose `first` bytes belong to another protocol than the port's.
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
            // The bytes may be an incomplete prefix of the right protocol, so its parser decides.
            (DetectedProtocol::Unknown, _) => return,
            (DetectedProtocol::Binary, _) => "the binary protocol",
            (DetectedProtocol::Tls, _) => "TLS, but the port does not",
            (DetectedProtocol::Http1, _) => "HTTP/1",
            (DetectedProtocol::Http2, _) => "HTTP/2 or gRPC",
            (DetectedProtocol::Redis, _) => "the Redis protocol",
            (DetectedProtocol::Proxy, _) => "the PROXY protocol, which no port supports",
        };

        let cause = match DetectedProtocol::detect(first) {
            DetectedProtocol::Tls => UnservedCause::UnexpectedTls,
            _ => UnservedCause::WrongProtocol,
        };
        self.report(cause, &format_args!("a client speaks {name}"));
        account.speaks_other_protocol.store(true, Ordering::Relaxed);
    }
}

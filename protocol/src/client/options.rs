//! The client's configuration, and the events and statistics that it reports.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;
use core::time::Duration;

use crate::reservation::ReservationId;
use crate::response::Maxima;
use crate::status::Capabilities;

/// What a check returns if the server does not decide it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OnUnavailable {
    /// Fail open or closed according to the handle's `when_unavailable`. A request that lacks a
    /// needed attribute is always denied.
    #[default]
    ByHandle,
    /// Return the error.
    Report,
}

/// A callback for [`Event`]s.
pub type OnEvent = dyn Fn(&Event) + Send + Sync;

/// The client's configuration.
#[derive(Clone)]
pub struct Options {
    /// The client's name and version, shown to operators. At most 64 bytes.
    pub client: String,
    /// The timeout for connecting, including the handshake. Defaults to 3 seconds.
    pub connect_within: Duration,
    /// The timeout for a call, unless a check sets its own. Defaults to 1 second.
    pub deadline: Duration,
    /// The client reconnects if the server sends nothing for this long while calls are pending.
    /// Defaults to 10 seconds.
    pub stalled_after: Duration,
    /// The client pings a connection that has been idle for this long. Must be shorter than the
    /// server's idle timeout. Defaults to 2 minutes.
    pub keep_alive: Duration,
    /// The initial backoff between connection attempts, which doubles up to
    /// [`backoff_max`](Self::backoff_max). Defaults to 20 ms.
    pub backoff_min: Duration,
    /// The maximum backoff between connection attempts. Defaults to 2 seconds.
    pub backoff_max: Duration,
    /// What a check returns if the server does not decide it.
    pub on_unavailable: OnUnavailable,
    /// The TLS configuration, for example from [`Credentials`](crate::client::tls::Credentials), or
    /// `None` for plaintext. The server's certificate must be valid for the host in its address.
    #[cfg(feature = "tls")]
    pub tls: Option<Arc<super::tls::ClientConfig>>,
    /// The token that identifies the client's principal, if the server requires one.
    pub token: Option<String>,
    /// The callback for events. It runs on the task where the event occurs, so it must return
    /// quickly.
    ///
    /// Without a callback, [`Event::NotSettled`] and [`Event::UnknownMeter`] are written to stderr.
    pub on_event: Option<Arc<OnEvent>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            client: concat!("tollkeeper-protocol/", env!("CARGO_PKG_VERSION")).into(),
            connect_within: Duration::from_secs(3),
            deadline: Duration::from_secs(1),
            stalled_after: Duration::from_secs(10),
            keep_alive: Duration::from_secs(120),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(2),
            on_unavailable: OnUnavailable::ByHandle,
            #[cfg(feature = "tls")]
            tls: None,
            token: None,
            on_event: None,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("client", &self.client)
            .field("connect_within", &self.connect_within)
            .field("deadline", &self.deadline)
            .field("on_unavailable", &self.on_unavailable)
            .finish_non_exhaustive()
    }
}

/// A notification for logging and monitoring, passed to [`Options::on_event`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The client has reconnected.
    Reconnected {
        /// Whether [`ServerInfo::instance`] has changed, which means that the server has a
        /// different set of counters.
        instance_changed: bool,
    },
    /// The connection was closed.
    Disconnected {
        /// A human-readable cause.
        reason: String,
    },
    /// The server is closing the connection, and accepts no new requests on it.
    GoAway {
        /// The server's explanation.
        message: String,
    },
    /// A handle was refreshed because its layout had changed.
    HandleChanged {
        /// The handle's API.
        api: String,
    },
    /// The client gave up on settling or cancelling a reservation. Unless one of the attempts was
    /// applied, the reservation ends when its lease expires.
    NotSettled {
        /// The reservation's id.
        reservation: ReservationId,
        /// What was being sent, and why the client gave up.
        reason: String,
    },
    /// One of the [`SecretFiles`](crate::client::SecretFiles) could not be reloaded, so its
    /// previous contents remain in use.
    SecretsNotRead {
        /// A human-readable cause.
        reason: String,
    },
    /// A request was allowed without an exact decision.
    FailedOpen {
        /// A human-readable cause.
        reason: String,
    },
    /// A request was denied because no decision was available.
    FailedClosed {
        /// A human-readable cause.
        reason: String,
    },
    /// A settlement or cancellation got no response, and is being retried in the background.
    SettlementDelayed {
        /// The reservation's id.
        reservation: ReservationId,
        /// Why the first attempt failed.
        reason: String,
    },
    /// The caller named a meter that the reservation does not have, so those units are not charged.
    ///
    /// Emitted once for each combination of meter and known meters, and at most 64 times.
    UnknownMeter {
        /// The name that the caller gave.
        meter: String,
        /// A human-readable warning, which lists the known meters.
        message: String,
    },
}

impl Event {
    /// Returns a log line if the event may make a bill wrong. Such lines are never throttled.
    pub(super) fn billing_line(&self) -> Option<String> {
        match self {
            Self::NotSettled { reason: text, .. } | Self::UnknownMeter { message: text, .. } => {
                Some(format!("tollkeeper: {}", text.replace(char::is_control, "\u{fffd}")))
            }
            _ => None,
        }
    }
}

/// Event counts since the client was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Requests that were allowed without an exact decision, by the client or the server.
    pub failed_open: u64,
    /// Requests that the client denied because no decision was available.
    pub failed_closed: u64,
    /// Successful reconnections.
    pub reconnects: u64,
}

/// What the server reported in the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// The negotiated protocol version.
    pub version: u16,
    /// The operations that this connection may use.
    pub capabilities: Capabilities,
    /// The server's optional features, as a bit set. Ignore unknown bits.
    pub features: u64,
    /// An id for the server's set of counters. If the id changes, the counters are not the same as
    /// before.
    pub instance: [u8; 16],
    /// The node's id, or 0 for a standalone node.
    pub node: u64,
    /// The principal that the client authenticated as.
    pub principal: String,
    /// The server's name and version.
    pub server: String,
    /// The server's protocol limits.
    pub maxima: Maxima,
}

impl ServerInfo {
    pub(super) fn is_in_cluster(&self) -> bool {
        self.node != 0
    }
}

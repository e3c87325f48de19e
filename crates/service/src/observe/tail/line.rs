//! The description of one request, as watchers get it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tollkeeper_engine::time::{SECOND, UtcTime};
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_policy::format_time;

/// One request, or one descriptor of an Envoy call.
///
/// The CLI reads the lines of other releases, so names are strings and every field has a default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TailLine {
    /// RFC 3339 with microseconds, so that lines can be ordered by comparing the text.
    pub time: String,
    /// `None` on a standalone node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    pub protocol: Cow<'static, str>,
    /// The name of a [`RequestKind`].
    pub kind: Cow<'static, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    /// The name of a [`TailOutcome`].
    pub outcome: Cow<'static, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// The pattern of the matching route, or `none`. `None` if the API has no routes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The values that the watcher may see, including the method and the path.
    pub attributes: BTreeMap<String, String>,
    /// A keyed hash of each other value.
    pub hashes: BTreeMap<String, String>,
    /// The attributes that the API reads and the request lacks.
    pub missing: Vec<String>,
    /// `caller`, `loopback`, `private` or `public`, if the attribute `ip` is an address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_scope: Option<Cow<'static, str>>,
    /// The amounts that the caller sent, by meter.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub cost: BTreeMap<String, u64>,
    pub limits: Vec<TailLimit>,
    /// The effect and the name of the rule that matched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// The position, counting from 1, and the number of descriptors in a check that has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub descriptor: Option<(usize, usize)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay_ms: Option<u64>,
    /// How long the check has waited for a permit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waited_ms: Option<u64>,
    /// A keyed hash of the permit's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub permit: Option<String>,
    /// A keyed hash of the reservation's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reservation: Option<String>,
    /// Whether a limit of this allowed check counts reports.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub expects_report: bool,
    /// Whether the outcome is an idempotent replay.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub repeated: bool,
    /// An error code. With `allow` or `deny`, the reason why the decision is not exact.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The caller's address. `None` if the node made the request on the caller's behalf.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<IpAddr>,
}

/// A limit that applied to a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TailLimit {
    pub name: String,
    /// `None`, like `quota`, if the limit is unlimited or its counter was not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
    /// `denied`, `shadow_denied` or `cleared`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<Cow<'static, str>>,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    protocol: Protocol,
    is_forward_auth: bool,
    pub(super) address: Option<IpAddr>,
}

impl Caller {
    #[inline]
    pub fn new(protocol: Protocol, address: IpAddr) -> Self {
        Self { address: Some(address), ..Self::internal(protocol) }
    }

    #[inline]
    pub fn forward_auth(address: IpAddr) -> Self {
        Self { is_forward_auth: true, ..Self::new(Protocol::Http, address) }
    }

    /// Returns the sender of a request that a frontend makes itself, such as the release of a
    /// permit whose client has left.
    #[inline]
    pub fn internal(protocol: Protocol) -> Self {
        Self { protocol, is_forward_auth: false, address: None }
    }

    pub(super) fn protocol_name(self) -> &'static str {
        match self.protocol {
            _ if self.is_forward_auth => "forward-auth",
            Protocol::Resp => "redis",
            protocol => protocol.name(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    Check,
    Peek,
    Report,
    Reserve,
    Prolong,
    Settle,
    Cancel,
    Release,
    Renew,
    Adjust,
    Set,
    /// The binary protocol's lookup of an API.
    Prepare,
    /// A request that was rejected before its kind was known.
    Unknown,
}

impl RequestKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Peek => "peek",
            Self::Report => "report",
            Self::Reserve => "reserve",
            Self::Prolong => "prolong",
            Self::Settle => "settle",
            Self::Cancel => "cancel",
            Self::Release => "release",
            Self::Renew => "renew",
            Self::Adjust => "adjust",
            Self::Set => "set",
            Self::Prepare => "prepare",
            Self::Unknown => "request",
        }
    }

    /// Returns whether the request names a permit or a reservation, instead of an API.
    pub(crate) const fn is_follow_up(self) -> bool {
        matches!(self, Self::Prolong | Self::Settle | Self::Cancel | Self::Release | Self::Renew)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TailOutcome {
    Allow,
    Deny,
    /// No limit applied, or the permit or reservation does not exist.
    Unmatched,
    /// A request that needs no decision was applied.
    Ok,
    /// The caller must change the request.
    Invalid,
    /// The node could not decide or apply the request.
    Error,
}

impl TailOutcome {
    pub const ALL: [Self; 6] =
        [Self::Allow, Self::Deny, Self::Unmatched, Self::Ok, Self::Invalid, Self::Error];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
            Self::Unmatched => "unmatched",
            Self::Ok => "ok",
            Self::Invalid => "invalid",
            Self::Error => "error",
        }
    }
}

/// The longest part of a value that a line shows.
pub(super) const VALUE_BYTES_MAX: usize = 128;

/// Converts a caller's bytes to text, and marks the text if it was truncated to `bytes_max`.
pub(super) fn excerpt(bytes: &[u8], bytes_max: usize) -> String {
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(bytes_max)]);
    if bytes.len() > bytes_max { format!("{text}…") } else { text.into_owned() }
}

pub(super) fn format_micros(at: UtcTime) -> String {
    let micros = at.as_nanos() % SECOND / 1000;
    format!("{}.{micros:06}Z", format_time(at).trim_end_matches('Z'))
}

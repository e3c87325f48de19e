//! Handles for prepared APIs and classes, and their descriptions.

use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use std::sync::{PoisonError, RwLock};

use crate::codec::Sparse;
use crate::limits::{LONG_VALUE_BYTES_MAX, VALUE_BYTES_MAX};
use crate::response::PrepareAnswer;
use crate::status::{Code, Decision, Kind, Mode, SlotUse, WhenUnavailable};

const HTTP_OK: u16 = 200;
const HTTP_BAD_REQUEST: u16 = 400;

/// A prepared API or class.
///
/// When the server reports that the handle is stale, the client refreshes it, and all clones get
/// the new description.
#[derive(Clone, Debug)]
pub struct Handle(Arc<RwLock<Arc<Description>>>);

impl Handle {
    pub(super) fn new(description: Description) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(description))))
    }

    /// Returns the current description.
    pub fn description(&self) -> Arc<Description> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn replace(&self, description: Description) -> Arc<Description> {
        let description = Arc::new(description);
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = description.clone();
        description
    }
}

/// The slots, meters, limits and headers of a handle under one policy version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The handle's number, which is the same on every node.
    pub handle: u32,
    /// An opaque hash of the names in this description and their order, with which the server
    /// detects a stale handle.
    pub layout: u64,
    /// The policy version that this description came from.
    pub policy_version: u64,
    /// The API's name.
    pub api: String,
    /// The class's name. Empty if the server routes each request to a class.
    pub class: String,
    /// Whether to fail open or closed when no decision is available.
    pub when_unavailable: WhenUnavailable,
    /// Whether any limit counts reports, in which case the client should send them.
    pub counts_reports: bool,
    /// The HTTP status of a denial.
    pub denied_status: u16,
    /// The attributes that a check can have, in wire order.
    pub slots: Vec<SlotDescription>,
    /// The meter names, in the order in which costs are sent.
    pub meters: Vec<String>,
    /// The limits, in the order by which answers index them.
    pub limits: Vec<LimitDescription>,
    /// The names of the headers that a rendered answer can have.
    pub headers: Vec<String>,
    /// The names and values of the headers to send when failing closed.
    pub static_headers: Vec<(String, Vec<u8>)>,
}

/// An attribute that a handle accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotDescription {
    /// The attribute's name.
    pub name: String,
    /// What the policy uses the attribute for.
    pub usage: SlotUse,
    /// Whether the server may refuse a request that lacks this attribute.
    pub required: bool,
}

impl SlotDescription {
    /// Returns the maximum length of a value, in bytes. Parts of an HTTP request, such as
    /// `@cookie`, have a higher maximum.
    pub fn bytes_max(&self) -> usize {
        if self.name.starts_with('@') { LONG_VALUE_BYTES_MAX } else { VALUE_BYTES_MAX }
    }
}

/// A limit that can apply to a handle's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitDescription {
    /// The limit's name.
    pub name: String,
    /// The name of the limit's window. May be empty.
    pub window: String,
    /// The limit's algorithm.
    pub kind: Kind,
    /// Whether the limit can deny a request.
    pub mode: Mode,
    /// The quota to show to callers, or 0 if it depends on the request.
    pub limit: u64,
}

impl Description {
    pub(super) fn from_wire(prepared: &PrepareAnswer<'_>) -> Self {
        Self {
            handle: prepared.handle,
            layout: prepared.layout,
            policy_version: prepared.policy_version,
            api: prepared.api.to_string(),
            class: prepared.class.to_string(),
            when_unavailable: prepared.when_unavailable,
            counts_reports: prepared.counts_reports,
            denied_status: prepared.denied_status,
            slots: prepared
                .slots
                .iter()
                .map(|slot| SlotDescription {
                    name: slot.name.to_string(),
                    usage: slot.usage,
                    required: slot.required,
                })
                .collect(),
            meters: prepared.meters.iter().map(str::to_string).collect(),
            limits: prepared
                .limits
                .iter()
                .map(|limit| LimitDescription {
                    name: limit.name.to_string(),
                    window: limit.window.to_string(),
                    kind: limit.kind,
                    mode: limit.mode,
                    limit: limit.limit,
                })
                .collect(),
            headers: prepared.headers.iter().map(str::to_string).collect(),
            static_headers: prepared
                .static_headers
                .iter()
                .map(|header| (header.name.to_string(), header.value.to_vec()))
                .collect(),
        }
    }

    /// Returns the decision and HTTP status for a request that the server did not decide. `code` is
    /// the server's error code, or `None` if there was no response.
    pub fn without_decision(&self, code: Option<Code>) -> (Decision, u16) {
        match (code, self.when_unavailable) {
            // Omitting an attribute must not be a way to evade the limit that needs it.
            (Some(Code::BadAttribute), _) => (Decision::Deny, HTTP_BAD_REQUEST),
            (_, WhenUnavailable::Allow) => (Decision::Allow, HTTP_OK),
            (_, WhenUnavailable::Deny) => (Decision::Deny, self.denied_status),
        }
    }

    /// Returns the index of the slot with this name.
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.slots.iter().position(|slot| slot.name == name)
    }

    /// Wraps `values`, which are in slot order, so that encoding fails if a value is too long for
    /// its slot.
    pub(super) fn sparse<'a>(&self, values: &'a [Option<&'a [u8]>]) -> Sparse<'a> {
        let mut each = self.slots.iter().zip(values);
        let all_fit =
            each.all(|(slot, value)| value.is_none_or(|bytes| bytes.len() <= slot.bytes_max()));
        if all_fit { Sparse::long(values) } else { Sparse::from(values) }
    }

    /// Returns the index of the meter with this name.
    pub fn meter(&self, name: &str) -> Option<usize> {
        self.meters.iter().position(|meter| meter == name)
    }
}

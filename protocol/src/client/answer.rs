//! Owned versions of the server's responses to checks and reservations.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::error::ClientError;
use super::handle::Description;
use crate::permit::Permit;
use crate::reservation::ReservationId;
use crate::response::{self, LimitNumbers, Provenance};
use crate::status::{Decision, ReservationState, Retry};

/// The response to a check, a peek or a reservation request.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Whether the request is allowed.
    pub decision: Decision,
    /// The binding limit: the one that denied the request, or else the one with the smallest
    /// fraction remaining. This is an index into the handle's limits, or into the inline limits.
    pub binding: Option<u16>,
    /// When the same request can pass. For an allowed request, this is the [delay](Self::delay).
    pub retry: Retry,
    /// Whether the request was allowed because no limit applies.
    pub unmatched: bool,
    /// Whether the server or this client allowed the request without an exact decision.
    pub failed_open: bool,
    /// Decision metadata: the policy version, log position and cluster time.
    pub provenance: Provenance,
    /// The state of each limit, if requested.
    pub numbers: Option<Numbers>,
    /// The HTTP response, if requested.
    pub rendered: Option<Rendered>,
    /// The permit that the check acquired on concurrency limits, if any. Release it with
    /// [`Client::release`](crate::client::Client::release).
    pub permit: Option<Permit>,
    /// The reservation that [`Client::reserve`](crate::client::Client::reserve) opened, if any.
    pub receipt: Option<Receipt>,
    /// The error that made this client decide the request itself, using
    /// [`Description::without_decision`]. `None` if the server decided.
    pub unavailable: Option<Arc<ClientError>>,
}

/// The state of a reservation, as reported by the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The reservation's id.
    pub id: ReservationId,
    /// The reservation's state after the request.
    pub state: ReservationState,
    /// Nanoseconds until the lease expires, or 0 if the reservation is not open.
    pub expires_nanos: u64,
    /// The reserved units by meter. After an extension (`prolong`), has only the meters that the
    /// extension named. Unrelated to grants of prepaid credits.
    pub granted: BTreeMap<String, u64>,
}

/// The state of the limits at the time of a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Numbers {
    /// The server's wall time, in nanoseconds since the Unix epoch.
    pub wall_nanos: u64,
    /// One entry for each limit that applied.
    pub limits: Vec<LimitNumbers>,
}

/// An HTTP response rendered from the policy's templates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rendered {
    /// The HTTP status of a denial, or 200 if the request is allowed.
    pub status: u16,
    /// The header names and values, in the handle's order.
    pub headers: Vec<(String, Vec<u8>)>,
    /// The body's content type. Empty if there is no body.
    pub content_type: String,
    /// The body of a denial.
    pub body: Option<Vec<u8>>,
}

impl Rendered {
    /// Copies `rendered`, resolving its header indexes in the handle's header `names`.
    fn from_wire(rendered: response::Rendered<'_>, names: &[String]) -> Self {
        let headers = rendered
            .headers
            .iter()
            .filter_map(|(index, value)| Some((names.get(index)?.clone(), value.to_vec())));
        Self {
            status: rendered.status,
            headers: headers.collect(),
            content_type: rendered.content_type.to_string(),
            body: rendered.body.map(<[u8]>::to_vec),
        }
    }
}

impl Answer {
    /// Returns whether the request may proceed.
    pub fn is_allowed(&self) -> bool {
        self.decision == Decision::Allow
    }

    /// Returns how long the caller must wait before starting an allowed request. Always zero unless
    /// the check set [`can_wait`](crate::client::CheckArgs::can_wait).
    pub fn delay(&self) -> Duration {
        Duration::from_nanos(self.retry.delay_nanos(self.decision))
    }

    /// Returns whether a cluster node allowed the check from its quota share, before replicating
    /// the charge. The numbers then omit what other nodes have admitted very recently.
    pub fn is_from_memory(&self) -> bool {
        self.provenance.is_from_memory()
    }

    /// Returns whether a node allowed or denied the request by local fallback, because no exact
    /// decision was possible.
    ///
    /// A request allowed this way also has [`failed_open`](Self::failed_open) set, and has no
    /// permit or receipt.
    pub fn is_local(&self) -> bool {
        self.provenance.is_local()
    }

    pub(super) fn from_wire(
        answer: &response::Answer<'_>,
        description: Option<&Description>,
    ) -> Self {
        let names = description.map(|description| &description.headers[..]).unwrap_or_default();
        let meters = description.iter().flat_map(|description| &description.meters);
        let terse = answer.terse;

        Self {
            decision: terse.decision,
            binding: terse.binding,
            retry: terse.retry,
            unmatched: terse.unmatched,
            failed_open: terse.failed_open,
            provenance: terse.provenance,
            numbers: answer.numbers.map(|numbers| Numbers {
                wall_nanos: numbers.wall_nanos,
                limits: numbers.limits.iter().collect(),
            }),
            rendered: answer.rendered.map(|rendered| Rendered::from_wire(rendered, names)),
            permit: answer.permit,
            receipt: answer.receipt.map(|receipt| Receipt {
                id: receipt.id,
                state: ReservationState::Open,
                expires_nanos: receipt.expires_nanos,
                granted: meters.cloned().zip(receipt.granted).collect(),
            }),
            unavailable: None,
        }
    }

    /// Builds the answer with which the client fails open or closed.
    pub(super) fn without_decision(description: &Description, error: ClientError) -> Self {
        let (decision, status) = description.without_decision(error.code());
        let allow = decision == Decision::Allow;
        let rendered = Rendered {
            status,
            headers: if allow { Vec::new() } else { description.static_headers.clone() },
            content_type: String::new(),
            body: None,
        };

        Self {
            decision,
            binding: None,
            retry: Retry::None,
            unmatched: false,
            failed_open: allow,
            provenance: Provenance::default(),
            numbers: None,
            rendered: Some(rendered),
            permit: None,
            receipt: None,
            unavailable: Some(Arc::new(error)),
        }
    }
}

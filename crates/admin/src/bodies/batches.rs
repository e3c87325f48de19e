//! Bodies of the batch endpoints for identities, overrides and credits.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The maximum size of a batch's request body.
pub const BATCH_BYTES_MAX: usize = 1 << 20;

/// A row of `POST /v1/identities/batch`. A row without an identity sets or removes the account's
/// tier.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IdentityRow {
    /// Required if several APIs are possible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attribute: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The identity's `id` from a list, as an alternative to `value`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
    /// The tier of the account. `None` leaves it unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<String>,
    /// A tier that an earlier release stored with this identity alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_tier: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remove: bool,
}

/// A row of `POST /v1/overrides/batch`. See [`crate::bodies::SetOverride`] for the fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OverrideRow {
    pub api: Option<String>,
    pub limit: Option<String>,
    pub key: Option<Value>,
    pub quota: Option<String>,
    pub mode: Option<String>,
    pub until: Option<String>,
    pub who: Option<String>,
    pub reason: Option<String>,
    /// The position in a stack of overrides. The default is 0, the bottom.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub layer: Option<u8>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub remove: bool,
}

/// The response to a batch or its dry run.
#[derive(Serialize, Deserialize)]
pub struct BatchReport {
    /// One outcome per row, in request order.
    pub rows: Vec<RowOutcome>,
    pub growth: BatchGrowth,
    /// Why the growth in `room_for` would not fit. `None` if it fits or was not given.
    pub no_room: Option<String>,
    /// The attributes that rows may name, by API.
    pub attributes: BTreeMap<String, BTreeSet<String>>,
    /// The members of `attributes` that describe an account instead of identifying one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub account_attributes: BTreeSet<String>,
    /// The members of `account_attributes` that anchor a calendar window, and so may be dates.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub anchor_attributes: BTreeSet<String>,
    /// The fingerprint of the server's hash seed.
    pub origin: String,
    /// See [`crate::bodies::Confirmation`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
pub struct RowOutcome {
    /// The effect relative to the state before the batch.
    pub effect: Effect,
    /// The record's `id` in lists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The `id` of the account, for an identity with a tier. For a grant, an id of its balance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub account_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// A probable mistake in the row, or when the row takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// What a row did, or would do in a dry run.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Effect {
    Added,
    Changed,
    Removed,
    Unchanged,
    /// The override has already expired, and is skipped.
    Ended,
    /// The row is invalid.
    Wrong,
}

/// The records and memory that a batch adds.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchGrowth {
    pub identities: u32,
    /// Accounts that get their first tier.
    pub accounts: u32,
    pub overrides: u32,
    pub bytes: u64,
}

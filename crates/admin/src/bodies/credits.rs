//! Bodies of the `/v1/credits` endpoints.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::history::GapRow;

/// A request to a credits endpoint, or a row of a batch. Each endpoint accepts a subset of the
/// fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreditRow {
    pub api: Option<String>,
    pub limit: Option<String>,
    /// The customer, in the format of an override's key.
    pub key: Option<Value>,
    /// The grant's id, which is unique within the limit and serves as an idempotency key.
    pub id: Option<String>,
    pub amount: Option<u64>,
    /// The first second in which the grant can no longer be spent.
    pub expires: Option<String>,
    pub reason: Option<String>,
    /// Units of an imported grant that are already spent. Any excess over `amount` becomes debt.
    /// Batches only.
    pub used: Option<u64>,
    /// The customer's debt in addition to `used`. Batches only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debt: Option<u64>,
    /// Whether to revoke the grant in full. Batches only.
    pub revoked: Option<bool>,
    /// The cumulative number of refunded units, for a partial revocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refunded: Option<u64>,
}

impl CreditRow {
    /// The start of a warning about `debt`, which follows any other warning of the row.
    pub const DEBT_WARNING: &str = "this row's debt is";
}

/// The ledger of a grant or a customer, in which `granted = used + expired + revoked + balance`.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct CreditBreakdown {
    pub granted: u64,
    /// Includes any debt.
    pub used: u64,
    pub expired: u64,
    pub revoked: u64,
    /// Negative after an overrun.
    pub balance: i64,
    /// The part of `used` that belongs to open reservations.
    pub reserved: u64,
}

#[derive(Serialize, Deserialize)]
pub struct GrantReport {
    pub id: String,
    #[serde(flatten)]
    pub breakdown: CreditBreakdown,
    pub granted_at: String,
    /// The first second in which the grant can no longer be spent.
    pub expires: Option<String>,
    pub revoked_at: Option<String>,
    /// The largest amount that a partial revocation has named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refunded: Option<u64>,
    pub reason: String,
}

/// The response to a grant or a revocation.
#[derive(Serialize, Deserialize)]
pub struct CreditReceipt {
    /// One of `granted`, `revoked`, `repeated`, `void`, `expired` and `unknown_id`.
    pub outcome: String,
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The customer's balance after the change. `None` if no grant has the id.
    pub balance: Option<i64>,
    pub grant: Option<GrantReport>,
}

/// One customer's balance and grants in one prepaid limit.
#[derive(Serialize, Deserialize)]
pub struct CreditStatement {
    pub api: String,
    pub limit: String,
    /// The customer's stored attributes.
    pub key: Map<String, Value>,
    pub hash: String,
    /// Whether `key` is enough to identify the customer.
    pub named: bool,
    /// Includes old grants that are no longer listed.
    #[serde(flatten)]
    pub breakdown: CreditBreakdown,
    /// The overrun that the next grant pays first.
    pub debt: u64,
    /// Oldest first.
    pub grants: Vec<GrantReport>,
    /// Periods in which charges, grants or revocations may have been lost.
    pub gaps: Vec<GapRow>,
}

/// A grant id that was revoked before its grant arrived.
#[derive(Serialize, Deserialize)]
pub struct VoidedId {
    pub api: String,
    pub limit: String,
    pub id: String,
}

/// A partial revocation that arrived before its grant.
#[derive(Serialize, Deserialize)]
pub struct EarlyRefund {
    pub api: String,
    pub limit: String,
    pub id: String,
    pub refunded: u64,
}

/// A page of `GET /v1/credits`.
#[derive(Default, Serialize, Deserialize)]
pub struct CreditList {
    /// In no particular order.
    pub statements: Vec<CreditStatement>,
    pub voided: Vec<VoidedId>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub early_refunds: Vec<EarlyRefund>,
    /// The number of statements on all pages.
    pub all: usize,
    /// The cursor of the next page, to be sent as `after`.
    pub next: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct BalancesDeleted {
    pub customers: u64,
}

//! Grants of prepaid credits, and the statements of customers.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::history::GapRow;

/// A request about credits, or a row of a batch. Each route takes some of the fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreditRow {
    /// Name of the API.
    pub api: Option<String>,
    /// Name of the prepaid limit.
    pub limit: Option<String>,
    /// The customer, as for an override.
    pub key: Option<Value>,
    /// The id of the grant.
    pub id: Option<String>,
    /// Its units.
    pub amount: Option<u64>,
    /// The first second in which it pays nothing.
    pub expires: Option<String>,
    /// Why it is given.
    pub reason: Option<String>,
    /// What it has paid elsewhere. More than `amount` is debt.
    pub used: Option<u64>,
    /// What its customer owes beyond `used`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debt: Option<u64>,
    /// Whether it is revoked.
    pub revoked: Option<bool>,
    /// The units that are refunded in all so far, for a partial revocation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refunded: Option<u64>,
}

/// What has become of granted units: granted = used + expired + revoked + balance.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct CreditBreakdown {
    /// All that was granted.
    pub granted: u64,
    /// What was used, with any debt.
    pub used: u64,
    /// What has lapsed at an expiry.
    pub expired: u64,
    /// What was taken back.
    pub revoked: u64,
    /// What can be used. It is negative after an overrun.
    pub balance: i64,
    /// The part of `used` that open reservations hold.
    pub reserved: u64,
}

/// One grant in a statement.
#[derive(Serialize, Deserialize)]
pub struct GrantReport {
    /// Its id.
    pub id: String,
    /// Its units.
    #[serde(flatten)]
    pub breakdown: CreditBreakdown,
    /// When it came.
    pub granted_at: String,
    /// The first second in which it pays nothing.
    pub expires: Option<String>,
    /// When it was revoked.
    pub revoked_at: Option<String>,
    /// The largest number that a partial revocation has named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refunded: Option<u64>,
    /// Why it was given.
    pub reason: String,
}

/// What came of a grant or a revocation.
#[derive(Serialize, Deserialize)]
pub struct CreditReceipt {
    /// `granted`, `repeated`, `void`, `revoked`, `unknown_id` or `expired`.
    pub outcome: String,
    /// The same for people.
    pub message: String,
    /// What the caller probably did not expect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The customer's balance afterwards. Absent if no grant has the id.
    pub balance: Option<i64>,
    /// The grant afterwards.
    pub grant: Option<GrantReport>,
}

/// The credits of one customer.
#[derive(Serialize, Deserialize)]
pub struct CreditStatement {
    /// Name of the API.
    pub api: String,
    /// Name of the limit.
    pub limit: String,
    /// The stored attributes of the customer.
    pub key: Map<String, Value>,
    /// The hash of the customer.
    pub hash: String,
    /// Whether `key` has all that names the customer.
    pub named: bool,
    /// The sums, also of grants that are no longer listed.
    #[serde(flatten)]
    pub breakdown: CreditBreakdown,
    /// What overruns have used beyond all grants.
    pub debt: u64,
    /// The oldest first.
    pub grants: Vec<GrantReport>,
    /// When charges or orders may have been lost.
    pub gaps: Vec<GapRow>,
}

/// An id that was revoked before any grant had it.
#[derive(Serialize, Deserialize)]
pub struct VoidedId {
    /// Name of the API.
    pub api: String,
    /// Name of the limit.
    pub limit: String,
    /// The id.
    pub id: String,
}

/// A partial revocation whose grant has not come yet.
#[derive(Serialize, Deserialize)]
pub struct EarlyRefund {
    /// Name of the API.
    pub api: String,
    /// Name of the limit.
    pub limit: String,
    /// The id of the grant.
    pub id: String,
    /// The units that the grant will lack.
    pub refunded: u64,
}

/// A page of statements.
#[derive(Default, Serialize, Deserialize)]
pub struct CreditList {
    /// In no useful order.
    pub statements: Vec<CreditStatement>,
    /// Ids without a customer.
    pub voided: Vec<VoidedId>,
    /// Partial revocations without a grant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub early_refunds: Vec<EarlyRefund>,
    /// How many statements all pages have.
    pub all: usize,
    /// The cursor of the next page.
    pub next: Option<String>,
    /// What a seller must know about all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The balances of a limit are dropped.
#[derive(Serialize, Deserialize)]
pub struct BalancesDeleted {
    /// How many there were.
    pub customers: u64,
}

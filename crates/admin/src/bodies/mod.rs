//! The requests and answers that the server, the console and the commands share. The files that
//! serve the routes fill them in.
//!
//! Commands read answers of other versions. So a new field of an answer needs a default, and no
//! answer refuses unknown fields. A required field of a request is an `Option` where its handler
//! says that it is missing.

mod overrides;

mod identities;

mod principals;

mod batches;

mod credits;

mod cluster;

mod policy;

mod explain;

mod history;

mod status;

mod top;

use serde::{Deserialize, Serialize};

pub use batches::{
    BATCH_BYTES_MAX, BatchGrowth, BatchReport, Effect, IdentityRow, OverrideRow, RowOutcome,
};
pub use cluster::{
    AddNodeRequest, CompactResponse, ForgiveRequest, ForgiveResponse, InitRequest, NodeRequest,
    TransferRequest, TransferResponse,
};
pub use credits::{
    BalancesDeleted, CreditBreakdown, CreditList, CreditReceipt, CreditRow, CreditStatement,
    EarlyRefund, GrantReport, VoidedId,
};
pub use explain::{ExplainReport, LimitState, UsageReport};
pub use history::{
    DenialList, DenialRow, EraseResponse, GapRow, HistoryQuery, LimitGap, MissingNode, TotalList,
    TotalRow,
};
pub use identities::{
    ACCOUNT_ATTRIBUTES, AccountReport, IdentityList, IdentityReport, IdentityRequest,
};
pub use overrides::{
    OverrideList, OverrideReport, OverrideSelector, SetOutageOverride, SetOutageOverrideResponse,
    SetOverride, SetOverrideResponse,
};
pub use policy::{PolicyApplied, PolicyFile, PolicyFiles};
pub use principals::{PrincipalList, PrincipalReport, PutPrincipal, RemovePrincipal};
pub use status::{
    CertificateStatus, CountAndRate, LimitStatus, MemoryStatus, MissingAttribute, PolicyStatus,
    ReloadFailure, RuleStatus, Status, Utilization,
};
pub use tollkeeper_service::observe::activity::{
    Forecast, Lookback, Rates, ShareReport, UnmatchedTarget,
};
pub use tollkeeper_service::{ClusterStatus, NewCluster, Promotion, SnapshotReport};
pub use top::{
    DecisionPathRow, DecisionReport, LimitLoad, NodeRow, OffenderRow, TopQuery, TopReport,
};

/// An identity or a principal is recorded.
#[derive(Serialize, Deserialize)]
pub struct PutResponse<T> {
    /// The API of an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Box<str>>,
    /// What it has replaced.
    pub before: Option<T>,
    /// Why a tier is not for the whole account, or when another anchor or zone takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The answer to a removal.
#[derive(Serialize, Deserialize)]
pub struct RemoveResponse<T> {
    /// The API of an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Box<str>>,
    /// The account, principal or node. Of an override: whether there was one.
    pub removed: T,
    /// When the removal of an anchor or a zone takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

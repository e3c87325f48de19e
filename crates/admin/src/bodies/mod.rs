//! The JSON request and response bodies of the admin API, shared by the server, the console and the
//! CLI.
//!
//! The CLI talks to servers of other versions, so a new response field needs a default, and
//! responses must not reject unknown fields. A required request field is an `Option` if its handler
//! reports the omission itself. Timestamps are RFC 3339 strings.

mod overrides;

mod identities;

mod principals;

mod batches;

mod credits;

mod cluster;

mod policy;

mod deletions;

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
    RemoveNodeRequest, RemoveNodeResponse, TransferRequest, TransferResponse,
};
pub use credits::{
    BalancesDeleted, CreditBreakdown, CreditList, CreditReceipt, CreditRow, CreditStatement,
    EarlyRefund, GrantReport, VoidedId,
};
pub use deletions::{Deletion, DeletionList, DeletionsQuery};
pub use explain::{ExplainReport, LimitState, UsageReport};
pub use history::{
    DenialList, DenialRow, EraseResponse, GapRow, HistoryQuery, LimitGap, MissingNode, TotalList,
    TotalRow, UnsearchedCause,
};
pub use identities::{
    ACCOUNT_ATTRIBUTES, AccountReport, IdentityList, IdentityReport, IdentityRequest,
};
pub use overrides::{
    OverrideList, OverrideReport, OverrideSelector, SetOutageOverride, SetOutageOverrideResponse,
    SetOverride, SetOverrideResponse,
};
pub use policy::{
    ApplyPolicyRequest, POLICY_BODY_BYTES_MAX, PolicyApplied, PolicyFile, PolicyFiles,
    PolicyHistoryEntry, PolicyHistoryReport, PolicyOutcomesReport, PolicyTrafficReport,
};
pub use principals::{PrincipalList, PrincipalReport, PutPrincipal, RemovePrincipal};
pub use status::{
    CertificateStatus, CountAndRate, LimitStatus, MemoryStatus, MissingAttribute, PolicyStatus,
    ReloadFailure, RuleStatus, Status, Utilization,
};
pub use tollkeeper_service::observe::activity::{
    ApiOutcomes, Forecast, LimitOutcomes, Lookback, OutcomeSample, PolicyOutcomes, PolicyTraffic,
    Rates, RequestCounts, SampledKey, SampledKeys, ShareReport, TrafficCounts, UnmatchedTarget,
};
pub use tollkeeper_service::observe::tail::{
    DroppedLines, TailEvent, TailLimit, TailLine, TailOutcome, TailQuery, TailStart,
};
pub use tollkeeper_service::operator::WatchStatus;
pub use tollkeeper_service::{
    ClusterStatus, MemberStatus, NewCluster, PolicyConflict, PriorityTransfer, Promotion,
    SnapshotReport,
};
pub use top::{
    DecisionPathRow, DecisionReport, LimitLoad, NodeRow, OffenderRow, StageKind, StageReport,
    StageRow, TopQuery, TopReport,
};

/// The part of a response that says where a change to identities or overrides may not be in force.
#[derive(Default, Serialize, Deserialize)]
pub struct Confirmation {
    /// The voters that did not confirm that they have applied the change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed: Vec<u64>,
}

/// The response to storing an identity or a principal.
#[derive(Serialize, Deserialize)]
pub struct PutResponse<T> {
    /// The API, for an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Box<str>>,
    /// The record that was replaced.
    pub before: Option<T>,
    /// Explains why a tier does not apply to the whole account, or when a new billing anchor or
    /// time zone takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The response to removing a record.
#[derive(Serialize, Deserialize)]
pub struct RemoveResponse<T> {
    /// The API, for an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api: Option<Box<str>>,
    /// The account or principal. For an override, whether one existed.
    pub removed: T,
    /// When the removal of a billing anchor or time zone takes effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

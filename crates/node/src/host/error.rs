//! Errors from decoding or compiling the contents of a log entry or snapshot.

use tollkeeper_cluster::change::ChangeDecodeError;
use tollkeeper_disk::DecodeChangeError;
use tollkeeper_policy::{IdAllocationError, LoadErrors};

#[derive(Debug, thiserror::Error)]
pub(crate) enum HostError {
    #[error(transparent)]
    UndecodableChange(#[from] ChangeDecodeError),
    /// An operator change that [`tollkeeper_disk::decode_change`] rejected.
    #[error("{0}")]
    MalformedChange(DecodeChangeError),
    #[error("the policy in the snapshot is incomplete")]
    IncompleteSavedPolicy,
    #[error("a change in the snapshot is incomplete")]
    IncompleteSavedChange,
    #[error("the policy history in the snapshot is corrupt")]
    CorruptPolicyHistory,
    #[error(
        "the data format is newer than this binary supports: use the version that wrote the data"
    )]
    UnsupportedFormat,
    #[error(transparent)]
    InvalidPolicy(#[from] LoadErrors),
    #[error(transparent)]
    IdAllocation(#[from] IdAllocationError),
}

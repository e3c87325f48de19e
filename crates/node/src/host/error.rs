//! Why the host refuses a change or a snapshot.

use tollkeeper_cluster::change::ChangeDecodeError;
use tollkeeper_disk::DecodeChangeError;
use tollkeeper_policy::{IdAllocationError, LoadErrors};

/// Why the bytes of a change or of a snapshot cannot be put in force.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HostError {
    #[error(transparent)]
    UndecodableChange(#[from] ChangeDecodeError),
    /// [`tollkeeper_disk::decode_change`] has refused an operator change.
    #[error("{0}")]
    MalformedChange(DecodeChangeError),
    #[error("the policy in the snapshot is incomplete")]
    IncompleteSavedPolicy,
    #[error("a change in the snapshot is incomplete")]
    IncompleteSavedChange,
    #[error("it has a later data format than this program reads: use the one that wrote it")]
    UnsupportedFormat,
    #[error(transparent)]
    InvalidPolicy(#[from] LoadErrors),
    #[error(transparent)]
    IdAllocation(#[from] IdAllocationError),
}

//! Errors of the demo.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;

#[derive(Debug, thiserror::Error)]
pub(super) enum DemoError {
    #[error("cannot write in {0}: {1}; set TMPDIR to use another directory for the demo's files")]
    Directory(PathBuf, io::Error),
    #[error("cannot find enough free ports on 127.0.0.1 between {first} and {last}")]
    NoPorts { first: u16, last: u16 },
    #[error("cannot run a node: {0}")]
    Process(io::Error),
    #[error("node {node} has failed ({status}), and its log ends with:\n{log}")]
    NodeFailed { node: u64, status: ExitStatus, log: String },
    #[error("cannot start the cluster: {0}")]
    NoCluster(CallError),
    #[error("cannot record the example customers: {0}")]
    Identities(CallError),
    #[error("cannot listen for keys and signals: {0}")]
    Input(io::Error),
}

/// A failed HTTP request to a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(transparent)]
    Transport(#[from] ureq::Error),
    #[error("a node responded with {status}: {body}")]
    Refused { status: u16, body: String },
    #[error("cannot read a node's response: {0}")]
    Unreadable(#[from] serde_json::Error),
}

//! A policy's source text, as stored in log entries and snapshots. Each node compiles the text for
//! itself.

use bytes::Bytes;
use tollkeeper_cluster::change::{PolicyChange, PolicyStep};
use tollkeeper_cluster::entry::POLICY_CHANGE_BYTES_MAX;
use tollkeeper_engine::codec::{ByteReader, ByteWriter};
use tollkeeper_engine::key::Seed;
use tollkeeper_policy::maxima::LANGUAGE_MAX;
use tollkeeper_policy::{LoadErrors, Policy, Source};
use tollkeeper_service::operator::WatchStatus;
use tollkeeper_service::{LoadedPolicy, PolicyMetadata, PolicySubmission};

/// A bit in the byte of flags that may end a policy change.
const DELETE_NOW: u8 = 1;

/// The next three bits of that byte have the [`WatchStatus`], or 0.
const WATCH_SHIFT: u32 = 1;
const WATCH_MASK: u8 = 0b111;

/// The source files of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicySources {
    /// Where the policy came from, for messages.
    pub origin: String,
    /// The name and text of each file.
    pub texts: Vec<(String, String)>,
}

/// A policy does not fit in one log entry.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("a cluster's policy may have at most {POLICY_CHANGE_BYTES_MAX} bytes, but has {bytes}")]
pub struct PolicyTooLong {
    bytes: usize,
}

impl PolicySources {
    pub(crate) fn from_loaded(loaded: &LoadedPolicy) -> Self {
        Self { origin: loaded.origin.clone(), texts: loaded.policy.sources().to_vec() }
    }

    pub(crate) fn into_submission(self, metadata: PolicyMetadata) -> PolicySubmission {
        PolicySubmission { origin: self.origin, texts: self.texts, metadata }
    }

    /// Returns the version that the policy will have, without compiling it.
    pub(crate) fn version(&self) -> u64 {
        Policy::version_of(self.texts.iter().map(|(_, text)| text.as_str()))
    }

    pub(crate) fn compile(&self, seed: &Seed) -> Result<Policy, LoadErrors> {
        let texts: Vec<Source<'_>> =
            self.texts.iter().map(|(name, text)| Source { name, text }).collect();
        Policy::compile(&texts, seed)
    }

    /// Encodes the policy as a change for the Raft log.
    ///
    /// # Errors
    ///
    /// Fails if the change does not fit in one log entry.
    pub fn to_change(&self, step: PolicyStep) -> Result<Bytes, PolicyTooLong> {
        self.to_change_with(step, &PolicyMetadata::default())
    }

    /// Encodes the policy like [`Self::to_change`], followed by `metadata`. The metadata does not count
    /// towards the size of the policy.
    pub(crate) fn to_change_with(
        &self,
        step: PolicyStep,
        metadata: &PolicyMetadata,
    ) -> Result<Bytes, PolicyTooLong> {
        let mut files = Vec::new();
        self.encode(&mut files);
        let source_bytes = files.len();
        if *metadata != PolicyMetadata::default() {
            files.write_bytes(metadata.author.as_bytes());
            files.write_u64s(metadata.replaces.as_slice());
            let watch = metadata.watch.map_or(0, |watch| (watch as u8) << WATCH_SHIFT);
            let flags = watch | if metadata.delete_now { DELETE_NOW } else { 0 };
            files.extend((flags != 0).then_some(flags));
        }
        let change = PolicyChange { step, language: LANGUAGE_MAX, files: &files }.encode();
        let bytes = change.len() - (files.len() - source_bytes);
        if bytes > POLICY_CHANGE_BYTES_MAX {
            return Err(PolicyTooLong { bytes });
        }
        Ok(change)
    }

    /// Checks that the policy fits in a log entry, without compiling it.
    pub(crate) fn check_length(&self) -> Result<(), PolicyTooLong> {
        self.to_change(PolicyStep::Activate).map(drop)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.write_bytes(self.origin.as_bytes());
        out.write_u32(self.texts.len() as u32);
        for (name, text) in &self.texts {
            out.write_bytes(name.as_bytes());
            out.write_bytes(text.as_bytes());
        }
    }

    /// Decodes the sources and advances `bytes` past them. Returns `None` if the input is
    /// malformed.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let origin = read_text(bytes)?;
        let texts = bytes.read_list(|bytes| Some((read_text(bytes)?, read_text(bytes)?)))?;
        Some(Self { origin, texts })
    }
}

/// Decodes the bytes that follow the sources in a log entry. Older releases write none.
pub(crate) fn read_metadata(mut bytes: &[u8]) -> PolicyMetadata {
    let Some(author) = read_text(&mut bytes) else { return PolicyMetadata::default() };
    // The flags alone are too short to be mistaken for a sequence number.
    let replaces = if bytes.len() >= size_of::<u64>() { bytes.read_u64() } else { None };
    let flags = bytes.read_u8().unwrap_or(0);
    let watch_code = (flags >> WATCH_SHIFT) & WATCH_MASK;
    let watch = WatchStatus::ALL.into_iter().find(|watch| *watch as u8 == watch_code);
    PolicyMetadata { author, replaces, delete_now: flags & DELETE_NOW != 0, watch }
}

pub(crate) fn read_text(bytes: &mut &[u8]) -> Option<String> {
    String::from_utf8(bytes.read_bytes()?.to_vec()).ok()
}

//! The encoding of a *change*: an operator's command in the log.
//! `docs/internals/formats/cluster.md` has the layout.
//!
//! A policy change has a [`PolicyStep`] and a version of the policy language, in three bytes:
//! `4, 1, 9` activates a policy in language 9. Stored entries up to language 7 pack both into the
//! first byte (see `legacy`).

mod legacy;

use bytes::Bytes;
use tollkeeper_disk::{DecodeChangeError, decode_change, encode_change};
use tollkeeper_policy::OperatorChange;

/// The first byte of an operator change.
const OPERATOR: u8 = 2;

/// The first byte of a policy change whose step and language follow as one byte each. No release up
/// to 0.4.0 mistakes it for a change that it knows.
const NUMBERED_POLICY: u8 = 4;

#[derive(Debug)]
pub enum Change<'a> {
    Policy(PolicyChange<'a>),
    /// Any change other than a new policy.
    Operator(OperatorChange),
}

/// One step in the rollout of a new policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PolicyChange<'a> {
    pub step: PolicyStep,
    /// The version of the policy language that a node must support.
    pub language: u8,
    /// The policy's files, in the host's encoding.
    pub files: &'a [u8],
}

/// What nodes do with a new policy. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PolicyStep {
    /// Compile the policy, but keep deciding by the old one.
    Announce = 3,
    /// Start deciding by the policy.
    Activate = 1,
}

#[derive(Debug, thiserror::Error)]
pub enum ChangeDecodeError {
    #[error("the change is empty")]
    Empty,
    #[error("the change is incomplete")]
    Incomplete,
    #[error("unknown kind of change: {0}")]
    UnknownKind(u8),
    #[error("{0}")]
    Malformed(DecodeChangeError),
}

impl<'a> Change<'a> {
    /// Decodes a change written by any release.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, ChangeDecodeError> {
        match bytes {
            [OPERATOR, rest @ ..] => {
                decode_change(rest).map(Self::Operator).map_err(ChangeDecodeError::Malformed)
            }
            _ => PolicyChange::decode(bytes).map(Self::Policy),
        }
    }

    pub fn encode_operator(change: &OperatorChange) -> Bytes {
        [&[OPERATOR], &encode_change(change)[..]].concat().into()
    }
}

impl<'a> PolicyChange<'a> {
    pub fn decode(bytes: &'a [u8]) -> Result<Self, ChangeDecodeError> {
        match *bytes {
            [] => Err(ChangeDecodeError::Empty),
            [NUMBERED_POLICY, step, language, ref files @ ..] => {
                // Older releases refuse this form. For a language that they know, this release must
                // refuse it too, or replicas would diverge.
                if language <= legacy::LAST_LANGUAGE {
                    return Err(ChangeDecodeError::UnknownKind(NUMBERED_POLICY));
                }
                let step = PolicyStep::decode(step)
                    .ok_or(ChangeDecodeError::UnknownKind(NUMBERED_POLICY))?;
                Ok(Self { step, language, files })
            }
            [NUMBERED_POLICY, ..] => Err(ChangeDecodeError::Incomplete),
            [first, ref files @ ..] => {
                let step = PolicyStep::decode(legacy::strip_language_bits(first))
                    .ok_or(ChangeDecodeError::UnknownKind(first))?;
                Ok(Self { step, language: legacy::decode_language(first), files })
            }
        }
    }

    pub fn encode(&self) -> Bytes {
        debug_assert!(self.language > legacy::LAST_LANGUAGE, "no node would decode the change");
        let mut bytes = vec![NUMBERED_POLICY, self.step as u8, self.language];
        bytes.extend_from_slice(self.files);
        bytes.into()
    }
}

impl PolicyStep {
    fn decode(byte: u8) -> Option<Self> {
        [Self::Announce, Self::Activate].into_iter().find(|step| *step as u8 == byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_language_comes_back_as_it_was_written() {
        for language in legacy::LAST_LANGUAGE + 1..=u8::MAX {
            for step in [PolicyStep::Announce, PolicyStep::Activate] {
                let change = PolicyChange { step, language, files: b"files" };
                assert_eq!(PolicyChange::decode(&change.encode()).unwrap(), change);
            }
        }
    }

    #[test]
    fn released_languages_keep_their_byte_and_later_ones_have_a_number() {
        let bytes = |step, language| PolicyChange { step, language, files: &[] }.encode().to_vec();
        for (step, firsts) in [
            (PolicyStep::Activate, [1, 129, 65, 33, 17, 9, 5]),
            (PolicyStep::Announce, [3, 131, 67, 35, 19, 11, 7]),
        ] {
            for (first, language) in firsts.into_iter().zip(1..) {
                let expected = PolicyChange { step, language, files: &[] };
                assert_eq!(PolicyChange::decode(&[first]).unwrap(), expected);
            }
        }
        assert_eq!(bytes(PolicyStep::Activate, 8), [4, 1, 8]);
        assert_eq!(bytes(PolicyStep::Announce, 200), [4, 3, 200]);
    }

    /// Releases would refuse such a change, so this version must not apply it.
    #[test]
    fn a_released_language_with_a_number_is_refused() {
        for language in 0..=7 {
            assert!(Change::decode(&[4, 1, language]).is_err(), "{language}");
        }
    }

    #[test]
    fn other_bytes_are_refused() {
        for bytes in [&[][..], &[0], &[2], &[4], &[4, 1], &[4, 2, 8], &[4, 129, 8], &[130]] {
            assert!(Change::decode(bytes).is_err(), "{bytes:?}");
        }
    }
}

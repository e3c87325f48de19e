//! Exposes the middleware's decision to the application.

use alloc::string::String;
use alloc::sync::Arc;

use crate::client::{Answer, Description};
use crate::framing::next_frame;
use crate::limits::ANSWER_BYTES_MAX;
use crate::response::Subject;

/// A request extension with the server's decision. If a request passes through several limiters,
/// the extension is from the innermost one.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Decided {
    /// The server's answer, including the numbers for each limit. Its `rendered` is `None`, because
    /// the layer has consumed it.
    pub answer: Answer,
    /// The API's description. The answer refers to limits by their indexes in it.
    pub description: Arc<Description>,
    /// The account of the request's identity, if the policy has one.
    pub account: Option<String>,
    /// The tier that selected the quotas, if any.
    pub tier: Option<String>,
}

impl Decided {
    /// Reads the account and tier from `frame`, the encoded form of `answer`.
    pub(super) fn new(answer: Answer, description: Arc<Description>, frame: &[u8]) -> Self {
        let frame = next_frame(frame, ANSWER_BYTES_MAX).ok().flatten();
        let subject = frame.and_then(|(frame, _)| Subject::decode(&frame.message()).ok());
        let Subject { account, tier } = subject.unwrap_or_default();
        let text = |name: &[u8]| (!name.is_empty()).then(|| String::from_utf8_lossy(name).into());
        Self { answer, description, account: text(account), tier: text(tier) }
    }

    /// Returns the name of the binding limit: the one that denied the request, or else the one with
    /// the smallest fraction remaining.
    pub fn binding(&self) -> Option<&str> {
        Some(&self.description.limits.get(usize::from(self.answer.binding?))?.name)
    }

    /// Returns the units that remain in the binding limit.
    pub fn remaining(&self) -> Option<u64> {
        let mut limits = self.answer.numbers.as_ref()?.limits.iter();
        Some(limits.find(|limit| Some(limit.index) == self.answer.binding)?.remaining)
    }
}

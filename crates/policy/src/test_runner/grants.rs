//! Executes a test's `grant` steps, which add prepaid credits to a customer's balance as
//! `tollkeeper credits grant` does.

use tollkeeper_engine::billing::credits::{CreditChange, CreditChangeError, NewGrant};
use tollkeeper_engine::billing::totals::to_epoch_secs;
use tollkeeper_engine::key::Key;
use tollkeeper_engine::state::State;
use tollkeeper_engine::time::UtcTime;

use crate::compiled_test::GrantStep;
use crate::runtime::limit::Limit;

#[derive(Debug, thiserror::Error)]
pub(super) enum GrantStepError {
    #[error("the request lacks an attribute in the limit's `per`")]
    NoCustomer,
    #[error(transparent)]
    Refused(#[from] CreditChangeError),
}

pub(super) struct TestGrants<'a> {
    state: &'a State,
    /// The start of the test, from which expiry times are measured.
    start: UtcTime,
    /// The number of grants so far, which gives each grant a unique id.
    count: u64,
}

impl<'a> TestGrants<'a> {
    pub(super) fn new(state: &'a State, start: UtcTime) -> Self {
        Self { state, start, count: 0 }
    }

    pub(super) fn apply(
        &mut self,
        step: &GrantStep,
        limit: &Limit,
        key: Option<Key>,
        now: UtcTime,
    ) -> Result<(), GrantStepError> {
        self.count += 1;
        let change = CreditChange::Grant(NewGrant {
            series: limit.series(),
            key: key.ok_or(GrantStepError::NoCustomer)?,
            name: Box::default(),
            id: self.count.to_string().into(),
            amount: step.amount,
            used: 0,
            debt: 0,
            expires_at: step.expires.map(|span| to_epoch_secs(self.start.after(span))),
            reason: Box::default(),
        });
        self.state.credits_mut().apply(&change, to_epoch_secs(now))?;
        Ok(())
    }
}

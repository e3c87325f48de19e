//! The policy of the subscription scenario: a daily plan, then prepaid credits, then overage.
//!
//! A request's path names its tier and model. Each new policy version changes the price, and the
//! quota of one model.

/// The units per day that each tier includes.
pub(super) const TIERS: [u64; 4] = [30, 45, 70, 120];

pub(super) const MODELS: [Model; 4] = [Model::Small, Model::Large, Model::Excluded, Model::Prepaid];

pub(super) const PRICE_MAX: u64 = 2;

/// The maximum overage per day.
const CEILING: u64 = 60;

/// The kind of service that a call uses, which determines its quotas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Model {
    /// May use the whole plan.
    #[default]
    Small,
    /// May use a fraction of the plan.
    Large,
    /// Is not included in the plan.
    Excluded,
    /// May use the whole plan, but has no overage, so an overrun becomes debt on the balance.
    Prepaid,
}

/// The attributes that select a request's quotas. The default product has all three links.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Product {
    pub(super) tier: usize,
    pub(super) model: Model,
}

impl Product {
    pub(super) fn path(self) -> String {
        format!("/{}/{}", self.tier, self.model as u8)
    }

    pub(super) fn included(self, policy: u64) -> u64 {
        match self.model {
            Model::Small | Model::Prepaid => TIERS[self.tier],
            Model::Large => TIERS[self.tier] / (2 + policy % 3),
            Model::Excluded => 0,
        }
    }

    pub(super) fn ceiling(self) -> Option<u64> {
        (self.model != Model::Prepaid).then_some(CEILING)
    }
}

/// Returns the units that an amount of 1 costs under `policy`.
pub(super) fn price(policy: u64) -> u64 {
    1 + policy % PRICE_MAX
}

pub(super) fn policy(number: u64) -> String {
    let cost = price(number);
    let common = format!("per = ['user'], cost = {cost}, keep = '9day', when_unavailable = 'deny'");
    let included = quotas(|product| Some(product.included(number)));
    let ceilings = quotas(Product::ceiling);
    format!(
        "[api.till.limit]\n\
         plan = {{ {common}, {included}, otherwise = 'credits', split = true }}\n\
         credits = {{ {common}, prepaid = true, otherwise = 'overage', low = 9 }}\n\
         overage = {{ {common}, {ceilings} }}\n"
    )
}

/// Formats a quota for each product's route, omitting the products that have none.
fn quotas(quota_of: impl Fn(Product) -> Option<u64>) -> String {
    let products = (0..TIERS.len()).flat_map(|tier| MODELS.map(|model| Product { tier, model }));
    let entries: Vec<String> = products
        .filter_map(|product| Some(format!("'{}' = '{}/day'", product.path(), quota_of(product)?)))
        .collect();
    format!("calendar.route = {{ {} }}", entries.join(", "))
}

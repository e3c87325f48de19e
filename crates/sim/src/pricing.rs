//! What subscribers are sold: a daily plan, then credits, then overage. The path of a request names
//! its tier and model. Each new policy changes the price, and what the plan includes of one model.

/// What each tier includes in a day.
pub(super) const TIERS: [u64; 4] = [30, 45, 70, 120];

pub(super) const MODELS: [Model; 4] = [Model::Small, Model::Large, Model::Excluded, Model::Prepaid];

pub(super) const PRICE_MAX: u64 = 2;

/// The most overage of a day.
const CEILING: u64 = 60;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Model {
    /// It may use the whole plan.
    #[default]
    Small,
    /// It may use a part of the plan.
    Large,
    /// The plan has a quota of 0 for it.
    Excluded,
    /// It has no overage, so its overruns are debt of the balance.
    Prepaid,
}

/// What chooses the quotas of a request. The default has all three links.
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

/// The units that an amount of 1 costs.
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

fn quotas(quota_of: impl Fn(Product) -> Option<u64>) -> String {
    let products = (0..TIERS.len()).flat_map(|tier| MODELS.map(|model| Product { tier, model }));
    let entries: Vec<String> = products
        .filter_map(|product| Some(format!("'{}' = '{}/day'", product.path(), quota_of(product)?)))
        .collect();
    format!("calendar.route = {{ {} }}", entries.join(", "))
}

//! A handle: one API or one of its classes, ready for requests.
//!
//! A caller looks up once by name what a request brings (slots, meters) and what a reply contains
//! (limits, headers). After that, requests and replies have positions instead of names.

pub(crate) mod slots;

pub(crate) mod meters;

pub(crate) mod tiers;

pub(crate) mod accounts;

pub(crate) mod routing;

pub(crate) mod route_index;

pub(crate) mod limits;

pub(crate) mod single_limit;

pub(crate) mod prepared;

pub(crate) mod envoy;

use std::sync::Arc;

use tollkeeper_engine::charge::LimitId;

use crate::text::keywords::WhenUnavailable;

use super::attributes::request::NO_SLOT;
use super::limit::{Limit, UnusableValue};
use super::matching::rules::Rules;
use super::templates::reply::ReplyTemplates;

use accounts::AccountSlots;
use envoy::EnvoySettings;
use limits::Limits;
use meters::Meters;
use prepared::PreparedCharges;
use routing::Routing;
use single_limit::SingleLimit;
use slots::Slots;
use tiers::Tiers;

/// An API or one of its classes.
#[derive(Clone)]
pub struct Handle {
    pub(crate) number: u32,
    /// Index of the API in metrics.
    pub(crate) api_number: u16,
    pub(crate) layout: u64,
    pub(crate) api: Box<str>,
    pub(crate) class: Option<Box<str>>,
    pub(crate) slots: Slots,
    pub(crate) meters: Meters,
    /// Finds the route sets of a request.
    pub routing: Routing,
    pub(crate) tiers: Tiers,
    /// `None` if nothing needs the account, or the API has no identities.
    pub(crate) account: Option<AccountSlots>,
    pub(crate) rules: Rules,
    pub(crate) limits: Limits,
    /// Charges that are complete but for a few fields.
    pub(crate) prepared: PreparedCharges,
    /// Set if every check of the class comes down to one limit by one attribute.
    pub(crate) single_limit: Option<SingleLimit>,
    pub(crate) reply: Arc<ReplyTemplates>,
    /// The reply to a request that cannot be decided.
    pub unavailable_reply: UnavailableReply,
    /// How to read the calls of Envoy's rate limit service.
    pub envoy: EnvoySettings,
}

/// What a handle answers without a decision.
#[derive(Clone)]
pub struct UnavailableReply {
    /// Whether to allow or deny.
    pub when_unavailable: WhenUnavailable,
    /// HTTP status of a denial that is not due to one limit.
    pub denial_status: u16,
    /// Names and values of the headers of such a denial, which are those with constant values.
    pub denial_headers: Box<[(Box<str>, Box<str>)]>,
}

impl core::fmt::Debug for Handle {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Handle")
            .field("number", &self.number)
            .field("api", &self.api)
            .field("class", &self.class)
            .field("slots", &self.slots.list)
            .field("limits", &self.limits.list)
            .finish_non_exhaustive()
    }
}

impl Handle {
    /// Its number within the policy, from 1.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Index of its API in metrics.
    #[inline]
    pub fn api_number(&self) -> usize {
        usize::from(self.api_number)
    }

    /// Where tables have the handle with this number. No two handles of a policy share a place.
    #[inline]
    pub fn table_index(number: u32) -> usize {
        number.wrapping_sub(1) as usize % crate::maxima::HANDLE_NUMBERS_MAX
    }

    /// A hash of everything that callers address by position. While it is the same, slots, meters,
    /// limits and headers keep their positions, and callers still know whether to send reports.
    pub fn layout(&self) -> u64 {
        self.layout
    }

    /// Name of the API.
    pub fn api(&self) -> &str {
        &self.api
    }

    /// Name of the class. `None` for the API's own handle, which finds the routes itself.
    pub fn class(&self) -> Option<&str> {
        self.class.as_deref()
    }

    /// The attributes that a request brings, in their order. An API's own handle begins with
    /// `method` and `path`.
    #[inline]
    pub fn slots(&self) -> &Slots {
        &self.slots
    }

    /// Index of the slot for an attribute.
    pub fn slot(&self, attribute: &str) -> Option<usize> {
        self.slots.index_of(attribute)
    }

    /// The limit that every check of this class comes down to, if it is only one by one attribute.
    #[inline]
    pub fn single_limit(&self) -> Option<&SingleLimit> {
        self.single_limit.as_ref()
    }

    /// The meters that a request may bring amounts of.
    #[inline]
    pub fn meters(&self) -> &Meters {
        &self.meters
    }

    /// Index of a meter.
    pub fn meter(&self, name: &str) -> Option<usize> {
        self.meters.index_of(name)
    }

    /// All limits that may apply, ordered by name and window.
    #[inline]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The limit with this number, if it may apply.
    pub fn limit(&self, id: LimitId) -> Option<&Limit> {
        self.limits.iter().find(|limit| limit.id == id)
    }

    /// Names of a reply's headers, in the order of
    /// [`RenderedReply::headers`](crate::RenderedReply::headers).
    pub fn header_names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.reply.header_names()
    }

    /// The rules, which come before all limits.
    #[inline]
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Names of the attributes that identify an account.
    pub fn identities(&self) -> impl Iterator<Item = &str> {
        self.account
            .iter()
            .flat_map(|slots| slots.identities.iter())
            .map(|identity| &*identity.name)
    }

    /// Names of the attributes that operators record for accounts.
    pub fn account_attributes(&self) -> impl Iterator<Item = &str> {
        let attributes = self.account.iter().flat_map(|slots| slots.attributes.iter());
        attributes.map(|attribute| &*self.slots[usize::from(attribute.slot)].name)
    }

    /// Whether the attribute in a slot is one of those.
    pub(crate) fn is_account_attribute(&self, slot: u16) -> bool {
        self.account.iter().flat_map(|slots| &slots.attributes).any(|known| known.slot == slot)
    }

    /// Checks a value that operators give to an attribute.
    ///
    /// # Errors
    /// Some limit could not use it.
    pub fn check_value(&self, attribute: &str, value: &str) -> Result<(), UnusableValue> {
        let Some(slot) = self.slot(attribute) else { return Ok(()) };
        self.limits.iter().try_for_each(|limit| limit.check_value(slot as u16, value))
    }

    /// Whether a request can name its account. If not, identities only tell the tier.
    pub fn reads_account(&self) -> bool {
        self.account.as_ref().is_some_and(|slots| slots.account != NO_SLOT)
    }

    /// Names of the API's tiers.
    pub fn tiers(&self) -> impl Iterator<Item = &str> {
        self.tiers.iter().map(|tier| &*tier.name)
    }

    /// Whether some limit is charged or cleared by reports, so that callers should send them.
    pub fn counts_reports(&self) -> bool {
        self.limits
            .iter()
            .any(|limit| limit.charging.counts_reports() || limit.charging.clears.is_some())
    }

    /// Whether operators can record an attribute for accounts, so that requests need not bring it.
    pub fn is_recordable(&self, attribute: &str) -> bool {
        match attribute {
            "account" => self.identities().next().is_some(),
            "tier" => self.identities().next().is_some() || self.reads_account(),
            _ => self.account_attributes().any(|known| known == attribute),
        }
    }
}

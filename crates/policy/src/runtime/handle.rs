//! The compiled form of one API, or of one class of its requests.
//!
//! Looking up names on every request would be slow. A *handle* therefore fixes the position of
//! every attribute (its *slot*), meter, limit and response header. A caller looks up these names
//! once, and from then on requests and responses use positions.

pub(crate) mod slots;

pub(crate) mod meters;

pub(crate) mod tiers;

pub(crate) mod accounts;

pub(crate) mod routing;

pub(crate) mod limits;

pub(crate) mod envoy;

use std::sync::Arc;

use tollkeeper_engine::charge::{Charge, Effect, LimitId};
use tollkeeper_engine::quota::Quota;
use tollkeeper_engine::time::Nanos;

use crate::text::keywords::WhenUnavailable;

use super::attributes::request::NO_SLOT;
use super::limit::{Limit, UnusableValue};
use super::matching::rules::Rules;
use super::templates::reply::ReplyTemplates;

use accounts::AccountSlots;
use envoy::EnvoySettings;
use limits::Limits;
use meters::Meters;
use routing::Routing;
use slots::Slots;
use tiers::Tiers;

/// The limits, rules and response templates of one API or class.
#[derive(Clone)]
pub struct Handle {
    pub(crate) number: u32,
    pub(crate) api_number: u16,
    pub(crate) layout: u64,
    pub(crate) api: Box<str>,
    /// `None` for the API's own handle.
    pub(crate) class: Option<Box<str>>,
    pub(crate) slots: Slots,
    pub(crate) meters: Meters,
    pub routing: Routing,
    pub(crate) tiers: Tiers,
    /// `None` if nothing needs the account, or the API has no identities.
    pub(crate) account: Option<AccountSlots>,
    pub(crate) has_account_or_tier: bool,
    pub(crate) rules: Rules,
    pub(crate) limits: Limits,
    pub(crate) reply: Arc<ReplyTemplates>,
    pub unavailable_reply: UnavailableReply,
    pub envoy: EnvoySettings,
}

/// How to respond when no decision can be made.
#[derive(Clone)]
pub struct UnavailableReply {
    pub when_unavailable: WhenUnavailable,
    /// The HTTP status of a denial that no particular limit caused.
    pub denial_status: u16,
    /// The headers of such a denial. Only headers with constant values are included.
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
    /// Returns the handle's number within the policy. Numbers start at 1.
    #[inline]
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns the API's index in metrics.
    #[inline]
    pub fn api_number(&self) -> usize {
        usize::from(self.api_number)
    }

    /// Returns the position of a handle in tables that are indexed by handle. Positions are unique
    /// within a policy.
    #[inline]
    pub fn table_index(number: u32) -> usize {
        number.wrapping_sub(1) as usize % crate::maxima::HANDLE_NUMBERS_MAX
    }

    /// Returns a hash of everything that callers address by position.
    ///
    /// While the hash is unchanged, slots, meters, limits and headers keep their positions, and
    /// whether callers should send reports does not change.
    #[inline]
    pub fn layout(&self) -> u64 {
        self.layout
    }

    pub fn api(&self) -> &str {
        &self.api
    }

    /// Returns `None` for the API's own handle, which routes requests itself.
    pub fn class(&self) -> Option<&str> {
        self.class.as_deref()
    }

    /// Returns the attribute slots. The first two slots of an API's own handle are `method` and
    /// `path`.
    #[inline]
    pub fn slots(&self) -> &Slots {
        &self.slots
    }

    pub fn slot(&self, attribute: &str) -> Option<usize> {
        self.slots.index_of(attribute)
    }

    #[inline]
    pub fn meters(&self) -> &Meters {
        &self.meters
    }

    pub fn meter(&self, name: &str) -> Option<usize> {
        self.meters.index_of(name)
    }

    #[inline]
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    pub fn limit(&self, id: LimitId) -> Option<&Limit> {
        self.limits.iter().find(|limit| limit.id == id)
    }

    /// Returns how long a request may wait for the permits of `charge`, or `None` if waiting cannot
    /// help or is not allowed.
    pub fn permit_wait(&self, charge: &Charge) -> Option<Nanos> {
        let may_fit_later = matches!(charge.quota, Quota::Concurrent(_))
            && charge.effect == Effect::Enforce
            && (1..=charge.quota.limit()).contains(&charge.cost);
        may_fit_later.then(|| self.limit(charge.limit)?.charging.permit_wait).flatten()
    }

    /// Returns the names of the response headers. A [`ReplyWriter`](crate::ReplyWriter) gets each
    /// header's index in this list.
    pub fn header_names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.reply.header_names()
    }

    /// Returns whether a reply can show the request's attributes or its tier.
    #[inline]
    pub fn reply_shows_request(&self) -> bool {
        self.reply.shows_request
    }

    /// Returns the rules, which are evaluated before any limit.
    #[inline]
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Returns the names of the attributes that can be mapped to an account, such as an API key.
    pub fn identities(&self) -> impl Iterator<Item = &str> {
        self.account
            .iter()
            .flat_map(|slots| slots.identities.iter())
            .map(|identity| &*identity.name)
    }

    /// Returns the names of the attributes that can be recorded for an account.
    pub fn account_attributes(&self) -> impl Iterator<Item = &str> {
        let attributes = self.account.iter().flat_map(|slots| slots.attributes.iter());
        attributes.map(|attribute| &*self.slots[usize::from(attribute.slot)].name)
    }

    /// Returns whether a calendar window reads its anchor from `attribute`.
    pub fn is_anchor(&self, attribute: &str) -> bool {
        let Some(slot) = self.slot(attribute) else { return false };
        let mut windows = self.limits.iter().filter_map(|limit| limit.capacity.calendar.as_ref());
        windows.any(|window| window.anchor.slot() == Some(slot as u16))
    }

    pub(crate) fn is_account_attribute(&self, slot: u16) -> bool {
        self.account.iter().flat_map(|slots| &slots.attributes).any(|known| known.slot == slot)
    }

    /// Validates a value that an operator gives to `attribute`.
    ///
    /// # Errors
    ///
    /// Fails if a limit cannot use the value.
    pub fn check_value(&self, attribute: &str, value: &str) -> Result<(), UnusableValue> {
        let Some(slot) = self.slot(attribute) else { return Ok(()) };
        self.limits.iter().try_for_each(|limit| limit.check_value(slot as u16, value))
    }

    /// Returns whether a request can name its account. If not, identities only determine the tier.
    pub fn reads_account(&self) -> bool {
        self.account.as_ref().is_some_and(|slots| slots.account != NO_SLOT)
    }

    pub fn tiers(&self) -> impl Iterator<Item = &str> {
        self.tiers.iter().map(|tier| &*tier.name)
    }

    /// Returns whether reports charge or clear any limit, so that callers should send them.
    pub fn counts_reports(&self) -> bool {
        self.limits
            .iter()
            .any(|limit| limit.charging.counts_reports() || limit.charging.clears.is_some())
    }

    /// Returns whether a record can supply `attribute` if a request lacks it.
    pub fn is_recordable(&self, attribute: &str) -> bool {
        match attribute {
            "account" => self.identities().next().is_some(),
            "tier" => self.identities().next().is_some() || self.reads_account(),
            _ => self.account_attributes().any(|known| known == attribute),
        }
    }
}

//! A handle: one API or one of its classes, ready for requests.
//!
//! A caller looks up once by name what a request brings (slots, meters) and what a reply contains
//! (limits, headers). After that, requests and replies have positions instead of names.

use std::sync::Arc;

use tollkeeper_engine::charge::LimitId;

use crate::text::attribute::AttributeText;
use crate::text::document::EnvoyText;
use crate::text::document::REQUESTS;
use crate::text::words::{RuleEffect, WhenUnavailable};

use super::identities::{AccountAttribute, IdentityHasher};
use super::limit::{Limit, UnfitValue};
use super::matcher::Matcher;
use super::prepared::PreparedCharges;
use super::regex::Case;
use super::reply::ReplyTemplates;
use super::route_index::RouteIndex;
use super::router::{BitSet, Router};
use super::single_limit::SingleLimit;

/// An API or one of its classes.
#[derive(Clone)]
pub struct Handle {
    pub(crate) number: u32,
    /// Index of the API in metrics.
    pub(crate) api_number: u16,
    pub(crate) layout: u64,
    pub(crate) api: Box<str>,
    pub(crate) class: Option<Box<str>>,
    pub(crate) slots: Box<[AttributeSlot]>,
    /// For each slot what `attribute` says about it. Empty if no value can be unclear.
    pub(crate) declared: Box<[Option<AttributeText>]>,
    /// Slots of the attributes that are compared with ranges.
    pub(crate) ranged_slots: Box<[u16]>,
    pub(crate) meters: Box<[Box<str>]>,
    pub(crate) limits: Box<[Limit]>,
    /// Finds the limits that are for a request by its route sets.
    pub(crate) route_index: RouteIndex,
    /// Charges that are complete but for a few fields.
    pub(crate) prepared: PreparedCharges,
    pub(crate) when_unavailable: WhenUnavailable,
    pub(crate) denial_status: u16,
    pub(crate) denial_headers: Box<[(Box<str>, Box<str>)]>,
    /// `None` for most classes: the caller knows the class, and nothing else depends on the route.
    pub(crate) router: Option<Arc<Router>>,
    /// Without a router, the route sets that every request of this handle is in.
    pub(crate) known_sets: BitSet,
    /// Rules in the order in which they are tried. All handles of an API share them.
    pub(crate) rules: Arc<[Rule]>,
    /// For each rule its `when` and `unless`, with this handle's slots. `None` matches every
    /// request.
    pub(crate) rule_matchers: Box<[(Option<Matcher>, Matcher)]>,
    pub(crate) tiers: Arc<[Tier]>,
    /// Slot of the attribute `tier`, if anything depends on it.
    pub(crate) tier_slot: Option<u16>,
    /// Slot of the attribute `ip`, if a condition or a table reads it.
    pub(crate) address_slot: Option<u16>,
    pub(crate) tier_default: Option<u16>,
    pub(crate) account: Option<AccountSlots>,
    pub(crate) follows_calendar: bool,
    pub(crate) notifies: bool,
    /// Whether some limit has `keep`.
    pub(crate) keeps: bool,
    pub(crate) delays: bool,
    pub(crate) has_shares: bool,
    pub(crate) has_chains: bool,
    pub(crate) has_payments: bool,
    /// Whether some key has an endpoint in it.
    pub(crate) has_endpoint_keys: bool,
    pub(crate) endpoint_case: Case,
    /// Slots of the attributes that may be logged when a request is denied.
    pub(crate) logged: Box<[u16]>,
    pub(crate) reply: Arc<ReplyTemplates>,
    pub(crate) envoy: Arc<EnvoyText>,
    /// Set if every check of the class comes down to one limit by one attribute.
    pub(crate) single_limit: Option<SingleLimit>,
    /// For each attribute of the API its slot in this handle.
    pub(crate) attribute_slots: Box<[Option<u16>]>,
    /// For each limit of the API its index in this handle.
    pub(crate) limit_indexes: Box<[Option<u16>]>,
}

/// A customer plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Tier {
    pub(crate) name: Box<str>,
    /// The name that replies show to people.
    pub(crate) display: Box<str>,
}

/// The slots that tell which account a request belongs to.
#[derive(Clone)]
pub(crate) struct AccountSlots {
    /// Slot of the attribute `account`, or [`AccountSlots::NO_SLOT`].
    pub(crate) account: u16,
    /// Hashes the names of accounts.
    pub(crate) accounts: IdentityHasher,
    /// Slots and names of the attributes that identify an account, such as `api_key`, and what
    /// hashes their values.
    pub(crate) identities: Box<[(u16, Box<str>, IdentityHasher)]>,
    /// Slot of the attribute `ip`, if its values are addresses.
    pub(crate) address: Option<u16>,
    pub(crate) attributes: Box<[AccountAttribute]>,
}

impl AccountSlots {
    /// For a handle that needs the account only for its tier. No request has a value there.
    pub(crate) const NO_SLOT: u16 = u16::MAX;
}

/// A rule that answers a request before any limit is looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// Whether it denies, or lets the request bypass all limits.
    pub effect: RuleEffect,
    /// HTTP status of its denials.
    pub status: u16,
    /// Its name in bodies and metrics; empty if it has none.
    pub code: Box<str>,
    /// Its position among the API's rules with the same effect, from 1.
    pub position: u16,
    /// Its index in metrics: see [`RuleNumbers`](crate::RuleNumbers).
    pub number: u16,
}

impl Rule {
    /// The rule's code, or its position, as in `#2`, if it has none.
    pub fn title(&self) -> String {
        if self.code.is_empty() { format!("#{}", self.position) } else { self.code.to_string() }
    }
}

/// One attribute that a request brings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttributeSlot {
    /// Name of the attribute.
    pub name: Box<str>,
    /// What the attribute is needed for.
    pub slot_use: SlotUse,
    /// Whether requests must have it.
    pub need: Need,
    /// Its index in metrics. Requests that lack it are counted as if a rule denied them: see
    /// [`RuleNumbers`](crate::RuleNumbers).
    pub number: u16,
}

impl AttributeSlot {
    /// Whether it is for a part of the request that has attributes in it, such as `@cookie`.
    pub fn is_carrier(&self) -> bool {
        self.name.starts_with('@')
    }
}

/// Whether requests must have an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A limit needs it, and denies requests without it.
    Required,
    /// A limit needs it, but an operator may have recorded it for an identity of the request.
    Recorded,
    /// No limit needs it.
    Optional,
}

/// What an attribute is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlotUse {
    /// The method or the path, which the router needs.
    Route,
    /// It is part of a key.
    Key,
    /// It selects limits, or values from a limit's tables.
    Select,
    /// It is only shown in replies.
    Text,
}

impl SlotUse {
    /// The name of this use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Key => "key",
            Self::Select => "select",
            Self::Text => "text",
        }
    }
}

impl core::fmt::Debug for Handle {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Handle")
            .field("number", &self.number)
            .field("api", &self.api)
            .field("class", &self.class)
            .field("slots", &self.slots)
            .field("limits", &self.limits)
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
    pub fn place_of(number: u32) -> usize {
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
    pub fn slots(&self) -> &[AttributeSlot] {
        &self.slots
    }

    /// Index of the slot for an attribute.
    pub fn slot(&self, attribute: &str) -> Option<usize> {
        self.slots.iter().position(|slot| *slot.name == *attribute)
    }

    /// The limit that every check of this class comes down to, if it is only one by one attribute.
    #[inline]
    pub fn single_limit(&self) -> Option<&SingleLimit> {
        self.single_limit.as_ref()
    }

    /// The meters that a request may bring amounts of.
    pub fn meters(&self) -> &[Box<str>] {
        &self.meters
    }

    /// Index of a meter.
    pub fn meter(&self, name: &str) -> Option<usize> {
        self.meters.iter().position(|meter| **meter == *name)
    }

    /// The cost of each meter for a request that does not name it: 1 for `requests`, otherwise 0.
    pub fn default_costs(&self) -> Vec<u64> {
        self.meters.iter().map(|meter| u64::from(&**meter == REQUESTS)).collect()
    }

    /// Puts amounts that a client has named into `all`, which is indexed by meter.
    ///
    /// # Errors
    /// The first name that is no meter of this handle.
    pub fn by_meter<'n>(
        &self,
        mut all: Vec<u64>,
        named: &'n [(impl AsRef<str>, u64)],
    ) -> Result<Vec<u64>, &'n str> {
        for (name, amount) in named {
            all[self.meter(name.as_ref()).ok_or(name.as_ref())?] = *amount;
        }
        Ok(all)
    }

    /// The indexes of the limits that a client means by `name`, see [`Limit::is_named`].
    pub fn limits_named(&self, name: &str) -> impl Iterator<Item = u16> {
        let limits = self.limits.iter().zip(0..);
        limits
            .filter(move |(limit, _)| limit.is_named(name) && !name.ends_with('.'))
            .map(|(_, index)| index)
    }

    /// All limits that may apply, ordered by name and window.
    pub fn limits(&self) -> &[Limit] {
        &self.limits
    }

    /// The limit with this number, if it may apply.
    pub fn limit(&self, id: LimitId) -> Option<&Limit> {
        self.limits.iter().find(|limit| limit.id == id)
    }

    /// Whether some limit has `keep`.
    #[inline(always)]
    pub fn keeps(&self) -> bool {
        self.keeps
    }

    /// Whether some limit has `notify`.
    #[inline]
    pub fn notifies(&self) -> bool {
        self.notifies
    }

    /// Whether some limit has a [share](Limit::share), so that a cluster may answer from memory.
    #[inline]
    pub fn has_shares(&self) -> bool {
        self.has_shares
    }

    /// Names of a reply's headers, in the order of
    /// [`Rendered::headers`](crate::Rendered::headers).
    pub fn header_names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.reply.header_names()
    }

    /// Whether some limit has calendar windows, so that [`Handle::resolve`] needs the time.
    #[inline]
    pub fn follows_calendar(&self) -> bool {
        self.follows_calendar
    }

    /// Slots of the attributes that may be logged when a request is denied.
    pub fn logged(&self) -> impl Iterator<Item = usize> {
        self.logged.iter().map(|slot| usize::from(*slot))
    }

    /// The rules, which come before all limits.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// Names of the attributes that identify an account.
    pub fn identities(&self) -> impl Iterator<Item = &str> {
        self.account.iter().flat_map(|slots| slots.identities.iter()).map(|(_, name, _)| &**name)
    }

    /// Names of the attributes that operators record for accounts.
    pub fn account_attributes(&self) -> impl Iterator<Item = &str> {
        let attributes = self.account.iter().flat_map(|slots| slots.attributes.iter());
        attributes.map(|attribute| &*self.slots[usize::from(attribute.slot)].name)
    }

    /// Whether the attribute in a slot is one of those.
    pub(crate) fn is_of_account(&self, slot: u16) -> bool {
        self.account.iter().flat_map(|slots| &slots.attributes).any(|known| known.slot == slot)
    }

    /// Checks a value that operators give to an attribute.
    ///
    /// # Errors
    /// Some limit could not use it.
    pub fn check_value(&self, attribute: &str, value: &str) -> Result<(), UnfitValue> {
        let Some(slot) = self.slot(attribute) else { return Ok(()) };
        self.limits.iter().try_for_each(|limit| limit.check_value(slot as u16, value))
    }

    /// Whether a request can name its account. If not, identities only tell the tier.
    pub fn reads_account(&self) -> bool {
        self.account.as_ref().is_some_and(|slots| slots.account != AccountSlots::NO_SLOT)
    }

    /// Names of the API's tiers.
    pub fn tiers(&self) -> impl Iterator<Item = &str> {
        self.tiers.iter().map(|tier| &*tier.name)
    }

    /// Whether some limit is charged or cleared by reports, so that callers should send them.
    pub fn counts_reports(&self) -> bool {
        self.limits.iter().any(|limit| limit.counts_reports() || limit.clears.is_some())
    }

    /// What to answer during an outage.
    pub fn when_unavailable(&self) -> WhenUnavailable {
        self.when_unavailable
    }

    /// HTTP status of a denial that is not due to one limit.
    pub fn denial_status(&self) -> u16 {
        self.denial_status
    }

    /// Headers of such a denial, which are those with constant values.
    pub fn denial_headers(&self) -> &[(Box<str>, Box<str>)] {
        &self.denial_headers
    }
}

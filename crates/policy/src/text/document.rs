//! A policy's text as typed values. Every key is known and every value is in its range, but names
//! are not looked up yet.

use std::sync::Arc;

use tollkeeper_engine::charge::ChargeOn;
use tollkeeper_engine::quota::Kind;
use tollkeeper_engine::reservation::{UnsettledAction, Weight};
use tollkeeper_engine::time::{Nanos, UtcTime};

use super::attribute::AttributeText;
use super::comparison::Comparison;
use super::error::Span;
use super::field::Field;
use super::keywords::{
    AnswerFrom, BodyType, CountedDescriptors, DescriptorKeys, Mode, Pick, WhenUnavailable,
};
use super::presets::Preset;
use super::quota::{QuotaContext, QuotaText};
use super::route::Route;
use super::scale::ScaleText;
use super::tree::{Text, TomlNode};
use super::value_tree::ValueTree;

/// The meter that a limit charges if the policy names none. A check that names no amount brings 1
/// of it.
pub const REQUESTS: &str = "requests";

/// The contents of one source.
#[derive(Debug, Default)]
pub(crate) struct Document {
    pub(crate) apis: Vec<ApiText>,
    pub(crate) tests: Vec<TestText>,
}

/// `[api.NAME]`.
#[derive(Debug)]
pub(crate) struct ApiText {
    pub(crate) name: Text,
    pub(crate) tiers: Vec<TierText>,
    pub(crate) tier_default: Option<Text>,
    /// `subject.account`: attributes that identify an account.
    pub(crate) identities: Vec<Text>,
    /// `log_attrs`: attributes that may be logged when a request is denied.
    pub(crate) log_attributes: Vec<Text>,
    /// `attribute`: those that come from the request, or that ignore case.
    pub(crate) attributes: Vec<AttributeText>,
    /// `answer`: the default for its limits. `None` if the API does not say.
    pub(crate) answer: Option<AnswerFrom>,
    pub(crate) classes: Vec<ClassText>,
    /// First those that deny, then those that let requests bypass the limits.
    pub(crate) rules: Vec<RuleText>,
    pub(crate) limits: Vec<LimitText>,
    /// Whether a limit had errors and is missing in `limits`.
    pub(crate) incomplete: bool,
    pub(crate) headers: HeadersText,
    pub(crate) texts: Vec<(Text, TextsByDenial)>,
    pub(crate) body: TextsByDenial,
    pub(crate) body_type: BodyType,
    /// All handles of the API share it.
    pub(crate) envoy: Arc<EnvoyText>,
}

impl ApiText {
    /// Whether `log_attrs` lists the attribute of an entry of `per`.
    pub(crate) fn logs(&self, part: &Text) -> bool {
        let attribute = part.value.split('/').next();
        self.log_attributes.iter().any(|logged| Some(&*logged.value) == attribute)
    }

    /// Whether the API or one of its limits has the key `answer`.
    pub(crate) fn has_answer_key(&self) -> bool {
        self.answer.is_some() || self.limits.iter().any(|limit| limit.answer.is_some())
    }
}

/// `envoy` of an API.
#[derive(Debug, Default)]
pub(crate) struct EnvoyText {
    /// `None` if the API has no such table.
    pub(crate) span: Option<Span>,
    pub(crate) keys: DescriptorKeys,
    pub(crate) descriptors: CountedDescriptors,
    /// Limits and rules, each with those that it replaces.
    pub(crate) replaces: Vec<(Text, Vec<Text>)>,
}

/// One entry of `tiers`.
#[derive(Debug)]
pub(crate) struct TierText {
    pub(crate) name: Text,
    /// The tier's name for people, if it has one.
    pub(crate) display: Option<String>,
}

/// `class.NAME = [...]`.
#[derive(Debug)]
pub(crate) struct ClassText {
    pub(crate) name: Text,
    pub(crate) routes: Vec<RouteText>,
}

/// A route, with its location in the text.
#[derive(Debug)]
pub(crate) struct RouteText {
    pub(crate) text: Text,
    pub(crate) route: Route,
}

/// One entry of `on`, `except`, `when` or `unless`.
#[derive(Debug)]
pub(crate) enum MatchText {
    Class(Text),
    Route(RouteText),
    /// A table: each key must match one of its values. A key without values must be absent.
    All(Vec<(Text, Vec<Comparison>)>),
}

/// One entry of `deny` or `bypass`.
#[derive(Debug)]
pub(crate) struct RuleText {
    pub(crate) denies: bool,
    pub(crate) when: Vec<MatchText>,
    pub(crate) unless: Vec<MatchText>,
    pub(crate) status: u16,
    pub(crate) code: Option<Text>,
}

/// `limit.NAME`.
#[derive(Debug)]
pub(crate) struct LimitText {
    pub(crate) name: Text,
    /// `None` is every request.
    pub(crate) on: Option<Vec<MatchText>>,
    pub(crate) except: Vec<MatchText>,
    pub(crate) per: Vec<Text>,
    pub(crate) kind: Kind,
    pub(crate) quotas: ValueTree<QuotaText>,
    pub(crate) scale: Option<ScaleText>,
    pub(crate) quota_span: Span,
    pub(crate) quota_context: QuotaContext,
    pub(crate) tz: Option<Text>,
    pub(crate) anchor: Option<Text>,
    pub(crate) meter: Option<Text>,
    /// If the meter is a weighted sum, its parts, sorted by name.
    pub(crate) summands: Arc<[SummandText]>,
    pub(crate) costs: ValueTree<u64>,
    pub(crate) mode: Mode,
    pub(crate) charge: ChargeOn,
    /// For [`ChargeOn::Report`], the reports that count. `None` is every report.
    pub(crate) reports: Option<Vec<MatchText>>,
    /// The reports that empty the counter.
    pub(crate) clears: Option<Vec<MatchText>>,
    /// `None` if the limit does not say.
    pub(crate) unsettled: Option<UnsettledAction>,
    pub(crate) retry_after: Option<Nanos>,
    pub(crate) delay: Option<Nanos>,
    pub(crate) status: u16,
    /// From this percentage of the quota on, replies warn.
    pub(crate) warn: Option<u8>,
    /// At these percentages of the quota, a notice is sent. Ascending.
    pub(crate) notify: Vec<u8>,
    /// For how long its totals are kept.
    pub(crate) keep: Option<Nanos>,
    pub(crate) final_after: Option<Nanos>,
    pub(crate) keys_max: Option<u64>,
    /// `None` if the limit does not say.
    pub(crate) when_unavailable: Option<WhenUnavailable>,
    pub(crate) skip_missing: bool,
    /// `None` if the limit does not say.
    pub(crate) answer: Option<(AnswerFrom, Span)>,
    /// The limit that pays if this one lacks the units.
    pub(crate) otherwise: Option<Text>,
    pub(crate) payment: PaymentText,
}

impl LimitText {
    /// The name from which its keys derive.
    pub(crate) fn key_name(&self) -> &str {
        &self.payment.was.as_ref().unwrap_or(&self.name).value
    }

    /// Whether it has the same `per` as the other.
    pub(super) fn has_same_per(&self, other: &Self) -> bool {
        let parts = self.per.iter().map(|part| &part.value);
        parts.eq(other.per.iter().map(|part| &part.value))
    }

    /// Whether it is split or prepaid.
    pub(crate) fn is_payment(&self) -> bool {
        self.payment.is_split || self.kind == Kind::Prepaid
    }
}

/// A limit's settings for split chains and balances.
#[derive(Debug, Default)]
pub(crate) struct PaymentText {
    /// Whether it has the key `split`, whatever its value is.
    pub(crate) has_split_key: bool,
    /// Where it says `split = true`.
    pub(crate) split_span: Option<Span>,
    /// Whether it is a link of a split chain, or a balance alone.
    pub(crate) is_split: bool,
    pub(crate) low: Option<u64>,
    pub(crate) was: Option<Text>,
}

/// One entry of `meter.NAME`.
#[derive(Debug)]
pub(crate) struct SummandText {
    pub(crate) meter: Text,
    pub(crate) weights: ValueTree<Weight>,
}

/// `[api.NAME.headers]`.
#[derive(Debug, Default)]
pub(crate) struct HeadersText {
    pub(crate) preset: Option<Preset>,
    /// The limits that are shown, for each role. If there are none, it is the binding limit.
    pub(crate) from: Vec<FromText>,
    pub(crate) reset: Option<Field>,
    pub(crate) always: Vec<HeaderText>,
    pub(crate) warned: Vec<HeaderText>,
    pub(crate) denied: Vec<HeaderText>,
}

/// `from`, or one of its roles.
#[derive(Debug)]
pub(crate) struct FromText {
    /// `None` if `from` has no roles.
    pub(crate) role: Option<Text>,
    pub(crate) pick: Pick,
    pub(crate) limits: Vec<Text>,
}

/// One header that the policy writes itself.
#[derive(Debug)]
pub(crate) struct HeaderText {
    pub(crate) name: Text,
    /// `None` leaves the header out.
    pub(crate) value: Option<Text>,
}

/// Texts by the limit or rule that denied. A text without a key is for all of them.
pub(crate) type TextsByDenial = Vec<(Option<Text>, Text)>;

/// `[[test]]`.
#[derive(Debug)]
pub(crate) struct TestText {
    pub(crate) span: Span,
    pub(crate) name: Option<String>,
    pub(crate) api: Text,
    pub(crate) start: UtcTime,
    pub(crate) identities: Vec<IdentityText>,
    pub(crate) steps: Vec<StepText>,
}

/// An identity that is recorded for the time of a test.
#[derive(Debug)]
pub(crate) struct IdentityText {
    /// The identity itself, and attributes of its account.
    pub(crate) values: Vec<(Text, String)>,
    pub(crate) account: String,
    pub(crate) tier: Option<String>,
}

/// One step of a test.
#[derive(Debug)]
pub(crate) struct StepText {
    pub(crate) span: Span,
    /// Time since the start of the test.
    pub(crate) at: Nanos,
    pub(crate) action: ActionText,
    pub(crate) reservation: Option<ReservationText>,
    pub(crate) times: u64,
    pub(crate) expect: Option<Text>,
    pub(crate) status: Option<u16>,
    /// Expected values. `None`: the header must be missing.
    pub(crate) headers: Vec<(Text, Option<String>)>,
    /// Units that limits must have left.
    pub(crate) remaining: Vec<(Text, TomlNode)>,
    /// The inner `None`: there must be no body.
    pub(crate) body: Option<Option<String>>,
    pub(crate) delay: Option<Nanos>,
}

/// Amounts by meter. One without a name is of `requests`.
pub(crate) type AmountsText = Vec<(Option<Text>, TomlNode)>;

/// What a step says about a reservation.
#[derive(Debug)]
pub(crate) struct ReservationText {
    pub(crate) op: ReservationOp,
    /// The reservation's name in the test.
    pub(crate) name: Text,
    pub(crate) at_least: AmountsText,
    pub(crate) granted: AmountsText,
}

/// What a step does with a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReservationOp {
    Reserve,
    Prolong,
    Settle,
    Cancel,
}

/// What a step does.
#[derive(Debug)]
pub(crate) enum ActionText {
    /// Sends a request. `permit` is a name for the permit that it gets.
    Send { send: Text, costs: AmountsText, permit: Option<Text> },
    /// Reports a request that was answered.
    Report { report: Text, costs: AmountsText },
    /// Prolongs, settles or cancels a reservation. `said` is the step in a few words.
    FollowUp { description: String, costs: AmountsText },
    /// Releases the permit with this name.
    Release(Text),
    /// Changes the counter that the request has in this limit.
    Adjust { limit: Text, send: Text, by: TomlNode, only: Option<bool> },
    /// Gives credits to the customer of the request.
    Grant { limit: Text, send: Text, amount: TomlNode, expires: Option<Nanos> },
}

//! The syntax tree of a policy file.
//!
//! A type whose name ends in `Text` is a part of the policy as written. Its keys and ranges have
//! been validated, but names are not yet resolved, and values keep their source spans for
//! diagnostics. Most fields correspond to the policy key of the same name, and are `None` if the
//! key is absent.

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

/// The default meter. A check that gives no amount for this meter costs 1.
pub const REQUESTS: &str = "requests";

/// One parsed policy file.
#[derive(Debug, Default)]
pub(crate) struct Document {
    pub(crate) apis: Vec<ApiText>,
    pub(crate) tests: Vec<TestText>,
}

#[derive(Debug)]
pub(crate) struct ApiText {
    pub(crate) name: Text,
    pub(crate) tiers: Vec<TierText>,
    pub(crate) tier_default: Option<Text>,
    /// `subject.account`: the attributes that identify an account.
    pub(crate) identities: Vec<Text>,
    /// `log_attrs`: the attributes whose values may be logged on a denial and stored with totals.
    pub(crate) log_attributes: Vec<Text>,
    pub(crate) attributes: Vec<AttributeText>,
    /// The default for the API's limits.
    pub(crate) answer: Option<AnswerFrom>,
    pub(crate) classes: Vec<ClassText>,
    /// The `deny` rules, followed by the `bypass` rules.
    pub(crate) rules: Vec<RuleText>,
    pub(crate) limits: Vec<LimitText>,
    /// Whether a limit was dropped because of an error. References to unknown limits are then not
    /// reported, to avoid cascading errors.
    pub(crate) incomplete: bool,
    pub(crate) headers: HeadersText,
    /// The named templates under `text`.
    pub(crate) texts: Vec<(Text, TextsByDenial)>,
    /// `denied.body`.
    pub(crate) body: TextsByDenial,
    pub(crate) body_type: BodyType,
    /// Shared with all of the API's handles.
    pub(crate) envoy: Arc<EnvoyText>,
}

impl ApiText {
    /// Returns whether the attribute in `part`, an entry of `per`, is listed in `log_attrs`.
    pub(crate) fn logs(&self, part: &Text) -> bool {
        let attribute = part.value.split('/').next();
        self.log_attributes.iter().any(|logged| Some(&*logged.value) == attribute)
    }

    /// Returns whether the API or any of its limits sets `answer`.
    pub(crate) fn has_answer_key(&self) -> bool {
        self.answer.is_some() || self.limits.iter().any(|limit| limit.answer.is_some())
    }
}

/// An API's `envoy` settings.
#[derive(Debug, Default)]
pub(crate) struct EnvoyText {
    /// `None` if the API has no `envoy` key.
    pub(crate) span: Option<Span>,
    pub(crate) keys: DescriptorKeys,
    pub(crate) descriptors: CountedDescriptors,
    /// Pairs of a limit or rule and the limits and rules that it replaces.
    pub(crate) replaces: Vec<(Text, Vec<Text>)>,
}

#[derive(Debug)]
pub(crate) struct TierText {
    pub(crate) name: Text,
    pub(crate) display: Option<String>,
}

#[derive(Debug)]
pub(crate) struct ClassText {
    pub(crate) name: Text,
    pub(crate) routes: Vec<RouteText>,
}

#[derive(Debug)]
pub(crate) struct RouteText {
    pub(crate) text: Text,
    pub(crate) route: Route,
}

/// One entry of a match list such as `on` or `when`. A list matches if any entry does.
#[derive(Debug)]
pub(crate) enum MatchText {
    Class(Text),
    Route(RouteText),
    /// A condition. Every attribute must match one of its alternatives. An empty list of
    /// alternatives requires the attribute to be absent.
    All(Vec<(Text, Vec<Comparison>)>),
}

/// A `deny` or `bypass` rule.
#[derive(Debug)]
pub(crate) struct RuleText {
    /// False for a `bypass` rule.
    pub(crate) denies: bool,
    pub(crate) when: Vec<MatchText>,
    pub(crate) unless: Vec<MatchText>,
    pub(crate) status: u16,
    pub(crate) code: Option<Text>,
}

#[derive(Debug)]
pub(crate) struct LimitText {
    pub(crate) name: Text,
    /// `None` if the limit applies to every request.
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
    /// The parts of the meter, sorted by name. Empty unless the meter is a weighted sum.
    pub(crate) summands: Arc<[SummandText]>,
    pub(crate) costs: ValueTree<u64>,
    pub(crate) mode: Mode,
    pub(crate) charge: ChargeOn,
    /// With `ChargeOn::Report`, the reports that are charged. `None` means every report.
    pub(crate) reports: Option<Vec<MatchText>>,
    /// `clear`: the reports that reset the counter.
    pub(crate) clears: Option<Vec<MatchText>>,
    pub(crate) unsettled: Option<UnsettledAction>,
    pub(crate) retry_after: Option<Nanos>,
    pub(crate) delay: Option<Nanos>,
    pub(crate) status: u16,
    /// The percentage of the quota at which replies start to warn.
    pub(crate) warn: Option<u8>,
    /// Percentages of the quota that trigger a webhook event, in ascending order.
    pub(crate) notify: Vec<u8>,
    /// The retention period of the limit's totals.
    pub(crate) keep: Option<Nanos>,
    pub(crate) final_after: Option<Nanos>,
    pub(crate) keys_max: Option<u64>,
    pub(crate) when_unavailable: Option<WhenUnavailable>,
    /// Whether `missing = "skip"` is set.
    pub(crate) skip_missing: bool,
    pub(crate) answer: Option<(AnswerFrom, Span)>,
    /// The next limit in the fallback chain.
    pub(crate) otherwise: Option<Text>,
    pub(crate) payment: PaymentText,
}

impl LimitText {
    pub(crate) fn bucket_delay(&self) -> Option<Nanos> {
        self.delay.filter(|_| self.kind == Kind::Bucket)
    }

    pub(crate) fn permit_wait(&self) -> Option<Nanos> {
        self.delay.filter(|_| self.kind == Kind::Concurrent)
    }

    /// Returns whether the cost is charged by a later call than the check that admits the request.
    pub(crate) fn charges_after_response(&self) -> bool {
        matches!(self.charge, ChargeOn::Report | ChargeOn::Retroactive)
    }

    /// Returns the name that counter keys are derived from: `was` if set, or else the limit's name.
    pub(crate) fn key_name(&self) -> &str {
        &self.payment.was.as_ref().unwrap_or(&self.name).value
    }

    pub(super) fn has_same_per(&self, other: &Self) -> bool {
        let parts = self.per.iter().map(|part| &part.value);
        parts.eq(other.per.iter().map(|part| &part.value))
    }

    /// Returns whether the limit is a prepaid balance or part of a split chain.
    pub(crate) fn is_payment(&self) -> bool {
        self.payment.is_split || self.kind == Kind::Prepaid
    }
}

/// A limit's settings for split chains and prepaid balances.
#[derive(Debug, Default)]
pub(crate) struct PaymentText {
    /// The location of `split = true`, if this limit has it.
    pub(crate) split_span: Option<Span>,
    /// Whether the limit belongs to a split chain, or is a balance outside any chain. Set by
    /// `link_split_chains`.
    pub(crate) is_split: bool,
    /// The balance at which a low-balance event is sent.
    pub(crate) low: Option<u64>,
    /// The limit's former name, whose balances it keeps.
    pub(crate) was: Option<Text>,
}

/// One part of a weighted sum of meters.
#[derive(Debug)]
pub(crate) struct SummandText {
    pub(crate) meter: Text,
    pub(crate) weights: ValueTree<Weight>,
}

#[derive(Debug, Default)]
pub(crate) struct HeadersText {
    pub(crate) preset: Option<Preset>,
    /// One entry per role. If empty, the headers describe the binding limit.
    pub(crate) from: Vec<FromText>,
    /// Replaces the field that the preset uses for the reset time.
    pub(crate) reset: Option<Field>,
    pub(crate) always: Vec<HeaderText>,
    pub(crate) warned: Vec<HeaderText>,
    pub(crate) denied: Vec<HeaderText>,
}

/// An entry of `headers.from`, which selects the limit that the headers describe.
#[derive(Debug)]
pub(crate) struct FromText {
    /// `None` unless `from` is a table of roles.
    pub(crate) role: Option<Text>,
    pub(crate) pick: Pick,
    pub(crate) limits: Vec<Text>,
}

#[derive(Debug)]
pub(crate) struct HeaderText {
    pub(crate) name: Text,
    /// `None` if the header is set to `false`, which removes it.
    pub(crate) value: Option<Text>,
}

/// Templates keyed by the limit or rule that denied the request. A `None` key matches every denial.
pub(crate) type TextsByDenial = Vec<(Option<Text>, Text)>;

/// A `[[test]]` table.
#[derive(Debug)]
pub(crate) struct TestText {
    pub(crate) span: Span,
    pub(crate) name: Option<String>,
    pub(crate) api: Text,
    pub(crate) start: UtcTime,
    pub(crate) identities: Vec<IdentityText>,
    pub(crate) steps: Vec<StepText>,
}

/// A mapping from attribute values to an account, for one test.
#[derive(Debug)]
pub(crate) struct IdentityText {
    /// The identifying attribute, and any attributes of the account.
    pub(crate) values: Vec<(Text, String)>,
    pub(crate) account: String,
    pub(crate) tier: Option<String>,
}

/// One step of a test: an action and its expected results.
#[derive(Debug)]
pub(crate) struct StepText {
    pub(crate) span: Span,
    /// The time since the start of the test.
    pub(crate) at: Nanos,
    pub(crate) action: ActionText,
    pub(crate) reservation: Option<ReservationText>,
    pub(crate) times: u64,
    pub(crate) expect: Option<Text>,
    pub(crate) status: Option<u16>,
    /// Expected headers. `None` means that the header must be absent.
    pub(crate) headers: Vec<(Text, Option<String>)>,
    /// The expected remaining units, by limit.
    pub(crate) remaining: Vec<(Text, TomlNode)>,
    /// The expected body. `Some(None)` means that there must be no body.
    pub(crate) body: Option<Option<String>>,
    pub(crate) delay: Option<Nanos>,
}

/// Unparsed amounts by meter. `None` stands for the meter `requests`.
pub(crate) type AmountsText = Vec<(Option<Text>, TomlNode)>;

#[derive(Debug)]
pub(crate) struct ReservationText {
    pub(crate) op: ReservationOp,
    /// The name by which the test's steps refer to the reservation.
    pub(crate) name: Text,
    pub(crate) at_least: AmountsText,
    pub(crate) granted: AmountsText,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReservationOp {
    Reserve,
    Prolong,
    Settle,
    Cancel,
}

#[derive(Debug)]
pub(crate) enum ActionText {
    /// Sends a request. `permit` names the permit that the request acquires.
    Send { send: Text, costs: AmountsText, permit: Option<Text> },
    /// Reports a request that has been served.
    Report { report: Text, costs: AmountsText },
    /// Extends, settles or cancels a reservation. `description` is a short label for the step.
    FollowUp { description: String, costs: AmountsText },
    /// Releases the named permit.
    Release(Text),
    /// Adjusts the counter that `limit` has for the request `send`.
    Adjust { limit: Text, send: Text, by: TomlNode, only: Option<bool> },
    /// Grants credits to the customer that the request `send` identifies.
    Grant { limit: Text, send: Text, amount: TomlNode, expires: Option<Nanos> },
}

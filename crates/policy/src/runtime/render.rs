//! Renders a decision as the HTTP status, headers and body that the policy prescribes.
//!
//! All frontends share this code, so a policy produces the same response over every protocol.

use core::fmt::{self, Write};

use tollkeeper_engine::charge::Effect;
use tollkeeper_engine::decision::{Decision, Reading, Retry, Verdict, binding_index};
use tollkeeper_engine::time::{Nanos, Now};

use crate::maxima::{TEXT_BYTES_MAX, VALUE_BYTES_MAX};
use crate::text::keywords::{BodyType, Pick, WhenUnavailable};

use super::attributes::identities::Identities;
use super::attributes::request::Request;
use super::attributes::resolved::Resolved;
use super::handle::Handle;
use super::handle::tiers::Tier;
use super::limit::Limit;
use super::limit::charge::Context;
use super::templates::escape::Escape;
use super::templates::reply::DenialTemplates;
use super::templates::structured;
use super::templates::template::{Placeholder, PlaceholderValues, Quantity, ShownLimit, Template};

pub(crate) const STATUS_OK: u16 = 200;

const STATUS_BAD_REQUEST: u16 = 400;

pub(crate) const STATUS_TOO_MANY_REQUESTS: u16 = 429;

// With these initial capacities, typical headers and a typical body need one allocation each.
const TYPICAL_HEADERS_BYTES: usize = 128;

const TYPICAL_BODY_BYTES: usize = 256;

/// A rendered status, headers and body. Reuse one value across requests to avoid allocating.
#[derive(Clone, Debug, Default)]
pub struct RenderedReply {
    status: u16,
    /// All header values, concatenated.
    header_values: String,
    headers: Vec<WrittenHeader>,
    /// Meaningful only if `content_type` is set.
    body: String,
    content_type: Option<ContentType>,
}

#[derive(Clone, Copy, Debug)]
struct WrittenHeader {
    /// The end offset in `header_values`. The value starts where the previous one ends.
    end: usize,
    is_present: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ContentType {
    Default(BodyType),
    /// The value of the policy's header with this index. Frontends and clients send a body's
    /// content type themselves, so the header is marked as absent.
    Header(usize),
}

impl RenderedReply {
    pub fn status(&self) -> u16 {
        self.status
    }

    /// Returns the header values in the order of [`Handle::header_names`], with `None` for a header
    /// that is omitted.
    #[inline]
    pub fn headers(&self) -> impl ExactSizeIterator<Item = Option<&str>> {
        let headers = self.headers.iter().enumerate();
        headers.map(|(index, header)| header.is_present.then(|| self.raw_header(index)))
    }

    /// Returns the content type of the body, or `None` if there is no body. [`Self::headers`] omits
    /// the content type of a body.
    #[inline]
    pub fn content_type(&self) -> Option<&str> {
        Some(match self.content_type? {
            ContentType::Default(body_type) => body_type.content_type(),
            ContentType::Header(index) => self.raw_header(index),
        })
    }

    /// Returns one header value. Unlike [`Self::headers`], this includes the body's `Content-Type`.
    pub(crate) fn header(&self, index: usize) -> Option<&str> {
        if self.content_type == Some(ContentType::Header(index)) {
            return self.content_type();
        }
        self.headers().nth(index).flatten()
    }

    /// Returns the text that was written for a header, even if the header is omitted.
    #[inline]
    fn raw_header(&self, index: usize) -> &str {
        let start = index.checked_sub(1).map_or(0, |before| self.headers[before].end);
        &self.header_values[start..self.headers[index].end]
    }

    fn omit_header(&mut self, index: usize) {
        self.headers[index].is_present = false;
    }

    /// Turns the header at `index` into the body's content type, unless the header is blank.
    /// Returns the extra escaping that this content type requires.
    fn use_as_content_type(&mut self, index: usize, body_type: BodyType) -> Option<Escape> {
        self.omit_header(index);
        if self.raw_header(index).trim_ascii().is_empty() {
            return None;
        }

        self.content_type = Some(ContentType::Header(index));
        Escape::for_content_type(body_type, self.raw_header(index))
    }

    pub fn body(&self) -> Option<&str> {
        self.content_type.map(|_| self.body.as_str())
    }

    fn reset(&mut self, status: u16) {
        self.status = status;
        self.header_values.clear();
        self.headers.clear();
        self.body.clear();
        self.content_type = None;
    }

    /// Appends a header. `write` returns false to omit the header.
    fn push_header(&mut self, write: impl FnOnce(&mut String) -> bool) {
        if self.headers.is_empty() {
            self.header_values.reserve(TYPICAL_HEADERS_BYTES);
        }

        let is_present = write(&mut self.header_values);
        self.headers.push(WrittenHeader { end: self.header_values.len(), is_present });
    }
}

/// The sources of the attribute values that a reply can show.
#[derive(Clone, Copy)]
pub struct Requester<'a> {
    pub request: &'a Request<'a>,
    pub identities: &'a Identities,
}

impl Handle {
    /// Returns the name and value of each header to send, except for the body's content type.
    /// `rendered` must come from this handle.
    pub fn headers<'a>(
        &'a self,
        rendered: &'a RenderedReply,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.header_names().zip(rendered.headers()).filter_map(|(name, value)| Some((name, value?)))
    }

    /// Renders the reply for `decision` into `out`.
    ///
    /// `resolved` and `limits` are what [`Handle::resolve`] produced for this request alone.
    /// `readings` has one element for each charge. Both slices are empty if a rule decided the
    /// request.
    pub fn render(
        &self,
        resolved: &Resolved,
        limits: &[u16],
        Requester { request, identities }: Requester<'_>,
        decision: &Decision,
        readings: &[Reading],
        out: &mut RenderedReply,
    ) {
        if resolved.rule.is_some() {
            return self.render_rule_reply(resolved, request, identities, out);
        }

        let tier = resolved.tier.or_else(|| self.tiers.tier_of(request));
        let reply = ReplyValues {
            handle: self,
            limits,
            request,
            identities,
            decision,
            readings,
            tier,
            rule: None,
        };

        let status = match decision.verdict {
            Verdict::Allow => STATUS_OK,
            Verdict::Deny => reply
                .binding_limit()
                .map_or(self.unavailable_reply.denial_status, |limit| limit.status),
        };
        self.write(&reply, status, out);
    }

    fn render_rule_reply(
        &self,
        resolved: &Resolved,
        request: &Request<'_>,
        identities: &Identities,
        out: &mut RenderedReply,
    ) {
        let rule = resolved.rule.filter(|rule| usize::from(*rule) < self.rules.len());
        let Some(decision) = self.rules.decision(resolved, Now::default()) else { return };
        let denied = decision.verdict == Verdict::Deny;

        let reply = ReplyValues {
            handle: self,
            limits: &[],
            request,
            identities,
            decision: &decision,
            readings: &[],
            tier: resolved.tier.or_else(|| self.tiers.tier_of(request)),
            rule,
        };

        let status = match rule.map(|rule| &self.rules[usize::from(rule)]) {
            Some(rule) if denied => rule.status,
            _ => STATUS_OK,
        };
        self.write(&reply, status, out);
    }

    fn write(&self, reply: &ReplyValues<'_>, status: u16, out: &mut RenderedReply) {
        let verdict = reply.decision.verdict;
        let has_warnings = self.reply.headers.iter().any(|header| header.warned.is_some());
        let warns = has_warnings && reply.warns();

        out.reset(status);
        for header in &self.reply.headers {
            out.push_header(|text| {
                header
                    .template_for(verdict, warns)
                    .is_some_and(|value| value.write_header(reply, text))
            });
        }

        if verdict == Verdict::Deny
            && let Some(body) = reply.denial_template(&self.reply.bodies)
        {
            let body_type = self.reply.body_type;
            out.content_type = Some(ContentType::Default(body_type));
            let escape =
                self.reply.content_type.and_then(|at| out.use_as_content_type(at, body_type));

            out.body.reserve(TYPICAL_BODY_BYTES);
            match (escape, body_type) {
                (Some(escape), _) => escape.write_body(body, reply, &mut out.body),
                (None, BodyType::Json) => body.write_json(reply, &mut out.body),
                (None, BodyType::Text) => body.write_text(reply, &mut out.body),
            }
        }
    }

    /// Renders the reply for a request that is invalid under the policy, for example because a
    /// required attribute is missing. The status is 400, because 429 would invite a pointless
    /// retry.
    pub fn render_bad_request(
        &self,
        request: &Request<'_>,
        identities: &Identities,
        out: &mut RenderedReply,
    ) {
        let decision = &Decision::plain(Verdict::Deny, None, Now::default());
        let context = Context { identities: Some(identities), ..Context::default() };
        let tier = self.subject_facts(request, &context).tier;

        let reply = ReplyValues {
            handle: self,
            limits: &[],
            request,
            identities,
            decision,
            readings: &[],
            tier,
            rule: None,
        };
        self.write(&reply, STATUS_BAD_REQUEST, out);

        // The frontend supplies the error body, with its own content type.
        if let Some(index) = self.reply.content_type {
            out.omit_header(index);
        }
    }

    /// Renders the reply for a request that could not be decided. There are no readings to show, so
    /// a denial has only the constant headers and no body, and an allow has no headers.
    pub fn render_unavailable(&self, when_unavailable: WhenUnavailable, out: &mut RenderedReply) {
        let denied = when_unavailable == WhenUnavailable::Deny;
        out.reset(if denied { self.unavailable_reply.denial_status } else { STATUS_OK });

        for header in &self.reply.headers {
            let value = if denied { header.constant_on_denial() } else { None };
            out.push_header(|text| {
                text.push_str(value.unwrap_or_default());
                value.is_some()
            });
        }
    }
}

/// The values of the placeholders for one reply.
struct ReplyValues<'a> {
    handle: &'a Handle,
    limits: &'a [u16],
    request: &'a Request<'a>,
    identities: &'a Identities,
    decision: &'a Decision,
    readings: &'a [Reading],
    tier: Option<u16>,
    rule: Option<u16>,
}

impl<'a> ReplyValues<'a> {
    fn binding_limit(&self) -> Option<&'a Limit> {
        let index = *self.limits.get(self.decision.binding?)?;
        self.handle.limits.get(usize::from(index))
    }

    fn binding_reading(&self) -> Option<&'a Reading> {
        self.readings.get(self.decision.binding?)
    }

    fn applied_limits(&self) -> impl Iterator<Item = (&'a Limit, &'a Reading)> + Clone {
        let limits = self.limits.iter();
        let limits = limits.filter_map(|index| self.handle.limits.get(usize::from(*index)));
        limits.zip(self.readings)
    }

    /// Looks up a limit by its index in the API. Returns `None` if the limit does not apply to the
    /// request.
    fn limit(&self, limit: u16) -> Option<(&'a Limit, &'a Reading)> {
        let index = (*self.handle.limits.by_api_index.get(usize::from(limit))?)?;
        let position = self.limits.iter().position(|known| *known == index)?;
        Some((self.handle.limits.get(usize::from(index))?, self.readings.get(position)?))
    }

    fn shown_limit(&self, selector: ShownLimit) -> Option<(&'a Limit, &'a Reading)> {
        match selector {
            ShownLimit::Binding => Some((self.binding_limit()?, self.binding_reading()?)),
            ShownLimit::Payer if self.decision.verdict == Verdict::Deny => None,
            ShownLimit::Payer => find_binding(self.payers()).or_else(|| self.payers().next()),
            ShownLimit::Limit(limit) => self.limit(limit),
            ShownLimit::From(source) => {
                let source = self.handle.reply.sources.get(usize::from(source))?;
                let mut limits = source.limits.iter().filter_map(|limit| self.shown_limit(*limit));
                match source.pick {
                    Pick::First => limits.next(),
                    Pick::Binding => find_binding(limits.clone())
                        .or_else(|| limits.find(|(_, reading)| reading.is_on_standby())),
                }
            }
        }
    }

    /// Returns the last limit that paid in each fallback chain.
    fn payers(&self) -> impl Iterator<Item = (&'a Limit, &'a Reading)> + Clone {
        self.applied_limits().enumerate().filter_map(|(position, (limit, reading))| {
            let is_last = !self.handle.limits.has_later_payer(position, self.limits, self.readings);
            (is_last && limit.has_paid_as_link(reading)).then_some((limit, reading))
        })
    }

    /// Returns whether an enforced limit has reached its `warn` percentage.
    fn warns(&self) -> bool {
        self.applied_limits().any(|(limit, reading)| {
            let Some(percent) = limit.alerts.warn else { return false };
            if reading.effect == Effect::Shadow {
                return false;
            }

            let left = u128::from(reading.remaining());
            let all = u128::from(reading.limit());
            left * 100 <= all * u128::from(100 - percent)
        })
    }

    /// Selects the template for the rule that matched, or else for the binding limit.
    fn denial_template(&self, denial_templates: &'a DenialTemplates) -> Option<&'a Template> {
        let index = match self.rule {
            Some(rule) => *denial_templates.by_rule.get(usize::from(rule))?,
            None => {
                let index = *self.limits.get(self.decision.binding?)?;
                let indexes = &self.handle.limits.by_api_index;
                let limit = indexes.iter().position(|known| *known == Some(index))?;
                let by_limit = match self.binding_reading()?.retry() {
                    Retry::Never => &denial_templates.never_by_limit,
                    _ => &denial_templates.by_limit,
                };
                *by_limit.get(limit)?
            }
        };
        denial_templates.templates.get(usize::from(index?))
    }

    /// Returns how long a denied caller should wait, or `None` if there is no time to give.
    fn retry_after(&self) -> Option<Nanos> {
        if self.decision.verdict == Verdict::Allow {
            return None;
        }

        match self.binding_reading()?.retry() {
            Retry::After(span) => Some(span),
            // The engine cannot predict other callers, so use the limit's configured `retry_after`.
            Retry::OnOthers(_) => {
                Some(self.binding_limit()?.charging.retry_after?.max(self.longest_wait()))
            }
            Retry::Now | Retry::Never => None,
        }
    }

    /// Returns the longest wait among the enforced limits that have a retry time.
    #[cold]
    fn longest_wait(&self) -> Nanos {
        let enforced = self.readings.iter().filter(|reading| reading.effect == Effect::Enforce);
        let waits = enforced.filter_map(|reading| match reading.retry() {
            Retry::After(span) => Some(span),
            _ => None,
        });
        waits.max().unwrap_or_default()
    }

    fn tier(&self) -> Option<&'a Tier> {
        self.handle.tiers.get(usize::from(self.tier?))
    }

    fn attribute(&self, index: u16) -> Option<&'a [u8]> {
        let slot = (*self.handle.slots.by_attribute.get(usize::from(index))?)?;
        self.handle.attribute(slot.into(), self.request, self.identities)
    }
}

impl PlaceholderValues for ReplyValues<'_> {
    fn text(&self, index: u16) -> Option<&Template> {
        self.denial_template(self.handle.reply.texts.get(usize::from(index))?)
    }

    fn write(&self, placeholder: Placeholder, out: &mut impl Write) -> Result<bool, fmt::Error> {
        let now = self.decision.now;
        match placeholder {
            Placeholder::Limit(selector, quantity) => {
                let Some((limit, reading)) = self.shown_limit(selector) else {
                    // A rule has a name, but no numbers to show.
                    let has_name = (selector, quantity) == (ShownLimit::Binding, Quantity::Name);
                    let rule = self.rule.filter(|_| has_name);
                    let rule = rule.and_then(|rule| self.handle.rules.get(usize::from(rule)));
                    return write_name(rule.map_or("", |rule| &rule.code), out);
                };
                match quantity {
                    Quantity::Name => write_name(&limit.name, out),
                    Quantity::Window => write_name(&limit.window, out),
                    Quantity::Field(field) => field.write(reading, now, out),
                    Quantity::Integer(field) => structured::write_units(field, reading, out),
                    Quantity::Item(keys) => structured::write_item(keys, limit, reading, out),
                }
            }
            Placeholder::RetryAfter(time_format) => {
                let Some(span) = self.retry_after() else { return Ok(false) };
                // Never tell a denied caller to retry immediately.
                time_format.write(span.max(Nanos::new(1)), now, out)?;
                Ok(true)
            }
            Placeholder::Attribute(index) => {
                let Some(value) = self.attribute(index) else { return Ok(false) };
                write_lossy(&value[..value.len().min(VALUE_BYTES_MAX)], out)?;
                Ok(true)
            }
            Placeholder::Tier => write_name(self.tier().map_or("", |tier| &tier.name), out),
            Placeholder::TierName => write_name(self.tier().map_or("", |tier| &tier.display), out),
            Placeholder::Text(index) => {
                let Some(text) = self.text(index) else { return Ok(false) };
                let mut written = String::new();
                text.write_text(self, &mut written);
                out.write_str(&written[..written.floor_char_boundary(TEXT_BYTES_MAX)])?;
                Ok(true)
            }
            Placeholder::Policies(time_format) => {
                structured::write_policies(time_format, self.applied_limits(), out)
            }
        }
    }
}

/// Returns the limit that would be binding if only `limits` had applied. Ignores limits that are
/// not enforced.
fn find_binding<'r>(
    limits: impl Iterator<Item = (&'r Limit, &'r Reading)> + Clone,
) -> Option<(&'r Limit, &'r Reading)> {
    let limits = limits.filter(|(_, reading)| reading.effect == Effect::Enforce);
    let passes = limits.clone().all(|(_, reading)| reading.fits && !reading.is_drained);
    let verdict = if passes { Verdict::Allow } else { Verdict::Deny };
    limits.reduce(|best, other| match binding_index(verdict, &[*best.1, *other.1]) {
        Some(1) => other,
        _ => best,
    })
}

fn write_lossy(bytes: &[u8], out: &mut impl Write) -> fmt::Result {
    for chunk in bytes.utf8_chunks() {
        out.write_str(chunk.valid())?;
        if !chunk.invalid().is_empty() {
            out.write_char(char::REPLACEMENT_CHARACTER)?;
        }
    }
    Ok(())
}

/// Writes `name`, and returns false if it is empty.
fn write_name(name: &str, out: &mut impl Write) -> Result<bool, fmt::Error> {
    out.write_str(name)?;
    Ok(!name.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollkeeper_engine::table::{DecisionClock, Table};

    use super::*;
    use crate::runtime::limit::charge::Context;
    use crate::runtime::limit::scratch::Scratch;
    use crate::testing::{SEED, compile_text};

    const POLICY: &str = "schema = 1
[api.x.limit]
a = { meter = 'a', fixed = '9/min, 20/hour' }
b = { meter = 'b', bucket = '7/min burst 5' }
c = { meter = 'c', sliding = '6/min' }
d = { meter = 'd', cap = 4 }
e = { meter = 'a', fixed = '3/min', mode = 'shadow' }
[api.x.headers]
from.binding = ['e', 'd', 'a', 'c', 'b']
always.All  = '{binding.name}.{binding.remaining}'
always.From = '{from.name}.{from.remaining}'
";

    proptest! {
        /// The binding one of all limits is the limit that the engine calls binding.
        #[test]
        fn from_picks_as_the_engine_does(
            requests in prop::collection::vec(prop::array::uniform4(0..6_u64), 1..20),
        ) {
            let policy = compile_text(POLICY);
            let handle = policy.find_handle("x", None).unwrap();
            let table = Table::new(64, &SEED);
            let (now, mut rendered) = (Now::default(), RenderedReply::default());
            for costs in requests {
                let values = [Some(&b"GET"[..]), Some(b"/")];
                let request = Request { values: &values, costs: &costs };
                let (mut charges, mut limits, mut readings) = (Vec::new(), Vec::new(), Vec::new());
                let (context, scratch) = (Context::at(now.utc), &mut Scratch::default());
                let resolved =
                    handle.resolve(&request, &context, scratch, &mut charges, &mut limits).unwrap();
                let mut clock = DecisionClock::new(|| now);
                let decision = table.pin().check(&charges, &mut clock, &mut readings).unwrap();
                handle.render(&resolved, &limits, Requester { request: &request, identities: &Identities::default() }, &decision, &readings, &mut rendered);
                let shown: Vec<Option<&str>> = rendered.headers().take(2).collect();
                prop_assert!(shown[0].is_some());
                prop_assert_eq!(shown[0], shown[1]);
            }
        }
    }
}

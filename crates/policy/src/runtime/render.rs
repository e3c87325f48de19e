//! Renders a decision as the HTTP status, headers and body that the policy prescribes.
//!
//! All frontends share this code, so a policy produces the same response over every protocol. A
//! frontend supplies a [`ReplyWriter`] that encodes the reply, or reads a [`RenderedReply`].

use alloc::borrow::Cow;
use core::fmt::{self, Write};
use core::hint::cold_path;
use core::ops::Range;

use tollkeeper_engine::charge::Effect;
use tollkeeper_engine::decision::{Decision, Reading, Retry, Verdict, binding_index};
use tollkeeper_engine::kinds::finite;
use tollkeeper_engine::time::{Nanos, Now};

use crate::maxima::{TEXT_BYTES_MAX, VALUE_BYTES_MAX};
use crate::text::field::TimeFormat;
use crate::text::keywords::{BodyType, Pick, WhenUnavailable};

use super::attributes::identities::Identities;
use super::attributes::request::Request;
use super::attributes::resolved::Resolved;
use super::handle::Handle;
use super::handle::tiers::Tier;
use super::limit::Limit;
use super::limit::charge::Context;
use super::templates::escape::Escape;
use super::templates::quantities::write_number;
use super::templates::reply::{CompiledHeader, DenialTemplates, HeaderValue};
use super::templates::structured;
use super::templates::template::{Placeholder, PlaceholderValues, Quantity, ShownLimit, Template};

pub(crate) const STATUS_OK: u16 = 200;

const STATUS_BAD_REQUEST: u16 = 400;

pub(crate) const STATUS_TOO_MANY_REQUESTS: u16 = 429;

// With these initial capacities, typical headers and a typical body need one allocation each.
const TYPICAL_HEADERS_BYTES: usize = 128;

const TYPICAL_BODY_BYTES: usize = 256;

/// The destination of a reply. It gets the status, then the headers that are sent in ascending
/// order, and then the body, if there is one.
///
/// A header's `index` is its position in [`Handle::header_names`].
pub trait ReplyWriter {
    fn status(&mut self, status: u16);

    fn integer_header(&mut self, index: usize, value: u64);

    /// Calls `write` to append the value. The header is omitted if `write` returns false.
    fn text_header(&mut self, index: usize, write: impl FnOnce(&mut String) -> bool);

    /// Calls `write` to append the body.
    fn body(&mut self, content_type: ContentType<'_>, write: impl FnOnce(&mut String));
}

/// The content type of a body. Frontends and clients send it themselves, so it is not among the
/// headers.
#[derive(Clone, Copy, Debug)]
pub struct ContentType<'a> {
    pub text: &'a str,
    /// The index of the policy's header that has set the content type, if one has.
    header: Option<usize>,
}

/// A rendered status, headers and body. Reuse one value across requests to avoid allocating.
#[derive(Clone, Debug, Default)]
pub struct RenderedReply {
    status: u16,
    /// The header values and the content type, concatenated.
    values: String,
    /// The index of each header that is sent, and its range of `values`.
    headers: Vec<(usize, Range<usize>)>,
    /// A range of `values`, and [`ContentType::header`]. `None` if there is no body.
    content_type: Option<(Range<usize>, Option<usize>)>,
    body: String,
}

impl RenderedReply {
    pub fn status(&self) -> u16 {
        self.status
    }

    /// Returns the index and value of each header that is sent, except for the body's content type.
    #[inline]
    pub fn headers(&self) -> impl Iterator<Item = (usize, &str)> {
        self.headers.iter().map(|(index, value)| (*index, &self.values[value.clone()]))
    }

    /// Returns the content type of the body, or `None` if there is no body.
    #[inline]
    pub fn content_type(&self) -> Option<&str> {
        self.content_type.as_ref().map(|(value, _)| &self.values[value.clone()])
    }

    /// Returns one header value. Unlike [`Self::headers`], this includes the body's `Content-Type`.
    pub(crate) fn header(&self, index: usize) -> Option<&str> {
        if self.content_type.as_ref().is_some_and(|(_, header)| *header == Some(index)) {
            return self.content_type();
        }
        self.headers().find(|(sent, _)| *sent == index).map(|(_, value)| value)
    }

    pub fn body(&self) -> Option<&str> {
        self.content_type.as_ref().map(|_| self.body.as_str())
    }
}

impl ReplyWriter for RenderedReply {
    fn status(&mut self, status: u16) {
        self.status = status;
        self.values.clear();
        self.headers.clear();
        self.content_type = None;
    }

    fn integer_header(&mut self, index: usize, value: u64) {
        self.text_header(index, |text| write_number(value, text).is_ok());
    }

    fn text_header(&mut self, index: usize, write: impl FnOnce(&mut String) -> bool) {
        let start = self.values.len();
        self.values.reserve(TYPICAL_HEADERS_BYTES.saturating_sub(start));
        if write(&mut self.values) {
            self.headers.push((index, start..self.values.len()));
        }
    }

    fn body(&mut self, content_type: ContentType<'_>, write: impl FnOnce(&mut String)) {
        let start = self.values.len();
        self.values.push_str(content_type.text);
        self.content_type = Some((start..self.values.len(), content_type.header));
        self.body.clear();
        self.body.reserve(TYPICAL_BODY_BYTES);
        write(&mut self.body);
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
        let name = |index: usize| Some(&*self.reply.headers.get(index)?.name);
        rendered.headers().filter_map(move |(index, value)| Some((name(index)?, value)))
    }

    /// The fast path of [`Self::render`], for an allow whose headers show only the usual numbers of the
    /// binding limit. Returns `None`, and writes nothing, for any other reply.
    #[inline(always)]
    pub fn try_render_numbers(
        &self,
        decision: &Decision,
        readings: &[Reading],
        out: &mut impl ReplyWriter,
    ) -> Option<()> {
        let headers =
            self.reply.allow_numbers.as_ref().filter(|_| decision.verdict == Verdict::Allow)?;
        let binding = readings.get(decision.binding?)?;
        let (limit, remaining, reset) = binding.with_numbers(
            #[inline(always)]
            |numbers| Some((finite(numbers.limit)?, numbers.remaining, numbers.refilled_after?)),
        )?;

        out.status(STATUS_OK);
        // In the order of `BindingNumber`.
        let [seconds, epoch] = [TimeFormat::Seconds, TimeFormat::Epoch];
        let values = [
            limit,
            remaining,
            seconds.integer(reset, decision.now),
            epoch.integer(reset, decision.now),
        ];
        for &(index, number) in headers {
            out.integer_header(index, values[number as usize]);
        }
        Some(())
    }

    /// Renders the reply for `decision` into `out`.
    ///
    /// `resolved` and `limits` are what [`Handle::resolve`] produced for this request alone.
    /// `readings` has one element for each charge. Both slices are empty if a rule decided the
    /// request.
    #[inline(always)]
    pub fn render(
        &self,
        resolved: &Resolved,
        limits: &[u16],
        Requester { request, identities }: Requester<'_>,
        decision: &Decision,
        readings: &[Reading],
        out: &mut impl ReplyWriter,
    ) {
        let Resolved { tier, rule, .. } = *resolved;
        let reply = ReplyValues {
            handle: self,
            limits,
            request,
            identities,
            decision,
            readings,
            tier,
            rule,
        };
        if decision.verdict == Verdict::Allow {
            out.status(STATUS_OK);
            reply.write_headers(None, out);
        } else {
            reply.write_denial(out);
        }
    }

    /// Renders the reply for a request that is invalid under the policy, for example because a
    /// required attribute is missing. The status is 400, because 429 would invite a pointless
    /// retry.
    pub fn render_bad_request(
        &self,
        request: &Request<'_>,
        identities: &Identities,
        out: &mut impl ReplyWriter,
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
        out.status(STATUS_BAD_REQUEST);
        // The frontend supplies the error body, with its own content type.
        reply.write_headers(self.reply.content_type, out);
    }

    /// Renders the reply for a request that could not be decided. There are no readings to show, so
    /// a denial has only the constant headers and no body, and an allow has no headers.
    pub fn render_unavailable(
        &self,
        when_unavailable: WhenUnavailable,
        out: &mut impl ReplyWriter,
    ) {
        if when_unavailable != WhenUnavailable::Deny {
            return out.status(STATUS_OK);
        }

        out.status(self.unavailable_reply.denial_status);
        for (index, header) in self.reply.headers.iter().enumerate() {
            if let Some(value) = header.constant_on_denial() {
                out.text_header(index, |text| text.write_str(value).is_ok());
            }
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
    /// Writes all headers but the one at index `except`.
    #[inline(never)]
    fn write_headers(&self, except: Option<usize>, out: &mut impl ReplyWriter) {
        let now = self.decision.now;
        let binding = self.binding_reading();
        for CompiledHeader { index, value } in self.layout() {
            let integer = match value {
                _ if except == Some(*index) => None,
                HeaderValue::Integer(shown, field) => {
                    let reading = match shown {
                        ShownLimit::Binding => binding,
                        _ => {
                            cold_path();
                            self.shown_limit(*shown).map(|(_, reading)| reading)
                        }
                    };
                    reading.and_then(|reading| field.integer(reading, now))
                }
                HeaderValue::RetryAfter(time_format) => {
                    self.retry_after().map(|after| time_format.integer(after, now))
                }
                HeaderValue::Constant(value) => {
                    out.text_header(*index, |text| text.write_str(value).is_ok());
                    None
                }
                HeaderValue::Text(template) => {
                    out.text_header(*index, |text| self.write_text_header(template, text));
                    None
                }
            };
            if let Some(integer) = integer {
                out.integer_header(*index, integer);
            }
        }
    }

    #[inline]
    fn layout(&self) -> &'a [CompiledHeader] {
        let templates = &*self.handle.reply;
        let is_denied = self.decision.verdict == Verdict::Deny;
        let warns = templates.has_warnings && self.warns();
        &templates.layouts[usize::from(is_denied)][usize::from(warns)]
    }

    #[inline(never)]
    fn write_text_header(&self, template: &Template, out: &mut String) -> bool {
        template.write_header(self, out)
    }

    #[inline(never)]
    fn write_denial(&self, out: &mut impl ReplyWriter) {
        let Handle { reply: templates, rules, unavailable_reply, .. } = self.handle;
        let status = match self.rule {
            Some(rule) => rules.get(usize::from(rule)).map(|rule| rule.status),
            None => self.binding_limit().map(|limit| limit.status),
        };
        out.status(status.unwrap_or(unavailable_reply.denial_status));

        let body = self.denial_template(&templates.bodies);
        self.write_headers(body.and(templates.content_type), out);
        let Some(body) = body else { return };

        let own = self.own_content_type();
        let own = own.as_deref().filter(|text| !text.trim_ascii().is_empty());
        let content_type = ContentType {
            text: own.unwrap_or(templates.body_type.content_type()),
            header: own.and(templates.content_type),
        };
        out.body(content_type, |text| self.write_body(body, own, text));
    }

    /// Returns the value of the policy's `Content-Type` header, if the reply has that header.
    fn own_content_type(&self) -> Option<Cow<'a, str>> {
        let header = &self.handle.reply.headers[self.handle.reply.content_type?];
        let template = header.template_for(self.decision.verdict, self.warns())?;
        if let Some(text) = template.as_text() {
            return Some(text.into());
        }
        let mut text = String::new();
        self.write_text_header(template, &mut text).then_some(text.into())
    }

    fn write_body(&self, body: &Template, content_type: Option<&str>, out: &mut String) {
        let body_type = self.handle.reply.body_type;
        match (content_type.and_then(|text| Escape::for_content_type(body_type, text)), body_type) {
            (Some(escape), _) => escape.write_body(body, self, out),
            (None, BodyType::Json) => body.write_json(self, out),
            (None, BodyType::Text) => body.write_text(self, out),
        }
    }

    #[inline]
    fn binding_limit(&self) -> Option<&'a Limit> {
        let index = *self.limits.get(self.decision.binding?)?;
        self.handle.limits.get(usize::from(index))
    }

    #[inline]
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
        if denial_templates.templates.is_empty() {
            return None;
        }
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

        let wait = match self.binding_reading()?.retry() {
            Retry::After(span) => span,
            // The engine cannot predict other callers, so use the limit's configured `retry_after`.
            Retry::OnOthers(_) => {
                self.binding_limit()?.charging.retry_after?.max(self.longest_wait())
            }
            Retry::Now | Retry::Never => return None,
        };
        // Never tell a denied caller to retry immediately.
        Some(wait.max(Nanos::new(1)))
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
        let tier = self.tier.or_else(|| self.handle.tiers.tier_of(self.request))?;
        self.handle.tiers.get(usize::from(tier))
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
                time_format.write(span, now, out)?;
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
                    handle.resolve_matching(&request, &context, scratch, &mut charges, &mut limits).unwrap();
                let mut clock = DecisionClock::new(|| now);
                let decision = table.pin().check(&charges, &mut clock, &mut readings).unwrap();
                handle.render(&resolved, &limits, Requester { request: &request, identities: &Identities::default() }, &decision, &readings, &mut rendered);
                let shown = [rendered.header(0), rendered.header(1)];
                prop_assert!(shown[0].is_some());
                prop_assert_eq!(shown[0], shown[1]);
            }
        }
    }
}

//! Turns a request into charges: one for each limit that applies.
//!
//! This runs for every check. It allocates nothing once its buffers have grown, and it hashes only
//! the values of keys.

use core::fmt;
use core::ops::Range;

use tollkeeper_engine::charge::{CHARGES_MAX, Charge};
use tollkeeper_engine::quota::UNITS_MAX;

use crate::text::words::{Mode, RuleEffect};

use super::calendar::CalendarCache;
use super::chains::OwnCharges;
use super::charge::{ChargeError, Context, RequestCache};
use super::handle::Handle;
use super::key::BadSlot;
use super::limit::Limit;
use super::request::{Facts, Request, ValueProblem};

/// What a request is resolved for.
#[derive(Clone, Copy)]
enum Purpose<'a> {
    /// A check on the limits with these indexes.
    Check(&'a [u16]),
    /// A report on the limits with these indexes, or else on all that count it.
    Report(Option<&'a [u16]>),
}

impl<'a> Purpose<'a> {
    #[inline(always)]
    fn named_limits(self) -> Option<&'a [u16]> {
        match self {
            Self::Check(named) => Some(named),
            Self::Report(named) => named,
        }
    }
}

/// One request of a check that has several.
#[derive(Clone, Copy, Debug)]
pub struct RequestPart<'a> {
    /// The request.
    pub request: Request<'a>,
    /// The only limits to check it on, as indexes in [`Handle::limits`]. They are checked even if
    /// they are for other requests. `None` means all limits that apply.
    pub limits: Option<&'a [u16]>,
}

/// Buffers that one thread uses for all its requests.
#[derive(Clone, Debug, Default)]
pub struct Scratch {
    pub(crate) route: RouteBuffers,
    pub(crate) calendars: CalendarCache,
}

/// What a handle writes down about the route of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct RouteBuffers {
    /// The path in normal form, if the request has another.
    pub(super) path: Vec<u8>,
    pub(super) endpoint: Vec<u8>,
    pub(crate) matched: Vec<u64>,
}

/// Where the charges of a request are, and what else resolving found out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resolved {
    charges_at: usize,
    limits_at: usize,
    count: usize,
    /// Whether no limit is for the request, not even one that is off. Such a request is allowed.
    pub unmatched: bool,
    /// Index in [`Handle::rules`] of the rule that answers the request. Then there are no charges,
    /// and the caller takes the decision from [`Handle::ruled`] instead of the engine.
    pub rule: Option<u16>,
    /// Index of the customer's tier, if one was found.
    pub(crate) tier: Option<u16>,
    /// What a limit in shadow mode needs and the request lacks. The limit has no charge then, and
    /// would deny the request if it were enforced.
    pub lacks: Option<Lack>,
    /// Whether it is free for some limit. Then the decision needs [`Handle::show_free`].
    pub has_free: bool,
    /// Whether a limit with `keep` is off for it. [`Handle::unbilled`] finds those.
    pub is_unbilled: bool,
}

/// An attribute that a limit needs, and that is missing or cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lack {
    /// Index in [`Handle::limits`].
    pub limit: u16,
    /// Index in [`Handle::slots`].
    pub slot: u16,
}

impl Resolved {
    /// A request without charges so far. They will be appended at these positions.
    #[inline(always)]
    fn empty(charges_at: usize, limits_at: usize) -> Self {
        Self {
            charges_at,
            limits_at,
            count: 0,
            unmatched: true,
            rule: None,
            tier: None,
            lacks: None,
            has_free: false,
            is_unbilled: false,
        }
    }

    /// Positions of the charges in the buffer that [`Handle::resolve`] appended to.
    pub fn charges(&self) -> Range<usize> {
        self.charges_at..self.charges_at + self.count
    }

    /// Positions of the limit indexes, one for each charge and in the same order.
    pub fn limits(&self) -> Range<usize> {
        self.limits_at..self.limits_at + self.count
    }
}

/// Why a request could not be resolved. Nothing was appended to the buffers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolveError {
    /// Caller: a value is missing or wrong. Such a request is denied.
    BadAttribute {
        /// Index in [`Handle::limits`] of the limit that needs the value. `None`: the router or a
        /// rule needs it.
        limit: Option<u16>,
        /// Index in [`Handle::slots`].
        slot: u16,
        /// What is wrong.
        found: ValueProblem,
    },
    /// Caller: a cost is above [`UNITS_MAX`](tollkeeper_engine::quota::UNITS_MAX).
    CostTooLarge {
        /// Index in [`Handle::limits`].
        limit: u16,
        /// The amount of the limit's meter.
        found: u64,
    },
    /// Operator: more limits apply to one request than the engine can decide together.
    TooManyLimits {
        /// How many apply.
        found: usize,
    },
    /// Caller: an adjustment names no limit, and several links of a chain may have paid.
    UnknownPayer {
        /// Index in [`Handle::limits`] of a later link.
        limit: u16,
    },
}

impl ResolveError {
    /// The error in words. `handle` must be the one that returned it.
    pub fn describe<'a>(&'a self, handle: &'a Handle) -> impl fmt::Display + 'a {
        Described { error: self, handle }
    }

    /// The attribute that the request lacks, if that is the problem.
    pub fn missing<'h>(&self, handle: &'h Handle) -> Option<&'h str> {
        match *self {
            Self::BadAttribute { slot, found: ValueProblem::Missing, .. } => {
                handle.slots.get(usize::from(slot)).map(|slot| &*slot.name)
            }
            _ => None,
        }
    }
}

struct Described<'a> {
    error: &'a ResolveError,
    handle: &'a Handle,
}

impl fmt::Display for Described<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit_name = |index: u16| {
            self.handle.limits.get(usize::from(index)).map_or("?", |limit| &*limit.name)
        };
        match *self.error {
            ResolveError::BadAttribute { limit, slot, found } => {
                f.write_str(&self.handle.describe_problem(slot, found))?;
                match limit {
                    Some(limit) => write!(f, "; limit `{}` needs it", limit_name(limit)),
                    None if matches!(found, ValueProblem::Invalid | ValueProblem::Ambiguous) => {
                        write!(f, "; a rule needs it")
                    }
                    None => write!(f, "; routing needs it"),
                }
            }
            ResolveError::CostTooLarge { limit, found } => write!(
                f,
                "an amount of {found} costs more than {UNITS_MAX} units of limit `{}`",
                limit_name(limit)
            ),
            ResolveError::TooManyLimits { found } => {
                write!(f, "at most {CHARGES_MAX} limits may apply to a request, but {found} do")
            }
            ResolveError::UnknownPayer { limit } => write!(
                f,
                "`{}` may have paid in place of another limit; name the limit to adjust",
                limit_name(limit)
            ),
        }
    }
}

impl Handle {
    /// Resolves one request. Appends its charges to `charges`, ordered by limit name and then its fallbacks, and the index
    /// of each charge's limit in [`Handle::limits`] to `limits`. If a rule answers the request, it
    /// appends nothing: see [`Resolved::rule`].
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    #[inline]
    pub fn resolve(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        let charges_at = charges.len();
        let limits_at = limits.len();
        let mut resolved = Resolved::empty(charges_at, limits_at);
        match self.append(request, context, scratch, charges, limits, &mut resolved) {
            Ok(()) if charges.len() - charges_at <= CHARGES_MAX => {
                resolved.count = charges.len() - charges_at;
                Ok(resolved)
            }
            result => {
                let found = charges.len() - charges_at;
                charges.truncate(charges_at);
                limits.truncate(limits_at);
                Err(result.err().unwrap_or(ResolveError::TooManyLimits { found }))
            }
        }
    }

    #[inline]
    fn append(
        &self,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
        resolved: &mut Resolved,
    ) -> Result<(), ResolveError> {
        let Scratch { route, calendars } = scratch;
        let facts = self.facts(request, context, route)?;
        resolved.tier = facts.tier;
        if self.declares_attributes() {
            self.check_unclear(None, &facts, context)?;
        }
        if !self.rule_matchers.is_empty()
            && let Some(rule) = self.rule_for(&facts)?
        {
            resolved.rule = Some(rule);
            resolved.unmatched = false;
            return Ok(());
        }
        if let Some(slot) = self.address_slot {
            self.check_address(slot, &facts, context)?;
        }
        let mut cache = RequestCache::new(calendars);
        let row = self.prepared.of_tier(facts.tier);
        for (index, has_conditions) in self.limits_of_route(facts.matched) {
            let Some(limit) = self.limits.get(index) else { break };
            if has_conditions && !limit.applies(&facts) {
                continue;
            }
            if let Some(prepared) = row.get(index)
                && prepared.append_to(charges, limit, &facts, context, &mut cache)
            {
                resolved.unmatched = false;
                limits.push(index as u16);
                continue;
            }
            match limit.checked_charge(&facts, context, &mut cache) {
                Ok(Some(charge)) => {
                    resolved.has_free |= limit.is_free(charge.effect, charge.cost);
                    charges.push(charge);
                }
                Ok(None) => {
                    // Otherwise the limit's tables leave out this request, so the limit does not match it.
                    resolved.unmatched &= limit.mode != Mode::Off && !limit.is_free_for(&facts);
                    resolved.is_unbilled |= limit.is_kept_but_off(&facts, context);
                    continue;
                }
                Err(ChargeError::Value(bad)) => {
                    resolved.unmatched = false;
                    let lack = without_value(limit, index as u16, bad, &facts, context)?;
                    resolved.lacks = resolved.lacks.or(lack);
                    continue;
                }
                Err(ChargeError::Cost(found)) => {
                    return Err(ResolveError::CostTooLarge { limit: index as u16, found });
                }
            }
            resolved.unmatched = false;
            limits.push(index as u16);
        }
        if self.has_chains {
            let own = OwnCharges { count: charges.len() - resolved.charges_at, charges, limits };
            resolved.has_free |= self.append_links(&facts, context, &mut cache, own)?;
        }
        Ok(())
    }

    /// The indexes of the limits that may apply to a request in these route sets, and whether each
    /// has further conditions.
    #[inline(always)]
    fn limits_of_route<'a>(&'a self, matched: &'a [u64]) -> impl Iterator<Item = (usize, bool)> {
        match self.router {
            Some(_) => self.route_index.limits(matched),
            None => self.route_index.limits_of_known(matched),
        }
    }

    /// Resolves one request on the limits that the caller picked, by their indexes in
    /// [`Handle::limits`]. They are charged even if they are for other requests. Rules still come
    /// first. The request may lack both method and path.
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    pub fn resolve_named(
        &self,
        named: &[u16],
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        self.resolve_each(Purpose::Check(named), request, context, scratch, charges, limits)
    }

    /// Resolves the report of a request that was answered, on the limits that count it, or on those
    /// of `named` that do. Rules still come first, so a request that bypasses the limits is not
    /// counted.
    ///
    /// # Errors
    /// See [`ResolveError`]. Nothing is appended then.
    pub fn resolve_report(
        &self,
        named: Option<&[u16]>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        self.resolve_each(Purpose::Report(named), request, context, scratch, charges, limits)
    }

    fn resolve_each(
        &self,
        purpose: Purpose<'_>,
        request: &Request<'_>,
        context: &Context<'_>,
        scratch: &mut Scratch,
        charges: &mut Vec<Charge>,
        limits: &mut Vec<u16>,
    ) -> Result<Resolved, ResolveError> {
        let named = purpose.named_limits();
        let charges_at = charges.len();
        let limits_at = limits.len();
        let Scratch { route, calendars } = scratch;
        let is_routed = (0..2).any(|slot| request.value(slot).is_some());
        let facts = match is_routed {
            true => self.facts(request, context, route)?,
            false => self.subject_facts(request, context),
        };
        if self.declares_attributes() {
            self.check_unclear(named, &facts, context)?;
        }
        let all = 0..named.map_or(self.limits.len() as u16, |_| 0);
        let indexes = named.unwrap_or_default().iter().copied().chain(all);
        let rule = self.rule_for(&facts)?;
        let mut cache = RequestCache::new(calendars);
        let empty = Resolved::empty(charges_at, limits_at);
        let mut resolved = Resolved { unmatched: false, rule, tier: facts.tier, ..empty };
        for index in indexes.filter(|_| rule.is_none()) {
            let Some(limit) = self.limits.get(usize::from(index)) else { continue };
            let charge = match purpose {
                Purpose::Check(named) if limit.is_fallback && self.reaches(named, limit) => {
                    continue;
                }
                Purpose::Check(_) => limit.checked_charge(&facts, context, &mut cache),
                Purpose::Report(None) if !limit.applies(&facts) => Ok(None),
                Purpose::Report(_) => self.reported_charge(limit, &facts, context, &mut cache),
            };
            match charge {
                Ok(Some(charge)) => {
                    resolved.has_free |= limit.is_free(charge.effect, charge.cost);
                    charges.push(charge);
                    limits.push(index);
                }
                Ok(None) => resolved.is_unbilled |= limit.is_kept_but_off(&facts, context),
                Err(error) => {
                    let lack =
                        without_charge(limit, index, error, &facts, context).inspect_err(|_| {
                            charges.truncate(charges_at);
                            limits.truncate(limits_at);
                        })?;
                    resolved.lacks = resolved.lacks.or(lack);
                }
            }
        }

        if self.has_chains {
            let mut own = OwnCharges { count: charges.len() - charges_at, charges, limits };
            let appended = match purpose {
                Purpose::Check(_) => self.append_links(&facts, context, &mut cache, own),
                Purpose::Report(_) => self
                    .append_reported_links(&facts, context, &mut cache, &mut own)
                    .map(|()| false),
            };
            resolved.has_free |= appended.inspect_err(|_| {
                charges.truncate(charges_at);
                limits.truncate(limits_at);
            })?;
        }
        resolved.count = charges.len() - charges_at;
        Ok(resolved)
    }

    /// Like [`Limit::reported_charge`], but a report must not be free by mistake.
    fn reported_charge(
        &self,
        limit: &Limit,
        facts: &Facts<'_>,
        context: &Context<'_>,
        cache: &mut RequestCache<'_>,
    ) -> Result<Option<Charge>, ChargeError> {
        let charge = limit.reported_charge(facts, context, cache)?;
        if charge.is_some() || limit.reports.is_none() {
            return Ok(charge);
        }
        let status = self.slot("status").map(|slot| slot as u16);
        limit.flaw_of_report(facts, status).map_or(Ok(None), |flaw| Err(ChargeError::Value(flaw)))
    }

    /// Joins several requests of this handle into one check. Their charges must be next to each
    /// other in the buffer. A rule that denies one request denies the check. A rule that lets one
    /// request bypass the limits changes nothing for the others.
    pub fn join(&self, parts: impl IntoIterator<Item = Resolved>) -> Option<Resolved> {
        let denies = |rule: u16| {
            let rule = self.rules.get(usize::from(rule));
            rule.is_some_and(|rule| rule.effect == RuleEffect::Deny)
        };
        parts.into_iter().reduce(|all, part| Resolved {
            charges_at: all.charges_at,
            limits_at: all.limits_at,
            count: all.count + part.count,
            unmatched: all.unmatched && part.unmatched,
            rule: match (all.rule, part.rule) {
                (Some(rule), _) | (_, Some(rule)) if denies(rule) => Some(rule),
                (Some(rule), Some(_)) => Some(rule),
                _ => None,
            },
            tier: all.tier.or(part.tier),
            lacks: all.lacks.or(part.lacks),
            has_free: all.has_free || part.has_free,
            is_unbilled: all.is_unbilled || part.is_unbilled,
        })
    }
}

/// Decides about a request that a limit could not make a charge for. An error denies the request.
#[inline(always)]
fn without_charge(
    limit: &Limit,
    index: u16,
    error: ChargeError,
    facts: &Facts<'_>,
    context: &Context<'_>,
) -> Result<Option<Lack>, ResolveError> {
    match error {
        ChargeError::Value(bad) => without_value(limit, index, bad, facts, context),
        ChargeError::Cost(found) => Err(ResolveError::CostTooLarge { limit: index, found }),
    }
}

/// Decides about a request that has no usable value for a limit, which is given with its index. An
/// error denies the request.
#[cold]
fn without_value(
    limit: &Limit,
    index: u16,
    (slot, found): BadSlot,
    facts: &Facts<'_>,
    context: &Context<'_>,
) -> Result<Option<Lack>, ResolveError> {
    match limit.mode_despite(found, facts, context) {
        Mode::Enforce => Err(ResolveError::BadAttribute { limit: Some(index), slot, found }),
        Mode::Shadow => Ok(Some(Lack { limit: index, slot })),
        Mode::Off => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use tollkeeper_engine::time::UtcTime;

    use super::*;
    use proptest::prelude::*;

    use crate::maxima::KEY_VALUE_BYTES_MAX;
    use crate::path::tests::disguise;
    use crate::runtime::overrides::Overrides;
    use crate::testing::{BUILT_IN, EXAMPLES, OverrideText, compile, compile_text};

    const NOW: Context<'static> = Context::at(UtcTime::from_nanos(0));

    type Outcome = Result<(Vec<Charge>, Vec<u16>, bool), ResolveError>;

    fn resolve(handle: &Handle, values: &[Option<&[u8]>], costs: &[u64]) -> Outcome {
        let (mut charges, mut limits) = (Vec::new(), Vec::new());
        let request = Request { values, costs };
        let resolved =
            handle.resolve(&request, &NOW, &mut Scratch::default(), &mut charges, &mut limits)?;
        assert_eq!(charges[resolved.charges()].len(), charges.len());
        Ok((charges, limits, resolved.unmatched))
    }

    const POLICY: &str = r#"schema = 1
[api.a]
class.x = ["POST /x", "/w/*"]
class.y = ["/y/:id"]
[api.a.limit]
z = { bucket = "9/s", per = ["user"] }
b = { on = ["x", "GET /b"], fixed = "2/day, 1/min", per = ["user", "ip"] }
c = { on = "y", except = "/y/free", bucket = "9/s", meter = "tokens", cost = 3 }
d = { on = "y", bucket = "9/s", per = ["plan"], missing = "skip" }
o = { on = "/off", bucket = "9/s", per = ["other"], mode = "off" }
"#;

    fn names(handle: &Handle, limits: &[u16]) -> Vec<String> {
        let name = |index: &u16| {
            let limit = &handle.limits()[usize::from(*index)];
            format!("{}.{}", limit.name, limit.window)
        };
        limits.iter().map(name).collect()
    }

    #[test]
    fn limits_match_independently_and_are_sorted_by_name() {
        let policy = compile_text(POLICY);
        let api = policy.handle_of("a", None).unwrap();
        let slots: Vec<&str> = api.slots().iter().map(|slot| &*slot.name).collect();
        assert_eq!(slots, ["method", "path", "user", "ip", "plan", "other"]);
        assert_eq!(api.meters().join(" "), "requests tokens");
        let at = |method: &'static str, path: &'static str| {
            let value = |text: &'static str| Some(text.as_bytes());
            let values = [value(method), value(path), value("u"), value("i"), value("p")];
            names(api, &resolve(api, &values, &[]).unwrap().1)
        };
        assert_eq!(at("POST", "/x/"), ["b.minute", "b.day", "z."]);
        assert_eq!(at("HEAD", "/b"), ["b.minute", "b.day", "z."]);
        assert_eq!(at("PUT", "/y/1"), ["c.", "d.", "z."]);
        assert_eq!(at("PUT", "/y/free"), ["d.", "z."]);
        assert_eq!(at("PUT", "/w/1/2"), ["b.minute", "b.day", "z."]);
        assert_eq!(at("GET", "/off"), ["z."]);
    }

    #[test]
    fn a_class_has_its_own_limits_and_those_for_all_requests() {
        let policy = compile_text(POLICY);
        let of = |class| {
            let handle = policy.handle_of("a", Some(class)).unwrap();
            let slots: Vec<&str> = handle.slots().iter().map(|slot| &*slot.name).collect();
            let values = vec![Some(&b"v"[..]); slots.len()];
            (slots.join(" "), names(handle, &resolve(handle, &values, &[]).unwrap().1).join(" "))
        };
        assert_eq!(of("x"), ("user ip".into(), "b.minute b.day z.".into()));
        // One limit leaves out some of the class, so that this handle routes.
        let handle = policy.handle_of("a", Some("y")).unwrap();
        let slots: Vec<&str> = handle.slots().iter().map(|slot| &*slot.name).collect();
        assert_eq!(slots, ["method", "path", "user", "plan"]);
        let at = |path: &'static str| {
            let values = [Some(&b"GET"[..]), Some(path.as_bytes()), Some(b"u"), Some(b"p")];
            names(handle, &resolve(handle, &values, &[]).unwrap().1).join(" ")
        };
        assert_eq!(at("/y/1"), "c. d. z.");
        assert_eq!(at("/y/free"), "d. z.");
    }

    #[test]
    fn a_missing_or_wrong_value_is_an_error_unless_the_limit_skips_it() {
        let policy = compile_text(POLICY);
        let api = policy.handle_of("a", None).unwrap();
        let (post, x) = (Some(&b"POST"[..]), Some(&b"/x"[..]));
        let bad = |limit, slot, found| Err(ResolveError::BadAttribute { limit, slot, found });
        let found = resolve(api, &[post, x, Some(b"u")], &[]).map(|_| ());
        assert_eq!(found, bad(Some(0), 3, ValueProblem::Missing));
        let found = resolve(api, &[post, x, None, Some(b"i")], &[]).map(|_| ());
        assert_eq!(found, bad(Some(0), 2, ValueProblem::Missing));
        let error = found.unwrap_err();
        let described = error.describe(api).to_string();
        assert_eq!(described, "attribute `user` is missing; limit `b` needs it");
        assert_eq!(error.missing(api), Some("user"));
        let long = [b'u'; KEY_VALUE_BYTES_MAX + 1];
        let found = resolve(api, &[post, x, Some(&long), Some(b"i")], &[]).map(|_| ());
        let too_long = ValueProblem::TooLong { bytes: 65_537, bytes_max: 65_536 };
        assert_eq!(found, bad(Some(0), 2, too_long));
        assert_eq!(found.unwrap_err().missing(api), None);
        let found = resolve(api, &[post], &[]).map(|_| ());
        assert_eq!(found, bad(None, 1, ValueProblem::Missing));
        // One limit opts out of requests that do not name a plan.
        let y = Some(&b"/y/1"[..]);
        let (_, limits, _) = resolve(api, &[post, y, Some(b"u"), Some(b"i")], &[]).unwrap();
        assert_eq!(names(api, &limits), ["c.", "z."]);
    }

    /// A limit that denies nothing must not deny for lack of an attribute either. An operator may
    /// have turned it off for all keys, and a request without the attribute has no key.
    #[test]
    fn only_a_limit_in_force_denies_for_lack_of_a_value() {
        let policy = compile_text(
            "schema = 1\n[api.a.limit]\n\
             on = { bucket = '9/s', per = ['user'] }\n\
             trial = { bucket = '9/s', per = ['user', 'plan'], mode = 'shadow' }\n",
        );
        let api = policy.handle_of("a", None).unwrap();
        let route = [Some(&b"GET"[..]), Some(&b"/"[..])];
        let outcomes = |overridden: &[(&str, Mode)]| {
            let mut overrides = Overrides::default();
            for (limit, mode) in overridden {
                let mode = Some(*mode);
                let text =
                    OverrideText { api: "a", limit, key: None, quota: None, mode, until: None };
                overrides.add(&policy, &text).unwrap();
            }
            let context = Context { overrides: Some(&overrides), ..NOW };
            let values = [&route[..], &route[..1], &[route[0], route[1], route[0]]];
            values.map(|values| {
                let (request, scratch) = (Request { values, costs: &[] }, &mut Scratch::default());
                let (mut charges, mut limits) = (Vec::new(), Vec::new());
                let found = api.resolve(&request, &context, scratch, &mut charges, &mut limits);
                let found = match found {
                    Ok(resolved) => Ok(resolved.lacks),
                    Err(ResolveError::BadAttribute { limit, .. }) => Err(limit),
                    Err(error) => panic!("{error:?}"),
                };
                (found, charges.len())
            })
        };
        // Without a user, without a path, and without a plan.
        let lack = |limit, slot| Ok(Some(Lack { limit, slot }));
        assert_eq!(outcomes(&[]), [(Err(Some(0)), 0), (Err(None), 0), (lack(1, 3), 1)]);
        let off = outcomes(&[("on", Mode::Off)]);
        assert_eq!(off, [(lack(1, 2), 0), (lack(1, 2), 0), (lack(1, 3), 0)]);
        let shadow = outcomes(&[("on", Mode::Shadow)]);
        assert_eq!(shadow, [(lack(0, 2), 0), (lack(0, 2), 0), (lack(1, 3), 1)]);
        let enforced = outcomes(&[("trial", Mode::Enforce)]);
        assert_eq!(enforced, [(Err(Some(0)), 0), (Err(None), 0), (Err(Some(1)), 0)]);
    }

    #[test]
    fn costs_are_per_meter_and_multiply() {
        let policy = compile_text(POLICY);
        let handle = policy.handle_of("a", Some("y")).unwrap();
        let costs_of = |costs: &[u64]| {
            let values = [Some(&b"GET"[..]), Some(b"/y/1"), Some(b"u"), Some(b"p")];
            let outcome = resolve(handle, &values, costs);
            outcome.map(|(charges, ..)| charges.iter().map(|c| c.cost).collect::<Vec<_>>())
        };
        assert_eq!(costs_of(&[]).unwrap(), [0, 1, 1]);
        assert_eq!(costs_of(&[2, 5]).unwrap(), [15, 2, 2]);
        assert_eq!(
            costs_of(&[1, UNITS_MAX]),
            Err(ResolveError::CostTooLarge { limit: 0, found: UNITS_MAX })
        );
        assert!(costs_of(&[1, u64::MAX]).is_err());
    }

    #[test]
    fn an_error_leaves_the_buffers_unchanged() {
        let policy = compile_text(POLICY);
        let handle = policy.handle_of("a", Some("x")).unwrap();
        let (mut charges, mut limits, mut scratch) = (Vec::new(), Vec::new(), Scratch::default());
        let mut add = |values: &[Option<&[u8]>]| {
            let request = Request { values, costs: &[] };
            let result = handle.resolve(&request, &NOW, &mut scratch, &mut charges, &mut limits);
            (result.map(|resolved| (resolved.charges(), resolved.limits())), charges.len())
        };
        assert_eq!(add(&[Some(b"u"), Some(b"i")]), (Ok((0..3, 0..3)), 3));
        let (result, count) = add(&[Some(b"u")]);
        assert!(result.is_err());
        assert_eq!(count, 3);
        assert_eq!(add(&[Some(b"w"), Some(b"i")]), (Ok((3..6, 3..6)), 6));
    }

    #[test]
    fn requests_are_unmatched_only_if_no_limit_is_for_them() {
        let policy = compile_text(BUILT_IN.text);
        let api = policy.handle_of("media", None).unwrap();
        let unmatched = |method: &'static [u8], path: &'static [u8]| {
            let (charges, _, unmatched) =
                resolve(api, &[Some(method), Some(path), Some(b"t")], &[]).unwrap();
            (charges.len(), unmatched)
        };
        assert_eq!(unmatched(b"DELETE", b"/v1/images"), (0, true));
        assert_eq!(unmatched(b"POST", b"/v1/files"), (0, false));
        assert_eq!(unmatched(b"GET", b"/v1/files"), (1, false));
    }

    proptest! {
        /// Whoever writes a path in another way, or in another case, is charged like everybody.
        #[test]
        fn a_disguised_path_is_charged_like_the_plain_one(
            (method, path) in prop::sample::select(vec![
                ("POST", "/x"), ("PUT", "/w/a/b"), ("GET", "/y/7"), ("GET", "/y/free"),
                ("GET", "/b"), ("GET", "/off"), ("GET", "/"), ("GET", "/keys/a%2Fb:c/%C3%A9"),
            ]),
            choices in prop::collection::vec(any::<u8>(), 0..40),
        ) {
            let keys = "k = { on = \"/keys/*\", bucket = \"9/s\", per = [\"path\", \"method\"] }\n";
            let policy = compile_text(&format!("{POLICY}{keys}"));
            let api = policy.handle_of("a", None).unwrap();
            let charged = |method: &str, path: &str| {
                let request = [method, path, "u", "i", "p"].map(|value| Some(value.as_bytes()));
                format!("{:?}", resolve(api, &request, &[]).unwrap())
            };
            let plain = charged(method, path);
            let disguised = disguise(path, &choices);
            prop_assert_eq!(charged(method, &disguised), &*plain, "{}", disguised);
            if !path.starts_with("/keys") {
                let shouted = path.to_uppercase();
                prop_assert_eq!(charged(&method.to_lowercase(), &shouted), plain, "{}", shouted);
            }
        }

        #[test]
        fn no_request_panics(
            values in prop::collection::vec(
                prop::option::of(prop::collection::vec(any::<u8>(), 0..40)), 0..8),
            path in "/(x|y|b)?(/[a-z%.]{0,3}){0,3}",
            costs in prop::collection::vec(any::<u64>(), 0..4),
        ) {
            let policy = compile_text(POLICY);
            let mut values: Vec<Option<&[u8]>> = values.iter().map(Option::as_deref).collect();
            if let [_, slot, ..] = values.as_mut_slice() {
                *slot = Some(path.as_bytes());
            }
            for handle in policy.handles() {
                match resolve(handle, &values, &costs) {
                    Ok((charges, limits, _)) => prop_assert_eq!(charges.len(), limits.len()),
                    Err(error) => { error.describe(handle).to_string(); }
                }
            }
        }
    }

    /// Whatever an example's class is asked, it charges what the API's own handle would, and
    /// both without panicking.
    #[test]
    fn a_class_charges_what_its_api_does() {
        const WITHIN: [(&str, &str, &str, &str); 12] = [
            ("media", "images_post", "POST", "/v1/images/7/cancel"),
            ("media", "read", "HEAD", "/v1/usage"),
            ("media", "files_post", "POST", "/v1/files"),
            ("chat", "jobs", "GET", "/mave/chat"),
            ("generate", "heavy", "POST", "/aud2video"),
            ("generate", "text", "POST", "/prompt/a/b"),
            ("vault", "upload", "POST", "/upload/stream"),
            ("vault", "batch", "POST", "/upload/stream-batch"),
            ("studio", "auth", "POST", "/auth/login"),
            ("llm", "models", "POST", "/v1/responses"),
            ("github", "search", "GET", "/search/code"),
            ("github", "content", "POST", "/repos/o/r/pulls"),
        ];
        const VALUES: [&str; 14] = [
            "",
            "free",
            "pro",
            "basic",
            "premium",
            "vip",
            "enterprise",
            "session",
            "api_key",
            "192.0.2.1",
            "2001:db8::1",
            "token",
            "image",
            "x",
        ];
        let policy = compile(&EXAMPLES);
        let value = prop::option::of(prop::sample::select(&VALUES[..]));
        proptest!(|(values in prop::collection::vec(value, 24))| {
        for (api, class, method, path) in WITHIN {
            let of = |handle: &Handle| {
                let value = |slot: &crate::runtime::handle::AttributeSlot| match &*slot.name {
                    "method" => Some(method.as_bytes()),
                    "path" => Some(path.as_bytes()),
                    name => {
                        let index = name.bytes().map(usize::from).sum::<usize>() % 24;
                        values[index].map(str::as_bytes)
                    }
                };
                let values: Vec<Option<&[u8]>> = handle.slots().iter().map(value).collect();
                let (charges, limits, _) = resolve(handle, &values, &[]).ok()?;
                let names = limits.iter().map(|limit| &handle.limits()[usize::from(*limit)]);
                let charges = names.zip(&charges).map(|(limit, charge)| {
                    (limit.id, charge.key, charge.quota, charge.cost, charge.effect)
                });
                Some(charges.collect::<Vec<_>>())
            };
            let by_class = of(policy.handle_of(api, Some(class)).unwrap());
            prop_assert_eq!(by_class, of(policy.handle_of(api, None).unwrap()), "{}", class);
        }
        });
    }
}

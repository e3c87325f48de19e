//! Extracts the method, path, attributes, costs and client address from the headers of a
//! forward-auth request. No I/O.
//!
//! Anyone can send such headers, so they are accepted only from trusted proxies. Even a trusted
//! proxy forwards its client's headers. Attributes therefore come only from headers that the
//! settings or the policy name, and an attribute header never overrides the client address.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use hyper::header::HeaderName;
use tollkeeper_engine::quota::UNITS_MAX;
use tollkeeper_policy::{
    AMBIGUOUS_VALUE, CARRIERS, Handle, HopSyntax, Origin, ProxyNetworkError, REQUESTS, SlotUse,
    TrustedProxies, UNKNOWN_ADDRESS, is_same_path,
};
use tollkeeper_service::AdviceTopic;
use tollkeeper_service::observe::activity::ForwardAuth;

use crate::endpoints::Peer;
use crate::http::headers::{Headers, ascii_str};
use crate::http::json::excerpt;
use crate::http::response::HttpError;

/// The maximum length of `http-trusted` and of `http-headers`.
const ENTRIES_MAX: usize = 256;

/// The name of the `requests` meter's cost in the settings. Other meters use `cost.METER`.
const COST: &str = "cost";
/// An alias of [`COST`].
const COST_OF_REQUESTS: &str = "cost.requests";

const METHOD: [&str; 2] = ["x-forwarded-method", "x-original-method"];
const URI: [&str; 3] = ["x-forwarded-uri", "x-original-uri", "x-original-url"];
const FORWARDED_FOR: &str = "x-forwarded-for";
const FORWARDED_HOST: &str = "x-forwarded-host";

/// A callback that receives advice for the operator. The text is built only if it is logged.
pub(super) type AdviceSink<'a> = &'a dyn Fn(AdviceTopic, &dyn Fn() -> String);

/// The value of one slot, or `None` if the request has none.
pub(super) type Value<'h> = Option<Cow<'h, [u8]>>;

/// The trusted proxies, and the headers in which they describe a request.
#[derive(Clone, Debug, Default)]
pub struct ForwardedConfig {
    trusted: TrustedProxies,
    method: Option<String>,
    uri: Option<String>,
    /// The header with the client's address. `None` means `X-Forwarded-For`.
    ip: Option<String>,
    attributes: Vec<(String, String)>,
    /// A prefix such as `x-toll-`. Any attribute or cost that is not in `attributes` is read from
    /// the header made of this prefix and its name.
    prefix: Option<String>,
    diagnostics: Arc<ForwardAuth>,
}

/// An error in the `http-trusted` or `http-headers` setting.
#[derive(Debug, thiserror::Error)]
pub enum ForwardedError {
    #[error("{name} must have at most {ENTRIES_MAX} entries, but has {found}")]
    TooMany {
        /// The name of the setting.
        name: &'static str,
        found: usize,
    },
    #[error("http-trusted: {0}")]
    Trusted(ProxyNetworkError),
    /// The entry names no valid header, or is a second prefix.
    #[error("http-headers: `{0}` must have the form team=X-Team, or once X-Toll-*")]
    Header(String),
}

impl ForwardedConfig {
    /// Parses the settings.
    ///
    /// `trusted` lists addresses and networks. `headers` lists entries of the form `what=Header`,
    /// where `what` is `method`, `uri`, `ip`, `cost`, `cost.METER` or an attribute name. One entry
    /// may be a prefix such as `X-Toll-*`, which covers all other attributes and costs.
    ///
    /// # Errors
    ///
    /// Fails if a list is too long, or at the first invalid entry.
    pub fn parse(trusted: &[String], headers: &[String]) -> Result<Self, ForwardedError> {
        for (name, list) in [("http-trusted", trusted), ("http-headers", headers)] {
            if list.len() > ENTRIES_MAX {
                let found = list.len();
                return Err(ForwardedError::TooMany { name, found });
            }
        }

        let trusted = TrustedProxies::parse(trusted).map_err(ForwardedError::Trusted)?;
        let mut forwarded = Self { trusted, ..Self::default() };
        for entry in headers {
            if let Some(prefix) = entry.trim().strip_suffix("-*").and_then(header_name)
                && forwarded.prefix.is_none()
            {
                forwarded.prefix = Some(format!("{prefix}-"));
                continue;
            }

            let pair = entry.split_once('=');
            let pair = pair.and_then(|(field, header)| Some((field.trim(), header_name(header)?)));
            let Some((field, header)) = pair.filter(|(field, _)| !field.is_empty()) else {
                return Err(ForwardedError::Header(entry.clone()));
            };
            match field {
                "method" => forwarded.method = Some(header),
                "uri" => forwarded.uri = Some(header),
                "ip" => forwarded.ip = Some(header),
                attribute => forwarded.attributes.push((attribute.to_owned(), header)),
            }
        }

        let Self { trusted, attributes, prefix, .. } = forwarded.clone();
        forwarded.diagnostics = Arc::new(ForwardAuth::new(trusted, attributes, prefix));
        Ok(forwarded)
    }

    /// Returns the state that the service uses to detect mistakes in these settings.
    pub fn diagnostics(&self) -> Arc<ForwardAuth> {
        Arc::clone(&self.diagnostics)
    }

    /// Whether `peer` is a trusted proxy. A Unix socket client always is, because file permissions
    /// control who can connect.
    pub(super) fn trusts(&self, peer: Peer) -> bool {
        peer == Peer::UnixSocket || self.trusted.contains(peer.ip())
    }

    /// Returns the request's values, in the order of the handle's slots.
    pub(super) fn values<'h>(
        &self,
        handle: &Handle,
        headers: &'h Headers,
        peer: Peer,
        advise: AdviceSink<'_>,
    ) -> impl Iterator<Item = Result<Value<'h>, HttpError>> {
        self.diagnostics.record_request(handle);
        handle.slots().iter().enumerate().map(move |(index, slot)| {
            Ok(match (slot.slot_use, &*slot.name) {
                (SlotUse::Route, "method") => Some(
                    self.method_or_uri("method", headers, &self.method, &METHOD, |_, _| false)?
                        .into(),
                ),
                (SlotUse::Route, _) => {
                    let same = |a: &[u8], b: &[u8]| is_same_target(handle, a, b);
                    Some(self.method_or_uri("uri", headers, &self.uri, &URI, same)?.into())
                }
                (_, "ip") => Some(self.ip_attribute(headers, peer, advise).into()),
                _ if let Some(Origin::Header(name)) = handle.slots().origin(index) => {
                    declared_header(name, headers).map(Cow::Borrowed)
                }
                // The policy derives this attribute from another part of the request. Reading a
                // header for it would let the client choose a different value.
                _ if handle.slots().origin(index).is_some() => None,
                (_, name) if slot.is_carrier() => self.carrier(name, headers),
                (_, name) => self.header(name, headers)?.map(Cow::Borrowed),
            })
        })
    }

    /// Returns the request's URI, for routes where the proxy need not send one.
    pub(super) fn uri<'h>(
        &self,
        handle: &Handle,
        headers: &'h Headers,
    ) -> Result<Option<&'h [u8]>, HttpError> {
        let is_sent = match &self.uri {
            Some(name) => headers.get(name).is_some(),
            None => URI.iter().any(|name| headers.get(name).is_some()),
        };
        let same = |a: &[u8], b: &[u8]| is_same_target(handle, a, b);
        is_sent.then(|| self.method_or_uri("uri", headers, &self.uri, &URI, same)).transpose()
    }

    /// Joins all lines of the cookie, host or authorization header. The policy decides whether the
    /// lines agree.
    fn carrier<'h>(&self, name: &str, headers: &'h Headers) -> Value<'h> {
        let (default_headers, separator) = carrier_header(name)?;
        let named = self.attributes.iter().find(|(known, _)| known == name);
        let lines = headers.get_all(named.map_or(default_headers, |(_, header)| header));
        let lines = lines.map(Cow::Borrowed);
        lines.reduce(|mut all, line| {
            all.to_mut().push(separator);
            all.to_mut().extend_from_slice(&line);
            all
        })
    }

    /// Returns the request's method or URI, from the `named` header if one is configured, and
    /// otherwise from any of the `default_headers` headers.
    ///
    /// Conflicting headers are an error, because the client may have sent one of them to evade a
    /// limit.
    fn method_or_uri<'h>(
        &self,
        attribute: &str,
        headers: &'h Headers,
        named: &Option<String>,
        default_headers: &[&str],
        is_equivalent: impl Fn(&[u8], &[u8]) -> bool,
    ) -> Result<&'h [u8], HttpError> {
        let named = named.as_deref();
        let names = named.as_ref().map_or(default_headers, core::slice::from_ref);
        let mut found: Option<(&str, &[u8])> = None;
        for name in names {
            let Some(value) = single_header(headers, name)? else { continue };
            match found {
                Some((first, known)) if known != value && !is_equivalent(known, value) => {
                    let message = format!(
                        "the headers `{first}` and `{name}` differ: have the proxy remove one, or \
                         start the daemon with --http-headers {attribute}=HEADER"
                    );
                    return Err(HttpError::bad_request("BAD_REQUEST", message));
                }
                Some(_) => {}
                None => found = Some((name, value)),
            }
        }
        if let Some((_, value)) = found {
            return Ok(value);
        }

        let names = names.join(", ");
        let message =
            format!("the request's {attribute} is missing; send it in one of the headers {names}");
        Err(HttpError::bad_request("BAD_REQUEST", message))
    }

    /// Returns a human-readable hint on how a proxy can send `attribute`.
    pub(super) fn attribute_hint(&self, attribute: &str) -> String {
        let named = self.attributes.iter().find(|(known, _)| known == attribute);
        let header = match (named, &self.prefix) {
            (Some((_, header)), _) => capitalized(header),
            (None, Some(prefix)) => capitalized(&with_prefix(prefix, attribute)),
            (None, None) => {
                let header = default_header_for(attribute);
                return format!(
                    "give `attribute.{attribute}` a `header` in the policy, or start the server with \
                     --http-headers {attribute}={header}, and have the proxy set this header"
                );
            }
        };
        format!("the proxy must send it in the header `{header}`")
    }

    /// Returns the value of the header that the settings assign to an attribute or cost.
    fn header<'h>(&self, name: &str, headers: &'h Headers) -> Result<Option<&'h [u8]>, HttpError> {
        if let Some((_, header)) = self.attributes.iter().find(|(known, _)| known == name) {
            return single_header(headers, header);
        }
        let Some(prefix) = &self.prefix else { return Ok(None) };
        // Matching names in place is cheaper than allocating the expected name.
        let length = prefix.len() + name.len();
        let values =
            headers.get_all_matching(length, |header| matches_prefixed(header, prefix, name));
        at_most_one(values, || with_prefix(prefix, name).to_ascii_lowercase())
    }

    /// Returns the costs in the order of the handle's meters, or an empty vector if no cost header
    /// is present. A meter without a header defaults to 1 for `requests`, and to 0 otherwise.
    pub(super) fn costs(&self, handle: &Handle, headers: &Headers) -> Result<Vec<u64>, HttpError> {
        let is_configured = |name: &str| self.attributes.iter().any(|(known, _)| known == name);
        let mut costs = Vec::new();
        for (index, meter) in handle.meters().iter().enumerate() {
            let name = match &**meter {
                REQUESTS if is_configured(COST_OF_REQUESTS) && !is_configured(COST) => {
                    COST_OF_REQUESTS.into()
                }
                REQUESTS => Cow::Borrowed(COST),
                meter => [COST, ".", meter].concat().into(),
            };

            let Some(value) = self.header(&name, headers)? else { continue };
            let cost = ascii_str(value).and_then(|text| text.trim().parse().ok());
            let Some(cost) = cost.filter(|cost| *cost <= UNITS_MAX) else {
                let found = excerpt(&String::from_utf8_lossy(value));
                let allowed = format!("a whole number from 0 to {UNITS_MAX}");
                let message = format!("the cost of `{meter}` must be {allowed}, but is `{found}`");
                return Err(HttpError::bad_request("BAD_COST", message));
            };

            if costs.is_empty() {
                costs = handle.meters().default_costs();
            }
            costs[index] = cost;
        }
        Ok(costs)
    }

    /// Returns the value of the `ip` attribute. A malformed header yields [`UNKNOWN_ADDRESS`], and
    /// the policy decides whether that matters.
    fn ip_attribute(&self, headers: &Headers, peer: Peer, advise: AdviceSink<'_>) -> Vec<u8> {
        let name = self.ip.as_deref().unwrap_or(FORWARDED_FOR);
        if headers.get(name).is_none() {
            advise(AdviceTopic::NoAddress, &|| {
                format!(
                    "a request lacks the header `{}`, so all such clients count as the proxy {}: have \
                 the proxy set it, or name another with --http-headers ip=HEADER",
                    capitalized(name),
                    peer.ip()
                )
            });
        }

        let Some(client) = self.client_ip(headers, peer) else {
            advise(AdviceTopic::BadAddress, &|| {
                format!(
                    "the header `{}` has an entry that is not an address: have the proxy {} append \
                 its client's address",
                    capitalized(name),
                    peer.ip()
                )
            });
            return UNKNOWN_ADDRESS.to_vec();
        };
        client.to_string().into_bytes()
    }

    /// Returns the client's address, or `None` if the header is malformed. Without the header, the
    /// peer is the client.
    fn client_ip(&self, headers: &Headers, peer: Peer) -> Option<IpAddr> {
        let name = self.ip.as_deref().unwrap_or(FORWARDED_FOR);
        let syntax = if name == "forwarded" { HopSyntax::Elements } else { HopSyntax::Addresses };
        let lines = headers.get_all(name).rev();
        let mut hops = lines.flat_map(|line| syntax.hops(line));
        let client = self.trusted.client(peer.ip(), &mut hops)?;

        // If another address precedes the client's, the apparent client may be a load balancer that
        // is missing from the trusted list. The service detects that mistake.
        if let Some(Some(origin)) = hops.next() {
            self.diagnostics.record_relay(client, origin);
        }
        Some(client)
    }
}

/// Validates a header name from the settings, and returns it in lower case.
fn header_name(text: &str) -> Option<String> {
    let name = text.trim().parse::<HeaderName>().ok()?.to_string();
    (!name.contains('*')).then_some(name)
}

/// Whether two URIs are equivalent for an API. Either may include a scheme and host. The query is
/// compared only if the API reads it.
fn is_same_target(handle: &Handle, a: &[u8], b: &[u8]) -> bool {
    let [query_a, query_b] = [a, b].map(|uri| uri.iter().skip_while(|byte| !b"?#".contains(byte)));
    is_same_path(a, b) && (handle.slot("@query").is_none() || query_a.eq(query_b))
}

/// Returns the value of a header that the policy names.
///
/// Many servers treat `_` in a header name as `-`, so all such spellings must agree with the exact
/// one. Otherwise the result is [`AMBIGUOUS_VALUE`].
fn declared_header<'h>(name: &str, headers: &'h Headers) -> Option<&'h [u8]> {
    let unified = |byte: u8| if byte == b'_' { b'-' } else { byte.to_ascii_lowercase() };
    let is_spelling =
        |other: &[u8]| other.iter().copied().map(unified).eq(name.bytes().map(unified));

    let exact = headers.get(name);
    let is_unambiguous =
        headers.get_all_matching(name.len(), is_spelling).all(|value| Some(value) == exact);
    if is_unambiguous { exact } else { Some(AMBIGUOUS_VALUE) }
}

/// Returns the default header for a carrier, and the separator that joins its lines. The query has
/// no header, because it is part of the URI.
fn carrier_header(carrier: &str) -> Option<(&'static str, u8)> {
    match carrier {
        "@cookie" => Some(("cookie", b';')),
        "@host" => Some((FORWARDED_HOST, b',')),
        "@authorization" => Some(("authorization", b',')),
        _ => None,
    }
}

/// Returns the conventional header for an attribute, capitalized for display: `X-Toll-Team`.
pub fn default_header_for(attribute: &str) -> String {
    match attribute {
        _ if CARRIERS.contains(&attribute) => {
            capitalized(carrier_header(attribute).map_or("x-forwarded-uri", |(name, ..)| name))
        }
        "ip" => capitalized(FORWARDED_FOR),
        _ => capitalized(&with_prefix("x-toll-", attribute)),
    }
}

/// Returns the header name for an attribute or cost. For example, `x-toll-` and `cost.input_tokens`
/// give `x-toll-cost-input-tokens`.
fn with_prefix(prefix: &str, name: &str) -> String {
    format!("{prefix}{}", name.replace(['_', '.'], "-"))
}

/// Whether `header` equals the result of [`with_prefix`], ignoring case.
fn matches_prefixed(header: &[u8], prefix: &str, name: &str) -> bool {
    let in_header = |byte: u8| match byte {
        b'_' | b'.' => b'-',
        _ => byte.to_ascii_lowercase(),
    };
    let expected = prefix.bytes().chain(name.bytes().map(in_header));
    header.iter().map(u8::to_ascii_lowercase).eq(expected)
}

fn capitalized(header: &str) -> String {
    header.split('-').map(capitalized_word).collect::<Vec<_>>().join("-")
}

fn capitalized_word(word: &str) -> String {
    let (first, rest) = word.split_at(word.len().min(1));
    first.to_ascii_uppercase() + rest
}

/// Returns the value of a header. A duplicate is an error, because there is no way to tell which
/// value the proxy set.
#[inline]
fn single_header<'h>(headers: &'h Headers, name: &str) -> Result<Option<&'h [u8]>, HttpError> {
    at_most_one(headers.get_all(name), || name.to_owned())
}

#[inline]
fn at_most_one<'h>(
    mut values: impl Iterator<Item = &'h [u8]>,
    name: impl FnOnce() -> String,
) -> Result<Option<&'h [u8]>, HttpError> {
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() { Err(duplicate_header_error(&name())) } else { Ok(Some(value)) }
}

#[cold]
fn duplicate_header_error(name: &str) -> HttpError {
    let message = format!("header `{name}` must appear once, but appears several times");
    HttpError::bad_request("BAD_ATTRIBUTE", message)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollkeeper_engine::key::Seed;
    use tollkeeper_policy::{Policy, Source};

    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> Headers {
        let mut all = Headers::default();
        pairs.iter().for_each(|(name, value)| all.push(name, value));
        all
    }

    fn client(trusted: &[&str], addresses: &[&str]) -> Option<String> {
        let trusted: Vec<String> = trusted.iter().map(|text| (*text).to_owned()).collect();
        let lines: Vec<_> = addresses.iter().map(|text| ("x-forwarded-for", *text)).collect();
        let forwarded = ForwardedConfig::parse(&trusted, &[]).unwrap();
        let found = forwarded.client_ip(&headers(&lines), Peer::Tcp([10, 0, 0, 1].into()));
        found.map(|address| address.to_string())
    }

    #[test]
    fn the_client_has_the_last_address_that_is_not_a_trusted_proxys() {
        let trusted = ["10.0.0.0/8"];
        let is = |forwarded: &[&str], expected: &str| {
            assert_eq!(client(&trusted, forwarded).unwrap(), expected, "{forwarded:?}");
        };
        is(&[], "10.0.0.1");
        is(&["1.2.3.4"], "1.2.3.4");
        is(&["6.6.6.6, 1.2.3.4, 10.9.9.9"], "1.2.3.4");
        is(&["6.6.6.6", "1.2.3.4:55, 10.9.9.9"], "1.2.3.4");
        is(&["10.1.1.1, 10.2.2.2"], "10.1.1.1");
        is(&["[2001:db8::1]:443"], "2001:db8::1");
        // Entries before the client's address are not read.
        is(&["nonsense, 1.2.3.4"], "1.2.3.4");
        assert_eq!(client(&trusted, &["1.2.3.4, nonsense"]), None);
    }

    /// Regression: a proxy that sets only X-Original-Uri passes on what else its client sends. With
    /// an X-Forwarded-Uri of their own, clients chose the path whose limits counted.
    #[test]
    fn a_client_cannot_name_another_path_than_the_proxy() {
        let uri = |pairs: &[(&str, &str)]| {
            let headers = headers(pairs);
            let found = ForwardedConfig::default().method_or_uri(
                "uri",
                &headers,
                &None,
                &URI,
                is_same_path,
            );
            found.map(<[u8]>::to_vec).map_err(|error| error.report.message)
        };
        let original = ("x-original-uri", "/v1/images?size=1");
        assert_eq!(uri(&[original]).unwrap(), b"/v1/images?size=1");
        assert!(uri(&[original, ("x-original-url", "http://host/v1/images")]).is_ok());
        assert_eq!(
            uri(&[original, ("x-forwarded-uri", "/health")]).unwrap_err(),
            "the headers `x-forwarded-uri` and `x-original-uri` differ: have the proxy remove one, \
             or start the daemon with --http-headers uri=HEADER"
        );
    }

    /// Regression: methods were compared like paths, so `POST?` passed for the proxy's `POST`, and
    /// no route with a method matched it.
    #[test]
    fn a_client_cannot_name_another_method_than_the_proxy() {
        let both = headers(&[("x-original-method", "POST"), ("x-forwarded-method", "POST?")]);
        assert!(
            ForwardedConfig::default()
                .method_or_uri("method", &both, &None, &METHOD, |_, _| false)
                .is_err()
        );
    }

    #[test]
    fn a_proxy_states_costs_by_meter() {
        let text = "schema = 1\n[api.a.limit]\nr = { fixed = '9/min' }\n\
                    p = { fixed = '9/min', meter = 'query_points' }\n\
                    t = { fixed = '9/min', meter = 'tokens' }\n";
        let policy = Policy::compile(&[Source { name: "p", text }], &Seed::new([7; 16])).unwrap();
        let handle = policy.find_handle("a", None).unwrap();
        let forwarded =
            ForwardedConfig::parse(&[], &["cost.tokens=X-Tokens", "X-Toll-*"].map(str::to_owned))
                .unwrap();
        let costs = |pairs: &[(&str, &str)]| {
            let found = forwarded.costs(handle, &headers(pairs));
            found.map_err(|error| error.report.message)
        };
        assert_eq!(handle.meters().join(" "), "requests query_points tokens");
        assert_eq!(costs(&[]), Ok(vec![]));
        assert_eq!(costs(&[("x-toll-cost", "5")]), Ok(vec![5, 0, 0]));
        let both = [("x-toll-cost-query-points", "101"), ("x-tokens", " 7"), ("x-toll-x", "1")];
        assert_eq!(costs(&both), Ok(vec![1, 101, 7]));
        // The settings name another header for tokens.
        assert_eq!(costs(&[("x-toll-cost-tokens", "9")]), Ok(vec![]));
        // Regression: this spelling was accepted, and each request then cost 1.
        let spelled = ForwardedConfig::parse(&[], &["cost.requests=X-C".to_owned()]).unwrap();
        assert_eq!(spelled.costs(handle, &headers(&[("x-c", "7")])).ok(), Some(vec![7, 0, 0]));
        for wrong in ["", "-1", "1.5", "9007199254740993"] {
            let error = costs(&[("x-toll-cost", wrong)]).unwrap_err();
            assert!(error.contains("`requests` must be a whole number"), "{error}");
        }
    }

    /// What a policy with limits per address and per team gets from these headers.
    fn values(settings: &str, pairs: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let text = "schema = 1\n[api.a.limit]\nr = { per = ['ip', 'team'], bucket = '9/min' }\n";
        let policy = Policy::compile(&[Source { name: "p", text }], &Seed::new([7; 16])).unwrap();
        let forwarded = ForwardedConfig::parse(&["10.0.0.0/8".to_owned()], &[settings.to_owned()]);
        let peer = Peer::Tcp([10, 0, 0, 1].into());
        let handle = policy.find_handle("a", None).unwrap();
        let (forwarded, headers) = (forwarded.unwrap(), headers(pairs));
        let found: Result<Vec<_>, _> =
            forwarded.values(handle, &headers, peer, &|_, _| {}).collect();
        let text = |value: Value<'_>| String::from_utf8(value.unwrap_or_default().into()).unwrap();
        let found = found.map(|values| values.into_iter().map(text).collect());
        found.map_err(|error| error.report.message)
    }

    /// What a proxy sets.
    const SET: [(&str, &str); 4] = [
        ("x-forwarded-method", "POST"),
        ("x-forwarded-uri", "/v1/images"),
        ("x-forwarded-for", "1.2.3.4"),
        ("x-team", "t1"),
    ];

    #[test]
    fn attributes_come_from_the_headers_that_the_settings_name() {
        let with_toll = [&SET[..3], &[("x-toll-team", "t2"), ("x-toll-ip", "9.9.9.9")]].concat();
        let team = |settings, pairs: &[_]| values(settings, pairs).unwrap().pop().unwrap();
        assert_eq!(values("team=X-Team", &SET).unwrap()[2..], ["1.2.3.4", "t1"]);
        assert_eq!(values("X-Toll-*", &with_toll).unwrap()[2..], ["1.2.3.4", "t2"]);
        assert_eq!(team("team=X-Team", &with_toll), "");
        assert_eq!(team("user=X-User", &SET), "");
        let real = [&SET[..], &[("x-real-ip", "5.6.7.8")]].concat();
        assert_eq!(values("ip=X-Real-IP", &real).unwrap()[2], "5.6.7.8");
    }

    #[test]
    fn a_header_that_appears_twice_is_refused() {
        let twice = headers(&[("x-toll-team", "a"), ("x-toll-team", "b")]);
        let error = single_header(&twice, "x-toll-team").unwrap_err();
        assert_eq!(
            error.report.message,
            "header `x-toll-team` must appear once, but appears several times"
        );
    }

    #[test]
    fn an_error_names_the_wrong_setting() {
        let parse = |headers: &str| ForwardedConfig::parse(&[], &[headers.to_owned()]);
        assert!(parse("team=X-Team").is_ok() && parse("X-Toll-*").is_ok());
        for wrong in ["team", "=X", "team=", "team=a b", "*", "-*", "X-*-*", "team=X-*"] {
            let error = parse(wrong).unwrap_err();
            assert!(error.to_string().contains(&format!("`{wrong}`")), "{error}");
        }
    }

    /// Headers that a client could use to contradict the proxy.
    const SENT: [&str; 13] = [
        "x-forwarded-method",
        "x-forwarded-uri",
        "x-forwarded-for",
        "x-forwarded-host",
        "x-original-method",
        "x-original-uri",
        "x-original-url",
        "x-real-ip",
        "x-toll-ip",
        "x-toll-team",
        "x-team",
        "team",
        "ip",
    ];

    proptest! {
        /// Regression: behind Caddy, a client that sent `X-Toll-Ip: 9.9.9.9` evaded limits per
        /// address. Now whatever a client sends in front of the proxy's own headers changes
        /// nothing, or is refused.
        #[test]
        fn a_client_cannot_change_what_the_proxy_says(sent in prop::collection::vec(
            (prop::sample::select(&SENT[..]), prop_oneof!["9[.]9[.]9[.]9", "/free", "GET", "[ -~]{0,9}"]),
            0..6,
        )) {
            let sent = sent.iter().map(|(name, value)| (*name, &**value));
            let all: Vec<(&str, &str)> = sent.chain(SET).collect();
            if let Ok(found) = values("team=X-Team", &all) {
                prop_assert_eq!(found, ["POST", "/v1/images", "1.2.3.4", "t1"]);
            }
        }

        #[test]
        fn a_header_is_found_by_the_name_that_people_are_told(
            name in "[aB_.-]{1,2}",
            header in "[xy]-[ab_.-]{1,2}",
        ) {
            let told = with_prefix("x-", &name).to_ascii_lowercase();
            prop_assert!(matches_prefixed(told.as_bytes(), "x-", &name));
            prop_assert_eq!(matches_prefixed(header.as_bytes(), "x-", &name), header == told);
        }

        #[test]
        fn no_header_panics(value in "[ -~]{0,60}") {
            let forwarded = ForwardedConfig::parse(&["1.0.0.0/8".to_owned()], &[]).unwrap();
            let peer = Peer::Tcp([10, 0, 0, 1].into());
            let _ = forwarded.client_ip(&headers(&[("x-forwarded-for", &value)]), peer);
        }
    }
}

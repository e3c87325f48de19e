//! What a watcher asks for: which requests to show, and which of their values to reveal.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use tollkeeper_engine::hex;
use tollkeeper_engine::key::KeySpace;
use tollkeeper_policy::{
    AMBIGUOUS_VALUE, Handle, Identities, Request, Routing, SlotUse, UNKNOWN_ADDRESS, parse_address,
};

use super::line::{TailLine, TailOutcome, VALUE_BYTES_MAX, excerpt};

const IP: &str = "ip";
const METHOD: &str = "method";
pub(super) const PATH: &str = "path";

/// The methods that are shown. Any other could be a misplaced secret.
const METHODS: [&str; 9] =
    ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE"];

/// A watcher's filters, all of which a request must pass, and the attributes to reveal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TailQuery {
    pub api: Option<String>,
    /// The required value of each attribute, or its hash as lines show it.
    pub attributes: BTreeMap<String, String>,
    /// Empty for all outcomes.
    pub outcomes: BTreeSet<TailOutcome>,
    pub show: BTreeSet<String>,
}

/// A request's values, with what is needed to interpret them.
#[derive(Clone, Copy)]
pub(crate) struct RequestValues<'a> {
    pub(crate) handle: &'a Handle,
    pub(crate) request: &'a Request<'a>,
    pub(crate) identities: &'a Identities,
}

impl<'a> RequestValues<'a> {
    /// Returns the value that limits see. A path is normalized, which removes its query.
    fn get(self, slot: usize) -> Option<Cow<'a, [u8]>> {
        let Self { handle, request, identities } = self;
        let attribute = handle.slots().get(slot)?;
        let value = handle.attribute(slot, request, identities);
        // The Envoy frontend substitutes an empty method or path for a missing one.
        let value = value.filter(|value| attribute.slot_use != SlotUse::Route || !value.is_empty());
        match &*attribute.name {
            PATH => Some(Routing::normalize_path(value?).into()),
            "tier" => {
                value.or_else(|| handle.account_and_tier(request, identities).tier).map(Cow::from)
            }
            _ => value.map(Cow::from),
        }
    }
}

/// Applies a [`TailQuery`] to requests.
pub(crate) struct Selection {
    query: TailQuery,
    /// The same on all nodes of a cluster, so that their hashes can be compared.
    key_space: KeySpace,
}

impl Selection {
    pub(super) fn new(query: TailQuery, key_space: KeySpace) -> Self {
        Self { query, key_space }
    }

    pub(crate) fn has_filter(&self) -> bool {
        let TailQuery { api, attributes, outcomes, .. } = &self.query;
        api.is_some() || !attributes.is_empty() || !outcomes.is_empty()
    }

    /// Returns whether a request passes the filters. One without values passes no filter on an
    /// attribute.
    pub(crate) fn matches(
        &self,
        api: Option<&str>,
        outcome: TailOutcome,
        values: Option<RequestValues<'_>>,
    ) -> bool {
        let query = &self.query;
        query.api.as_deref().is_none_or(|wanted| api == Some(wanted))
            && (query.outcomes.is_empty() || query.outcomes.contains(&outcome))
            && query.attributes.iter().all(|(name, wanted)| {
                values.is_some_and(|values| self.has_value(values, name, wanted.as_bytes()))
            })
    }

    /// Returns a slot of `handle` and the value that a filter requires there, if the filter accepts
    /// only one spelling. A request that has other bytes in that slot does not [match](Self::matches).
    pub(crate) fn required_value(&self, handle: &Handle) -> Option<(usize, Cow<'_, [u8]>)> {
        self.query.attributes.iter().find_map(|(name, wanted)| {
            if matches!(name.as_str(), PATH | METHOD | IP) || wanted.starts_with('#') {
                return None;
            }
            Some((handle.slot(name)?, handle.slots().normalize_value(name, wanted.as_bytes())))
        })
    }

    fn has_value(&self, values: RequestValues<'_>, name: &str, wanted: &[u8]) -> bool {
        let Some(value) = values.handle.slot(name).and_then(|slot| values.get(slot)) else {
            return false;
        };
        let hash = wanted.strip_prefix(b"#").and_then(hex::parse).map(u32::from_be_bytes);
        let address = |text: &[u8]| parse_address(text).map(|ip| ip.to_canonical());
        let is_equal = match name {
            PATH => *value == *Routing::normalize_path(wanted),
            METHOD => value.eq_ignore_ascii_case(wanted),
            // An address has many spellings, and the line hides the one that the gateway uses.
            IP if address(wanted).is_some_and(|ip| address(&value) == Some(ip)) => true,
            _ => value == values.handle.slots().normalize_value(name, wanted),
        };
        is_equal || hash.is_some_and(|hash| hash == self.hash(&value))
    }

    /// Adds a request's class, route and attributes to `line`.
    pub(crate) fn add_values(&self, values: RequestValues<'_>, line: &mut TailLine) {
        let RequestValues { handle, request, .. } = values;
        line.class = handle.class().map(str::to_owned);
        if line.class.is_none() && handle.routing.has_routes() {
            line.route = Some(handle.routing.matching_route(request).unwrap_or("none").to_owned());
        }

        // A carrier, such as a whole cookie header, is never shown.
        for (index, slot) in
            handle.slots().iter().enumerate().filter(|(_, slot)| !slot.is_carrier())
        {
            let Some(value) = values.get(index) else {
                line.missing.push(slot.name.to_string());
                continue;
            };
            if &*slot.name == IP {
                line.ip_scope = parse_address(&value).map(|ip| ip_scope(ip, line.from).into());
            }
            if handle.slots().logged().any(|logged| logged == index) {
                line.attributes.insert(slot.name.to_string(), excerpt(&value, VALUE_BYTES_MAX));
            } else {
                self.add_unlogged_value(&slot.name, &value, line);
            }
        }
    }

    /// Adds a value that `log_attrs` does not list, as a hash unless the watcher may see it.
    pub(super) fn add_unlogged_value(&self, name: &str, value: &[u8], line: &mut TailLine) {
        let is_public = [b"", AMBIGUOUS_VALUE, UNKNOWN_ADDRESS].contains(&value)
            || name == METHOD && METHODS.iter().any(|method| method.as_bytes() == value);
        if is_public || self.query.show.contains(name) {
            line.attributes.insert(name.to_owned(), excerpt(value, VALUE_BYTES_MAX));
        } else {
            line.hashes.insert(name.to_owned(), format!("#{:08x}", self.hash(value)));
        }
    }

    fn hash(&self, value: &[u8]) -> u32 {
        self.key_space.key_of_one(value).short() as u32
    }

    /// Hashes the id of a permit or a reservation. The hash is longer than a value's, because the
    /// CLI matches it against those of all releases.
    pub(crate) fn hash_id(&self, id: [u8; 16]) -> String {
        format!("#{:012x}", self.key_space.key_of_one(&id).short() >> 16)
    }

    /// Describes what the query reveals, or returns `None` if the query reveals nothing.
    pub(super) fn audit_text(&self) -> Option<String> {
        let shown = self.query.show.iter().map(|name| format!("shows {name}"));
        let filters =
            self.query.attributes.iter().map(|(name, value)| {
                format!("filters on {name} #{:08x}", self.hash(value.as_bytes()))
            });
        shown.chain(filters).reduce(|all, next| format!("{all}, {next}"))
    }
}

/// Classifies a client's address, so that a proxy's address stands out although it is hidden.
fn ip_scope(ip: IpAddr, caller: Option<IpAddr>) -> &'static str {
    match ip.to_canonical() {
        ip if Some(ip) == caller => "caller",
        ip if ip.is_loopback() => "loopback",
        IpAddr::V4(ip) if ip.is_private() || ip.is_link_local() => "private",
        // The shared address space of RFC 6598, which some clouds use for pods.
        IpAddr::V4(ip) if matches!(ip.octets(), [100, 64..128, ..]) => "private",
        IpAddr::V6(ip) if ip.is_unique_local() || ip.is_unicast_link_local() => "private",
        _ => "public",
    }
}

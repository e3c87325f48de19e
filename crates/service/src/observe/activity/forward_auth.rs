//! Diagnoses forward-auth setups in which the proxy does not supply what the policy needs.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_platform::metrics::cells::APIS_MAX;
use tollkeeper_policy::{
    AddressRole, AttributeSlot, Handle, Origin, REQUESTS, Requirement, SlotUse, TrustedProxies,
    did_you_mean,
};

const RELAYS_MAX: usize = 256;

/// An untrusted address counts as a *relay* once it has forwarded for this many different
/// addresses.
const RELAYED_MIN: u32 = 3;

/// The settings `--http-trusted` and `--http-headers`, and observations about the proxies that use
/// forward-auth.
///
/// Relaxed ordering is enough: no other data is published through the atomics.
#[derive(Debug)]
pub struct ForwardAuth {
    trusted: TrustedProxies,
    /// The `--http-headers` entries: an attribute or cost, and the name of its header.
    entries: Vec<(String, String)>,
    /// The header prefix for attributes and costs that have no entry.
    prefix: Option<String>,
    /// Whether each API has had a forward-auth request.
    queried: [AtomicBool; APIS_MAX],
    /// A direct-mapped cache of addresses that forward for others. The high 32 bits are the
    /// address's hash, and the low 32 bits are a bit set of the hashed origins.
    relays: [AtomicU64; RELAYS_MAX],
}

impl Default for ForwardAuth {
    fn default() -> Self {
        Self::new(TrustedProxies::default(), Vec::new(), None)
    }
}

impl ForwardAuth {
    /// Creates the settings. Header names must be in lower case.
    pub fn new(
        trusted: TrustedProxies,
        entries: Vec<(String, String)>,
        prefix: Option<String>,
    ) -> Self {
        let queried = [const { AtomicBool::new(false) }; APIS_MAX];
        let relays = [const { AtomicU64::new(0) }; RELAYS_MAX];
        Self { trusted, entries, prefix, queried, relays }
    }

    #[inline]
    pub fn record_request(&self, api: &Handle) {
        if !self.is_queried(api) {
            self.queried[api.api_number().min(APIS_MAX - 1)].store(true, Ordering::Relaxed);
        }
    }

    /// Records that `client`, the address treated as the client's, claims to forward for `origin`.
    pub fn record_relay(&self, client: IpAddr, origin: IpAddr) {
        let (slot, known) = self.relay_slot(client);
        let more = known | (1 << (hash(origin) % u64::from(u32::BITS)));
        if more != known {
            slot.store(more, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(super) fn is_queried(&self, api: &Handle) -> bool {
        self.queried[api.api_number().min(APIS_MAX - 1)].load(Ordering::Relaxed)
    }

    /// Whether the settings show that the operator expects proxies. Proxies on a Unix socket need
    /// no settings.
    pub(super) fn is_expected(&self) -> bool {
        !self.trusted.0.is_empty() || !self.entries.is_empty()
    }

    pub(super) fn role_of(&self, address: IpAddr) -> AddressRole {
        if self.trusted.contains(address) {
            return AddressRole::Trusted;
        }
        let (_, known) = self.relay_slot(address);
        let is_relay = (known as u32).count_ones() >= RELAYED_MIN;
        if is_relay { AddressRole::Relay } else { AddressRole::Client }
    }

    /// Returns the slot for `address` and its value, which has no origins if another address
    /// occupies the slot.
    fn relay_slot(&self, address: IpAddr) -> (&AtomicU64, u64) {
        let hash = hash(address);
        let slot = &self.relays[hash as usize % RELAYS_MAX];
        let known = slot.load(Ordering::Relaxed);
        (slot, if known >> u32::BITS == hash { known } else { hash << u32::BITS })
    }

    /// Returns the header that `--http-headers` maps to the attribute or cost `name`.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.entries.iter().find(|(known, _)| known == name).map(|(_, header)| &**header)
    }

    /// Returns advice on how to supply the attribute in `slot`.
    pub(super) fn remedy(&self, api: &Handle, slot: usize) -> String {
        let name = &*api.slots()[slot].name;
        let dashed = name.replace(['_', '.'], "-");
        let header = match (api.slots().origin(slot), self.header(name), &self.prefix) {
            (Some(Origin::Query(_)), ..) => {
                return "check the name, and have the proxy send the URI with its query".to_owned();
            }
            (Some(Origin::Header(header)), ..) => header,
            (Some(Origin::Cookie(_)), ..) => self.header("@cookie").unwrap_or("cookie"),
            (Some(Origin::Host), ..) => self.header("@host").unwrap_or("x-forwarded-host"),
            (Some(_), ..) => self.header("@authorization").unwrap_or("authorization"),
            (None, Some(header), _) => header,
            _ if is_reported_status(api, name) => {
                return format!("have the proxy report to /v1/report/{}/STATUS", api.api());
            }
            (None, None, Some(prefix)) => &format!("{prefix}{dashed}"),
            (None, None, None) => {
                let mut quota_attributes =
                    api.limits().iter().flat_map(|limit| api.slots().quota_attributes(limit));
                let is_verified = matches!(name, "tier" | "account")
                    || quota_attributes.any(|attribute| attribute == name);
                let more = if is_verified { ", verified_by_gateway = true" } else { "" };
                return format!(
                    "name its header in the policy, as in `attribute.{name} = {{ header = \
                     \"x-{dashed}\"{more} }}`, or with `--http-headers {name}=x-{dashed}`"
                );
            }
        };

        let hint = if header.contains('_') {
            "; nginx drops a client's header with `_` in its name"
        } else {
            ""
        };
        format!("check the name, and have the proxy set or pass on the header `{header}`{hint}")
    }

    /// Returns a warning for each attribute that `api` needs and forward-auth has no source for.
    pub(super) fn unreachable_attributes(&self, api: &Handle) -> Vec<String> {
        let finds_account =
            api.identities().chain(["account"]).any(|name| self.can_supply(api, name));

        let mut warnings = Vec::new();
        for (slot, AttributeSlot { name, slot_use, requirement, .. }) in
            api.slots().iter().enumerate()
        {
            let is_redundant = finds_account
                && *requirement == Requirement::Optional
                && api.identities().any(|identity| identity == &**name);
            let is_read = matches!(slot_use, SlotUse::Key | SlotUse::Select);
            if is_read && !is_redundant && !api.is_recordable(name) && !self.can_supply(api, name) {
                warnings.push(format!(
                    "forward-auth cannot get the attribute `{name}` of `{}`: {}",
                    api.api(),
                    self.remedy(api, slot)
                ));
            }
        }
        warnings
    }

    fn can_supply(&self, api: &Handle, name: &str) -> bool {
        let Some(slot) = api.slot(name) else { return false };
        name == "ip"
            || api.slots()[slot].is_carrier()
            || api.slots().origin(slot).is_some()
            || self.header(name).is_some()
            || self.prefix.is_some()
            || is_reported_status(api, name)
    }

    /// Returns a warning for each `--http-headers` entry that has no effect.
    pub(super) fn unused_entries(&self, apis: &[&Handle]) -> Vec<String> {
        if self.entries.is_empty() {
            return Vec::new();
        }
        let known: Vec<String> = apis.iter().flat_map(|api| entry_names(api)).collect();

        let mut warnings = Vec::new();
        for (name, header) in &self.entries {
            let declared =
                apis.iter().find_map(|api| Some((api, api.slots().origin(api.slot(name)?)?)));
            let reason = match declared {
                _ if self.header(name) != Some(header) => {
                    format!("an earlier entry already maps `{name}`")
                }
                _ if known.contains(name) => continue,
                Some((_, Origin::Header(same))) if **same == **header => continue,
                Some((api, origin)) => {
                    format!("the policy of `{}` takes `{name}` from {origin}", api.api())
                }
                None if name == "path" => "the entry for the path is `uri`".to_owned(),
                None if known.contains(&format!("cost.{name}")) => {
                    format!("the entry for this meter is `cost.{name}`")
                }
                None => match did_you_mean(name, known.iter().map(String::as_str)) {
                    Some(question) => format!("no API reads `{name}`; {question}"),
                    None => format!("no API reads `{name}`"),
                },
            };
            warnings.push(format!(
                "the entry `{name}={header}` of `--http-headers` has no effect: {reason}"
            ));
        }
        warnings
    }
}

/// Whether `name` is the status, which a proxy sends in the path of its report.
fn is_reported_status(api: &Handle, name: &str) -> bool {
    name == "status" && api.counts_reports()
}

/// Returns the names that `--http-headers` can usefully map for `api`.
fn entry_names(api: &Handle) -> Vec<String> {
    let mut names: Vec<_> = api.meters().iter().map(|meter| format!("cost.{meter}")).collect();
    names.extend(api.meter(REQUESTS).map(|_| "cost".to_owned()));
    for (index, slot) in api.slots().iter().enumerate() {
        if slot.slot_use != SlotUse::Route
            && api.slots().origin(index).is_none()
            && &*slot.name != "@query"
        {
            names.push(slot.name.to_string());
        }
    }
    names
}

/// Hashes an address to 32 bits. A deliberate collision can only delay a warning.
fn hash(address: IpAddr) -> u64 {
    let bits = match address.to_canonical() {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 ^ address.to_bits() as u64,
    };
    mix(bits)
}

/// Hashes `number` to 32 bits.
pub(super) fn mix(number: u64) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = number.wrapping_mul(GOLDEN_RATIO);
    (product ^ (product >> 32)).wrapping_mul(GOLDEN_RATIO) >> 32
}

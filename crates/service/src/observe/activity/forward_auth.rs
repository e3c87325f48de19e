//! Compares the settings of forward-auth with a policy, and remembers what only that frontend sees.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tollkeeper_platform::metrics::cells::APIS_MAX;
use tollkeeper_policy::{
    AddressRole, AttributeSlot, Handle, Origin, REQUESTS, Requirement, SlotUse, TrustedProxies,
    did_you_mean,
};

/// The most untrusted addresses of which it is remembered that they forward for others.
const RELAYS_MAX: usize = 256;

/// An address is a relay once it has forwarded for this many others.
const RELAYED_MIN: u32 = 3;

/// The settings `http-trusted` and `http-headers`, and how proxies use them. Each atomic is read by
/// itself, so all accesses are relaxed.
#[derive(Debug)]
pub struct ForwardAuth {
    trusted: TrustedProxies,
    /// Attributes and costs, each with its header.
    entries: Vec<(String, String)>,
    /// What the headers of all others begin with.
    prefix: Option<String>,
    /// Whether a proxy has asked the API with this number.
    queried: [AtomicBool; APIS_MAX],
    /// The upper half of each is the hash of an address. The lower has a bit for each address that
    /// it has forwarded for.
    relays: [AtomicU64; RELAYS_MAX],
}

impl Default for ForwardAuth {
    fn default() -> Self {
        Self::new(TrustedProxies::default(), Vec::new(), None)
    }
}

impl ForwardAuth {
    /// Settings under which no proxy has asked yet. Names of headers are in lower case.
    pub fn new(
        trusted: TrustedProxies,
        entries: Vec<(String, String)>,
        prefix: Option<String>,
    ) -> Self {
        let queried = [const { AtomicBool::new(false) }; APIS_MAX];
        let relays = [const { AtomicU64::new(0) }; RELAYS_MAX];
        Self { trusted, entries, prefix, queried, relays }
    }

    /// Notes that a proxy asks an API.
    #[inline]
    pub fn record_request(&self, api: &Handle) {
        if !self.is_queried(api) {
            self.queried[api.api_number().min(APIS_MAX - 1)].store(true, Ordering::Relaxed);
        }
    }

    /// Notes that the address which counts as the client claims to forward for `origin`.
    pub fn record_relay(&self, client: IpAddr, origin: IpAddr) {
        let (place, known) = self.relay_slot(client);
        let more = known | (1 << (hash(origin) % u64::from(u32::BITS)));
        if more != known {
            place.store(more, Ordering::Relaxed);
        }
    }

    #[inline]
    pub(super) fn is_queried(&self, api: &Handle) -> bool {
        self.queried[api.api_number().min(APIS_MAX - 1)].load(Ordering::Relaxed)
    }

    /// Whether the settings show that the operator expects proxies. On a Unix socket, none are
    /// needed.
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

    /// The place of an address among the relays, and what that says about it.
    fn relay_slot(&self, address: IpAddr) -> (&AtomicU64, u64) {
        let hash = hash(address);
        let place = &self.relays[hash as usize % RELAYS_MAX];
        let known = place.load(Ordering::Relaxed);
        (place, if known >> u32::BITS == hash { known } else { hash << u32::BITS })
    }

    /// The header that an entry names for an attribute or a cost.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.entries.iter().find(|(known, _)| known == name).map(|(_, header)| &**header)
    }

    /// What makes the attribute in a slot arrive.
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
                let mut of_quotas =
                    api.limits().iter().flat_map(|limit| api.slots().quota_attributes(limit));
                let is_verified = matches!(name, "tier" | "account")
                    || of_quotas.any(|attribute| attribute == name);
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

    /// A warning for each attribute of an API that no header can bring.
    pub(super) fn unreachable_attributes(&self, api: &Handle) -> Vec<String> {
        let finds_account =
            api.identities().chain(["account"]).any(|name| self.can_supply(api, name));

        let mut warnings = Vec::new();
        for (slot, AttributeSlot { name, slot_use, requirement, .. }) in
            api.slots().iter().enumerate()
        {
            let is_spare = finds_account
                && *requirement == Requirement::Optional
                && api.identities().any(|identity| identity == &**name);
            let is_read = matches!(slot_use, SlotUse::Key | SlotUse::Select);
            if is_read && !is_spare && !api.is_recordable(name) && !self.can_supply(api, name) {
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

    /// A warning for each entry of `http-headers` that has no effect on any of these APIs.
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
                    format!("an earlier entry names `{name}`")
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

/// A proxy has the status in the path of its report.
fn is_reported_status(api: &Handle, name: &str) -> bool {
    name == "status" && api.counts_reports()
}

/// The names under which an API reads entries of `http-headers`.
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

/// A hash of 32 bits. Whoever makes two collide can only delay a warning.
fn hash(address: IpAddr) -> u64 {
    let bits = match address.to_canonical() {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64 ^ address.to_bits() as u64,
    };
    mix(bits)
}

/// Spreads similar numbers over 32 bits.
pub(super) fn mix(number: u64) -> u64 {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    let product = number.wrapping_mul(GOLDEN_RATIO);
    (product ^ (product >> 32)).wrapping_mul(GOLDEN_RATIO) >> 32
}

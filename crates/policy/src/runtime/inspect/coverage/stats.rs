//! Fixed-size statistics about the attribute values, routes and client addresses of sampled
//! requests.

use core::net::IpAddr;

use crate::fingerprint::Fingerprint;
use crate::text::attribute::Origin;

use super::dummy_value::DUMMY_VALUE_BYTES_MAX;
use super::streak::{LOW_TRAFFIC_REQUESTS_MIN, Streak};

/// A load balancer is assumed to have at most this many addresses.
const PROXIES_MAX: usize = 16;

/// A load balancer typically has one address in each of up to three availability zones.
const ZONES_MAX: usize = 3;

/// The number of distinct values that are remembered per attribute, to detect repeats.
const FIRST_VALUES_MAX: usize = 32;

/// What is known about an address that appears as a request's `ip`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AddressRole {
    #[default]
    Client,
    /// An address within `--http-trusted`.
    Trusted,
    /// An untrusted address that forwards requests for several others.
    Relay,
}

#[derive(Clone, Default)]
pub(super) struct AttributeStats {
    pub(super) name: Box<str>,
    pub(super) origin: Option<Origin>,
    /// A request is bad if the attribute is read and has no real value.
    pub(super) absence: Streak,
    /// The first dummy value since the last real value.
    pub(super) dummy_value: Option<Excerpt>,
    /// The number of real values sampled, including duplicates.
    pub(super) value_count: u64,
    pub(super) varies: bool,
    /// Whether any of the first values has been seen again.
    repeats: bool,
    /// Only hashes are kept, because a value may be a secret.
    first_hashes: [Option<u64>; FIRST_VALUES_MAX],
}

/// The first bytes of a value, stored inline.
#[derive(Clone, Copy)]
pub(super) struct Excerpt {
    bytes: [u8; DUMMY_VALUE_BYTES_MAX],
    length: usize,
}

/// The longest common prefix of all recorded values.
#[derive(Clone, Default)]
pub(super) struct CommonPrefix {
    pub(super) prefix: Option<Excerpt>,
    /// Whether any value was longer than the prefix.
    pub(super) is_partial: bool,
    pub(super) value_count: u64,
}

#[derive(Clone, Default)]
pub(super) struct ClientStats {
    /// A request is bad if its `ip` is a proxy's address.
    pub(super) proxied: Streak,
    /// The distinct proxies seen since the last real client.
    pub(super) proxies: [Option<(IpAddr, AddressRole)>; PROXIES_MAX],
    /// The first addresses that were taken for clients. A relay is recognized only after a few
    /// requests.
    first_clients: [Option<IpAddr>; PROXIES_MAX],
    /// Whether any `ip` was a valid address.
    pub(super) has_address: bool,
}

impl AttributeStats {
    pub(super) fn new(name: &str, origin: Option<&Origin>) -> Self {
        Self { name: name.into(), origin: origin.cloned(), ..Self::default() }
    }

    pub(super) fn record_value(&mut self, value: &[u8]) {
        self.value_count += 1;
        self.dummy_value = None;

        if !self.varies || !self.repeats {
            let hash = Fingerprint::new().update(value).finish();
            self.repeats |= self.first_hashes.contains(&Some(hash));
            insert(&mut self.first_hashes, hash);
            self.varies = self.first_hashes[1].is_some();
        }
    }

    pub(super) fn is_constant(&self) -> bool {
        !self.varies && self.value_count >= LOW_TRAFFIC_REQUESTS_MIN
    }

    pub(super) fn is_always_unique(&self) -> bool {
        !self.repeats && self.value_count >= 2 * FIRST_VALUES_MAX as u64
    }
}

impl Excerpt {
    pub(super) fn new(value: &[u8]) -> Self {
        let length = value.len().min(DUMMY_VALUE_BYTES_MAX);
        let mut bytes = [0; DUMMY_VALUE_BYTES_MAX];
        bytes[..length].copy_from_slice(&value[..length]);
        Self { bytes, length }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl CommonPrefix {
    pub(super) fn record(&mut self, value: &[u8]) {
        let prefix = self.prefix.get_or_insert_with(|| Excerpt::new(value));
        let common = prefix.bytes().iter().zip(value).take_while(|(a, b)| a == b).count();
        self.is_partial |= common < prefix.length.max(value.len());
        prefix.length = common;
        self.value_count += 1;
    }
}

impl ClientStats {
    pub(super) fn record_client(&mut self, address: IpAddr, now: u64) {
        self.proxied.record_good(now);
        self.proxies = [None; PROXIES_MAX];
        insert(&mut self.first_clients, address);
    }

    pub(super) fn record_proxy(&mut self, address: IpAddr, role: AddressRole, now: u64) {
        self.proxied.record_bad(now);
        insert(&mut self.proxies, (address, role));
    }

    /// Returns the first client if all clients so far are a few private addresses.
    pub(super) fn likely_balancer(&self) -> Option<IpAddr> {
        let are_private = self.first_clients.iter().flatten().all(|address| match address {
            IpAddr::V4(address) => address.is_private() || address.is_loopback(),
            IpAddr::V6(address) => address.is_unique_local() || address.is_loopback(),
        });
        let are_few = self.first_clients[ZONES_MAX].is_none();
        self.first_clients[0].filter(|_| are_private && are_few)
    }

    /// Resets the statistics if every address that was taken for a client has turned out to be a
    /// proxy.
    pub(super) fn reset_if_all_proxies(&mut self, role_of: &dyn Fn(IpAddr) -> AddressRole) {
        let mut clients = self.first_clients.iter().flatten();
        // A full list may have missed a real client.
        let knows_all_clients = matches!(self.first_clients, [Some(_), .., None]);
        if knows_all_clients && clients.all(|client| role_of(*client) != AddressRole::Client) {
            *self = Self { has_address: true, ..Self::default() };
        }
    }
}

/// Adds `item` to a fixed-size set, unless the set is full.
fn insert<T: Copy + PartialEq>(set: &mut [Option<T>], item: T) {
    if let Some(place) = set.iter_mut().find(|place| place.is_none_or(|known| known == item)) {
        *place = Some(item);
    }
}

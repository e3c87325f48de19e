//! What requests have brought: their attributes, their routes and their clients' addresses. All of
//! it has a fixed size.

use core::net::IpAddr;

use crate::fingerprint::Fingerprint;
use crate::text::attribute::Origin;

use super::dummy_value::DUMMY_VALUE_BYTES_MAX;
use super::streak::{LOW_TRAFFIC_REQUESTS_MIN, Streak};

/// A balancer has at most this many addresses.
const PROXIES_MAX: usize = 16;

/// A balancer usually has an address in each of up to three zones.
const ZONES_MAX: usize = 3;

/// How many of an attribute's first values are remembered, to see whether one comes again.
const FIRST_VALUES_MAX: usize = 32;

/// What is known about the address that counts as a request's client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AddressRole {
    /// Nothing speaks against a client.
    #[default]
    Client,
    /// The operator has named it as a proxy.
    Trusted,
    /// It is not trusted, but says that it forwards for several others.
    Relay,
}

/// The values of one attribute.
#[derive(Clone, Default)]
pub(super) struct AttributeStats {
    pub(super) name: Box<str>,
    pub(super) origin: Option<Origin>,
    /// A request is bad if the attribute was read, and had no real value.
    pub(super) absence: Streak,
    /// The first stand-in since the last real value.
    pub(super) dummy_value: Option<Excerpt>,
    pub(super) value_count: u64,
    /// Whether at least two different values have come.
    pub(super) varies: bool,
    /// Whether one of the first values has come again.
    repeats: bool,
    /// A value may be a secret, so only its hash is kept.
    first_hashes: [Option<u64>; FIRST_VALUES_MAX],
}

/// The beginning of a value.
#[derive(Clone, Copy)]
pub(super) struct Excerpt {
    bytes: [u8; DUMMY_VALUE_BYTES_MAX],
    length: usize,
}

/// What all values so far begin with: `/v1/` after `/v1/orders` and `/v1/users`.
#[derive(Clone, Default)]
pub(super) struct CommonPrefix {
    pub(super) prefix: Option<Excerpt>,
    /// Whether some value goes on after that.
    pub(super) is_partial: bool,
    pub(super) value_count: u64,
}

/// The addresses of clients.
#[derive(Clone, Default)]
pub(super) struct ClientStats {
    /// A request is bad if its client is a proxy.
    pub(super) proxied: Streak,
    /// The first proxies of that streak.
    pub(super) proxies: [Option<(IpAddr, AddressRole)>; PROXIES_MAX],
    /// The first addresses that were taken for clients. A relay is known only after some requests.
    first_clients: [Option<IpAddr>; PROXIES_MAX],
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

    /// Whether many requests have had it, all with the same value.
    pub(super) fn is_constant(&self) -> bool {
        !self.varies && self.value_count >= LOW_TRAFFIC_REQUESTS_MIN
    }

    /// Whether many requests have had it, and none of the first values has come again.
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

    /// The first client, if all clients so far may be one balancer in a private network.
    pub(super) fn likely_balancer(&self) -> Option<IpAddr> {
        let are_private = self.first_clients.iter().flatten().all(|address| match address {
            IpAddr::V4(address) => address.is_private() || address.is_loopback(),
            IpAddr::V6(address) => address.is_unique_local() || address.is_loopback(),
        });
        let are_few = self.first_clients[ZONES_MAX].is_none();
        self.first_clients[0].filter(|_| are_private && are_few)
    }

    /// Starts anew if all clients so far have turned out to be proxies.
    pub(super) fn reset_if_all_proxies(&mut self, role_of: &dyn Fn(IpAddr) -> AddressRole) {
        let mut clients = self.first_clients.iter().flatten();
        // A list that has no room left may have missed a real client.
        let knows_all_clients = matches!(self.first_clients, [Some(_), .., None]);
        if knows_all_clients && clients.all(|client| role_of(*client) != AddressRole::Client) {
            *self = Self { has_address: true, ..Self::default() };
        }
    }
}

/// Adds an item to a set, unless that is full.
fn insert<T: Copy + PartialEq>(set: &mut [Option<T>], item: T) {
    if let Some(place) = set.iter_mut().find(|place| place.is_none_or(|known| known == item)) {
        *place = Some(item);
    }
}

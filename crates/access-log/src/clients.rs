//! Finds the client of a request by the server's rule, and notices proxies that were taken for
//! clients.
//!
//! Suppose that a line has the address 10.0.0.1 and `X-Forwarded-For: 203.0.113.7`. If 10.0.0.1 is
//! a trusted proxy, the client is 203.0.113.7. Otherwise it is 10.0.0.1, and [`Proxied`] counts the
//! request as a sign that a proxy is missing from the trusted ones.

use std::cmp::Reverse;
use std::net::IpAddr;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_policy::{TrustedProxies, UNKNOWN_ADDRESS, parse_address};

use super::fields::Fields;
use super::names::{FORWARDED, IP};
use super::values::{hop_syntax, last_hop};

/// The most addresses that are remembered as possible proxies, and as clients behind them.
const PROXIES_MAX: usize = 1 << 13;
const CLIENTS_MAX: usize = 1 << 14;

/// The requests whose forwarded header has another address behind the one that counts as the
/// client.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Proxied {
    /// How many there are.
    pub requests: u64,
    /// How many of them each address has sent.
    proxies: ahash::HashMap<IpAddr, u64>,
    clients: ahash::HashSet<IpAddr>,
}

impl Proxied {
    /// The addresses that have sent them, the busiest first.
    pub fn proxies(&self) -> Vec<IpAddr> {
        let mut proxies: Vec<IpAddr> = self.proxies.keys().copied().collect();
        proxies.cold_sort_by_key(|proxy| (Reverse(self.proxies[proxy]), *proxy));
        proxies
    }

    /// How many addresses are behind those, at least.
    pub fn clients(&self) -> usize {
        self.clients.len()
    }

    fn add(&mut self, proxy: IpAddr, client: IpAddr) {
        self.requests += 1;
        if self.proxies.len() < PROXIES_MAX || self.proxies.contains_key(&proxy) {
            *self.proxies.entry(proxy).or_default() += 1;
        }
        if self.clients.len() < CLIENTS_MAX {
            self.clients.insert(client);
        }
    }
}

/// Puts the client's address in the place of the logged one, as a server with these proxies would.
pub(super) fn find_client(fields: &mut Fields, trusted: &TrustedProxies, proxied: &mut Proxied) {
    let Some(logged) = fields.get(IP) else { return };
    let Some(forwarded) = fields.get(FORWARDED) else { return };

    let peer = last_hop(logged);
    let Some(mut client) = parse_address(peer) else {
        fields.set_client(peer.to_vec());
        return;
    };

    let mut hops = hop_syntax(forwarded).hops(forwarded);
    let text = if trusted.contains(client) {
        match trusted.client(client, &mut hops) {
            Some(found) => {
                client = found;
                found.to_string().into_bytes()
            }
            None => UNKNOWN_ADDRESS.to_vec(),
        }
    } else {
        peer.to_vec()
    };

    if let Some(behind) = hops.flatten().find(|hop| *hop != client)
        && text != UNKNOWN_ADDRESS
    {
        proxied.add(client, behind);
    }
    fields.set_client(text);
}

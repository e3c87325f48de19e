//! Finds mistakes in how the layer is set up: a request that meets it twice, and a proxy that counts as
//! the caller.

use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::sync::atomic::Ordering;

use http::request::Parts;

use super::limiter::Shared;
use super::request::Facts;

const FORWARDED: [&str; 3] = ["x-forwarded-for", "forwarded", "x-real-ip"];

/// An extension with the checks that a request has passed.
#[derive(Clone, Default)]
struct Checks(Vec<(Arc<Shared>, Arc<Facts>)>);

impl Shared {
    /// Notes a check of a request. Returns whether the request has passed the same check before.
    pub(super) fn is_repeated(self: &Arc<Self>, request: &mut Parts, facts: &Arc<Facts>) -> bool {
        let mut checks = request.extensions.remove::<Checks>().unwrap_or_default();
        let own = &self.settings;
        let alike = checks.0.iter().filter(|(other, _)| {
            other.settings.servers == own.servers
                && other.settings.api_and_class().0 == own.api_and_class().0
        });
        let same =
            alike.map(|(other, asked)| other.settings.api == own.api && asked.is_like(facts));
        let is_same = same.max();
        let then = match is_same {
            Some(true) => Some("counts once"),
            Some(false) => Some("counts twice in each limit that applies both times"),
            None => None,
        };
        if let Some(then) = then {
            let text = format!("a request to `{}` meets the layer twice, and {then}", own.api);
            self.warn_once(&self.has_told_twice, &text);
        }
        checks.0.push((self.clone(), facts.clone()));
        request.extensions.insert(checks);
        is_same == Some(true)
    }

    /// Warns if a proxy names callers, and the address that counts is still its own.
    pub(super) fn look_for_proxy(&self, request: &Parts, facts: &Facts) {
        let Some(peer) =
            facts.counted_peer.filter(|_| !self.has_told_proxy.load(Ordering::Relaxed))
        else {
            return;
        };
        let lines = FORWARDED.iter().flat_map(|name| request.headers.get_all(*name));
        let mut words = lines
            .flat_map(|line| line.to_str().unwrap_or_default().split([' ', ',', ';', '=', '"']))
            .peekable();
        let is_read = || {
            self.description().is_some_and(|known| known.slots.iter().any(|slot| slot.name == "ip"))
        };
        if words.peek().is_some() && !words.any(|word| address(word) == Some(peer)) && is_read() {
            let text = format!(
                "all callers behind the proxy {peer} share one counter of `{}`: return `ip` from \
                 the function for attributes",
                self.settings.api
            );
            self.warn_once(&self.has_told_proxy, &text);
        }
    }
}

fn address(word: &str) -> Option<IpAddr> {
    let with_port = word.parse().map(|address: SocketAddr| address.ip());
    Some(with_port.or_else(|_| word.trim_matches(['[', ']']).parse()).ok()?.to_canonical())
}

//! Detects two configuration mistakes: a layer that is applied twice, and a proxy whose address is
//! counted instead of the caller's.

use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::sync::atomic::Ordering;

use http::request::Parts;

use super::request::CheckInputs;
use super::state::LimiterState;

const FORWARDED_HEADERS: [&str; 3] = ["x-forwarded-for", "forwarded", "x-real-ip"];

/// A request extension that lists the limiters that the request has passed through.
#[derive(Clone, Default)]
struct PassedChecks(Vec<PassedCheck>);

#[derive(Clone)]
struct PassedCheck {
    limiter: Arc<LimiterState>,
    inputs: Arc<CheckInputs>,
}

impl LimiterState {
    /// Records this check in `request`, and returns whether an outer layer has already made the
    /// same check.
    pub(super) fn detect_duplicate_check(
        self: &Arc<Self>,
        request: &mut Parts,
        check_inputs: &Arc<CheckInputs>,
    ) -> bool {
        let mut checks = request.extensions.remove::<PassedChecks>().unwrap_or_default();
        let own_settings = &self.settings;
        let similar = checks.0.iter().filter(|passed| {
            passed.limiter.settings.servers == own_settings.servers
                && passed.limiter.settings.api_and_class().0 == own_settings.api_and_class().0
        });
        let mut similar = similar.peekable();
        let is_layer_applied_twice = similar.peek().is_some();
        let is_same = similar.any(|passed| {
            passed.limiter.settings.api == own_settings.api
                && passed.inputs.is_equivalent(check_inputs)
        });

        if is_layer_applied_twice {
            let then = if is_same {
                "counts once"
            } else {
                "counts twice in each limit that applies both times"
            };
            let text = format!(
                "a request to `{}` passes through the layer twice, and {then}",
                own_settings.api
            );
            self.warn_once(&self.has_warned_duplicate, &text);
        }

        checks.0.push(PassedCheck { limiter: self.clone(), inputs: check_inputs.clone() });
        request.extensions.insert(checks);
        is_same
    }

    /// Warns if the request came through a proxy, but the `ip` attribute is still the proxy's own
    /// address.
    pub(super) fn warn_if_proxied(&self, request: &Parts, check_inputs: &CheckInputs) {
        let Some(peer) = check_inputs.counted_peer else { return };
        if self.has_warned_proxy.load(Ordering::Relaxed) || !is_forwarded_for_another(request, peer)
        {
            return;
        }

        let reads_ip = self.description().is_some_and(|known| known.slot("ip").is_some());
        if reads_ip {
            let text = format!(
                "all callers behind the proxy {peer} share one counter of `{}`: return `ip` from \
                 the function for attributes",
                self.settings.api
            );
            self.warn_once(&self.has_warned_proxy, &text);
        }
    }
}

/// Returns whether the request has forwarding headers that do not mention `peer`.
fn is_forwarded_for_another(request: &Parts, peer: IpAddr) -> bool {
    let lines = FORWARDED_HEADERS.iter().flat_map(|name| request.headers.get_all(*name));
    let mut words = lines
        .flat_map(|line| line.to_str().unwrap_or_default().split([' ', ',', ';', '=', '"']))
        .peekable();
    words.peek().is_some() && !words.any(|word| parse_ip(word) == Some(peer))
}

fn parse_ip(word: &str) -> Option<IpAddr> {
    let with_port = word.parse().map(|address: SocketAddr| address.ip());
    Some(with_port.or_else(|_| word.trim_matches(['[', ']']).parse()).ok()?.to_canonical())
}

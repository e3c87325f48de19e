//! Slows down token guessing by delaying authentication responses.
//!
//! Each invalid token adds a delay to the client's address. Until the accumulated delay has passed,
//! no token from that address gets a response, valid or not. A delay thus reveals nothing about the
//! token, and disconnecting early gains no time.
//!
//! The delay is capped at `DELAY_NANOS_MAX`, so this module does not bound parallel guesses. Only
//! the port's connection limit does.
//!
//! Legitimate clients at the same address also wait, but the frontends limit that to the first
//! response on a connection. The binary frontend delays the handshake, and the Redis frontend
//! delays authentication. HTTP skips the delay for the valid token that it last accepted on the
//! connection.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::time::{Nanos, Timestamp};

const SLOTS: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 12;

/// The delay that each invalid token adds.
const DELAY_NANOS: u64 = 100_000_000;

/// Below three seconds, which is a common connect timeout.
const DELAY_NANOS_MAX: u64 = 2_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenValidity {
    Valid,
    Invalid,
}

/// A fixed-size hash table of the times at which delays end. Colliding addresses share a slot.
pub(super) struct AuthThrottle(Box<[AtomicU64]>);

impl AuthThrottle {
    pub(super) fn new() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }

    /// Records an authentication attempt, and returns how long to delay the response.
    pub(super) fn delay(&self, client: IpAddr, token: TokenValidity, now: Timestamp) -> Nanos {
        let now = now.as_nanos();
        let cost = if token == TokenValidity::Invalid { DELAY_NANOS } else { 0 };
        let next = |end: u64| (end.max(now) + cost).min(now + DELAY_NANOS_MAX);

        let slot = &self.0[slot_index(client)];
        // Relaxed ordering is enough: no other data is published through the slot. The update
        // cannot fail, because the closure always returns `Some`.
        let end = slot.try_update(Ordering::Relaxed, Ordering::Relaxed, |end| Some(next(end)));
        Nanos::new(next(end.unwrap_or_default()) - now)
    }
}

/// Returns the part of an address that identifies a client. For IPv6 that is the /64 prefix,
/// because one machine can use the whole network.
pub fn client_key(client: IpAddr) -> u64 {
    match client.to_canonical() {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    }
}

fn slot_index(client: IpAddr) -> usize {
    // Fibonacci hashing spreads adjacent addresses. The factor is 2^64 divided by the golden ratio.
    (client_key(client).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - SLOT_BITS)) as usize
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    /// The pauses for the right token and then for a wrong one, both shown at `now`.
    fn pauses(tokens: &AuthThrottle, now: u64) -> [u64; 2] {
        [TokenValidity::Valid, TokenValidity::Invalid]
            .map(|token| tokens.delay(CLIENT, token, Timestamp::from_nanos(now)).get())
    }

    proptest! {
        /// A client that waits for each response gets ten guesses per second. A client that guesses
        /// on many connections waits for the longest delay on each.
        #[test]
        fn an_address_gets_ten_answers_a_second(
            gaps in prop::collection::vec(0..300_000_000_u64, 1..200),
            waits in any::<bool>(),
        ) {
            let (tokens, mut now, mut end) = (AuthThrottle::new(), 1_u64, 0);
            for gap in gaps {
                now += gap;
                let [right, wrong] = pauses(&tokens, now);
                prop_assert_eq!(right, u64::saturating_sub(end, now));
                end = (u64::max(end, now) + DELAY_NANOS).min(now + DELAY_NANOS_MAX);
                prop_assert_eq!(now + wrong, end);
                if waits {
                    prop_assert_eq!([right, wrong], [0, DELAY_NANOS]);
                    now += wrong;
                }
            }
        }

        /// Once, clients that hung up without an answer could guess as fast as they could connect:
        /// the right token was answered at once, so silence meant a wrong one.
        #[test]
        fn silence_says_nothing_about_a_token(
            gaps in prop::collection::vec(0..10_000_000_u64, 1..(DELAY_NANOS_MAX / DELAY_NANOS) as usize),
        ) {
            let (tokens, mut now) = (AuthThrottle::new(), 0);
            for (guesses, gap) in (0..).zip(gaps) {
                now += gap;
                let [right, _] = pauses(&tokens, now);
                prop_assert!(now + right >= guesses * DELAY_NANOS, "{} guesses", guesses);
            }
        }
    }

    #[test]
    fn neighbours_do_not_wait_for_each_other() {
        let (tokens, now) = (AuthThrottle::new(), Timestamp::from_nanos(1));
        let pause =
            |client: &str| tokens.delay(client.parse().unwrap(), TokenValidity::Invalid, now).get();
        for neighbour in 0..=255 {
            assert_eq!(pause(&format!("10.0.0.{neighbour}")), DELAY_NANOS);
        }
        assert_eq!((pause("2001:db8::1"), pause("2001:db8::2")), (DELAY_NANOS, 2 * DELAY_NANOS));
        assert_eq!(pause("::ffff:10.0.0.7"), 2 * DELAY_NANOS);
    }
}

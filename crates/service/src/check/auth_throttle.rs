//! Slows down clients that guess tokens. Each wrong token costs its address a pause, and the pauses
//! of an address add up. Until they are over, no token from that address is answered, right or
//! wrong. So silence tells a client nothing, and it gains no time by hanging up.
//!
//! Pauses add up only to `DELAY_NANOS_MAX`. So this file does not bound guesses in parallel: each waits
//! that long at most, and only the port's maximum of connections limits how many wait at once.
//!
//! Honest clients at the same address wait too, but only for the first answer on a connection. The
//! frontends see to that. The binary one pauses at the handshake, the one for Redis when a client
//! authenticates, and HTTP skips the pause for the right token that it last answered on the
//! connection (`identify` in `frontends/access.rs`).

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use tollkeeper_engine::time::{Nanos, Timestamp};

/// How many addresses are told apart. Two that share a slot add to each other's pauses.
const SLOTS: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 12;

/// The pause for one wrong token, in nanoseconds.
const DELAY_NANOS: u64 = 100_000_000;

/// The longest pause, in nanoseconds. Many clients stop trying to connect after three seconds.
const DELAY_NANOS_MAX: u64 = 2_000_000_000;

/// A token that a client has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenValidity {
    /// It belongs to a principal.
    Valid,
    /// It belongs to nobody.
    Invalid,
}

/// For each slot the time at which its pauses end.
pub(super) struct AuthThrottle(Box<[AtomicU64]>);

impl AuthThrottle {
    pub(super) fn new() -> Self {
        Self((0..SLOTS).map(|_| AtomicU64::new(0)).collect())
    }

    /// How long a client with this address must wait for the answer to its token.
    pub(super) fn delay(&self, client: IpAddr, token: TokenValidity, now: Timestamp) -> Nanos {
        let now = now.as_nanos();
        let cost = if token == TokenValidity::Invalid { DELAY_NANOS } else { 0 };
        let next = |end: u64| (end.max(now) + cost).min(now + DELAY_NANOS_MAX);

        let slot = &self.0[slot_index(client)];
        // Relaxed, because no other memory depends on the slot.
        let end = slot.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |end| Some(next(end)));
        // The update cannot fail, because its closure always returns `Some`.
        Nanos::new(next(end.unwrap_or_default()) - now)
    }
}

/// A number for a client's address. All addresses in a /64 network of IPv6 have the same one,
/// because one machine can use all of them.
pub fn client_key(client: IpAddr) -> u64 {
    match client.to_canonical() {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => (address.to_bits() >> 64) as u64,
    }
}

fn slot_index(client: IpAddr) -> usize {
    // Fibonacci hashing spreads neighbouring addresses. The factor is 2^64 over the golden ratio.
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
        /// Whoever waits for each answer gets ten guesses a second. Whoever guesses on many
        /// connections waits for the longest pause on each.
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

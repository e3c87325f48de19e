//! Tells a customer from a name that nobody has. Every name has counters with all units left, so
//! those prove nothing.

use tollkeeper_engine::billing::totals::page_of;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_policy::Limit;
use tollkeeper_service::{LoadedPolicy, Service};

/// A search reads at most so many records of each kind.
pub(super) const RECORDS_MAX: usize = 100_000;

/// Whether the server has anything under a name. Stronger evidence sorts later.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Presence {
    #[default]
    Absent,
    /// None was found, but there are too many identities to read all.
    Unknown,
    Found,
}

/// Whether a counter has credits or totals, which outlast its usage.
pub(super) fn has_billing(service: &Service, limit: &Limit, key: Key, reading: &Reading) -> bool {
    let has_credits = limit.is_prepaid() && reading.remaining() > 0;
    has_credits
        || service.state().totals().page(page_of(key)).is_some_and(|page| page.get(&key).is_some())
}

/// Looks for a key of an account. It takes the identities that it reads off `left`.
pub(super) fn find_account_key(
    loaded: &LoadedPolicy,
    api: &str,
    account: &str,
    left: &mut usize,
) -> Presence {
    let indexes = super::account::identity_indexes(loaded, api);
    for (_, identity) in indexes.iter().flat_map(|index| index.iter_from(0)) {
        if identity.account == account.as_bytes() {
            return Presence::Found;
        }
        if *left == 0 {
            return Presence::Unknown;
        }
        *left -= 1;
    }
    Presence::Absent
}

//! Distinguishes an idle customer from a mistyped name.
//!
//! Any name has fresh counters with their full quota, so the console looks for other records of the
//! name.

use tollkeeper_engine::billing::totals::page_of;
use tollkeeper_engine::decision::Reading;
use tollkeeper_engine::key::Key;
use tollkeeper_policy::Limit;
use tollkeeper_service::{LoadedPolicy, Service};

/// The maximum number of records of each kind that one search scans.
pub(super) const RECORDS_MAX: usize = 100_000;

/// Whether any usage or record of a name exists. Stronger evidence compares greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Presence {
    #[default]
    Absent,
    /// Nothing was found, but there are too many identities to scan them all.
    Unknown,
    Found,
}

/// Returns whether `key` has prepaid credits or usage totals, which outlive its counter's usage.
pub(super) fn has_billing(service: &Service, limit: &Limit, key: Key, reading: &Reading) -> bool {
    let has_credits = limit.is_prepaid() && reading.remaining() > 0;
    has_credits
        || service.state().totals().page(page_of(key)).is_some_and(|page| page.get(&key).is_some())
}

/// Scans for an identity that belongs to `account`. `left` is the remaining budget of records.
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

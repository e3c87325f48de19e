//! The compiled policy: the handles, limits and tests of every API.

use alloc::borrow::Cow;

use tollkeeper_engine::charge::LimitId;
use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::key::Seed;
use tollkeeper_engine::kinds::Bucket;
use tollkeeper_engine::numbering::LimitNumbering;
use tollkeeper_engine::quota::{Kind, Quota};
use tollkeeper_engine::shares::Share;

use super::compiled_test::Test;
use super::runtime::address::{self, IP, TEXT_BYTES};
use super::runtime::bytes::lossy_text;
use super::runtime::handle::Handle;
use super::runtime::identities::{
    ACCOUNT, Account, Identity, IdentityHasher, account_attribute, account_record_name,
};
use super::runtime::key::KeyPart;
use super::runtime::limit::{Limit, strip_window};
use super::text::document::ApiText;
use super::text::error::LoadError;
use super::text::keywords::Mode;

/// The TOML text of one policy file.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// The name used in error messages, typically the path as the operator gave it.
    pub name: &'a str,
    pub text: &'a str,
}

/// The `media` example, which applies if no other policy is given.
pub const BUILT_IN: Source<'static> = Source { name: "media", text: include_str!("media.toml") };

/// One or more policy files, compiled to flat tables.
#[derive(Debug)]
pub struct Policy {
    pub(super) version: u64,
    pub(super) has_braced_routes: bool,
    pub(super) sources: Vec<(String, String)>,
    /// The secret for hashing identities and counter keys.
    pub(super) seed: Seed,
    /// Sorted by name, with each API followed by its classes.
    pub(super) handles: Vec<Handle>,
    /// Maps [`Handle::table_index`] to an index into `handles`, or to `NO_HANDLE`.
    pub(super) handle_indexes: Vec<u16>,
    /// Whether any handle [has an account or a tier](Handle::has_account_or_tier).
    pub(super) has_accounts_or_tiers: bool,
    pub(super) limits: Vec<LimitInfo>,
    pub(super) numbering: LimitNumbering,
    pub(super) tests: Vec<Test>,
    pub(super) warnings: Vec<LoadError>,
    /// The parsed APIs, sorted by name. Only used to describe the policy, never to decide requests.
    pub(super) texts: Vec<ApiText>,
}

const NO_HANDLE: u16 = u16::MAX;

/// One window of a limit. The counter table and the metrics treat each window as a separate limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitInfo {
    pub id: LimitId,
    pub api: Box<str>,
    pub name: Box<str>,
    /// Empty if this kind of limit has no windows.
    pub window: Box<str>,
    pub kind: Kind,
    pub mode: Mode,
    /// If `None`, only the capacity of the whole table applies.
    pub keys_max: Option<u64>,
}

/// The hashes under which an identity may be recorded. They differ if the value is not in canonical
/// form, as IP addresses in data format 3 can be.
#[derive(Debug)]
pub struct IdentityHashes {
    pub canonical: Box<[u8]>,
    pub verbatim: Box<[u8]>,
}

impl Policy {
    /// Returns a hash of the policy's text, which is the same on every machine and never 0.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the version that commands in the Raft log carry. Unlike [`Self::version`], it
    /// changes if the same text is applied again with different limit ids.
    pub fn log_version(&self) -> u64 {
        self.version ^ u64::from(self.numbering.epoch.0)
    }

    /// Returns which limit ids have been reused, and in which epoch.
    pub fn numbering(&self) -> &LimitNumbering {
        &self.numbering
    }

    /// Returns whether a route contains a `{name}` parameter, which data format 2 matches literally.
    pub fn has_braced_routes(&self) -> bool {
        self.has_braced_routes
    }

    /// Returns the name and text of each file.
    pub fn sources(&self) -> &[(String, String)] {
        &self.sources
    }

    pub fn seed(&self) -> &Seed {
        &self.seed
    }

    pub fn identity_hasher(&self, api: &str, attribute: &str) -> IdentityHasher {
        IdentityHasher::new(&self.seed, api, attribute)
    }

    /// Returns the record that assigns `tier` to `account`.
    pub fn account_record(&self, api: &str, account: &str, tier: &str) -> Identity {
        let value = self.identity_hash(api, ACCOUNT, account.as_bytes());
        let account = Account {
            account: self.normalize_text(api, ACCOUNT, account).into(),
            tier: Some(tier.into()),
        };
        Identity { api: api.into(), attribute: ACCOUNT.into(), value, account }
    }

    /// Returns the record that sets the attribute `name` of `account` to `value`.
    pub fn attribute_record(&self, api: &str, account: &str, name: &str, value: &str) -> Identity {
        let attribute = account_record_name(name);
        let account = self.normalize_text(api, ACCOUNT, account);
        let hash = self.identity_hasher(api, &attribute).hash(account.as_bytes());
        let tier = Some(self.normalize_text(api, name, value).into());
        let account = Account { account: account.into(), tier };
        Identity { api: api.into(), attribute: attribute.into(), value: hash.into(), account }
    }

    /// Normalizes `value` according to the API's declaration of `attribute`.
    pub fn normalize_text(&self, api: &str, attribute: &str, value: &str) -> String {
        lossy_text(&self.normalize_value(api, attribute, value.as_bytes()))
    }

    fn normalize_value<'v>(&self, api: &str, attribute: &str, value: &'v [u8]) -> Cow<'v, [u8]> {
        // Account attributes are keyed by the account's name, so `value` is an account.
        let attribute = if account_attribute(attribute).is_some() { ACCOUNT } else { attribute };
        self.find_handle(api, None)
            .map_or(value.into(), |api| api.slots.normalize_value(attribute, value))
    }

    /// Returns the canonical hash, under which new identities are recorded.
    pub fn identity_hash(&self, api: &str, attribute: &str, value: &[u8]) -> Box<[u8]> {
        self.identity_hashes(api, attribute, value).canonical
    }

    pub fn identity_hashes(&self, api: &str, attribute: &str, value: &[u8]) -> IdentityHashes {
        let hasher = IdentityHasher::new(&self.seed, api, attribute);
        let mut text = [0; TEXT_BYTES];
        let is_address = self.is_address(api, attribute);
        let normal = self.normalize_value(api, attribute, value);

        let canonical = if is_address { address::canonicalize(value, &mut text) } else { &normal };
        IdentityHashes {
            canonical: hasher.hash(canonical).into(),
            verbatim: hasher.hash(value).into(),
        }
    }

    /// Returns the canonical form of an override's key: sorted by attribute, with normalized
    /// values. A value that matches an entry of a table is replaced by that entry's name.
    pub fn canonical_key(
        &self,
        api: &str,
        limit: &str,
        key: &[(String, String)],
    ) -> Vec<(String, String)> {
        let limits = self.find_handle(api, None).map_or(&[][..], |handle| handle.limits());
        let limit = limits.iter().find(|known| *known.name == *strip_window(limit));

        let mut key = key.to_vec();
        for (name, value) in &mut key {
            let mut parts = limit.iter().flat_map(|limit| limit.keys.parts_named(name));
            *value = self.normalize_text(api, name, value);
            if self.is_address(api, name) || parts.clone().any(KeyPart::is_address) {
                *value = lossy_text(address::canonicalize(value.as_bytes(), &mut [0; TEXT_BYTES]));
            }

            let entry = parts.find_map(|part| part.entries()?.resolve_name(value.as_bytes()));
            if let Some(entry) = entry {
                *value = lossy_text(&entry);
            }
        }

        key.cold_sort();
        key
    }

    /// Returns whether the API always treats `attribute` as an IP address.
    fn is_address(&self, api: &str, attribute: &str) -> bool {
        attribute == IP
            && !self.find_handle(api, None).is_some_and(|handle| handle.envoy.has_plain_keys())
    }

    /// Returns all handles, with each API followed by its classes.
    pub fn handles(&self) -> &[Handle] {
        &self.handles
    }

    /// Returns the handle with this number, or `None` if this policy does not have it.
    #[inline]
    pub fn handle(&self, number: u32) -> Option<&Handle> {
        let index = *self.handle_indexes.get(Handle::table_index(number))?;
        self.handles.get(usize::from(index)).filter(|handle| handle.number == number)
    }

    #[inline]
    pub fn has_accounts_or_tiers(&self) -> bool {
        self.has_accounts_or_tiers
    }

    /// Rebuilds `handle_indexes`. Call it whenever handles are renumbered.
    pub(super) fn index_handles(&mut self) {
        self.has_accounts_or_tiers = self.handles.iter().any(Handle::has_account_or_tier);
        let last = self.handles.iter().map(|handle| Handle::table_index(handle.number) + 1).max();
        self.handle_indexes = vec![NO_HANDLE; last.unwrap_or_default()];
        for (index, handle) in self.handles.iter().enumerate() {
            self.handle_indexes[Handle::table_index(handle.number)] = index as u16;
        }
    }

    /// Returns the handle of a class, or of the whole API if `class` is `None`.
    pub fn find_handle(&self, api: &str, class: Option<&str>) -> Option<&Handle> {
        self.handles.iter().find(|handle| handle.api() == api && handle.class() == class)
    }

    pub fn apis(&self) -> impl Iterator<Item = &str> {
        self.handles.iter().filter(|handle| handle.class().is_none()).map(Handle::api)
    }

    pub fn classes<'a>(&'a self, api: &'a str) -> impl Iterator<Item = &'a str> {
        self.handles.iter().filter(move |handle| handle.api() == api).filter_map(Handle::class)
    }

    /// Returns all limits, sorted by name.
    pub fn limits(&self) -> &[LimitInfo] {
        &self.limits
    }

    /// Returns the policy's limit with this id, or `None` for an inline limit.
    pub fn limit(&self, id: LimitId) -> Option<&LimitInfo> {
        self.limits.iter().find(|limit| limit.id == id)
    }

    /// Returns each window of each limit with the handle of its API, sorted by name.
    pub fn api_limits(&self) -> impl Iterator<Item = (&Handle, &Limit)> {
        let apis = self.handles.iter().filter(|handle| handle.class().is_none());
        apis.flat_map(|api| api.limits().iter().map(move |limit| (api, limit)))
    }

    /// Returns the quota share of each limit that has one, sorted by limit id. Limits that are off
    /// are included, because an override can turn them on.
    pub fn shares(&self) -> Vec<Share> {
        let mut shares: Vec<Share> =
            self.api_limits().filter_map(|(_, limit)| limit.share).collect();
        shares.cold_sort_by_key(|share| share.limit.0);
        shares
    }

    /// Returns every bucket quota. A limit appears once for each tier or table entry.
    pub fn buckets(&self) -> Vec<(LimitId, Bucket)> {
        let mut buckets = Vec::new();
        for (_, limit) in self.api_limits() {
            for quota in limit.capacity.quotas.all().iter().flatten() {
                if let Quota::Bucket(bucket) = quota {
                    buckets.push((limit.id, *bucket));
                }
            }
        }
        buckets
    }

    /// Returns whether the API or any of its limits sets `answer` explicitly.
    pub fn has_answer_key(&self, api: &str) -> bool {
        self.texts.iter().any(|text| text.name.value == api && text.has_answer_key())
    }

    /// Returns warnings about settings that are valid but probably unintended.
    pub fn warnings(&self) -> &[LoadError] {
        &self.warnings
    }

    pub fn tests(&self) -> &[Test] {
        &self.tests
    }
}

/// Formats a policy version as 16 hexadecimal digits.
pub fn version_text(version: u64) -> String {
    // Every JSON response contains the version, and `format!` is four times slower.
    let digit = |position: u64| b"0123456789abcdef"[(version >> (4 * position)) as usize & 15];
    String::from_utf8((0..16).rev().map(digit).collect()).unwrap_or_default()
}

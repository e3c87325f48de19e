//! A compiled policy: its handles, limits and tests.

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

/// One text of a policy.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    /// Its name in errors: usually a path, as the operator gave it.
    pub name: &'a str,
    /// The text, in TOML.
    pub text: &'a str,
}

/// The policy that is in force if no other is given: the example `media`.
pub const BUILT_IN: Source<'static> = Source { name: "media", text: include_str!("media.toml") };

/// A compiled policy, as flat tables. It may come from several sources.
#[derive(Debug)]
pub struct Policy {
    pub(super) version: u64,
    pub(super) language: u8,
    /// Names and texts of its sources.
    pub(super) sources: Vec<(String, String)>,
    /// The secret by which identities are hashed.
    pub(super) seed: Seed,
    /// Sorted by name: each API, and then its classes.
    pub(super) handles: Vec<Handle>,
    /// For each [place](Handle::table_index), the index of the handle; [`NO_HANDLE`] if there is none.
    pub(super) handle_indexes: Vec<u16>,
    /// Sorted by name.
    pub(super) limits: Vec<LimitInfo>,
    pub(super) numbering: LimitNumbering,
    pub(super) tests: Vec<Test>,
    pub(super) warnings: Vec<LoadError>,
    /// The APIs as they are written, sorted by name. Requests do not need them, but people do.
    pub(super) texts: Vec<ApiText>,
}

/// Stands for a handle number that is not in use.
const NO_HANDLE: u16 = u16::MAX;

/// A limit as the table and the metrics know it. Each window is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitInfo {
    /// Its number.
    pub id: LimitId,
    /// Name of its API.
    pub api: Box<str>,
    /// Name of the limit.
    pub name: Box<str>,
    /// Name of the window; empty if the kind has none.
    pub window: Box<str>,
    /// The kind of limit.
    pub kind: Kind,
    /// Whether the limit is in force.
    pub mode: Mode,
    /// The most keys that it may have. `None`: only the maximum of the whole table counts.
    pub keys_max: Option<u64>,
}

/// The hashes of a value that identifies an account. They differ for an address in an unusual
/// spelling, which data of format 3 can have.
#[derive(Debug)]
pub struct IdentityHashes {
    /// That of its normal form.
    pub canonical: Box<[u8]>,
    /// That of the value as it is spelled.
    pub verbatim: Box<[u8]>,
}

impl Policy {
    /// A hash of the texts, the same on every machine. It is never 0.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The version as commands in a cluster's log state it. It differs if the same texts come back
    /// with other numbers.
    pub fn log_version(&self) -> u64 {
        self.version ^ u64::from(self.numbering.epoch.0)
    }

    /// Which numbers of its limits have belonged to other limits.
    pub fn numbering(&self) -> &LimitNumbering {
        &self.numbering
    }

    /// The version of the policy language that the texts need. A server refuses texts that need a
    /// later version than it knows.
    ///
    /// | version | adds |
    /// | --- | --- |
    /// | 2 | HTTP dates, bodies of plain text, `notify`, routes that only their paths order |
    /// | 3 | `unsettled`, `charge = "debt"` |
    /// | 4 | `envoy`, and some names and settings that are errors up to version 3 |
    /// | 5 | `answer`, `delay` and more |
    /// | 6 | `local`, `clear`, `keep`, `bearer`, `ietf-12`, `otherwise`, attributes of accounts |
    /// | 7 | `final_after`, weighted sums, `split`, `prepaid` |
    /// | 8 | `header`, ranges, regular expressions, `scale` and more |
    pub fn language(&self) -> u8 {
        let limits = self.handles.iter().flat_map(|handle| handle.limits());
        let calendars =
            limits.filter_map(|limit| Some(limit.capacity.calendar.as_ref()?.required_language()));
        let tests = self.tests.iter().map(|test| test.language);
        let language = tests.chain(calendars).fold(self.language, u8::max);

        debug_assert!(language <= crate::maxima::LANGUAGE_MAX);
        language
    }

    /// The names and texts from which it was compiled.
    pub fn sources(&self) -> &[(String, String)] {
        &self.sources
    }

    /// The seed of its keys.
    pub fn seed(&self) -> &Seed {
        &self.seed
    }

    /// What hashes the values of an attribute that identifies accounts.
    pub fn identity_hasher(&self, api: &str, attribute: &str) -> IdentityHasher {
        IdentityHasher::new(&self.seed, api, attribute)
    }

    /// The record that gives an account a tier.
    pub fn account_record(&self, api: &str, account: &str, tier: &str) -> Identity {
        let value = self.identity_hash(api, ACCOUNT, account.as_bytes());
        let account = Account {
            account: self.normalize_text(api, ACCOUNT, account).into(),
            tier: Some(tier.into()),
        };
        Identity { api: api.into(), attribute: ACCOUNT.into(), value, account }
    }

    /// The record that gives an attribute of an account a value.
    pub fn attribute_record(&self, api: &str, account: &str, name: &str, value: &str) -> Identity {
        let attribute = account_record_name(name);
        let account = self.normalize_text(api, ACCOUNT, account);
        let hash = self.identity_hasher(api, &attribute).hash(account.as_bytes());
        let tier = Some(self.normalize_text(api, name, value).into());
        let account = Account { account: account.into(), tier };
        Identity { api: api.into(), attribute: attribute.into(), value: hash.into(), account }
    }

    /// A value of an attribute in the normal form that the API declares for it.
    pub fn normalize_text(&self, api: &str, attribute: &str, value: &str) -> String {
        lossy_text(&self.normalize_value(api, attribute, value.as_bytes()))
    }

    fn normalize_value<'v>(&self, api: &str, attribute: &str, value: &'v [u8]) -> Cow<'v, [u8]> {
        // An account's attributes are recorded by its name.
        let attribute = if account_attribute(attribute).is_some() { ACCOUNT } else { attribute };
        self.find_handle(api, None)
            .map_or(value.into(), |api| api.slots.normalize_value(attribute, value))
    }

    /// The hash by which a value that identifies an account is recorded.
    pub fn identity_hash(&self, api: &str, attribute: &str, value: &[u8]) -> Box<[u8]> {
        self.identity_hashes(api, attribute, value).canonical
    }

    /// The hashes by which such a value may have been recorded.
    pub fn identity_hashes(&self, api: &str, attribute: &str, value: &[u8]) -> IdentityHashes {
        let hasher = IdentityHasher::new(&self.seed, api, attribute);
        let mut text = [0; TEXT_BYTES];
        let is_address = self.is_address(api, attribute);
        let normal = self.normalize_value(api, attribute, value);

        let usual = if is_address { address::canonicalize(value, &mut text) } else { &normal };
        IdentityHashes { canonical: hasher.hash(usual).into(), verbatim: hasher.hash(value).into() }
    }

    /// The key of an override, sorted by name, with each value in its usual spelling, and the name
    /// of a table's entry in place of a value that falls to it.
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

    /// Whether the values of an attribute are addresses wherever an API reads them.
    fn is_address(&self, api: &str, attribute: &str) -> bool {
        attribute == IP
            && !self.find_handle(api, None).is_some_and(|handle| handle.envoy.has_plain_keys())
    }

    /// Every handle: each API, and then its classes.
    pub fn handles(&self) -> &[Handle] {
        &self.handles
    }

    /// The handle with this number.
    #[inline]
    pub fn handle(&self, number: u32) -> Option<&Handle> {
        let index = *self.handle_indexes.get(Handle::table_index(number))?;
        self.handles.get(usize::from(index)).filter(|handle| handle.number == number)
    }

    /// Indexes the handles by their numbers.
    pub(super) fn index_handles(&mut self) {
        let last = self.handles.iter().map(|handle| Handle::table_index(handle.number) + 1).max();
        self.handle_indexes = vec![NO_HANDLE; last.unwrap_or_default()];
        for (index, handle) in self.handles.iter().enumerate() {
            self.handle_indexes[Handle::table_index(handle.number)] = index as u16;
        }
    }

    /// The handle of an API, or of one of its classes.
    pub fn find_handle(&self, api: &str, class: Option<&str>) -> Option<&Handle> {
        self.handles.iter().find(|handle| handle.api() == api && handle.class() == class)
    }

    /// Names of the APIs.
    pub fn apis(&self) -> impl Iterator<Item = &str> {
        self.handles.iter().filter(|handle| handle.class().is_none()).map(Handle::api)
    }

    /// Names of an API's classes.
    pub fn classes<'a>(&'a self, api: &'a str) -> impl Iterator<Item = &'a str> {
        self.handles.iter().filter(move |handle| handle.api() == api).filter_map(Handle::class)
    }

    /// Every limit, sorted by name.
    pub fn limits(&self) -> &[LimitInfo] {
        &self.limits
    }

    /// The limit with this number. `None` for limits that callers bring themselves.
    pub fn limit(&self, id: LimitId) -> Option<&LimitInfo> {
        self.limits.iter().find(|limit| limit.id == id)
    }

    /// Every limit with the handle of its API, sorted by name.
    pub fn api_limits(&self) -> impl Iterator<Item = (&Handle, &Limit)> {
        let apis = self.handles.iter().filter(|handle| handle.class().is_none());
        apis.flat_map(|api| api.limits().iter().map(move |limit| (api, limit)))
    }

    /// The share of every limit that has one, sorted by the limit's number. Limits that are off are
    /// among them, since an override can switch them on.
    pub fn shares(&self) -> Vec<Share> {
        let mut shares: Vec<Share> =
            self.api_limits().filter_map(|(_, limit)| limit.share).collect();
        shares.cold_sort_by_key(|share| share.limit.0);
        shares
    }

    /// The quota of every bucket, for each tier and each entry of its table.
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

    /// Whether an API or one of its limits has the key `answer`.
    pub fn has_answer_key(&self, api: &str) -> bool {
        self.texts.iter().any(|text| text.name.value == api && text.has_answer_key())
    }

    /// What the policy probably does not mean as it is written.
    pub fn warnings(&self) -> &[LoadError] {
        &self.warnings
    }

    /// The policy's tests.
    pub fn tests(&self) -> &[Test] {
        &self.tests
    }
}

/// A policy's version as people see it: 16 hexadecimal digits.
pub fn version_text(version: u64) -> String {
    // Each answer in JSON has it, and `format!` takes four times as long.
    let digit = |position: u64| b"0123456789abcdef"[(version >> (4 * position)) as usize & 15];
    String::from_utf8((0..16).rev().map(digit).collect()).unwrap_or_default()
}

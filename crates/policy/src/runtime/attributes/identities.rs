//! Maps identities, such as API keys, sessions and bot users, to accounts, and accounts to tiers.
//!
//! All records have the form of an [`Identity`], and are distinguished by their attribute name:
//!
//! - An account's tier is recorded under [`ACCOUNT`], with the account's name as the value. No
//!   policy can use that attribute for other identities.
//! - Each other attribute of an account has its own [record name](account_record_name), so setting
//!   one never affects another.
//! - A [transition](crate::runtime::limit::transition) is recorded under the name of its calendar.
//!   It reuses the account's hash for the anchor attribute, or else for the time zone attribute, so
//!   a check needs no second hash to find it.

use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{KeySpace, Seed};

use crate::fingerprint::Fingerprint;
use crate::runtime::collections::bytes::lossy_text;
use crate::runtime::collections::trie::Trie;

use super::address::{self, TEXT_BYTES};

/// The attribute that holds the account, in an API that maps identities to accounts.
pub const ACCOUNT: &str = "account";

/// Attribute names cannot contain a colon, so prefixed names never collide with them.
const ACCOUNT_ATTRIBUTE_PREFIX: &str = "account:";

/// Returns the name under which an account attribute is recorded. Such a record stores the
/// attribute's value in [`Account::tier`].
pub fn account_record_name(attribute: &str) -> String {
    format!("{ACCOUNT_ATTRIBUTE_PREFIX}{attribute}")
}

/// Reverses [`account_record_name`]. Returns `None` for any other name.
pub fn account_attribute(recorded: &str) -> Option<&str> {
    recorded.strip_prefix(ACCOUNT_ATTRIBUTE_PREFIX)
}

pub(crate) const TRANSITION_PREFIX: &str = "windows:";

/// Returns whether the records under this name describe how accounts move from old calendar windows
/// to new ones.
pub fn is_transition(recorded: &str) -> bool {
    recorded.starts_with(TRANSITION_PREFIX)
}

/// Returns whether the records under this name describe accounts rather than identities.
pub fn is_account_record(recorded: &str) -> bool {
    recorded == ACCOUNT || account_attribute(recorded).is_some() || is_transition(recorded)
}

/// Returns whether `text` is how a database writes a missing value.
pub fn is_null(text: &str) -> bool {
    ["null", "\\N", "(null)", "<null>", "[null]"].iter().any(|word| word.eq_ignore_ascii_case(text))
}

/// Returns whether `text` is how a database or a program writes a missing value. Unlike the words
/// in [`is_null`], some of these could be real names.
pub fn is_placeholder(text: &str) -> bool {
    is_null(text) || ["None", "nil", "undefined", "NaN", "N/A", "n/a"].contains(&text)
}

/// A slot whose value can be recorded per account.
#[derive(Clone)]
pub(crate) struct AccountAttribute {
    pub(crate) slot: u16,
    pub(crate) hasher: IdentityHasher,
    pub(crate) default: Option<Box<[u8]>>,
}

/// The account that an identity belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub account: Box<str>,
    /// In an account's record, the account's tier. Earlier releases stored a tier with each
    /// identity, which applies as long as the account has none.
    pub tier: Option<Box<str>>,
}

/// An [`Account`] borrowed from its stored form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountRef<'a> {
    pub account: &'a [u8],
    pub tier: Option<&'a [u8]>,
}

impl Account {
    /// Encodes the tier's length plus one (0 for no tier) as one byte, then the tier, then the
    /// account.
    fn encode(&self) -> Vec<u8> {
        // No policy has a tier with a longer name.
        const TIER_BYTES_MAX: usize = u8::MAX as usize - 1;

        let tier =
            self.tier.as_deref().map(|tier| &tier[..tier.floor_char_boundary(TIER_BYTES_MAX)]);
        let length = tier.map_or(0, |tier| tier.len() as u8 + 1);
        [&[length], tier.unwrap_or_default().as_bytes(), self.account.as_bytes()].concat()
    }
}

impl<'a> AccountRef<'a> {
    #[inline]
    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (length, rest) = bytes.split_first()?;
        let (tier, account) = rest.split_at_checked(length.saturating_sub(1).into())?;
        Some(Self { account, tier: (*length > 0).then_some(tier) })
    }
}

impl From<AccountRef<'_>> for Account {
    fn from(AccountRef { account, tier }: AccountRef<'_>) -> Self {
        Self { account: lossy_text(account).into(), tier: tier.map(|tier| lossy_text(tier).into()) }
    }
}

/// A keyed hasher for the values of one identity attribute.
///
/// Only hashes are stored, because a value may be a secret such as an API key. Nobody can test
/// guesses against the hashes without the seed.
#[derive(Clone, Copy)]
pub struct IdentityHasher {
    space: KeySpace,
    /// The `number` of the [`IdentityIndex`] that holds these hashes.
    identity_index: u64,
}

/// The first byte of a hash. It never occurs in UTF-8, so no value can be mistaken for a hash.
/// `docs/internals/formats/disk.md` describes the other bytes.
const HASH_TAG: u8 = 0xFF;

const DIGEST_BYTES: usize = size_of::<u128>();

const HASH_BYTES: usize = 1 + DIGEST_BYTES;

/// The digest and its checksum. See [`IdentityHasher::format_id`].
const ID_BYTES: usize = DIGEST_BYTES + size_of::<u32>();

impl IdentityHasher {
    pub(crate) fn new(seed: &Seed, api: &str, attribute: &str) -> Self {
        let space = KeySpace::derive(seed, ["identity", api, attribute].map(str::as_bytes));
        Self { space, identity_index: identity_index_number(api, attribute) }
    }

    #[inline]
    fn key(&self, value: &[u8]) -> u128 {
        let [high, low] = self.space.key_of_one(value).to_words();
        u128::from(high) << 64 | u128::from(low)
    }

    pub(crate) fn hash(&self, value: &[u8]) -> [u8; HASH_BYTES] {
        key_to_hash(self.key(value))
    }

    /// Formats a hash in hexadecimal for export, followed by an 8-digit checksum.
    ///
    /// The checksum ties the hash to this seed, API and attribute. Without it, a foreign hash could
    /// be imported, but would never match a request.
    pub fn format_id(&self, hash: &[u8]) -> String {
        format!("{:032x}{:08x}", hash_to_key(hash).unwrap_or_default(), self.key(hash) as u32)
    }

    /// Parses the output of [`Self::format_id`] and verifies its checksum. The error is a message
    /// for the operator.
    pub fn parse_id(&self, id: &str) -> Result<Box<[u8]>, &'static str> {
        let bytes: [u8; ID_BYTES] = hex::parse(id.as_bytes())
            .ok_or("`id` must be 40 hexadecimal digits, as in an export")?;
        let (digest, checksum) = bytes.split_at(DIGEST_BYTES);
        let hash = [&[HASH_TAG], digest].concat();

        if checksum != (self.key(&hash) as u32).to_be_bytes() {
            return Err(
                "`id` was changed, or is from another cluster, API or attribute; only the \
                        value itself can be imported there",
            );
        }
        Ok(hash.into())
    }
}

pub(crate) fn is_hash(bytes: &[u8]) -> bool {
    hash_to_key(bytes).is_some()
}

fn hash_to_key(hash: &[u8]) -> Option<u128> {
    Some(u128::from_be_bytes(hash.strip_prefix(&[HASH_TAG])?.try_into().ok()?))
}

fn key_to_hash(key: u128) -> [u8; HASH_BYTES] {
    let mut hash = [HASH_TAG; HASH_BYTES];
    hash[1..].copy_from_slice(&key.to_be_bytes());
    hash
}

const SHORT_HASH_BYTES: usize = 6;

/// Returns a prefix of `hash` for display, long enough to tell values apart.
pub fn short_hash(hash: &[u8]) -> String {
    let bytes = hash.iter().skip(1).take(SHORT_HASH_BYTES);
    format!("{:012x}", bytes.fold(0, |all, byte| all << 8 | u64::from(*byte)))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub api: Box<str>,
    /// The identifying attribute, such as `api_key`.
    pub attribute: Box<str>,
    /// The keyed hash of the attribute's value. See [`crate::Policy::identity_hash`].
    pub value: Box<[u8]>,
    pub account: Account,
}

impl Identity {
    /// Returns whether this records an account's tier or another of its attributes.
    pub fn is_account(&self) -> bool {
        is_account_record(&self.attribute)
    }
}

/// All recorded identities and accounts. Clones share their data, which is held in persistent
/// tries.
#[derive(Clone, Debug, Default)]
pub struct Identities {
    /// Sorted by number. No index is empty.
    identity_indexes: Vec<IdentityIndex>,
    count: usize,
    account_record_count: usize,
    transition_indexes: usize,
    bytes: u64,
}

/// The identities for one attribute of one API.
#[derive(Clone, Debug)]
pub struct IdentityIndex {
    /// A hash of the API and attribute names, by which checks find this index.
    number: u64,
    pub api: Arc<str>,
    pub attribute: Arc<str>,
    accounts: Trie<u8>,
}

/// An upper bound on the memory of an index, excluding its identities.
const IDENTITY_INDEX_BYTES: u64 = 1024;

pub(crate) fn identity_index_number(api: &str, attribute: &str) -> u64 {
    Fingerprint::new().update(api.as_bytes()).update(attribute.as_bytes()).finish()
}

impl IdentityIndex {
    pub fn count(&self) -> usize {
        self.accounts.len()
    }

    /// Iterates in order of hash, starting at the digest `key`.
    pub fn iter_from(&self, key: u128) -> impl Iterator<Item = ([u8; HASH_BYTES], AccountRef<'_>)> {
        let entries = self.accounts.iter_from(key);
        entries.filter_map(|(key, bytes)| Some((key_to_hash(key), AccountRef::decode(bytes)?)))
    }
}

impl Identities {
    /// Records an identity. It is ignored if `value` is not a hash, because no lookup could find
    /// it.
    pub fn put(&mut self, Identity { api, attribute, value, account }: &Identity) {
        if let Some(key) = hash_to_key(value) {
            self.update_index(api, attribute, |accounts| accounts.insert(key, &account.encode()));
        }
    }

    pub fn remove(&mut self, api: &str, attribute: &str, hash: &[u8]) {
        if let Some(key) = hash_to_key(hash) {
            self.update_index(api, attribute, |accounts| accounts.remove(key));
        }
    }

    fn find_or_add_index(&mut self, api: &str, attribute: &str) -> usize {
        let number = identity_index_number(api, attribute);
        let position = match self.position(number) {
            Ok(position) => return position,
            Err(position) => position,
        };

        let index = IdentityIndex {
            number,
            api: api.into(),
            attribute: attribute.into(),
            accounts: Trie::default(),
        };
        self.identity_indexes.insert(position, index);
        self.transition_indexes += usize::from(is_transition(attribute));
        self.bytes += IDENTITY_INDEX_BYTES;
        position
    }

    /// Applies `change` to an attribute's index, and updates the counts.
    fn update_index(&mut self, api: &str, attribute: &str, change: impl FnOnce(&mut Trie<u8>)) {
        let position = self.find_or_add_index(api, attribute);

        let count = if is_account_record(attribute) {
            &mut self.account_record_count
        } else {
            &mut self.count
        };
        let accounts = &mut self.identity_indexes[position].accounts;
        let had = accounts.len();
        let had_bytes = accounts.bytes();
        change(accounts);
        *count = *count + accounts.len() - had;
        self.bytes = self.bytes + accounts.bytes() - had_bytes;

        if accounts.is_empty() {
            self.identity_indexes.remove(position);
            self.transition_indexes -= usize::from(is_transition(attribute));
            self.bytes -= IDENTITY_INDEX_BYTES;
        }
    }

    #[inline]
    fn position(&self, number: u64) -> Result<usize, usize> {
        self.identity_indexes.binary_search_by_key(&number, |index| index.number)
    }

    /// Looks up an identity by its hash.
    pub fn get(&self, api: &str, attribute: &str, hash: &[u8]) -> Option<AccountRef<'_>> {
        let identity_index =
            &self.identity_indexes[self.position(identity_index_number(api, attribute)).ok()?];
        AccountRef::decode(identity_index.accounts.get(hash_to_key(hash)?)?)
    }

    /// Looks up an identity by its unhashed value.
    #[inline]
    pub fn find(&self, hasher: &IdentityHasher, value: &[u8]) -> Option<AccountRef<'_>> {
        let identity_index =
            self.identity_indexes.get(self.position(hasher.identity_index).ok()?)?;
        AccountRef::decode(identity_index.accounts.get(hasher.key(value))?)
    }

    /// Returns the value of an account's attribute, and the account's transition from the index
    /// numbered `transitions`.
    #[inline]
    pub(crate) fn find_with_transition(
        &self,
        hasher: &IdentityHasher,
        account: &[u8],
        transitions: u64,
    ) -> (Option<&[u8]>, Option<&[u8]>) {
        let mut key = None;
        let mut text_in = |identity_index: u64| {
            let identity_index = self.identity_indexes.get(self.position(identity_index).ok()?)?;
            let key = *key.get_or_insert_with(|| hasher.key(account));
            AccountRef::decode(identity_index.accounts.get(key)?)?.tier
        };
        (text_in(hasher.identity_index), text_in(transitions))
    }

    #[inline]
    pub fn has_transitions(&self) -> bool {
        self.transition_indexes > 0
    }

    /// Looks up an IP address. Data format 3 can hold the hash of a non-canonical spelling, which
    /// only that spelling matches.
    #[inline(never)]
    pub(crate) fn find_address(
        &self,
        hasher: &IdentityHasher,
        value: &[u8],
    ) -> Option<AccountRef<'_>> {
        let mut text = [0; TEXT_BYTES];
        let canonical = address::canonicalize(value, &mut text);
        match self.find(hasher, canonical) {
            None if canonical != value => self.find(hasher, value),
            found => found,
        }
    }

    /// Returns an identity's account with its effective tier. `accounts` is the hasher for the
    /// API's account names.
    pub fn with_tier<'a>(
        &'a self,
        accounts: &IdentityHasher,
        recorded: AccountRef<'a>,
    ) -> AccountRef<'a> {
        self.find(accounts, recorded.account).unwrap_or(recorded)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.identity_indexes.is_empty()
    }

    /// Returns the number of identities, excluding account records.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the total number of tiers, other attributes and transitions of all accounts.
    pub fn account_record_count(&self) -> usize {
        self.account_record_count
    }

    /// Returns an upper bound on memory use, which is the same for equal records.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns what an identity adds to [`Self::bytes`].
    pub fn bytes_of(account: &Account) -> u64 {
        Trie::<u8>::bytes_of(
            1 + account.tier.as_deref().map_or(0, str::len) + account.account.len(),
        )
    }

    /// Returns the name and index of each account attribute that is recorded for `api`.
    pub fn account_indexes(&self, api: &str) -> impl Iterator<Item = (&str, &IdentityIndex)> {
        let of_api = self.identity_indexes().into_iter().filter(move |index| *index.api == *api);
        of_api.filter_map(|index| Some((account_attribute(&index.attribute)?, index)))
    }

    pub fn has_identity_index(&self, api: &str, attribute: &str) -> bool {
        self.position(identity_index_number(api, attribute)).is_ok()
    }

    /// Returns all indexes, sorted by API and attribute.
    pub fn identity_indexes(&self) -> Vec<&IdentityIndex> {
        let mut indexes: Vec<&IdentityIndex> = self.identity_indexes.iter().collect();
        indexes.cold_sort_by_key(|index| (&index.api, &index.attribute));
        indexes
    }

    /// Returns all identities and account records, sorted by API and attribute.
    pub fn iter(&self) -> impl Iterator<Item = Identity> {
        self.identity_indexes().into_iter().flat_map(|identity_index| {
            identity_index.iter_from(0).map(|(hash, account)| {
                let api = (*identity_index.api).into();
                let attribute = (*identity_index.attribute).into();
                Identity { api, attribute, value: hash.into(), account: account.into() }
            })
        })
    }
}

//! Identities: which account an API key, a session or a bot user belongs to, and which tier an
//! account has.
//!
//! An account's tier is recorded as an identity of the attribute [`ACCOUNT`], whose value is the
//! account's name. No policy can give that attribute to other identities. Each other attribute of
//! an account is recorded in the same way under a name of its own, see [`account_record_name`]. So to set
//! one never touches another.
//!
//! A [transition](crate::runtime::limit::transition) is recorded under the name of its calendar,
//! and the hash that the account has for the anchor, or else for the zone. So a check finds it
//! without another hash.

use std::sync::Arc;

use tollkeeper_engine::cold_sort::ColdSort;
use tollkeeper_engine::hex;
use tollkeeper_engine::key::{KeySpace, Seed};

use crate::fingerprint::Fingerprint;
use crate::runtime::collections::bytes::lossy_text;
use crate::runtime::collections::trie::Trie;

use super::address::{self, TEXT_BYTES};

/// The attribute that names the account, if the API maps identities to accounts.
pub const ACCOUNT: &str = "account";

/// Begins the names under which attributes of accounts are recorded. No attribute has a colon.
const ACCOUNT_ATTRIBUTE_PREFIX: &str = "account:";

/// The name under which an attribute of accounts is recorded. The value stands in
/// [`Account::tier`].
pub fn account_record_name(attribute: &str) -> String {
    format!("{ACCOUNT_ATTRIBUTE_PREFIX}{attribute}")
}

/// The attribute of accounts that is recorded under this name, if it is one.
pub fn account_attribute(recorded: &str) -> Option<&str> {
    recorded.strip_prefix(ACCOUNT_ATTRIBUTE_PREFIX)
}

/// Begins the names under which transitions are recorded.
pub(crate) const TRANSITION_PREFIX: &str = "windows:";

/// Whether the records under this name say how accounts get from old calendar windows to new ones.
pub fn is_transition(recorded: &str) -> bool {
    recorded.starts_with(TRANSITION_PREFIX)
}

/// Whether the records under this name are about accounts, and not about identities.
pub fn is_account_record(recorded: &str) -> bool {
    recorded == ACCOUNT || account_attribute(recorded).is_some() || is_transition(recorded)
}

/// Whether a text is what databases write for no value.
pub fn is_null(text: &str) -> bool {
    ["null", "\\N", "(null)", "<null>", "[null]"].iter().any(|word| word.eq_ignore_ascii_case(text))
}

/// Whether a text is what databases or programs write for no value. Unlike those of [`is_null`],
/// some of them can be names too.
pub fn is_placeholder(text: &str) -> bool {
    is_null(text) || ["None", "nil", "undefined", "NaN", "N/A", "n/a"].contains(&text)
}

/// An attribute of accounts in a handle.
#[derive(Clone)]
pub(crate) struct AccountAttribute {
    pub(crate) slot: u16,
    pub(crate) hasher: IdentityHasher,
    pub(crate) default: Option<Box<[u8]>>,
}

/// The account that an identity belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// Name of the account.
    pub account: Box<str>,
    /// In the record of an account, its tier. Earlier releases recorded a tier with each identity.
    /// That one counts while the account has none.
    pub tier: Option<Box<str>>,
}

/// An [`Account`] where it is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccountRef<'a> {
    /// Name of the account.
    pub account: &'a [u8],
    /// See [`Account::tier`].
    pub tier: Option<&'a [u8]>,
}

impl Account {
    /// Its stored form: a byte that is one more than the length of the tier, or 0 without one,
    /// then the tier, and then the name.
    fn encode(&self) -> Vec<u8> {
        // No policy has a tier that is too long for this.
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

/// Hashes the values of an attribute that identifies accounts. Only the hashes are recorded,
/// because a value may be a secret, such as an API key. They are keyed, so that nobody can test
/// guesses without the instance's seed.
#[derive(Clone, Copy)]
pub struct IdentityHasher {
    space: KeySpace,
    /// See [`IdentityIndex::number`].
    identity_index: u64,
}

/// The first byte of each hash. `docs/internals/formats/disk.md` describes the rest.
const HASH_TAG: u8 = 0xFF;

const DIGEST_BYTES: usize = size_of::<u128>();

/// The mark and the digest.
const HASH_BYTES: usize = 1 + DIGEST_BYTES;

/// The digest and its checksum, see [`IdentityHasher::format_id`].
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

    /// A whole hash in hexadecimal digits, for exports. Eight more digits tell whether it was made
    /// with this seed, API and attribute: any other hash would be recorded, but never found.
    pub fn format_id(&self, hash: &[u8]) -> String {
        format!("{:032x}{:08x}", hash_to_key(hash).unwrap_or_default(), self.key(hash) as u32)
    }

    /// The hash in a text of [`IdentityHasher::format_id`].
    ///
    /// # Errors
    /// What is wrong with the text, in words.
    pub fn parse_id(&self, id: &str) -> Result<Box<[u8]>, &'static str> {
        let bytes: [u8; ID_BYTES] = hex::parse(id.as_bytes())
            .ok_or("`id` must be 40 hexadecimal digits, as an export has them")?;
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

/// Whether these bytes are a hash. A value is UTF-8, which never has the first byte of a hash.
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

/// Bytes of a hash that people see. That is enough to tell values apart.
const SHORT_HASH_BYTES: usize = 6;

/// The start of a hash, for people.
pub fn short_hash(hash: &[u8]) -> String {
    let bytes = hash.iter().skip(1).take(SHORT_HASH_BYTES);
    format!("{:012x}", bytes.fold(0, |all, byte| all << 8 | u64::from(*byte)))
}

/// One recorded identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Name of the API.
    pub api: Box<str>,
    /// The attribute, such as `api_key`.
    pub attribute: Box<str>,
    /// The keyed hash of its value: see [`Policy::identity_hash`](crate::Policy).
    pub value: Box<[u8]>,
    /// The account that it belongs to.
    pub account: Account,
}

impl Identity {
    /// Whether it records the tier or another attribute of an account.
    pub fn is_account(&self) -> bool {
        is_account_record(&self.attribute)
    }
}

/// All recorded identities and accounts. Clones share their data, see `trie.rs`.
#[derive(Clone, Debug, Default)]
pub struct Identities {
    /// Sorted by number. None is empty.
    identity_indexes: Vec<IdentityIndex>,
    count: usize,
    account_record_count: usize,
    transition_indexes: usize,
    bytes: u64,
}

/// The identities of one attribute of one API.
#[derive(Clone, Debug)]
pub struct IdentityIndex {
    /// A hash of the names, by which a check finds the identity index.
    number: u64,
    /// Name of the API.
    pub api: Arc<str>,
    /// The attribute.
    pub attribute: Arc<str>,
    accounts: Trie<u8>,
}

/// The most memory of an identity index without its identities.
const IDENTITY_INDEX_BYTES: u64 = 1024;

pub(crate) fn identity_index_number(api: &str, attribute: &str) -> u64 {
    Fingerprint::new().update(api.as_bytes()).update(attribute.as_bytes()).finish()
}

impl IdentityIndex {
    /// How many identities it has.
    pub fn count(&self) -> usize {
        self.accounts.len()
    }

    /// The hashes and accounts of its identities in the order of the hashes, from this number on.
    pub fn iter_from(&self, key: u128) -> impl Iterator<Item = ([u8; HASH_BYTES], AccountRef<'_>)> {
        let entries = self.accounts.iter_from(key);
        entries.filter_map(|(key, bytes)| Some((key_to_hash(key), AccountRef::decode(bytes)?)))
    }
}

impl Identities {
    /// Records an identity. One whose value is no hash could never be found, and is dropped.
    pub fn put(&mut self, Identity { api, attribute, value, account }: &Identity) {
        if let Some(key) = hash_to_key(value) {
            self.update_index(api, attribute, |accounts| accounts.insert(key, &account.encode()));
        }
    }

    /// Removes the identity with this hash.
    pub fn remove(&mut self, api: &str, attribute: &str, hash: &[u8]) {
        if let Some(key) = hash_to_key(hash) {
            self.update_index(api, attribute, |accounts| accounts.remove(key));
        }
    }

    /// The position of an attribute's index. It is added if it is new.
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

    /// Changes the index of an attribute, and keeps the counts in step with it.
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

    /// What is recorded for the identity with this hash.
    pub fn get(&self, api: &str, attribute: &str, hash: &[u8]) -> Option<AccountRef<'_>> {
        let identity_index =
            &self.identity_indexes[self.position(identity_index_number(api, attribute)).ok()?];
        AccountRef::decode(identity_index.accounts.get(hash_to_key(hash)?)?)
    }

    /// What is recorded for a value.
    #[inline]
    pub fn find(&self, hasher: &IdentityHasher, value: &[u8]) -> Option<AccountRef<'_>> {
        let identity_index =
            self.identity_indexes.get(self.position(hasher.identity_index).ok()?)?;
        AccountRef::decode(identity_index.accounts.get(hasher.key(value))?)
    }

    /// The value of an account's attribute, and its transition in the identity index with this
    /// number.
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

    /// Whether any account has a transition.
    #[inline]
    pub fn has_transitions(&self) -> bool {
        self.transition_indexes > 0
    }

    /// The account of an address. Data of format 3 can have the hash of an unusual spelling, which
    /// only that spelling finds.
    #[inline(never)]
    pub(crate) fn find_address(
        &self,
        hasher: &IdentityHasher,
        value: &[u8],
    ) -> Option<AccountRef<'_>> {
        let mut text = [0; TEXT_BYTES];
        let usual = address::canonicalize(value, &mut text);
        match self.find(hasher, usual) {
            None if usual != value => self.find(hasher, value),
            found => found,
        }
    }

    /// An identity's account with the tier that is in force. `accounts` hashes the API's accounts.
    pub fn with_tier<'a>(
        &'a self,
        accounts: &IdentityHasher,
        recorded: AccountRef<'a>,
    ) -> AccountRef<'a> {
        self.find(accounts, recorded.account).unwrap_or(recorded)
    }

    /// Whether there is neither an identity nor an account.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.identity_indexes.is_empty()
    }

    /// How many identities there are, without accounts.
    pub fn count(&self) -> usize {
        self.count
    }

    /// How many tiers, other attributes and transitions all accounts have together.
    pub fn account_record_count(&self) -> usize {
        self.account_record_count
    }

    /// The most memory that they take. The result is the same for equal records.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What an identity adds to [`Identities::bytes`].
    pub fn bytes_of(account: &Account) -> u64 {
        Trie::<u8>::bytes_of(
            1 + account.tier.as_deref().map_or(0, str::len) + account.account.len(),
        )
    }

    /// The attributes that are recorded for the accounts of an API, each with its records.
    pub fn account_indexes(&self, api: &str) -> impl Iterator<Item = (&str, &IdentityIndex)> {
        let of_api = self.identity_indexes().into_iter().filter(move |index| *index.api == *api);
        of_api.filter_map(|index| Some((account_attribute(&index.attribute)?, index)))
    }

    /// Whether anything is recorded under this name.
    pub fn has_identity_index(&self, api: &str, attribute: &str) -> bool {
        self.position(identity_index_number(api, attribute)).is_ok()
    }

    /// All identities and accounts, sorted by API and attribute.
    pub fn identity_indexes(&self) -> Vec<&IdentityIndex> {
        let mut indexes: Vec<&IdentityIndex> = self.identity_indexes.iter().collect();
        indexes.cold_sort_by_key(|index| (&index.api, &index.attribute));
        indexes
    }

    /// All identities and accounts, in the same order.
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

//! Identities: which account an API key, a session or a bot user belongs to.

use std::collections::HashMap;
use std::sync::Arc;

use crate::engine::key::{KeySpace, Seed};
use crate::policy::fingerprint::Fingerprint;
use crate::policy::maxima::IDENTITIES_MAX;

use super::address::{self, TEXT_BYTES};

/// The account that an identity belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// Name of the account.
    pub account: Box<str>,
    /// The account's tier, if it was recorded.
    pub tier: Option<Box<str>>,
}

/// Hashes the values of an attribute that identifies accounts. Only the hashes are recorded, because
/// a value may be a secret, such as an API key. They are keyed, so that nobody can test guesses
/// without the instance's seed.
#[derive(Clone, Copy)]
pub(crate) struct IdentityHasher(KeySpace);

/// The first byte of each hash. `docs/formats/disk.md` describes the rest.
const HASH_MARK: u8 = 0xFF;

const HASH_BYTES: usize = 17;

impl IdentityHasher {
    pub(crate) fn new(seed: &Seed, api: &str, attribute: &str) -> Self {
        Self(KeySpace::derive(seed, ["identity", api, attribute].map(str::as_bytes)))
    }

    #[inline]
    pub(crate) fn hash(&self, value: &[u8]) -> [u8; HASH_BYTES] {
        let [high, low] = self.0.key_of_one(value).words();
        let mut hash = [HASH_MARK; HASH_BYTES];
        hash[1..9].copy_from_slice(&high.to_be_bytes());
        hash[9..].copy_from_slice(&low.to_be_bytes());
        hash
    }
}

/// Whether these bytes are a hash. A value is UTF-8, which never has the first byte of a hash.
pub(crate) fn is_hash(bytes: &[u8]) -> bool {
    bytes.len() == HASH_BYTES && bytes[0] == HASH_MARK
}

/// Bytes of a hash that people see. That is enough to tell values apart.
const SHORT_HASH_BYTES: usize = 6;

/// The start of a hash, for people.
pub fn short_hash(hash: &[u8]) -> String {
    hash.iter().skip(1).take(SHORT_HASH_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

/// One recorded identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Name of the API.
    pub api: Box<str>,
    /// The attribute, such as `api_key`.
    pub attribute: Box<str>,
    /// The keyed hash of its value: see [`Policy::identity_hash`](crate::policy::Policy).
    pub value: Box<[u8]>,
    /// The account that it belongs to.
    pub account: Account,
}

/// All recorded identities.
///
/// Clones share their data. A change copies one shard of `SHARDS`, so readers keep the version
/// that they have.
#[derive(Clone, Debug, Default)]
pub struct Identities {
    /// Empty until the first identity is recorded.
    shards: Vec<Arc<Shard>>,
    count: usize,
}

/// Identities by the hash of their value. API and attribute are part of the hash.
type Shard = HashMap<Box<[u8]>, Identity>;

/// Number of shards.
const SHARDS: usize = 1024;

/// Operator: as many identities are recorded as may be: [`IDENTITIES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooManyIdentities;

impl Identities {
    /// Records an identity. Returns the account that it belonged to before.
    ///
    /// # Errors
    /// If there is no room for another identity.
    pub fn put(&mut self, identity: Identity) -> Result<Option<Account>, TooManyIdentities> {
        let before = self.find(&identity.value).cloned();
        if before.is_none() {
            if self.count >= IDENTITIES_MAX {
                return Err(TooManyIdentities);
            }
            self.count += 1;
        }
        if self.shards.is_empty() {
            self.shards = vec![Arc::default(); SHARDS];
        }
        let shard = Arc::make_mut(&mut self.shards[shard_of(&identity.value)]);
        shard.insert(identity.value.clone(), identity);
        Ok(before)
    }

    /// Removes the identity with this hash, and returns its account.
    pub fn remove(&mut self, hash: &[u8]) -> Option<Account> {
        self.find(hash)?;
        let removed = Arc::make_mut(&mut self.shards[shard_of(hash)]).remove(hash)?;
        self.count -= 1;
        Some(removed.account)
    }

    /// The account of the identity with this hash.
    #[inline]
    pub fn find(&self, hash: &[u8]) -> Option<&Account> {
        Some(&self.shards.get(shard_of(hash))?.get(hash)?.account)
    }

    /// The account of an address. Data of 406ee3e can have the hash of an unusual spelling, which
    /// only that spelling finds.
    #[inline(never)]
    pub(crate) fn find_address(&self, hasher: &IdentityHasher, value: &[u8]) -> Option<&Account> {
        let mut text = [0; TEXT_BYTES];
        let usual = address::usual(value, &mut text);
        let as_sent = || (usual != value).then(|| self.find(&hasher.hash(value)))?;
        self.find(&hasher.hash(usual)).or_else(as_sent)
    }

    /// How many identities there are.
    pub fn count(&self) -> usize {
        self.count
    }

    /// All identities, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Identity> {
        self.shards.iter().flat_map(|shard| shard.values())
    }
}

/// Spreads ordinary values evenly. Whoever chooses values that collide here gains nothing: the map
/// of the shard has a keyed hash of its own.
fn shard_of(value: &[u8]) -> usize {
    let hash = Fingerprint::new().part(value).finish();
    (hash ^ hash >> 32) as usize % SHARDS
}

//! Caches the hash of a connection's last script. Some clients send the same text with every
//! `EVAL`, and comparing is faster than hashing.

use tollkeeper_redis::lua::sha1_hex;

/// Longer scripts are not cached.
const LAST_BYTES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct LastScript(Option<HashedScript>);

struct HashedScript {
    text: Box<[u8]>,
    hash: [u8; 40],
}

impl LastScript {
    pub(super) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |last| last.text.len())
    }

    /// Returns the SHA-1 of `text` in hexadecimal.
    pub(super) fn hash(&mut self, text: &[u8]) -> [u8; 40] {
        match &self.0 {
            Some(last) if *last.text == *text => last.hash,
            _ if text.len() > LAST_BYTES_MAX => sha1_hex(text),
            _ => self.0.insert(HashedScript { text: text.into(), hash: sha1_hex(text) }).hash,
        }
    }
}

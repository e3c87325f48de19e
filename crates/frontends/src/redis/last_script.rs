//! Saves hashing a script that a client sends again and again.

use tollkeeper_redis::lua::sha1_hex;

/// The most bytes of a script that a connection remembers.
const LAST_BYTES_MAX: usize = 4096;

/// The last script that a connection sent as text. Some clients send it with every call, and
/// comparing is faster than hashing.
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

    pub(super) fn hash(&mut self, text: &[u8]) -> [u8; 40] {
        match &self.0 {
            Some(last) if *last.text == *text => last.hash,
            _ if text.len() > LAST_BYTES_MAX => sha1_hex(text),
            _ => self.0.insert(HashedScript { text: text.into(), hash: sha1_hex(text) }).hash,
        }
    }
}

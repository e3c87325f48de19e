//! Parses Heroku's logs, in which each line has a timestamp and a source before its text.
//!
//! | written by | a router line |
//! | --- | --- |
//! | `heroku logs`, or syslog behind a drain | `TIME heroku[router]: at=info …` |
//! | a drain | `231 <158>1 TIME host heroku router - at=info …` |
//! | Papertrail's archives | `ID TIME … heroku/router at=info …` |
//!
//! The router and the application may both log each request, so only one source is used. That is
//! the router, unless [`SourceSample::can_replace`] prefers the application.

use std::collections::BTreeSet;

use memchr::memmem;

use crate::error::LineError;
use crate::fields::Fields;
use crate::fields::names::{FORWARDED, FieldNames, IP, MappingCache};
use crate::formats::HEROKU;
use crate::formats::quoting::{Escapes, for_each_pair, unescape};
use crate::input::prefix::prefix_splits;
use crate::options::BASE_VALUES;

/// The errors with which Heroku reports that it dropped log lines.
const DROP_NOTICES: [&[u8]; 4] = [b"Error L10", b"Error L11", b"Error L12", b"Error L13"];

/// How far the application's request count may differ from the router's. The sample can end between
/// the two lines of a request.
const COUNT_TOLERANCE_PERCENT: usize = 10;

/// A summary of the sampled requests from either the router or the application.
#[derive(Default)]
pub(crate) struct SourceSample {
    requests: usize,
    /// The indices of the optional wanted values that occurred.
    values: BTreeSet<usize>,
    clients: Vec<Vec<u8>>,
}

impl SourceSample {
    pub(crate) fn add(&mut self, fields: &Fields) {
        self.requests += 1;
        for (index, value) in fields.values().enumerate().skip(BASE_VALUES.len()) {
            if value.is_some_and(|value| !value.is_empty()) {
                self.values.insert(index);
            }
        }

        let last_hop =
            fields.get(FORWARDED).and_then(|all| all.rsplit(|byte| *byte == b',').next());
        self.clients.extend(fields.get(IP).or(last_hop).map(|client| client.trim_ascii().to_vec()));
    }

    /// Returns whether this source logs about the same requests and clients as `router`, with
    /// strictly more of the wanted values.
    ///
    /// Clients are compared because an application that logs the router's address would distort
    /// limits per `ip`.
    pub(super) fn can_replace(&self, router: &Self) -> bool {
        let count_difference = self.requests.abs_diff(router.requests);
        let known_clients = self.clients.iter().filter(|client| router.clients.contains(client));
        count_difference * 100 <= router.requests * COUNT_TOLERANCE_PERCENT
            && self.values.len() > router.values.len()
            && self.values.is_superset(&router.values)
            && known_clients.count() * 2 >= self.clients.len()
    }
}

pub(crate) struct HerokuLine<'l> {
    time: &'l [u8],
    /// Whether the source is `heroku` rather than `app`.
    pub(crate) is_from_platform: bool,
    pub(crate) is_from_router: bool,
    text: &'l [u8],
}

impl<'l> HerokuLine<'l> {
    /// Returns `None` if `line` is not from Heroku. The first source in the line counts, because
    /// the text may quote other lines.
    pub(crate) fn parse(line: &'l [u8]) -> Option<Self> {
        let mut time = None;
        for prefix_split in prefix_splits(line) {
            if is_time(prefix_split.last_word) {
                time = Some(prefix_split.last_word);
            }
            if let Some(line) = time.and_then(|time| Self::from_source(time, prefix_split.rest)) {
                return Some(line);
            }
        }
        None
    }

    fn from_source(time: &'l [u8], rest: &'l [u8]) -> Option<Self> {
        let (is_from_platform, rest) = match rest.strip_prefix(b"heroku") {
            Some(rest) => (true, rest),
            None => (false, rest.strip_prefix(b"app")?),
        };
        let (separator, rest) = rest.split_first()?;
        let is_name_byte = |byte: &&u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
        let (process, rest) = rest.split_at(rest.iter().take_while(is_name_byte).count());

        // Heroku names the process, as in `app[web.1]`. A number, as in `app[412]`, is plain
        // syslog.
        if !process.first()?.is_ascii_alphabetic() {
            return None;
        }
        let rest = match separator {
            b'[' => rest.strip_prefix(b"]")?,
            b' ' => rest.strip_prefix(b" -")?,
            b'/' => rest,
            _ => return None,
        };

        let padding = rest.iter().take_while(|byte| b":- \t".contains(byte)).count();
        Some(Self {
            time,
            is_from_platform,
            is_from_router: is_from_platform && process == b"router",
            text: &rest[padding..],
        })
    }

    /// Fills `fields` from a router line. Any other line is an error.
    pub(crate) fn read(
        &self,
        names: &FieldNames,
        cache: &mut MappingCache,
        fields: &mut Fields,
    ) -> Result<(), LineError> {
        if DROP_NOTICES.iter().any(|notice| self.text.starts_with(notice)) {
            return Err(LineError::DropNotice);
        }
        // A drain frames lines by length, so several may be joined without line breaks.
        if memmem::find(self.text, b" heroku router - ").is_some() {
            return Err(LineError::MultipleRequests);
        }
        if !self.is_from_router {
            return Err(if self.is_from_platform {
                LineError::ServerMessage
            } else {
                LineError::HerokuApplication
            });
        }
        if memmem::find_iter(self.text, b" method=").nth(1).is_some() {
            return Err(LineError::MultipleRequests);
        }

        fields.clear();
        // The path is split off separately, because it can contain unescaped quotes and
        // backslashes, but no spaces.
        let (before, path, after) = split_at_path(self.text).ok_or(LineError::Request)?;
        let mut put = |name: &[u8], value: &[u8]| {
            cache.with_mapping(names, name, &HEROKU, |field_mapping| {
                fields.set(field_mapping, value)
            });
        };
        for_each_pair(before, Escapes::Backslash, &mut put);
        for_each_pair(after, Escapes::Backslash, &mut put);
        put(b"path", &unescape(path));
        put(b"time", self.time);
        Ok(())
    }
}

/// Returns the text before the path, the path, and the text after it.
fn split_at_path(text: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    const NAME: &[u8] = b" path=";
    let (before, rest) = text.split_at(memmem::find(text, NAME)?);
    let rest = &rest[NAME.len()..];

    let (path, after) = rest.split_at(memmem::find(rest, b" host=")?);
    let path = if let [b'"', quoted @ .., b'"'] = path { quoted } else { path };
    Some((before, path, after))
}

fn is_time(word: &[u8]) -> bool {
    matches!(word, [b'0'..=b'9', _, _, _, b'-', _, _, b'-', _, _, b'T', ..])
}

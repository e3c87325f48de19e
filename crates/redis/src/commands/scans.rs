//! The commands that go through all keys of a database, or through all elements of a key.
//!
//! A cursor is a position among hashes: of the names of keys, or of the elements. So whatever
//! exists during a whole scan is shown exactly once, no matter what else is added or removed.

use tollkeeper_engine::store::{PAGES, ValueKind};

use crate::draft::{BYTES_PER_STEP, Draft};
use crate::number_text::{Decimal, REDIS_DIGITS, general};
use crate::reply::Reply;

use super::Access::{List, Read};
use super::arguments::{Keyword, SYNTAX, integer};
use super::glob::Glob;
use super::sorted_sets::{SortedSet, member_of, score_of};
use super::values::{
    Checked, ELEMENT_BYTES, ReplySize, bulk, check_budget, number, open, spend, type_name,
};
use super::{Command, NO_KEY, ONE_KEY, Replied, Words, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("dbsize", 1, NO_KEY, Read, dbsize),
    row("keys", 2, NO_KEY, List, keys),
    row("scan", at_least(2), NO_KEY, List, scan),
    row("hscan", at_least(3), ONE_KEY, Read, |draft, words| {
        scan_key(draft, words, ValueKind::Hash)
    }),
    row("sscan", at_least(3), ONE_KEY, Read, |draft, words| scan_key(draft, words, ValueKind::Set)),
    row("zscan", at_least(3), ONE_KEY, Read, |draft, words| {
        scan_key(draft, words, ValueKind::SortedSet)
    }),
];

/// The steps after which one call of `SCAN` ends, besides those for its `COUNT`. They are enough
/// for all pages of a nearly empty store, and fewer than the [budget](crate::budget) of a first
/// try.
const SCAN_STEPS: u64 = 12_000;

/// The further steps for each name that `COUNT` asks for: `COUNT 100` adds 1,600.
const STEPS_PER_NAME: u64 = 16;

/// The `COUNT` of a scan that gives none.
const DEFAULT_COUNT: usize = 10;

/// A higher `COUNT` is taken for this one.
const COUNT_MAX: usize = 10_000;

/// The same with `TYPE`, for which each key is opened.
const TYPED_COUNT_MAX: usize = 500;

/// About the most bytes of one reply of a scan. The elements of nearly any key fit into one reply.
const REPLY_BYTES: usize = 128 << 10;

struct Options<'a> {
    pattern: &'a [u8],
    count: usize,
    type_name: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(words: Words<'a>, allowed: &[&[u8]]) -> Checked<Self> {
        let mut options = Self { pattern: b"*", count: DEFAULT_COUNT, type_name: None };
        for option in words.chunks(2) {
            let &[name, value] = option else { return Err(SYNTAX) };
            match &*Keyword::of(name) {
                name if !allowed.contains(&name) => return Err(SYNTAX),
                b"match" => options.pattern = value,
                b"type" => options.type_name = Some(value),
                _ => match integer(value)? {
                    ..1 => return Err(SYNTAX),
                    count => options.count = count as usize,
                },
            }
        }
        Ok(options)
    }
}

/// Reads a cursor as C's `strtoul` does.
fn cursor(word: &[u8]) -> Checked<u64> {
    let size = |digits| core::str::from_utf8(digits).ok()?.parse::<u64>().ok();
    let cursor = match word {
        [] => Some(0),
        [b'-', b'0'..=b'9', ..] => size(&word[1..]).map(u64::wrapping_neg),
        _ => size(word),
    };
    cursor.ok_or("ERR invalid cursor")
}

fn with_cursor(cursor: u64, elements: Vec<Reply>) -> Reply {
    Reply::Array(vec![bulk(&Decimal::of(cursor as i64)), Reply::Array(elements)])
}

/// `DBSIZE`.
fn dbsize(draft: &mut Draft, _: Words) -> Replied {
    let mut count = 0_usize;
    for page in 0..PAGES {
        draft.names_in(page, |_| count += 1);
        check_budget(draft)?;
    }
    Ok(number(count))
}

/// The names that match a pattern, from one page after the other.
struct Names<'a> {
    glob: Glob<'a>,
    size: ReplySize,
    found: Vec<Reply>,
    /// How many names it has read, with those that do not match.
    read: usize,
}

impl<'a> Names<'a> {
    fn new(pattern: &'a [u8], draft: &Draft) -> Self {
        Self {
            glob: Glob::new(pattern, draft),
            size: ReplySize::default(),
            found: Vec::new(),
            read: 0,
        }
    }

    fn read_page(&mut self, draft: &mut Draft, page: usize) -> Checked {
        let before = self.found.len();
        let mut bytes = 0;
        draft.names_in(page, |name| {
            self.read += 1;
            if self.glob.matches(name) {
                bytes += name.len();
                self.found.push(bulk(name));
            }
        });

        self.glob.spend_steps(draft)?;
        self.size.add(draft, self.found.len() - before, bytes)
    }
}

/// `KEYS pattern`.
fn keys(draft: &mut Draft, words: Words) -> Replied {
    let mut names = Names::new(words[1], draft);
    for page in 0..PAGES {
        names.read_page(draft, page)?;
    }
    Ok(Reply::Array(names.found))
}

/// `SCAN cursor [MATCH pattern] [COUNT n] [TYPE type]`.
fn scan(draft: &mut Draft, words: Words) -> Replied {
    let mut page = cursor(words[1])?.min(PAGES as u64) as usize;
    let options = Options::parse(&words[2..], &[b"match", b"count", b"type"])?;
    let count = options.count.min(options.type_name.map_or(COUNT_MAX, |_| TYPED_COUNT_MAX));
    let steps_max = draft.budget.spent() + SCAN_STEPS + STEPS_PER_NAME * count as u64;

    let mut names = Names::new(options.pattern, draft);
    while page < PAGES && names.read < count && names.size.bytes() < REPLY_BYTES {
        names.read_page(draft, page)?;
        page += 1;
        if draft.budget.spent() >= steps_max {
            break;
        }
    }

    if let Some(wanted) = options.type_name {
        names.found.retain(|name| {
            let key = match name {
                Reply::Bulk(name) if check_budget(draft).is_ok() => draft.open(name),
                _ => return false,
            };
            type_name(draft.kind(key)).eq_ignore_ascii_case(wanted)
        });
    }
    // After the last page the cursor is 0, which tells the client that the scan is complete.
    Ok(with_cursor((page % PAGES) as u64, names.found))
}

/// The position of an element in a scan: its FNV-1a hash, mixed. All nodes must agree on it.
fn position(element: &[u8]) -> u64 {
    const FNV_OFFSET: u32 = 0x811c_9dc5;
    const FNV_PRIME: u32 = 0x0100_0193;
    const GOLDEN_RATIO: u32 = 0x9e37_79b1;

    let mut hash = FNV_OFFSET;
    for byte in element {
        hash = (hash ^ u32::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    hash.wrapping_mul(GOLDEN_RATIO).into()
}

/// `HSCAN key cursor [MATCH pattern] [COUNT n]`, `SSCAN` and `ZSCAN`.
fn scan_key(draft: &mut Draft, words: Words, kind: ValueKind) -> Replied {
    const END: u64 = 1 << u32::BITS;

    let start = cursor(words[2])? % END;
    let key = open(draft, words[1], kind)?;
    if draft.kind(key).is_none() {
        return Ok(with_cursor(0, Vec::new()));
    }

    let pattern = Options::parse(&words[3..], &[b"match", b"count"])?.pattern;
    let items = draft.items(key).clone();
    // For a hash or a set this counts all items. It leaves out the second half of a large sorted
    // set.
    let count = SortedSet { key }.len(draft);
    spend(draft, count + 8 * items.size() / BYTES_PER_STEP)?;

    // Each reply covers an equal span of the positions.
    let replies = (items.size() + count * ELEMENT_BYTES) / REPLY_BYTES + 1;
    let end = END.min(start + END.div_ceil(replies as u64));

    let mut glob = Glob::new(pattern, draft);
    let mut size = ReplySize::default();
    let mut found = Vec::new();
    let mut items = items.range(0..count);
    while let Some(item) = items.next() {
        let name = if kind == ValueKind::SortedSet { member_of(item) } else { item };
        let value = (kind == ValueKind::Hash).then(|| items.next().unwrap_or_default());
        if (start..end).contains(&position(name)) && glob.matches(name) {
            size.add(draft, 2, item.len() + value.map_or(0, <[u8]>::len))?;
            found.push(bulk(name));
            found.extend(value.map(bulk));
            if kind == ValueKind::SortedSet {
                found.push(score_text(score_of(item)));
            }
        }
    }

    glob.spend_steps(draft)?;
    Ok(with_cursor(end % END, found))
}

/// `ZSCAN` has scores as text, and writes integers up to 2^62 with all their digits.
fn score_text(score: f64) -> Reply {
    if score.fract() == 0.0 && score.abs() <= (1_u64 << 62) as f64 {
        bulk(&Decimal::of(score as i64))
    } else {
        Reply::Bulk(general(score, REDIS_DIGITS).into_bytes())
    }
}

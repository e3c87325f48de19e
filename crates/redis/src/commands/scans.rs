//! Commands that iterate over the keys of a database or the elements of a key.
//!
//! A `SCAN` cursor is a page number of the store. The cursor of `HSCAN`, `SSCAN` and `ZSCAN` is a
//! position in a 32-bit hash space. Pages and positions depend only on hashes of names, so anything
//! that exists throughout a scan is returned exactly once, whatever else is added or removed.

use tollkeeper_engine::store::{PAGES, ValueKind};

use crate::number_text::{Decimal, REDIS_DIGITS, format_general};
use crate::reply::Reply;
use crate::staged_writes::{BYTES_PER_STEP, StagedWrites};

use super::KeyAccess::{List, Read};
use super::arguments::{Keyword, SYNTAX, integer};
use super::glob::Glob;
use super::sorted_sets::{SortedSet, item_member, item_score};
use super::values::{
    ELEMENT_BYTES, RedisResult, ReplySize, bulk, check_budget, number, open, spend, type_name,
};
use super::{Args, Command, CommandResult, NO_KEY, ONE_KEY, at_least, row};

pub(super) const COMMANDS: &[Command] = &[
    row("dbsize", 1, NO_KEY, Read, dbsize),
    row("keys", 2, NO_KEY, List, keys),
    row("scan", at_least(2), NO_KEY, List, scan),
    row("hscan", at_least(3), ONE_KEY, Read, |staged, words| {
        scan_key(staged, words, ValueKind::Hash)
    }),
    row("sscan", at_least(3), ONE_KEY, Read, |staged, words| {
        scan_key(staged, words, ValueKind::Set)
    }),
    row("zscan", at_least(3), ONE_KEY, Read, |staged, words| {
        scan_key(staged, words, ValueKind::SortedSet)
    }),
];

/// A `SCAN` call stops after this many steps, plus `STEPS_PER_NAME` times its `COUNT`. This covers
/// all pages of a nearly empty store, and is less than the fast budget.
const SCAN_STEPS: u64 = 12_000;

const STEPS_PER_NAME: u64 = 16;

const DEFAULT_COUNT: usize = 10;

/// A larger `COUNT` is clamped.
const COUNT_MAX: usize = 10_000;

/// The maximum `COUNT` with `TYPE`, which has to open each matching key.
const TYPED_COUNT_MAX: usize = 500;

/// The approximate maximum size of one reply of a scan. Nearly all values fit in one reply.
const TARGET_REPLY_BYTES: usize = 128 << 10;

struct Options<'a> {
    pattern: &'a [u8],
    count: usize,
    type_name: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(words: Args<'a>, allowed: &[&[u8]]) -> RedisResult<Self> {
        let mut options = Self { pattern: b"*", count: DEFAULT_COUNT, type_name: None };
        for option in words.chunks(2) {
            let &[name, value] = option else { return Err(SYNTAX) };
            match &*Keyword::new(name) {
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

/// Parses a cursor like `strtoul`: empty text is 0, and negative numbers wrap.
fn cursor(word: &[u8]) -> RedisResult<u64> {
    let size = |digits| core::str::from_utf8(digits).ok()?.parse::<u64>().ok();
    let cursor = match word {
        [] => Some(0),
        [b'-', b'0'..=b'9', ..] => size(&word[1..]).map(u64::wrapping_neg),
        _ => size(word),
    };
    cursor.ok_or("ERR invalid cursor")
}

fn with_cursor(cursor: u64, elements: Vec<Reply>) -> Reply {
    Reply::Array(vec![bulk(&Decimal::new(cursor as i64)), Reply::Array(elements)])
}

fn dbsize(staged: &mut StagedWrites, _: Args) -> CommandResult {
    let mut count = 0_usize;
    for page in 0..PAGES {
        staged.for_each_name(page, |_| count += 1);
        check_budget(staged)?;
    }
    Ok(number(count))
}

struct NameCollector<'a> {
    glob: Glob<'a>,
    size: ReplySize,
    found: Vec<Reply>,
    /// The number of names read, whether or not they matched.
    scanned: usize,
}

impl<'a> NameCollector<'a> {
    fn new(pattern: &'a [u8], staged: &StagedWrites) -> Self {
        Self {
            glob: Glob::new(pattern, staged),
            size: ReplySize::default(),
            found: Vec::new(),
            scanned: 0,
        }
    }

    fn read_page(&mut self, staged: &mut StagedWrites, page: usize) -> RedisResult {
        let before = self.found.len();
        let mut bytes = 0;
        staged.for_each_name(page, |name| {
            self.scanned += 1;
            if self.glob.matches(name) {
                bytes += name.len();
                self.found.push(bulk(name));
            }
        });

        self.glob.spend_steps(staged)?;
        self.size.add(staged, self.found.len() - before, bytes)
    }
}

fn keys(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let mut name_collector = NameCollector::new(words[1], staged);
    for page in 0..PAGES {
        name_collector.read_page(staged, page)?;
    }
    Ok(Reply::Array(name_collector.found))
}

fn scan(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let mut page = cursor(words[1])?.min(PAGES as u64) as usize;
    let options = Options::parse(&words[2..], &[b"match", b"count", b"type"])?;
    let count = options.count.min(options.type_name.map_or(COUNT_MAX, |_| TYPED_COUNT_MAX));
    let steps_max = staged.budget.spent() + SCAN_STEPS + STEPS_PER_NAME * count as u64;

    let mut name_collector = NameCollector::new(options.pattern, staged);
    while page < PAGES
        && name_collector.scanned < count
        && name_collector.size.bytes() < TARGET_REPLY_BYTES
    {
        name_collector.read_page(staged, page)?;
        page += 1;
        if staged.budget.spent() >= steps_max {
            break;
        }
    }

    if let Some(wanted) = options.type_name {
        name_collector.found.retain(|name| {
            let key = match name {
                Reply::Bulk(name) if check_budget(staged).is_ok() => staged.open(name),
                _ => return false,
            };
            type_name(staged.kind(key)).eq_ignore_ascii_case(wanted)
        });
    }
    // After the last page the cursor wraps to 0, which ends the scan.
    Ok(with_cursor((page % PAGES) as u64, name_collector.found))
}

/// Returns an element's position in the cursor space: its FNV-1a hash, mixed. All nodes must
/// compute the same position.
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

/// Runs `HSCAN`, `SSCAN` or `ZSCAN`. Each call reads the whole value, and returns the elements in
/// one range of positions. `COUNT` is ignored.
fn scan_key(staged: &mut StagedWrites, words: Args, kind: ValueKind) -> CommandResult {
    const END: u64 = 1 << u32::BITS;

    let start = cursor(words[2])? % END;
    let key = open(staged, words[1], kind)?;
    if staged.kind(key).is_none() {
        return Ok(with_cursor(0, Vec::new()));
    }

    let pattern = Options::parse(&words[3..], &[b"match", b"count"])?.pattern;
    let items = staged.items(key).clone();
    // This counts all items of a hash or set, but only the first half of a large sorted set.
    let count = SortedSet { key }.len(staged);
    spend(staged, count + 8 * items.size() / BYTES_PER_STEP)?;

    // Split the cursor space evenly among the replies.
    let replies = (items.size() + count * ELEMENT_BYTES) / TARGET_REPLY_BYTES + 1;
    let end = END.min(start + END.div_ceil(replies as u64));

    let mut glob = Glob::new(pattern, staged);
    let mut size = ReplySize::default();
    let mut found = Vec::new();
    let mut items = items.range(0..count);
    while let Some(item) = items.next() {
        let name = if kind == ValueKind::SortedSet { item_member(item) } else { item };
        let value = (kind == ValueKind::Hash).then(|| items.next().unwrap_or_default());
        if (start..end).contains(&position(name)) && glob.matches(name) {
            size.add(staged, 2, item.len() + value.map_or(0, <[u8]>::len))?;
            found.push(bulk(name));
            found.extend(value.map(bulk));
            if kind == ValueKind::SortedSet {
                found.push(score_text(item_score(item)));
            }
        }
    }

    glob.spend_steps(staged)?;
    Ok(with_cursor(end % END, found))
}

/// Formats a score for `ZSCAN`, which returns text and prints integers up to 2^62 in full.
fn score_text(score: f64) -> Reply {
    if score.fract() == 0.0 && score.abs() <= (1_u64 << 62) as f64 {
        bulk(&Decimal::new(score as i64))
    } else {
        Reply::Bulk(format_general(score, REDIS_DIGITS).into_bytes())
    }
}

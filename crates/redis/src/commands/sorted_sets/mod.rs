//! The commands of sorted sets.

mod members;

mod ranges;

use std::collections::BTreeMap;

use tollkeeper_engine::store::Kind;

use crate::draft::Draft;
use crate::reply::Reply;

use super::Access::{Count, Read, Write};
use super::arguments::{Keyword, SYNTAX, double, integer, pop_count};
use super::long_double::LongDouble;
use super::values::{Checked, ReplySize, number, open, search_steps, spend};
use super::{Command, ONE_KEY, Replied, Words, row};

pub(super) use members::{SortedSet, member_of, score_of};

use members::{Listing, item};
use ranges::By::{Lex, Rank, Score};
use ranges::Order::{self, Ascending, Descending};
use ranges::{count, list, remove};

pub(super) const COMMANDS: &[Command] = &[
    row("zadd", -4, ONE_KEY, Count, |draft, words| zadd(draft, words, Flags::default())),
    row("zincrby", 4, ONE_KEY, Count, |draft, words| {
        zadd(draft, words, Flags { incr: true, ..Flags::default() })
    }),
    row("zrem", -3, ONE_KEY, Write, zrem),
    row("zcard", 2, ONE_KEY, Read, zcard),
    row("zscore", 3, ONE_KEY, Read, zscore),
    row("zmscore", -3, ONE_KEY, Read, zmscore),
    row("zrank", 3, ONE_KEY, Read, |draft, words| rank(draft, words, Ascending)),
    row("zrevrank", 3, ONE_KEY, Read, |draft, words| rank(draft, words, Descending)),
    row("zpopmin", -2, ONE_KEY, Write, |draft, words| pop(draft, words, Ascending)),
    row("zpopmax", -2, ONE_KEY, Write, |draft, words| pop(draft, words, Descending)),
    row("zcount", 4, ONE_KEY, Read, |draft, words| count(draft, words, Score)),
    row("zlexcount", 4, ONE_KEY, Read, |draft, words| count(draft, words, Lex)),
    row("zrange", -4, ONE_KEY, Read, |draft, words| list(draft, words, None)),
    row("zrevrange", -4, ONE_KEY, Read, |draft, words| {
        list(draft, words, Some((Rank, Descending)))
    }),
    row("zrangebyscore", -4, ONE_KEY, Read, |draft, words| {
        list(draft, words, Some((Score, Ascending)))
    }),
    row("zrevrangebyscore", -4, ONE_KEY, Read, |draft, words| {
        list(draft, words, Some((Score, Descending)))
    }),
    row("zrangebylex", -4, ONE_KEY, Read, |draft, words| {
        list(draft, words, Some((Lex, Ascending)))
    }),
    row("zrevrangebylex", -4, ONE_KEY, Read, |draft, words| {
        list(draft, words, Some((Lex, Descending)))
    }),
    row("zremrangebyrank", 4, ONE_KEY, Write, |draft, words| remove(draft, words, Rank)),
    row("zremrangebyscore", 4, ONE_KEY, Write, |draft, words| remove(draft, words, Score)),
    row("zremrangebylex", 4, ONE_KEY, Write, |draft, words| remove(draft, words, Lex)),
    row("zunionstore", -4, ONE_KEY, Write, |draft, words| combine(draft, words, Keep::Any)),
    row("zinterstore", -4, ONE_KEY, Write, |draft, words| combine(draft, words, Keep::Common)),
];

/// The options of `ZADD`.
#[derive(Default)]
struct Flags {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
    ch: bool,
    incr: bool,
}

impl Flags {
    /// Takes the options from the front of the words, and returns the scores and members.
    fn parse<'a>(&mut self, mut words: Words<'a>) -> Checked<&'a [[&'a [u8]; 2]]> {
        while let [word, rest @ ..] = words {
            match &*Keyword::of(word) {
                b"nx" => self.nx = true,
                b"xx" => self.xx = true,
                b"gt" => self.gt = true,
                b"lt" => self.lt = true,
                b"ch" => self.ch = true,
                b"incr" => self.incr = true,
                _ => break,
            }
            words = rest;
        }
        let (pairs @ [_, ..], []) = words.as_chunks() else { return Err(SYNTAX) };
        if self.nx && self.xx {
            Err("ERR XX and NX options at the same time are not compatible")
        } else if self.nx && (self.gt || self.lt) || self.gt && self.lt {
            Err("ERR GT, LT, and/or NX options at the same time are not compatible")
        } else if self.incr && pairs.len() > 1 {
            Err("ERR INCR option supports a single increment-element pair")
        } else {
            Ok(pairs)
        }
    }

    /// The score that a member gets. `None`: the options leave it as it is.
    fn new_score(&self, old: Option<f64>, given: f64) -> Checked<Option<f64>> {
        let Some(old) = old else { return Ok((!self.xx).then_some(given)) };
        match if self.incr { old + given } else { given } {
            _ if self.nx => Ok(None),
            new if new.is_nan() => Err("ERR resulting score is not a number (NaN)"),
            new if self.gt && new <= old || self.lt && new >= old => Ok(None),
            new => Ok(Some(new)),
        }
    }
}

fn zadd(draft: &mut Draft, words: Words, mut flags: Flags) -> Replied {
    let pairs = flags.parse(&words[2..])?;
    for [score, _] in pairs {
        spend(draft, 2 * LongDouble::parse_steps(score))?;
        double(score)?;
    }
    let set = SortedSet::open(draft, words[1])?;
    let mut counted = 0;
    let mut last = None;
    for [score, member] in pairs {
        let found = set.find(draft, member)?;
        last = flags.new_score(found.score, double(score)?)?;
        if let Some(score) = last.filter(|_| last != found.score) {
            set.set(draft, &found, &item(score, member))?;
            counted += usize::from(flags.ch || found.score.is_none());
        }
    }
    Ok(if flags.incr { last.map_or(Reply::Null, Reply::Double) } else { number(counted) })
}

fn zrem(draft: &mut Draft, words: Words) -> Replied {
    let set = SortedSet::open(draft, words[1])?;
    let mut removed = 0_usize;
    for member in &words[2..] {
        let found = set.find(draft, member)?;
        if found.score.is_some() {
            set.remove(draft, &found)?;
            removed += 1;
        }
    }
    Ok(number(removed))
}

fn zcard(draft: &mut Draft, words: Words) -> Replied {
    Ok(number(SortedSet::open(draft, words[1])?.len(draft)))
}

fn score(draft: &mut Draft, set: SortedSet, member: &[u8]) -> Checked<Reply> {
    Ok(set.find(draft, member)?.score.map_or(Reply::Null, Reply::Double))
}

fn zscore(draft: &mut Draft, words: Words) -> Replied {
    let set = SortedSet::open(draft, words[1])?;
    Ok(score(draft, set, words[2])?)
}

fn zmscore(draft: &mut Draft, words: Words) -> Replied {
    let set = SortedSet::open(draft, words[1])?;
    let scores = words[2..].iter().map(|member| score(draft, set, member));
    Ok(Reply::Array(scores.collect::<Checked<_>>()?))
}

fn rank(draft: &mut Draft, words: Words, order: Order) -> Replied {
    let set = SortedSet::open(draft, words[1])?;
    let found = set.find(draft, words[2])?;
    if found.score.is_none() {
        return Ok(Reply::Null);
    }
    let rank = set.rank(draft, &found)?;
    Ok(number(order.part(0..set.len(draft), rank..rank + 1).start))
}

fn pop(draft: &mut Draft, words: Words, order: Order) -> Replied {
    if words.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = pop_count(words)?;
    let set = SortedSet::open(draft, words[1])?;
    let ranks = order.part(0..set.len(draft), 0..count.unwrap_or(1));
    let listing = Listing { is_reversed: order == Descending, has_scores: true };
    let popped = set.copy(draft, ranks.clone(), listing)?;
    set.remove_ranks(draft, ranks)?;
    Ok(if count.is_some() { Reply::Pairs(popped) } else { Reply::Array(popped) })
}

/// Which members of several sets their combination has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Keep {
    Any,
    Common,
}

/// `ZUNIONSTORE` and `ZINTERSTORE`. The members of a plain set have the score 1.
fn combine(draft: &mut Draft, words: Words, keep: Keep) -> Replied {
    let Ok(count @ 1..) = usize::try_from(integer(words[2])?) else {
        let name = if keep == Keep::Any { "zunionstore" } else { "zinterstore" };
        return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
    };
    let (names, mut rest) = words[3..].split_at_checked(count).ok_or(SYNTAX)?;
    let mut sources = Vec::new();
    let mut size = ReplySize::default();
    for name in names {
        let key = open(draft, name, Kind::SortedSet).or_else(|_| open(draft, name, Kind::Set))?;
        let length = SortedSet(key).len(draft);
        size.add_range(draft, key, 0..length)?;
        sources.push((draft.items(key).clone(), length, draft.kind(key) == Some(Kind::Set), 1.0));
    }
    let or_zero = |score: f64| if score.is_nan() { 0.0 } else { score };
    let sum: fn(f64, f64) -> f64 = |one, other| one + other;
    let mut aggregate = sum;
    while let Some(word) = rest.split_off_first() {
        match &*Keyword::of(word) {
            b"weights" => {
                let weights = rest.split_off(..count).ok_or(SYNTAX)?;
                for ((.., weight), word) in sources.iter_mut().zip(weights) {
                    spend(draft, LongDouble::parse_steps(word))?;
                    *weight = double(word).or(Err("ERR weight value is not a float"))?;
                }
            }
            b"aggregate" => {
                aggregate = match &*Keyword::of(rest.split_off_first().ok_or(SYNTAX)?) {
                    b"sum" => sum,
                    b"min" => f64::min,
                    b"max" => f64::max,
                    _ => return Err(SYNTAX.into()),
                }
            }
            _ => return Err(SYNTAX.into()),
        }
    }
    // The order of a sum decides how it is rounded, and Redis begins with the smallest set.
    sources.sort_by_key(|(_, length, ..)| *length);
    let mut scores = BTreeMap::new();
    for (items, length, is_plain, weight) in &sources {
        for item in items.range(0..*length) {
            spend(draft, search_steps(scores.len(), item) / 2)?;
            let (member, score) =
                if *is_plain { (item, 1.0) } else { (member_of(item), score_of(item)) };
            let score = score * weight;
            let later = if keep == Keep::Any { or_zero(score) } else { score };
            (scores.entry(member))
                .and_modify(|(all, sets)| {
                    (*all, *sets) = (or_zero(aggregate(*all, later)), *sets + 1)
                })
                .or_insert((or_zero(score), 1));
        }
    }
    scores.retain(|_, (_, sets)| keep == Keep::Any || *sets == count);
    let items: Vec<_> =
        scores.into_iter().map(|(member, (score, _))| item(score, member)).collect();
    SortedSet::store(draft, words[1], items.iter().map(Vec::as_slice).collect())?;
    Ok(number(items.len()))
}

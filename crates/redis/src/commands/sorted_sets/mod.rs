//! Sorted set commands. The `members` module describes the representation.

mod members;

mod ranges;

mod combine;

use crate::reply::Reply;
use crate::staged_writes::StagedWrites;

use super::KeyAccess::{CountRequest, Read, Write};
use super::arguments::{Keyword, SYNTAX, double, pop_count};
use super::long_double::LongDouble;
use super::values::{RedisResult, number, spend};
use super::{Args, Command, CommandResult, ONE_KEY, at_least, row};

pub(super) use members::{SortedSet, item_member, item_score};

use combine::{SetOperation, combine};
use members::{ReplyLayout, encode_item};
use ranges::Order::{self, Ascending, Descending};
use ranges::RangeBy::{Lex, Rank, Score};
use ranges::{count, list, remove};

pub(super) const COMMANDS: &[Command] = &[
    row("zadd", at_least(4), ONE_KEY, CountRequest, |staged, words| {
        zadd(staged, words, Flags::default())
    }),
    row("zincrby", 4, ONE_KEY, CountRequest, |staged, words| {
        zadd(staged, words, Flags { increments: true, ..Flags::default() })
    }),
    row("zrem", at_least(3), ONE_KEY, Write, zrem),
    row("zcard", 2, ONE_KEY, Read, zcard),
    row("zscore", 3, ONE_KEY, Read, zscore),
    row("zmscore", at_least(3), ONE_KEY, Read, zmscore),
    row("zrank", 3, ONE_KEY, Read, |staged, words| rank(staged, words, Ascending)),
    row("zrevrank", 3, ONE_KEY, Read, |staged, words| rank(staged, words, Descending)),
    row("zpopmin", at_least(2), ONE_KEY, Write, |staged, words| pop(staged, words, Ascending)),
    row("zpopmax", at_least(2), ONE_KEY, Write, |staged, words| pop(staged, words, Descending)),
    row("zcount", 4, ONE_KEY, Read, |staged, words| count(staged, words, Score)),
    row("zlexcount", 4, ONE_KEY, Read, |staged, words| count(staged, words, Lex)),
    row("zrange", at_least(4), ONE_KEY, Read, |staged, words| list(staged, words, None)),
    row("zrevrange", at_least(4), ONE_KEY, Read, |staged, words| {
        list(staged, words, Some((Rank, Descending)))
    }),
    row("zrangebyscore", at_least(4), ONE_KEY, Read, |staged, words| {
        list(staged, words, Some((Score, Ascending)))
    }),
    row("zrevrangebyscore", at_least(4), ONE_KEY, Read, |staged, words| {
        list(staged, words, Some((Score, Descending)))
    }),
    row("zrangebylex", at_least(4), ONE_KEY, Read, |staged, words| {
        list(staged, words, Some((Lex, Ascending)))
    }),
    row("zrevrangebylex", at_least(4), ONE_KEY, Read, |staged, words| {
        list(staged, words, Some((Lex, Descending)))
    }),
    row("zremrangebyrank", 4, ONE_KEY, Write, |staged, words| remove(staged, words, Rank)),
    row("zremrangebyscore", 4, ONE_KEY, Write, |staged, words| remove(staged, words, Score)),
    row("zremrangebylex", 4, ONE_KEY, Write, |staged, words| remove(staged, words, Lex)),
    row("zunionstore", at_least(4), ONE_KEY, Write, |staged, words| {
        combine(staged, words, SetOperation::Union)
    }),
    row("zinterstore", at_least(4), ONE_KEY, Write, |staged, words| {
        combine(staged, words, SetOperation::Intersection)
    }),
];

/// The options of `ZADD`.
#[derive(Default)]
struct Flags {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
    /// `CH`: the reply counts updated members as well as new ones.
    counts_changes: bool,
    increments: bool,
}

impl Flags {
    /// Parses the leading options, and returns the score and member pairs that follow.
    fn parse<'a>(&mut self, mut words: Args<'a>) -> RedisResult<&'a [[&'a [u8]; 2]]> {
        while let [word, rest @ ..] = words {
            match &*Keyword::new(word) {
                b"nx" => self.only_new = true,
                b"xx" => self.only_existing = true,
                b"gt" => self.only_greater = true,
                b"lt" => self.only_less = true,
                b"ch" => self.counts_changes = true,
                b"incr" => self.increments = true,
                _ => break,
            }
            words = rest;
        }
        let (pairs @ [_, ..], []) = words.as_chunks() else { return Err(SYNTAX) };

        let compares = self.only_greater || self.only_less;
        if self.only_new && self.only_existing {
            Err("ERR XX and NX options at the same time are not compatible")
        } else if (self.only_new && compares) || (self.only_greater && self.only_less) {
            Err("ERR GT, LT, and/or NX options at the same time are not compatible")
        } else if self.increments && pairs.len() > 1 {
            Err("ERR INCR option supports a single increment-element pair")
        } else {
            Ok(pairs)
        }
    }

    /// Returns the score to store, or `None` if the options prevent the write.
    fn new_score(&self, old: Option<f64>, given: f64) -> RedisResult<Option<f64>> {
        let Some(old) = old else { return Ok((!self.only_existing).then_some(given)) };
        if self.only_new {
            return Ok(None);
        }

        let new = if self.increments { old + given } else { given };
        if new.is_nan() {
            return Err("ERR resulting score is not a number (NaN)");
        }
        let is_refused = (self.only_greater && new <= old) || (self.only_less && new >= old);
        Ok((!is_refused).then_some(new))
    }
}

fn zadd(staged: &mut StagedWrites, words: Args, mut flags: Flags) -> CommandResult {
    let pairs = flags.parse(&words[2..])?;
    // Validate all scores first, so that an invalid score changes nothing.
    for [score, _] in pairs {
        spend(staged, 2 * LongDouble::parse_steps(score))?;
        double(score)?;
    }

    let set = SortedSet::open(staged, words[1])?;
    let mut counted = 0;
    let mut new_score = None;
    for [score, member] in pairs {
        let found = set.find(staged, member)?;
        new_score = flags.new_score(found.score, double(score)?)?;
        if let Some(score) = new_score.filter(|_| new_score != found.score) {
            set.set(staged, &found, &encode_item(score, member))?;
            counted += usize::from(flags.counts_changes || found.score.is_none());
        }
    }
    Ok(if flags.increments {
        new_score.map_or(Reply::Null, Reply::Double)
    } else {
        number(counted)
    })
}

fn zrem(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let set = SortedSet::open(staged, words[1])?;
    let mut removed = 0_usize;
    for member in &words[2..] {
        let found = set.find(staged, member)?;
        if found.score.is_some() {
            set.remove(staged, &found)?;
            removed += 1;
        }
    }
    Ok(number(removed))
}

fn zcard(staged: &mut StagedWrites, words: Args) -> CommandResult {
    Ok(number(SortedSet::open(staged, words[1])?.len(staged)))
}

fn score(staged: &mut StagedWrites, set: SortedSet, member: &[u8]) -> RedisResult<Reply> {
    Ok(set.find(staged, member)?.score.map_or(Reply::Null, Reply::Double))
}

fn zscore(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let set = SortedSet::open(staged, words[1])?;
    Ok(score(staged, set, words[2])?)
}

fn zmscore(staged: &mut StagedWrites, words: Args) -> CommandResult {
    let set = SortedSet::open(staged, words[1])?;
    let mut scores = Vec::new();
    for member in &words[2..] {
        scores.push(score(staged, set, member)?);
    }
    Ok(Reply::Array(scores))
}

fn rank(staged: &mut StagedWrites, words: Args, order: Order) -> CommandResult {
    let set = SortedSet::open(staged, words[1])?;
    let found = set.find(staged, words[2])?;
    if found.score.is_none() {
        return Ok(Reply::Null);
    }
    let rank = set.rank(staged, &found)?;
    Ok(number(order.ranks_at(0..set.len(staged), rank..rank + 1).start))
}

fn pop(staged: &mut StagedWrites, words: Args, order: Order) -> CommandResult {
    if words.len() > 3 {
        return Err(SYNTAX.into());
    }
    let count = pop_count(words)?;
    let set = SortedSet::open(staged, words[1])?;
    let ranks = order.ranks_at(0..set.len(staged), 0..count.unwrap_or(1));

    let reply_layout = ReplyLayout { is_reversed: order == Descending, has_scores: true };
    let popped = set.to_replies(staged, ranks.clone(), reply_layout)?;
    set.remove_ranks(staged, ranks)?;
    Ok(if count.is_some() { Reply::Pairs(popped) } else { Reply::Array(popped) })
}

//! Commands on a range of a sorted set. A range by rank, score or member is first resolved to a
//! range of ranks.

use core::ops::Range;

use crate::commands::arguments::{Keyword, Ranks, SYNTAX, any_double, integer};
use crate::commands::long_double::LongDouble;
use crate::commands::values::{RedisResult, number, spend};
use crate::commands::{Args, CommandResult};
use crate::reply::Reply;
use crate::staged_writes::StagedWrites;

use super::members::{ReplyLayout, SortedSet, item_member, item_score};

const NO_LIMIT: i64 = -1;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeBy {
    Rank,
    Score,
    Lex,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    Ascending,
    Descending,
}

/// A boundary between two adjacent members.
#[derive(Clone, Copy)]
enum RangeBound<'a> {
    First,
    Last,
    BelowScore(f64),
    AboveScore(f64),
    BelowMember(&'a [u8]),
    AboveMember(&'a [u8]),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Lower,
    Upper,
}

impl<'a> RangeBound<'a> {
    /// Parses one end of a range. A leading `(` makes the bound exclusive.
    fn parse(word: &'a [u8], by: RangeBy, end: End) -> RedisResult<Self> {
        let is_exclusive = word.starts_with(b"(");
        let is_below = match end {
            End::Lower => !is_exclusive,
            End::Upper => is_exclusive,
        };

        match (by, word) {
            (RangeBy::Lex, b"-") => Ok(Self::First),
            (RangeBy::Lex, b"+") => Ok(Self::Last),
            (RangeBy::Lex, [b'[' | b'(', member @ ..]) => {
                Ok(if is_below { Self::BelowMember(member) } else { Self::AboveMember(member) })
            }
            (RangeBy::Lex, _) => Err("ERR min or max not valid string range item"),
            (_, [b'(', bound @ ..] | bound) => {
                let score = parse_score(bound)?;
                Ok(if is_below { Self::BelowScore(score) } else { Self::AboveScore(score) })
            }
        }
    }

    /// Returns the number of members below the boundary.
    fn rank(self, staged: &mut StagedWrites, set: SortedSet) -> RedisResult<usize> {
        match self {
            Self::First | Self::BelowScore(f64::NEG_INFINITY) => Ok(0),
            Self::Last | Self::AboveScore(f64::INFINITY) => Ok(set.len(staged)),
            Self::BelowScore(bound) => {
                set.count_while(staged, b"", |item| item_score(item) < bound)
            }
            Self::AboveScore(bound) => {
                set.count_while(staged, b"", |item| item_score(item) <= bound)
            }
            Self::BelowMember(bound) => {
                set.count_while(staged, bound, |item| item_member(item) < bound)
            }
            Self::AboveMember(bound) => {
                set.count_while(staged, bound, |item| item_member(item) <= bound)
            }
        }
    }
}

/// Parses a bound like `strtod`: leading whitespace is skipped, and empty text is 0.
fn parse_score(text: &[u8]) -> RedisResult<f64> {
    if text.is_empty() {
        return Ok(0.0);
    }
    any_double(text.trim_ascii_start()).ok_or("ERR min or max is not a float")
}

/// Opens the set `words[1]`, and resolves the bounds `words[2]` and `words[3]` to ascending ranks.
fn select(
    staged: &mut StagedWrites,
    words: Args,
    by: RangeBy,
    order: Order,
) -> RedisResult<(SortedSet, Range<usize>)> {
    if by == RangeBy::Rank {
        let ranks = Ranks::parse(words[2], words[3])?;
        let set = SortedSet::open(staged, words[1])?;
        let count = set.len(staged);
        return Ok((set, order.ranks_at(0..count, ranks.to_range(count))));
    }

    spend(staged, LongDouble::parse_steps(words[2]) + LongDouble::parse_steps(words[3]))?;
    let (low, high) = match order {
        Order::Ascending => (words[2], words[3]),
        Order::Descending => (words[3], words[2]),
    };
    let low = RangeBound::parse(low, by, End::Lower)?;
    let high = RangeBound::parse(high, by, End::Upper)?;

    let set = SortedSet::open(staged, words[1])?;
    let start = low.rank(staged, set)?;
    Ok((set, start..high.rank(staged, set)?.max(start)))
}

impl Order {
    /// Converts `positions` within `all`, counted in this order, to ascending ranks, clamped to
    /// `all`. For example, positions `0..3` of `10..20` are `10..13` if ascending and `17..20` if
    /// descending.
    pub(super) fn ranks_at(self, all: Range<usize>, positions: Range<usize>) -> Range<usize> {
        let [start, end] = [positions.start, positions.end].map(|at| at.min(all.len()));
        match self {
            Self::Ascending => all.start + start..all.start + end,
            Self::Descending => all.end - end..all.end - start,
        }
    }
}

/// Runs `ZRANGE` if `form` is `None`. Older commands such as `ZREVRANGEBYSCORE` pass a fixed
/// `form`, and reject the options `BYSCORE`, `BYLEX` and `REV`.
pub(super) fn list(
    staged: &mut StagedWrites,
    words: Args,
    form: Option<(RangeBy, Order)>,
) -> CommandResult {
    let (mut by, mut order) = form.unzip();
    let mut rest = &words[4..];
    let mut has_scores = false;
    let mut offset = 0;
    let mut limit = NO_LIMIT;
    while let Some(word) = rest.split_off_first() {
        match (&*Keyword::new(word), rest) {
            (b"withscores", _) => has_scores = true,
            (b"limit", [first, second, others @ ..]) => {
                offset = integer(first)?;
                limit = integer(second)?;
                rest = others;
            }
            (b"rev", _) if order.is_none() => order = Some(Order::Descending),
            (b"byscore", _) if by.is_none() => by = Some(RangeBy::Score),
            (b"bylex", _) if by.is_none() => by = Some(RangeBy::Lex),
            _ => return Err(SYNTAX.into()),
        }
    }

    let by = by.unwrap_or(RangeBy::Rank);
    let order = order.unwrap_or(Order::Ascending);
    if by == RangeBy::Rank && limit != NO_LIMIT {
        return Err(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE \
                    or BYLEX"
                .into(),
        );
    }
    if by == RangeBy::Lex && has_scores {
        return Err("ERR syntax error, WITHSCORES not supported in combination with BYLEX".into());
    }

    let (set, mut ranks) = select(staged, words, by, order)?;
    if by != RangeBy::Rank {
        // A negative offset skips all members, and a negative limit means no limit.
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        ranks = order.ranks_at(ranks, offset..offset.saturating_add(limit));
    }

    let reply_layout = ReplyLayout { is_reversed: order == Order::Descending, has_scores };
    let members = set.to_replies(staged, ranks, reply_layout)?;
    Ok(if has_scores { Reply::Pairs(members) } else { Reply::Array(members) })
}

pub(super) fn count(staged: &mut StagedWrites, words: Args, by: RangeBy) -> CommandResult {
    let (_, ranks) = select(staged, words, by, Order::Ascending)?;
    Ok(number(ranks.len()))
}

pub(super) fn remove(staged: &mut StagedWrites, words: Args, by: RangeBy) -> CommandResult {
    let (set, ranks) = select(staged, words, by, Order::Ascending)?;
    set.remove_ranks(staged, ranks.clone())?;
    Ok(number(ranks.len()))
}

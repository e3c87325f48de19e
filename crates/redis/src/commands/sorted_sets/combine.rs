//! `ZUNIONSTORE` and `ZINTERSTORE`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use tollkeeper_engine::store::{Items, ValueKind};

use crate::commands::arguments::{Keyword, SYNTAX, double, integer};
use crate::commands::long_double::LongDouble;
use crate::commands::values::{RedisResult, ReplySize, number, open, search_steps, spend};
use crate::commands::{Args, CommandResult};
use crate::staged_writes::StagedWrites;

use super::members::{SortedSet, encode_item, item_member, item_score};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetOperation {
    Union,
    Intersection,
}

/// An input key.
struct Source {
    items: Items,
    members: usize,
    /// True for an unsorted set, whose members all have the score 1.
    is_plain: bool,
    weight: f64,
}

#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn parse(word: &[u8]) -> RedisResult<Self> {
        match &*Keyword::new(word) {
            b"sum" => Ok(Self::Sum),
            b"min" => Ok(Self::Min),
            b"max" => Ok(Self::Max),
            _ => Err(SYNTAX),
        }
    }

    fn apply(self, one: f64, other: f64) -> f64 {
        match self {
            Self::Sum => one + other,
            Self::Min => one.min(other),
            Self::Max => one.max(other),
        }
    }
}

/// A member's aggregated score, and the number of sources that contain the member.
struct Tally {
    score: f64,
    sources: usize,
}

pub(super) fn combine(
    staged: &mut StagedWrites,
    words: Args,
    set_operation: SetOperation,
) -> CommandResult {
    let Ok(count @ 1..) = usize::try_from(integer(words[2])?) else {
        let name = if set_operation == SetOperation::Union { "zunionstore" } else { "zinterstore" };
        return Err(format!("ERR at least 1 input key is needed for '{name}' command").into());
    };
    let (names, options) = words[3..].split_at_checked(count).ok_or(SYNTAX)?;
    let mut sources = open_sources(staged, names)?;
    let aggregate = parse_options(staged, options, &mut sources)?;

    // Redis aggregates the smallest source first, and the order affects floating-point sums.
    sources.sort_by_key(|source| source.members);
    let mut tallies = tally_members(staged, &sources, aggregate, set_operation)?;
    tallies.retain(|_, tally| set_operation == SetOperation::Union || tally.sources == count);

    let items: Vec<_> =
        tallies.into_iter().map(|(member, tally)| encode_item(tally.score, member)).collect();
    SortedSet::store(staged, words[1], items.iter().map(Vec::as_slice).collect())?;
    Ok(number(items.len()))
}

fn open_sources(staged: &mut StagedWrites, names: Args) -> RedisResult<Vec<Source>> {
    let mut sources = Vec::new();
    let mut size = ReplySize::default();
    for name in names {
        let key = open(staged, name, ValueKind::SortedSet)
            .or_else(|_| open(staged, name, ValueKind::Set))?;
        let members = SortedSet { key }.len(staged);
        size.add_range(staged, key, 0..members)?;

        let is_plain = staged.kind(key) == Some(ValueKind::Set);
        sources.push(Source { items: staged.items(key).clone(), members, is_plain, weight: 1.0 });
    }
    Ok(sources)
}

/// Stores the `WEIGHTS` in `sources`, and returns the `AGGREGATE` function.
fn parse_options(
    staged: &mut StagedWrites,
    mut options: Args,
    sources: &mut [Source],
) -> RedisResult<Aggregate> {
    let mut aggregate = Aggregate::Sum;
    while let Some(option) = options.split_off_first() {
        match &*Keyword::new(option) {
            b"weights" => {
                let weights = options.split_off(..sources.len()).ok_or(SYNTAX)?;
                for (source, weight) in sources.iter_mut().zip(weights) {
                    spend(staged, LongDouble::parse_steps(weight))?;
                    source.weight = double(weight).or(Err("ERR weight value is not a float"))?;
                }
            }
            b"aggregate" => aggregate = Aggregate::parse(options.split_off_first().ok_or(SYNTAX)?)?,
            _ => return Err(SYNTAX),
        }
    }
    Ok(aggregate)
}

fn tally_members<'a>(
    staged: &mut StagedWrites,
    sources: &'a [Source],
    aggregate: Aggregate,
    set_operation: SetOperation,
) -> RedisResult<BTreeMap<&'a [u8], Tally>> {
    let mut tallies = BTreeMap::new();
    for source in sources {
        for item in source.items.range(0..source.members) {
            spend(staged, search_steps(tallies.len(), item) / 2)?;
            let (member, score) =
                if source.is_plain { (item, 1.0) } else { (item_member(item), item_score(item)) };
            let score = score * source.weight;

            match tallies.entry(member) {
                Entry::Vacant(new) => {
                    new.insert(Tally { score: nan_as_zero(score), sources: 1 });
                }
                Entry::Occupied(known) => {
                    let tally = known.into_mut();
                    let score = if set_operation == SetOperation::Union {
                        nan_as_zero(score)
                    } else {
                        score
                    };
                    tally.score = nan_as_zero(aggregate.apply(tally.score, score));
                    tally.sources += 1;
                }
            }
        }
    }
    Ok(tallies)
}

fn nan_as_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

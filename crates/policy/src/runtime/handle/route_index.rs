//! An index from a request's matched route sets to the limits that apply.
//!
//! Testing every limit's `on` and `except` is slow for an API with many routes. The index instead
//! stores, for each route set, bit masks of the limits that the set includes and excludes. Only
//! limits with other conditions still need a test. Fallback limits are left out, because they are
//! reached only through their chains.

use crate::runtime::limit::Limit;
use crate::runtime::matching::router::RouteSetId;

#[derive(Clone, Debug)]
pub(crate) struct RouteIndex {
    /// The limits that are candidates on every route.
    any_route: Box<[u64]>,
    /// The limits whose scope must still be tested against the request.
    conditional: Box<[u64]>,
    changes: Box<[WordChange]>,
    /// Route set `n` has the changes `offsets[n]..offsets[n + 1]`.
    offsets: Box<[u32]>,
    /// The first 64 candidates for the route sets that are known at compile time.
    known_word: u64,
    /// Whether every limit applies unconditionally on the known route sets, and none is in a chain.
    pub(crate) all_apply_to_known: bool,
}

/// The effect of one route set on one word of the bit set of limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct WordChange {
    word: usize,
    includes: u64,
    /// Takes precedence over `includes`.
    excludes: u64,
}

impl RouteIndex {
    /// Builds the index. `known` has the route sets that every request of the handle is in.
    pub(crate) fn new(limits: &[Limit], known: &[u64]) -> Self {
        let nothing = vec![0; limits.len().div_ceil(64)].into_boxed_slice();
        let mut any_route = nothing.clone();
        let mut conditional = nothing;
        let mut changes_by_set: Vec<Vec<WordChange>> = Vec::new();

        for (index, limit) in
            limits.iter().enumerate().filter(|(_, limit)| !limit.chain.is_fallback)
        {
            let word = index / 64;
            let bit = 1 << (index % 64);
            let on = limit.scope.on.as_ref().filter(|on| on.conditions.is_empty());
            if on.is_none() {
                any_route[word] |= bit;
            }
            let on_has_conditions = limit.scope.on.is_some() && on.is_none();
            if on_has_conditions || !limit.scope.except.conditions.is_empty() {
                conditional[word] |= bit;
            }

            for set in on.into_iter().flat_map(|on| on.sets.ids()) {
                find_or_add_change(&mut changes_by_set, set, word).includes |= bit;
            }
            for set in limit.scope.except.sets.ids() {
                find_or_add_change(&mut changes_by_set, set, word).excludes |= bit;
            }
        }

        let mut changes = Vec::new();
        let mut offsets = vec![0];
        for set_changes in changes_by_set {
            changes.extend(set_changes);
            offsets.push(changes.len() as u32);
        }
        let index = Self {
            any_route,
            conditional,
            changes: changes.into(),
            offsets: offsets.into(),
            known_word: 0,
            all_apply_to_known: false,
        };

        let known_word = index.word(0, known);
        let always = (known_word & !index.conditional(0)).count_ones() as usize;
        Self {
            known_word,
            all_apply_to_known: always == limits.len()
                && !limits.iter().any(|limit| limit.chain.is_in_chain()),
            ..index
        }
    }

    /// Returns the candidates for a request in the route sets `matched`, in index order.
    #[inline]
    pub(crate) fn limits<'r>(&'r self, matched: &'r [u64]) -> Candidates<'r> {
        self.limits_from(self.word(0, matched), matched)
    }

    /// Returns the same as [`Self::limits`], but faster. `known` must be what was passed to
    /// [`Self::new`].
    #[inline]
    pub(crate) fn limits_of_known<'r>(&'r self, known: &'r [u64]) -> Candidates<'r> {
        self.limits_from(self.known_word, known)
    }

    #[inline]
    fn limits_from<'r>(&'r self, remaining: u64, matched: &'r [u64]) -> Candidates<'r> {
        Candidates {
            route_index: self,
            matched,
            word: 0,
            remaining,
            conditional: self.conditional(0),
        }
    }

    #[inline]
    fn conditional(&self, word: usize) -> u64 {
        self.conditional.get(word).copied().unwrap_or(0)
    }

    /// Returns one word of the bit set of candidates.
    #[inline]
    fn word(&self, word: usize, matched: &[u64]) -> u64 {
        let mut included = self.any_route.get(word).copied().unwrap_or(0);
        let mut excluded = 0;
        for (at, sets) in matched.iter().enumerate() {
            let mut sets = *sets;
            while sets != 0 {
                for change in self.changes_of(at * 64 + sets.trailing_zeros() as usize) {
                    if change.word == word {
                        included |= change.includes;
                        excluded |= change.excludes;
                    }
                }
                sets &= sets - 1;
            }
        }
        included & !excluded
    }

    #[inline]
    fn changes_of(&self, set: usize) -> &[WordChange] {
        match self.offsets.get(set..set + 2) {
            Some(&[from, to]) => self.changes.get(from as usize..to as usize).unwrap_or(&[]),
            _ => &[],
        }
    }
}

/// Returns the change of `set` for `word`. Words must be visited in ascending order.
fn find_or_add_change(
    changes_by_set: &mut Vec<Vec<WordChange>>,
    set: RouteSetId,
    word: usize,
) -> &mut WordChange {
    let set = usize::from(set);
    changes_by_set.resize_with(changes_by_set.len().max(set + 1), Vec::new);

    let changes = &mut changes_by_set[set];
    let known = changes.pop_if(|last| last.word == word);
    changes.push_mut(known.unwrap_or(WordChange { word, ..WordChange::default() }))
}

/// A limit that may apply to a request.
pub(crate) struct Candidate {
    pub(crate) index: usize,
    /// Whether the caller must still test the limit's scope.
    pub(crate) has_conditions: bool,
}

pub(crate) struct Candidates<'r> {
    route_index: &'r RouteIndex,
    matched: &'r [u64],
    word: usize,
    /// The candidates in the current word that have not been returned yet.
    remaining: u64,
    conditional: u64,
}

impl Iterator for Candidates<'_> {
    type Item = Candidate;

    #[inline]
    fn next(&mut self) -> Option<Candidate> {
        while self.remaining == 0 {
            self.word += 1;
            if self.word >= self.route_index.any_route.len() {
                return None;
            }
            self.remaining = self.route_index.word(self.word, self.matched);
            self.conditional = self.route_index.conditional(self.word);
        }

        let bit = self.remaining.trailing_zeros() as usize;
        self.remaining &= self.remaining - 1;
        Some(Candidate {
            index: self.word * 64 + bit,
            has_conditions: self.conditional >> bit & 1 == 1,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tollkeeper_engine::test_effort::tiered;

    use crate::runtime::attributes::request::{Facts, Request};
    use crate::runtime::handle::Handle;
    use crate::testing::{EXAMPLES, Source, compile};

    /// Limits with and without route sets and conditions. There are more than a word has bits.
    fn many() -> String {
        let mut text = "schema = 1\n[api.a]\nclass.x = [\"POST /x\", \"/w/*\"]\n\
                        class.y = [\"/y/:id\", \"POST /x\"]\n[api.a.limit]\n"
            .to_owned();
        let forms = [
            "on = \"x\", ",
            "on = [\"y\", \"GET /b\"], except = \"POST /x\", ",
            "on = [\"y\", { user = \"u\" }], ",
            "except = [\"x\", { user = \"u\" }], ",
            "except = \"y\", ",
            "",
        ];
        for number in 0..130 {
            let form = forms[number % forms.len()];
            text += &format!("l{number} = {{ {form}bucket = \"9/s\", per = [\"user\"] }}\n");
        }
        text
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(tiered(32, 256, 2000)))]

        /// The index gives the same limits as asking each limit whether it applies.
        #[test]
        fn the_index_finds_the_limits_that_apply(
            matched in prop::collection::vec(any::<u64>(), 0..4),
            sparse in any::<bool>(),
            user in prop::sample::select(vec!["u", "v"]),
        ) {
            let matched: Vec<u64> =
                matched.iter().map(|word| if sparse { word & word >> 7 & word >> 31 } else { *word }).collect();
            let many = many();
            let sources = EXAMPLES.iter().copied().chain([Source { name: "many.toml", text: &many }]);
            let policy = compile(&sources.collect::<Vec<_>>());
            for handle in policy.handles() {
                let values = vec![Some(user.as_bytes()); handle.slots().len()];
                let request = Request { values: &values, costs: &[] };
                let facts = Facts { matched: &matched, ..handle.initial_facts(&request) };
                let fits = |super::Candidate { index, has_conditions }| {
                    let is_for_it = !has_conditions || handle.limits[index].scope.includes(&facts);
                    is_for_it.then_some(index)
                };
                let found: Vec<usize> = handle.routing.index.limits(&matched).filter_map(fits).collect();
                let applies = |handle: &Handle, index: &usize| handle.limits[*index].scope.includes(&facts);
                let expected: Vec<usize> =
                    (0..handle.limits.len()).filter(|index| applies(handle, index)).collect();
                prop_assert_eq!(found, expected);
            }
        }
    }
}

//! Collects an API's routes into sets, and compares the sets.
//!
//! A *route set* is a class, a list of routes in a limit or rule, or a single route. All sets share
//! one router, which finds every set that a request matches. Where a table must choose among
//! several matching sets, the narrowest wins.
//!
//! Comparing routes can be slow, so each function that does so adds its work to `spent_steps`, for
//! the [`Budget`](super::budget::Budget).

use std::collections::HashMap;

use crate::maxima::ROUTES_MAX;
use crate::runtime::bit_set::{BitSet, has_bit, ids_of, set_bit_if_in_range};
use crate::runtime::router::{Relation, RouteSetId, Router};
use crate::text::code::ErrorCode;
use crate::text::document::RouteText;
use crate::text::error::{Errors, Span};
use crate::text::route::Route;

#[derive(Default)]
pub(super) struct RouteSets {
    /// Indexed by `RouteSetId`. Classes come first.
    sets: Vec<Vec<Route>>,
    router: Router,
    /// The sets that have exactly one route, by the route's text.
    single_route_sets: HashMap<String, RouteSetId>,
    /// The number of routes, where an empty list counts as one.
    count: usize,
}

/// A route set, with the name and place to use in errors.
pub(super) struct RouteSetMention {
    pub(super) set: RouteSetId,
    pub(super) span: Span,
    pub(super) name: String,
}

/// Which of two overlapping sets is contained in the other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Narrower {
    First,
    Second,
    /// Each contains the other, so they match the same requests.
    Both,
    Neither,
}

impl Narrower {
    fn compare(
        first: RouteSetId,
        second: RouteSetId,
        mut is_within: impl FnMut(RouteSetId, RouteSetId) -> bool,
    ) -> Self {
        match (is_within(first, second), is_within(second, first)) {
            (true, false) => Self::First,
            (false, true) => Self::Second,
            (true, true) => Self::Both,
            (false, false) => Self::Neither,
        }
    }
}

impl RouteSets {
    /// Returns whether there are too many routes. If so, the error has already been reported.
    pub(super) fn is_full(&self) -> bool {
        self.count > ROUTES_MAX
    }

    pub(super) fn router(&self) -> &Router {
        &self.router
    }

    /// Makes the router distinguish HEAD from GET, because a condition names HEAD.
    pub(super) fn record_head_method(&mut self) {
        self.router.distinguishes_head = true;
    }

    pub(super) fn into_router(self) -> Router {
        self.router
    }

    pub(super) fn routes_of(&self, set: RouteSetId) -> &[Route] {
        self.sets.get(usize::from(set)).map_or(&[], Vec::as_slice)
    }

    /// Adds a set, and reports routes in it that overlap, other than HEAD with GET. If there are
    /// too many routes, returns 0.
    pub(super) fn add_list<'t>(
        &mut self,
        list: impl IntoIterator<Item = &'t RouteText>,
        spent_steps: &mut u64,
        errors: &mut Errors,
    ) -> RouteSetId {
        let list: Vec<&RouteText> = list.into_iter().collect();
        let span = list.first().map(|route| route.text.span);
        if !self.try_count_routes(list.len(), span, errors) {
            return 0;
        }

        // `count` also bounds the number of sets, so the cast cannot truncate.
        let set = self.sets.len() as RouteSetId;
        let mut overlapping = vec![0; usize::from(set / 64) + 1];
        for (index, second) in list.iter().enumerate() {
            overlapping.fill(0);
            self.router.mark_related(
                &second.route,
                Relation::Overlaps,
                spent_steps,
                &mut overlapping,
            );
            if has_bit(set, &overlapping) {
                if self.router.distinguishes_head {
                    *spent_steps += index as u64;
                }
                for first in &list[..index] {
                    if errors.is_full() {
                        break;
                    }
                    check_pair(first, second, errors);
                }
            }
            self.router.add(set, &second.route);
        }

        if let [only] = list.as_slice() {
            self.single_route_sets.entry(only.route.text().to_owned()).or_insert(set);
        }
        self.sets.push(list.iter().map(|route| route.route.clone()).collect());
        set
    }

    /// Returns the set that has only `route`, adding it if necessary. If there are too many routes,
    /// returns 0.
    pub(super) fn intern_route(
        &mut self,
        route: &Route,
        span: Span,
        errors: &mut Errors,
    ) -> RouteSetId {
        if let Some(set) = self.single_route_sets.get(route.text()) {
            return *set;
        }
        if !self.try_count_routes(1, Some(span), errors) {
            return 0;
        }

        let set = self.sets.len() as RouteSetId;
        self.router.add(set, route);
        self.single_route_sets.insert(route.text().to_owned(), set);
        self.sets.push(vec![route.clone()]);
        set
    }

    fn try_count_routes(&mut self, routes: usize, span: Option<Span>, errors: &mut Errors) -> bool {
        let was_full = self.is_full();
        self.count += routes.max(1);

        if self.is_full()
            && !was_full
            && let Some(span) = span
        {
            let message = format!("more than {ROUTES_MAX} routes in the route lists of this API");
            errors.push(ErrorCode::Maximum, span, message);
        }
        !self.is_full()
    }

    /// Returns a bit set of the sets that have a request in common with `set`.
    pub(super) fn overlapping(&self, set: RouteSetId, spent_steps: &mut u64) -> Vec<u64> {
        let mut found = vec![0; self.router.words()];
        for route in self.routes_of(set) {
            self.router.mark_related(route, Relation::Overlaps, spent_steps, &mut found);
        }
        found
    }

    /// Returns a bit set of the sets that cover every route of `set`, including `set` itself.
    pub(super) fn containing(&self, set: RouteSetId, spent_steps: &mut u64) -> Vec<u64> {
        let mut all = vec![u64::MAX; self.router.words()];
        for route in self.routes_of(set) {
            let mut found = vec![0; all.len()];
            self.router.mark_related(route, Relation::Covers, spent_steps, &mut found);
            for (all, found) in all.iter_mut().zip(found) {
                *all &= found;
            }
        }
        all
    }

    /// Returns whether each route of `sets` is covered by a route of `others`.
    pub(super) fn are_within(&self, sets: &BitSet, others: &BitSet, spent_steps: &mut u64) -> bool {
        let mut found = vec![0; self.router.words()];
        sets.ids().flat_map(|set| self.routes_of(set)).all(|route| {
            found.fill(0);
            self.router.mark_related(route, Relation::Covers, spent_steps, &mut found);
            others.intersects(&found)
        })
    }

    /// Returns the indexes of `sets`, ordered so that the first set to match a request is the
    /// narrowest. For example, `GET /a/b` comes before `/a/*`.
    ///
    /// Reports sets that are equal, or that overlap with neither being narrower: `/a/:x` and
    /// `/:y/b` are ambiguous for `/a/b`.
    pub(super) fn narrowest_first(
        &mut self,
        sets: &[RouteSetMention],
        spent_steps: &mut u64,
        errors: &mut Errors,
    ) -> Vec<usize> {
        let narrower = self.compare_pairs(sets, spent_steps, errors);

        let mut order = Vec::with_capacity(sets.len());
        let mut is_placed = vec![false; sets.len()];
        for index in 0..sets.len() {
            push_after_narrower(index, &narrower, &mut is_placed, &mut order);
        }
        order
    }

    /// Returns, for each of `sets`, the indexes of the narrower sets.
    fn compare_pairs(
        &mut self,
        sets: &[RouteSetMention],
        spent_steps: &mut u64,
        errors: &mut Errors,
    ) -> Vec<Vec<u16>> {
        let mut narrower: Vec<Vec<u16>> = vec![Vec::new(); sets.len()];
        let mut earlier_indexes: HashMap<RouteSetId, usize> = HashMap::new();
        // The keys of `earlier_indexes` as a bit set, to filter 64 sets at a time.
        let mut earlier_bits = vec![0; self.router.words()];
        let mut containing_cache = HashMap::new();

        for (later_index, later) in sets.iter().enumerate() {
            let overlapping = self.overlapping(later.set, spent_steps);
            let earlier_overlapping = overlapping.iter().zip(&earlier_bits).map(|(a, b)| a & b);

            for set in ids_of(earlier_overlapping) {
                let Some(&earlier_index) = earlier_indexes.get(&set) else { continue };
                let earlier = &sets[earlier_index];

                match self.narrower_of(later.set, earlier.set, &mut containing_cache, spent_steps) {
                    _ if errors.is_full() => break,
                    Narrower::First => narrower[earlier_index].push(later_index as u16),
                    Narrower::Second => narrower[later_index].push(earlier_index as u16),
                    Narrower::Both => report_same_requests(earlier, later, errors),
                    Narrower::Neither => self.report_overlap(earlier, later, errors),
                }
            }

            earlier_indexes.insert(later.set, later_index);
            set_bit_if_in_range(later.set, &mut earlier_bits);
        }
        narrower
    }

    fn report_overlap(
        &self,
        earlier: &RouteSetMention,
        later: &RouteSetMention,
        errors: &mut Errors,
    ) {
        let message = format!("`{}` and `{}` overlap", earlier.name, later.name);
        let request = self.common_request(later.set, earlier.set).unwrap_or_default();
        let help = format!(
            "both match `{request}`, and neither contains the other, so it is ambiguous which \
             value applies"
        );
        errors.push_with_help(ErrorCode::Overlap, later.span, message, help);
    }

    /// Compares two overlapping sets. The first of these tests that applies decides which is
    /// narrower:
    ///
    /// 1. The other set contains all its requests: `GET /a/b` is narrower than `/a/*`.
    /// 2. It alone is restricted to HEAD: `HEAD *` is narrower than `GET /a/b`.
    /// 3. Its path is narrower: `/a/b` is narrower than `GET /a/:id`.
    fn narrower_of(
        &mut self,
        first: RouteSetId,
        second: RouteSetId,
        containing_cache: &mut HashMap<RouteSetId, Vec<u64>>,
        spent_steps: &mut u64,
    ) -> Narrower {
        let by_requests = Narrower::compare(first, second, |inner, outer| {
            let cached = containing_cache.entry(inner);
            has_bit(outer, cached.or_insert_with(|| self.containing(inner, spent_steps)))
        });
        if by_requests != Narrower::Neither {
            return by_requests;
        }

        if self.has_only_head_method(first) != self.has_only_head_method(second) {
            return if self.has_only_head_method(first) {
                Narrower::First
            } else {
                Narrower::Second
            };
        }

        Narrower::compare(first, second, |inner, outer| self.is_path_within(inner, outer))
    }

    fn has_only_head_method(&self, set: RouteSetId) -> bool {
        self.routes_of(set).iter().all(Route::is_head)
    }

    /// Returns whether both sets are single routes, and the path of `inner` is strictly narrower.
    fn is_path_within(&self, inner: RouteSetId, outer: RouteSetId) -> bool {
        let [inner] = self.routes_of(inner) else { return false };
        let [outer] = self.routes_of(outer) else {
            return false;
        };
        outer.covers_path(inner) && !inner.covers_path(outer)
    }

    /// Returns an example of a request that both sets match.
    fn common_request(&self, set: RouteSetId, other: RouteSetId) -> Option<String> {
        let others = self.routes_of(other);
        self.routes_of(set).iter().find_map(|a| others.iter().find_map(|b| a.overlap(b)))
    }
}

/// Appends `index` to `order`, after all narrower sets. This is a depth-first topological sort of
/// `narrower`, which has no cycles.
fn push_after_narrower(
    index: usize,
    narrower: &[Vec<u16>],
    is_placed: &mut [bool],
    order: &mut Vec<usize>,
) {
    if core::mem::replace(&mut is_placed[index], true) {
        return;
    }
    for first in &narrower[index] {
        push_after_narrower(usize::from(*first), narrower, is_placed, order);
    }
    order.push(index);
}

fn report_same_requests(earlier: &RouteSetMention, later: &RouteSetMention, errors: &mut Errors) {
    let message = format!("`{}` and `{}` match the same requests", later.name, earlier.name);
    errors.push(ErrorCode::Overlap, later.span, message);
}

/// Reports two routes of one list that overlap.
fn check_pair(first: &RouteText, second: &RouteText, errors: &mut Errors) {
    if first.route.is_get_covering_head(&second.route)
        || second.route.is_get_covering_head(&first.route)
    {
        return;
    }

    let a = &first.text.value;
    let b = &second.text.value;
    let table_hint = table_hint(&first.route, &second.route).unwrap_or_default();
    let (hidden, by) = if first.route.covers(&second.route) {
        (second, a)
    } else if second.route.covers(&first.route) {
        (first, b)
    } else if let Some(request) = first.route.overlap(&second.route) {
        let message = format!("routes `{a}` and `{b}` overlap");
        let help =
            format!("both match `{request}`; routes in one list must not overlap{table_hint}");
        errors.push_with_help(ErrorCode::Overlap, second.text.span, message, help);
        return;
    } else {
        return;
    };

    let message = format!("unreachable route `{}`", hidden.text.value);
    let help = format!("`{by}` in the same list matches the same requests{table_hint}");
    errors.push_with_help(ErrorCode::Unreachable, hidden.text.span, message, help);
}

/// Returns extra help for routes such as `/{id}` and `/{id}.{format}`, which give one parameter
/// different values. Removing the narrower route would give `7.json` a counter apart from `7`.
fn table_hint(first: &Route, second: &Route) -> Option<String> {
    let is_ordered = first.covers_path(second) != second.covers_path(first);
    let name = first.parameter_names().find(|name| {
        second
            .parameter(name)
            .zip(first.parameter(name))
            .is_some_and(|(one, other)| one.segment == other.segment && one.within != other.within)
    });
    let name = name.filter(|_| is_ordered)?;

    let (plain, suffixed) =
        if first.covers_path(second) { (first, second) } else { (second, first) };
    let fix = if plain.covers(suffixed) { "delete" } else { "delete or narrow" };
    Some(format!(
        ", but each route reads `{name}` differently. Unless a limit has `:{name}` in `per`, \
         {fix} `{}`. For such a limit, replace this list with a table of routes under the \
         limit's kind, as in `sliding.route = {{ \"{}\" = \"…\", \"{}\" = \"…\" }}`, so that \
         both routes share a counter",
        suffixed.text(),
        first.text(),
        second.text()
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn routes() -> impl Strategy<Value = Vec<Route>> {
        let segment = prop::sample::select(vec!["/a", "/b", "/:x"]);
        let method = prop::sample::select(vec!["", "GET ", "POST "]);
        let route = (method, prop::collection::vec(segment, 1..4), any::<bool>()).prop_map(
            |(method, segments, rest)| {
                let rest = if rest { "/*" } else { "" };
                Route::parse(&format!("{method}{}{rest}", segments.concat())).unwrap()
            },
        );
        prop::collection::vec(route, 1..12)
    }

    /// Whether a route is narrower than another one: first by its path, and then by its method.
    fn is_narrower(a: &Route, b: &Route) -> bool {
        b.covers_path(a) && (!a.covers_path(b) || (b.method.is_none() && a.method.is_some()))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// Of the routes that match a request, the narrowest comes first. If there is none, it is
        /// an error.
        #[test]
        fn no_route_comes_before_a_narrower_one(mut routes in routes()) {
            routes.sort_by(|a, b| a.text().cmp(b.text()));
            routes.dedup();
            let (mut all, mut errors) = (RouteSets::default(), Errors::default());
            let span = Span::new(0, 0..0);
            let single = |route: &Route| {
                RouteSetMention { set: all.intern_route(route, span, &mut errors), span, name: String::new() }
            };
            let sets: Vec<_> = routes.iter().map(single).collect();
            let order = all.narrowest_first(&sets, &mut 0, &mut errors);
            let mut is_unclear = false;
            for (position, later) in order.iter().enumerate() {
                for earlier in &order[..position] {
                    let (earlier, later) = (&routes[*earlier], &routes[*later]);
                    if earlier.overlap(later).is_some() {
                        prop_assert!(!is_narrower(later, earlier), "{:?} {:?}", earlier, later);
                        is_unclear |= !is_narrower(earlier, later);
                    }
                }
            }
            prop_assert_eq!((order.len(), errors.len() > 0), (routes.len(), is_unclear));
        }
    }
}

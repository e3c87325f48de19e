//! Maps a request's method and path to the route sets that contain the request.
//!
//! A *route set* is a class, or the routes that one limit or rule lists. Unlike an HTTP router,
//! this one must find every match rather than the best one, because limits apply independently.
//!
//! An API's routes are stored in a trie of path segments. A lookup follows every matching branch,
//! and produces a bitmap of route sets. It visits each node at most once, and does not allocate.
//! The policy compiler searches the same trie to compare route sets with each other.

use crate::maxima::STEPS_MAX;
use crate::path::normalize_method;
use crate::runtime::collections::bit_set::set_bit;
use crate::runtime::collections::bytes::bytes_equal;
use crate::segment::SegmentTemplate;
use crate::text::route::{PathSegment, Route};

/// The cost of one comparison with a segment template, in the steps that [`STEPS_MAX`] bounds.
const TEMPLATE_STEPS: u64 = 10;

/// A node with at most this many literal children is searched linearly, which is faster.
const LINEAR_SEARCH_MAX: usize = 8;

/// Unique within one API.
pub(crate) type RouteSetId = u16;

/// How a route in the router relates to a given route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Relation {
    /// Some request matches both routes.
    Overlaps,
    /// The router's route matches every request that the given route matches.
    Covers,
}

#[derive(Clone, Debug)]
pub(crate) struct Router {
    /// The distinct methods that the routes name.
    methods: Vec<Box<[u8]>>,
    /// The indexes of `GET` and `POST` in `methods`, which most requests would otherwise search for.
    get_and_post: [Option<u16>; 2],
    /// The trie. The root is at index 0.
    nodes: Vec<RouteNode>,
    words: usize,
    /// The text of each route that was added.
    patterns: Vec<Box<str>>,
    /// Whether a route or condition of the API names `HEAD`. If not, `HEAD` is normalized to `GET`.
    pub(crate) distinguishes_head: bool,
}

#[derive(Clone, Debug, Default)]
struct RouteNode {
    /// Children for literal segments, sorted by segment.
    literals: Vec<(Box<[u8]>, u32)>,
    /// Children for segments that mix parameters with literal text.
    templates: Vec<(SegmentTemplate, u32)>,
    /// The child for a parameter that spans a whole segment.
    any: Option<u32>,
    ends: Vec<RouteEnd>,
    /// Routes that end in `*`, and so match this node's path and every path below it.
    wildcard_ends: Vec<RouteEnd>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RouteEnd {
    /// An index into `Router::methods`, or `None` for any method.
    method: Option<u16>,
    set: RouteSetId,
    /// An index into `Router::patterns`.
    pattern: u16,
}

impl RouteNode {
    /// Returns the child for the first segment of `path`, and what follows that segment.
    #[inline(always)]
    fn follow_literal<'p>(&self, path: &'p [u8]) -> Option<(u32, &'p [u8])> {
        if self.literals.len() <= LINEAR_SEARCH_MAX {
            // Comparing prefixes saves finding the end of the segment.
            for (literal, child) in &self.literals {
                if let Some((segment, rest @ ([] | [b'/', ..]))) =
                    path.split_at_checked(literal.len())
                    && bytes_equal(literal, segment)
                {
                    return Some((*child, rest));
                }
            }
        }
        if self.literals.is_empty() {
            return None;
        }
        core::hint::cold_path();
        let (segment, rest) = split_segment(path);
        Some((self.literal_child(segment)?, rest))
    }

    /// Looks up `segment`, ignoring ASCII case. Literals are stored in lower case.
    #[inline(never)]
    fn literal_child(&self, segment: &[u8]) -> Option<u32> {
        let lower = || segment.iter().map(u8::to_ascii_lowercase);
        let found = if segment.iter().any(u8::is_ascii_uppercase) {
            self.literals.binary_search_by(|(literal, _)| literal.iter().copied().cmp(lower()))
        } else {
            self.literals.binary_search_by(|(literal, _)| (**literal).cmp(segment))
        };
        found.ok().map(|index| self.literals[index].1)
    }

    /// Returns the child for `segment`. A new child gets the index `new_index`, and the caller must
    /// then create that node.
    fn child_or_insert(&mut self, segment: &PathSegment, new_index: u32) -> u32 {
        match segment {
            PathSegment::Literal(literal) => {
                match self.literals.binary_search_by(|(known, _)| (**known).cmp(literal)) {
                    Ok(index) => self.literals[index].1,
                    Err(index) => {
                        self.literals.insert(index, (literal.as_slice().into(), new_index));
                        new_index
                    }
                }
            }
            PathSegment::Template(template, _) => {
                if let Some((_, next)) = self.templates.iter().find(|(known, _)| known == template)
                {
                    return *next;
                }
                self.templates.push((template.clone(), new_index));
                new_index
            }
            PathSegment::Any(_) => *self.any.get_or_insert(new_index),
        }
    }
}

pub(crate) struct ExampleRoute {
    pub(crate) method: String,
    pub(crate) path: String,
}

impl Default for ExampleRoute {
    fn default() -> Self {
        Self { method: "GET".to_owned(), path: "/".to_owned() }
    }
}

impl Default for Router {
    fn default() -> Self {
        Self {
            methods: Vec::new(),
            get_and_post: [None; 2],
            nodes: vec![RouteNode::default()],
            words: 0,
            patterns: Vec::new(),
            distinguishes_head: false,
        }
    }
}

impl Router {
    /// Returns an example of each route, such as `POST /images/1` for `POST /images/:id`.
    pub(crate) fn example_routes(&self) -> Vec<ExampleRoute> {
        let mut examples = Vec::new();
        let mut unvisited = vec![(&self.nodes[0], String::new())];
        while let Some((node, path)) = unvisited.pop() {
            for end in node.ends.iter().chain(&node.wildcard_ends) {
                let mut example = ExampleRoute::default();
                if let Some(method) = end.method {
                    example.method =
                        String::from_utf8_lossy(&self.methods[usize::from(method)]).into();
                }
                example.path += path.trim_start_matches('/');
                examples.push(example);
            }

            let literals = node.literals.iter().map(|(text, next)| (text.to_vec(), *next));
            let templates =
                node.templates.iter().map(|(template, next)| (template.example(), *next));
            let any = node.any.map(|next| (b"1".to_vec(), next));
            for (segment, next) in literals.chain(templates).chain(any).rev() {
                let segment = String::from_utf8_lossy(&segment);
                unvisited.push((&self.nodes[next as usize], format!("{path}/{segment}")));
            }
        }
        examples
    }

    /// Returns the length of a bitmap of route sets, in 64-bit words.
    pub(crate) fn words(&self) -> usize {
        self.words
    }

    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    #[inline(always)]
    pub(crate) fn normalize_method<'m>(&self, method: &'m [u8]) -> &'m [u8] {
        let is_distinct_head = self.distinguishes_head && method.eq_ignore_ascii_case(b"HEAD");
        if is_distinct_head { b"HEAD" } else { normalize_method(method) }
    }

    /// Returns `None` if no route names `method`. Only routes for any method match such a request.
    #[inline(always)]
    fn index_of(&self, method: &[u8]) -> Option<u16> {
        if method == b"GET" {
            self.get_and_post[0]
        } else if method == b"POST" {
            self.get_and_post[1]
        } else {
            self.search_methods(method)
        }
    }

    #[inline(never)]
    fn search_methods(&self, method: &[u8]) -> Option<u16> {
        (0..)
            .zip(&self.methods)
            .find_map(|(index, known)| bytes_equal(known, method).then_some(index))
    }

    fn add_method(&mut self, method: &[u8]) -> u16 {
        if let Some(index) = self.index_of(method) {
            return index;
        }
        self.methods.push(method.into());
        self.get_and_post = [&b"GET"[..], b"POST"].map(|method| self.search_methods(method));
        (self.methods.len() - 1) as u16
    }

    pub(crate) fn add(&mut self, set: RouteSetId, route: &Route) {
        self.distinguishes_head |= route.is_head();
        self.words = self.words.max(usize::from(set / 64) + 1);
        let method = route.method.as_ref().map(|method| self.add_method(method.as_bytes()));

        let mut node = 0;
        for segment in &route.segments {
            let new_index = self.nodes.len() as u32;
            let next = self.nodes[node].child_or_insert(segment, new_index);
            if next == new_index {
                self.nodes.push(RouteNode::default());
            }
            node = next as usize;
        }

        // `ROUTES_MAX` bounds the number of routes, so the cast cannot truncate.
        let end = RouteEnd { method, set, pattern: self.patterns.len() as u16 };
        self.patterns.push(route.text().into());
        let node = &mut self.nodes[node];
        if route.ends_in_wildcard { node.wildcard_ends.push(end) } else { node.ends.push(end) }
    }

    /// Overwrites `matched` with the bitmap of route sets that contain the request. `method` and
    /// `path` must be normalized.
    #[inline(always)]
    pub(crate) fn mark_matches(&self, method: &[u8], path: &[u8], matched: &mut Vec<u64>) {
        match &mut matched[..] {
            // Most APIs have at most 64 route sets, and a store is faster than `memset`.
            [word] if self.words == 1 => *word = 0,
            _ => {
                core::hint::cold_path();
                matched.clear();
                matched.resize(self.words, 0);
            }
        }

        let rest = if path.len() > 1 { path } else { &[] };
        self.walk(0, rest, self.index_of(method), matched);
        // A route for `GET` also matches `HEAD`.
        if method == b"HEAD" {
            core::hint::cold_path();
            self.walk_again(0, rest, self.index_of(b"GET"), matched);
        }
    }

    pub(crate) fn has_routes(&self) -> bool {
        !self.patterns.is_empty()
    }

    /// Returns the text of the most specific route that matches, for display. `method` and `path`
    /// must be normalized.
    pub(crate) fn matching_pattern(&self, method: &[u8], path: &[u8]) -> Option<&str> {
        let segments = path.split(|byte| *byte == b'/').filter(|segment| !segment.is_empty());
        let also = if method == b"HEAD" { b"GET" } else { method };
        let named = [method, also].into_iter().filter_map(|method| self.index_of(method));
        let methods: Vec<Option<u16>> = named.map(Some).chain([None]).collect();
        let end = self.most_specific_end(0, segments, &methods)?;
        self.patterns.get(usize::from(end.pattern)).map(|pattern| &**pattern)
    }

    /// Prefers a literal segment to a template, a parameter and a wildcard, from left to right, and
    /// then the first of `methods`. The recursion is at most `ROUTE_SEGMENTS_MAX` deep.
    fn most_specific_end<'p>(
        &self,
        node: u32,
        mut segments: impl Iterator<Item = &'p [u8]> + Clone,
        methods: &[Option<u16>],
    ) -> Option<RouteEnd> {
        let node = &self.nodes[node as usize];
        let first_of = |ends: &[RouteEnd]| {
            methods.iter().find_map(|method| ends.iter().find(|end| end.method == *method)).copied()
        };
        let exact = match segments.next() {
            None => first_of(&node.ends),
            Some(segment) => {
                let templates = node.templates.iter().filter(|(known, _)| known.matches(segment));
                let literal = node.literal_child(segment).into_iter();
                let mut children = literal.chain(templates.map(|(_, next)| *next)).chain(node.any);
                children.find_map(|child| self.most_specific_end(child, segments.clone(), methods))
            }
        };
        exact.or_else(|| first_of(&node.wildcard_ends))
    }

    /// Returns the distinct bitmaps that `path` can produce. An empty `method` stands for any
    /// method.
    pub(crate) fn matches_per_method(&self, method: &[u8], path: &[u8]) -> Vec<Vec<u64>> {
        let any = self.methods.iter().map(|method| &**method).chain([&b""[..]]);
        let methods: Vec<&[u8]> = if method.is_empty() { any.collect() } else { vec![method] };

        let mut found = Vec::new();
        for method in methods {
            let mut matched = Vec::new();
            self.mark_matches(method, path, &mut matched);
            if !found.contains(&matched) {
                found.push(matched);
            }
        }
        found
    }

    /// Returns the route sets whose membership depends on the path, for requests with `method`.
    pub(crate) fn path_dependent_sets(&self, method: &[u8]) -> Vec<u64> {
        let also = if method == b"HEAD" { b"GET" } else { method };
        let mut some = vec![0; self.words];
        let mut all = vec![0; self.words];

        for method in [method, also].map(|method| self.index_of(method)) {
            for node in &self.nodes {
                mark(&node.ends, method, &mut some);
                mark(&node.wildcard_ends, method, &mut some);
            }
            mark(&self.nodes[0].wildcard_ends, method, &mut all);
        }
        some.iter().zip(all).map(|(some, all)| some & !all).collect()
    }

    /// Returns the route sets whose membership depends on the method, for requests with `path`.
    pub(crate) fn method_dependent_sets(&self, path: &[u8]) -> Vec<u64> {
        let each = self.matches_per_method(b"", path);
        let differing =
            |word| each.iter().fold(0, |bits, sets| bits | (sets[word] ^ each[0][word]));
        (0..self.words).map(differing).collect()
    }

    /// Sets the bit in `found` of each route set that has a route in `relation` to `route`. `found`
    /// must be [`Self::words`] long.
    ///
    /// `spent_steps` accumulates the work of compiling the policy. Once it exceeds [`STEPS_MAX`],
    /// the search stops and `found` is incomplete.
    pub(crate) fn mark_related(
        &self,
        route: &Route,
        relation: Relation,
        spent_steps: &mut u64,
        found: &mut [u64],
    ) {
        let method = match &route.method {
            Some(name) => {
                self.index_of(name.as_bytes()).map_or(GivenMethod::Unlisted, GivenMethod::Listed)
            }
            None => GivenMethod::Any,
        };
        let paired_method = match (route.method.as_deref(), relation) {
            (Some("HEAD"), _) => self.index_of(b"GET"),
            (Some("GET"), Relation::Overlaps) => self.index_of(b"HEAD"),
            _ => None,
        };

        let mut search = RouteSearch {
            router: self,
            relation,
            method,
            paired_method,
            ends_in_wildcard: route.ends_in_wildcard,
            spent_steps,
            found,
        };
        search.visit(0, &route.segments);
    }

    /// Marks the matches at and below `node`. `rest` has the remaining segments, each after a slash.
    /// Only parameters recurse, at most `ROUTE_SEGMENTS_MAX` deep.
    #[inline(always)]
    fn walk(&self, mut node: u32, mut rest: &[u8], method: Option<u16>, matched: &mut [u64]) {
        loop {
            let current = &self.nodes[node as usize];
            mark(&current.wildcard_ends, method, matched);
            let [_, path @ ..] = rest else { return mark(&current.ends, method, matched) };

            if current.any.is_some() || !current.templates.is_empty() {
                self.walk_parameters(current, path, method, matched);
            }
            let Some((child, after)) = current.follow_literal(path) else { return };
            (node, rest) = (child, after);
        }
    }

    /// A copy of [`Self::walk`] that is not inlined.
    #[inline(never)]
    fn walk_again(&self, node: u32, rest: &[u8], method: Option<u16>, matched: &mut [u64]) {
        self.walk(node, rest, method, matched);
    }

    #[cold]
    #[inline(never)]
    fn walk_parameters(
        &self,
        node: &RouteNode,
        path: &[u8],
        method: Option<u16>,
        matched: &mut [u64],
    ) {
        let (segment, rest) = split_segment(path);
        let templates = node.templates.iter().filter(|(template, _)| template.matches(segment));
        for child in templates.map(|(_, child)| *child).chain(node.any) {
            self.walk_again(child, rest, method, matched);
        }
    }
}

/// Splits `path` before its first slash.
#[inline]
fn split_segment(path: &[u8]) -> (&[u8], &[u8]) {
    path.split_at(path.iter().position(|byte| *byte == b'/').unwrap_or(path.len()))
}

/// The method of the route that a search starts from.
#[derive(Clone, Copy)]
enum GivenMethod {
    Any,
    /// An index into `Router::methods`.
    Listed(u16),
    /// A method that no route in the router names.
    Unlisted,
}

/// The state of one call to [`Router::mark_related`].
struct RouteSearch<'r> {
    router: &'r Router,
    relation: Relation,
    method: GivenMethod,
    /// A second method that counts as related, because routes for `GET` also match `HEAD`.
    paired_method: Option<u16>,
    ends_in_wildcard: bool,
    spent_steps: &'r mut u64,
    found: &'r mut [u64],
}

impl RouteSearch<'_> {
    /// Visits a node that matches the given route so far. `segments` is the rest of that route.
    fn visit(&mut self, node: u32, segments: &[PathSegment]) {
        *self.spent_steps += 1;
        if *self.spent_steps > STEPS_MAX {
            return;
        }

        let router = self.router;
        let node = &router.nodes[node as usize];
        let overlaps = self.relation == Relation::Overlaps;

        // A wildcard route can be covered only by another wildcard route.
        let reaches_ends = segments.is_empty() && (overlaps || !self.ends_in_wildcard);
        let ends = if reaches_ends { &*node.ends } else { &[] };
        for end in node.wildcard_ends.iter().chain(ends) {
            let is_related = match self.method {
                _ if end.method.is_none() || end.method == self.paired_method => true,
                GivenMethod::Any => overlaps,
                GivenMethod::Listed(index) => end.method == Some(index),
                GivenMethod::Unlisted => false,
            };
            if is_related {
                set_bit(end.set, self.found);
            }
        }

        let (next, after) = match segments.split_first() {
            Some((next, after)) => (Some(next), after),
            None if self.ends_in_wildcard && overlaps => (None, segments),
            None => return,
        };

        if let Some(PathSegment::Literal(literal)) = next {
            if let Some(child) = node.literal_child(literal) {
                self.visit(child, after);
            }
        } else if overlaps {
            for (literal, child) in &node.literals {
                match next {
                    Some(PathSegment::Template(segment_template, _))
                        if !segment_template.matches(literal) =>
                    {
                        *self.spent_steps += 1
                    }
                    _ => self.visit(*child, after),
                }
            }
        }

        for (template, child) in &node.templates {
            *self.spent_steps += TEMPLATE_STEPS;
            let is_related = match next {
                Some(PathSegment::Literal(literal)) => template.matches(literal),
                Some(PathSegment::Template(segment_template, _)) if overlaps => {
                    template.overlap(segment_template).is_some()
                }
                Some(PathSegment::Template(segment_template, _)) => {
                    template.covers(segment_template)
                }
                Some(PathSegment::Any(_)) | None => overlaps,
            };
            if is_related {
                self.visit(*child, after);
            }
        }

        if let Some(any) = node.any {
            self.visit(any, after);
        }
    }
}

#[inline]
fn mark(ends: &[RouteEnd], method: Option<u16>, matched: &mut [u64]) {
    for end in ends {
        if end.method.is_none() || end.method == method {
            set_bit(end.set, matched);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::collections::bit_set::has_bit;
    use proptest::prelude::*;

    use crate::path::normalize;

    /// A tree in which each route is a set of its own.
    fn router_of(routes: &[Route]) -> Router {
        let mut router = Router::default();
        routes.iter().enumerate().for_each(|(set, route)| router.add(set as u16, route));
        router
    }

    fn matched(routes: &[&str], method: &str, path: &str) -> Vec<usize> {
        let parsed: Vec<Route> = routes.iter().map(|text| Route::parse(text).unwrap()).collect();
        let router = router_of(&parsed);
        let (mut scratch, mut words) = (Vec::new(), Vec::new());
        let path = normalize(path.as_bytes(), &mut scratch);
        router.mark_matches(method.as_bytes(), path, &mut words);
        (0..routes.len()).filter(|set| words[set / 64] & (1 << (set % 64)) != 0).collect()
    }

    #[test]
    fn every_route_that_fits_matches() {
        let routes = ["/a/:x", "/a/b", "/a/b/*", "/:y/b", "GET *", "POST /a/b", "/a/:x/c", "*"];
        assert_eq!(matched(&routes, "GET", "/a/b"), [0, 1, 2, 3, 4, 7]);
        assert_eq!(matched(&routes, "HEAD", "/a/b/c"), [2, 4, 6, 7]);
        assert_eq!(matched(&routes, "POST", "/a/b/?q"), [0, 1, 2, 3, 5, 7]);
        assert_eq!(matched(&routes, "PUT", "/z/c"), [7]);
        assert_eq!(matched(&routes, "PUT", "/"), [7]);
    }

    #[test]
    fn a_star_matches_an_empty_rest_but_a_named_segment_does_not() {
        assert_eq!(matched(&["/prompt/*", "/prompt/:id"], "GET", "/prompt/"), [0]);
        assert_eq!(matched(&["/prompt/*", "/prompt/:id"], "GET", "/prompt"), [0]);
        assert_eq!(matched(&["/prompt/*", "/prompt/:id"], "GET", "/prompt/a/b"), [0]);
        assert_eq!(matched(&["/prompt/*", "/prompt/:id"], "GET", "/prompts"), [0usize; 0]);
    }

    /// The rule for one route, as `docs/reference/policy.md` has it.
    fn naive(route: &Route, method: &str, path: &str) -> bool {
        let also = if method == "HEAD" { "GET" } else { method };
        if route.method.as_ref().is_some_and(|expected| expected != method && expected != also) {
            return false;
        }
        let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
        if segments.len() < route.segments.len()
            || (segments.len() > route.segments.len() && !route.ends_in_wildcard)
        {
            return false;
        }
        route.segments.iter().zip(segments).all(|(segment, found)| match segment {
            PathSegment::Literal(literal) => literal.eq_ignore_ascii_case(found.as_bytes()),
            PathSegment::Any(_) => true,
            PathSegment::Template(template, _) => fits(&template.example(), found.as_bytes()),
        })
    }

    /// Each `x` in the pattern stands for at least one byte.
    fn fits(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([b'x', rest @ ..], _) => {
                (1..=text.len()).any(|consumed| fits(rest, &text[consumed..]))
            }
            ([pattern_byte, rest @ ..], [byte, text @ ..]) => {
                pattern_byte.eq_ignore_ascii_case(byte) && fits(rest, text)
            }
            _ => pattern.is_empty() && text.is_empty(),
        }
    }

    fn route_text() -> impl Strategy<Value = String> {
        let segment = prop_oneof![
            3 => prop::sample::select(vec!["a", "b", "C", ":x", ":y"]),
            1 => prop::sample::select(vec![
                "a.b", "{x}", "a{x}", "{x}.B", "{x}.{y}", "a.{x}b", "{x}.{y}.{z}",
            ]),
        ];
        let method = prop::sample::select(vec!["", "GET ", "HEAD ", "POST "]);
        (method, prop::collection::vec(segment, 0..4), any::<bool>()).prop_map(
            |(method, segments, rest)| {
                let mut text = format!("{method}/{}", segments.join("/"));
                if rest {
                    text.push_str(if segments.is_empty() { "*" } else { "/*" });
                }
                text
            },
        )
    }

    fn request() -> impl Strategy<Value = (&'static str, String)> {
        let segment = prop_oneof![3 => "[aBcd]", 1 => "[aB.]{0,4}[aB]"];
        let method = prop::sample::select(vec!["GET", "HEAD", "POST", "PUT"]);
        (method, prop::collection::vec(segment, 0..5))
            .prop_map(|(method, segments)| (method, format!("/{}", segments.join("/"))))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1024))]

        #[test]
        fn the_tree_agrees_with_the_rule(
            routes in prop::collection::vec(route_text(), 1..80), (method, path) in request(),
        ) {
            let texts: Vec<&str> = routes.iter().map(String::as_str).collect();
            let expected: Vec<usize> = (0..texts.len())
                .filter(|index| naive(&Route::parse(texts[*index]).unwrap(), method, &path))
                .collect();
            prop_assert_eq!(matched(&texts, method, &path), expected);
        }

        #[test]
        fn the_tree_compares_routes_as_pairs_do(
            routes in prop::collection::vec(route_text(), 1..80), route in route_text(),
        ) {
            let routes: Vec<Route> = routes.iter().map(|text| Route::parse(text).unwrap()).collect();
            let (router, route) = (router_of(&routes), Route::parse(&route).unwrap());
            let related = |relation| {
                let mut found = vec![0; router.words()];
                router.mark_related(&route, relation, &mut 0, &mut found);
                (0..routes.len()).filter(|set| has_bit(*set as u16, &found)).collect::<Vec<_>>()
            };
            let of_pairs = |holds: &dyn Fn(&Route) -> bool| {
                (0..routes.len()).filter(|set| holds(&routes[*set])).collect::<Vec<_>>()
            };
            prop_assert_eq!(related(Relation::Covers), of_pairs(&|other| other.covers(&route)));
            prop_assert_eq!(
                related(Relation::Overlaps), of_pairs(&|other| other.overlap(&route).is_some())
            );
        }

        #[test]
        fn covers_and_overlap_agree_with_the_rule(
            a in route_text(), b in route_text(), (method, path) in request(),
        ) {
            let (a, b) = (Route::parse(&a).unwrap(), Route::parse(&b).unwrap());
            let (in_a, in_b) = (naive(&a, method, &path), naive(&b, method, &path));
            prop_assert!(!a.covers(&b) || !in_b || in_a);
            match a.overlap(&b) {
                None => prop_assert!(!(in_a && in_b)),
                Some(example) => {
                    let (method, path) = example.split_once(' ').unwrap();
                    prop_assert!(naive(&a, method, path) && naive(&b, method, path));
                }
            }
        }
    }
}

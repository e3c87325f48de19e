//! A property test that compares three-valued evaluation with every completion of a partial
//! request.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use tollkeeper_engine::test_effort::test_effort;
use tollkeeper_engine::time::UtcTime;

use crate::runtime::attributes::extract::Indeterminate;
use crate::runtime::attributes::request::Request;
use crate::runtime::limit::charge::Context;
use crate::runtime::limit::scratch::RouteBuffers;
use crate::runtime::matching::matcher::Condition;
use crate::testing::compile_text;

use super::*;

const POLICY: &str = r#"schema = 1
[api.a]
tiers = ["free", "pro"]
class = { read = ["GET *"], login = ["POST /login"], files = ["/files/*"] }
[api.a.limit]
uploads = { on = "files", except = { method = "GET" }, bucket = "9/s" }
logins = { bucket.class = { login = "9/s" } }
staff = { on = { team = "b" }, bucket = "9/s" }
"#;

/// Conditions are made of these clauses, and of the classes.
const CLAUSES: [&str; 15] = [
    "class = 'read'",
    "class = ['login', 'files']",
    "route = 'PUT /files/a'",
    "method = 'POST'",
    "path = '/files/*'",
    "tier = 'pro'",
    "tier = false",
    "user = 'a'",
    "user = false",
    "team = ['a', 'b']",
    "ip = '10.0.0.0/8'",
    "limit = 'uploads'",
    "limit = 'logins'",
    "limit = 'staff'",
    "limit = ['staff', 'uploads']",
];

const NOW: Context<'static> = Context::at(UtcTime::from_nanos(0));

type Value = Option<&'static [u8]>;

/// For each attribute, values that make each of its clauses both hold and fail.
fn values_of(attribute: &str) -> &'static [Value] {
    match attribute {
        "method" => &[Some(b"GET"), Some(b"POST"), Some(b"PUT")],
        "path" => &[Some(b"/login"), Some(b"/files/a"), Some(b"/files/b"), Some(b"/else")],
        "tier" => &[None, Some(b"free"), Some(b"pro")],
        "ip" => &[None, Some(b"10.0.0.1"), Some(b"192.0.2.1")],
        _ => &[None, Some(b"a"), Some(b"b")],
    }
}

/// A request, and the part of it that the evaluator does not get.
#[derive(Clone, Debug)]
struct Case {
    values: Vec<Value>,
    hidden: Hidden,
}

#[derive(Clone, Debug)]
enum Hidden {
    Values(Vec<&'static str>),
    Method,
    Path,
    Unnamed { has_route: bool },
}

impl Case {
    fn any(handle: &Handle) -> impl Strategy<Value = Self> + use<> {
        let values: Vec<_> =
            handle.slots.iter().map(|slot| select(values_of(&slot.name))).collect();
        let hidden = prop_oneof![
            vec(select(&["user", "team", "tier"][..]), 1..3).prop_map(Hidden::Values),
            Just(Hidden::Method),
            Just(Hidden::Path),
            proptest::bool::ANY.prop_map(|has_route| Hidden::Unnamed { has_route }),
        ];
        (values, hidden).prop_map(|(values, hidden)| Self { values, hidden })
    }

    fn hides(&self, handle: &Handle, slot: usize) -> bool {
        let name = &*handle.slots[slot].name;
        match &self.hidden {
            Hidden::Values(names) => names.contains(&name),
            Hidden::Method => name == "method",
            Hidden::Path => name == "path",
            Hidden::Unnamed { has_route } if slot < 2 => !has_route,
            Hidden::Unnamed { .. } => name != "tier" && self.values[slot].is_none(),
        }
    }

    /// All requests that it may be.
    fn completions(&self, handle: &Handle) -> Vec<Vec<Value>> {
        let mut all = vec![Vec::new()];
        for (slot, value) in self.values.iter().enumerate() {
            let each = match self.hides(handle, slot) {
                true => values_of(&handle.slots[slot].name),
                false => core::slice::from_ref(value),
            };
            let pairs = all.iter().flat_map(|front| each.iter().map(move |last| (front, last)));
            all = pairs.map(|(front, last)| [&front[..], &[*last]].concat()).collect();
        }
        all
    }

    /// Queries the evaluator as its callers do.
    fn evaluate(&self, handle: &Handle, when: &Matcher, unless: &Matcher) -> Truth {
        let stand_in = match self.hidden {
            Hidden::Values(_) => Some(Indeterminate::Ambiguous.marker()),
            Hidden::Method | Hidden::Path => Some(&b""[..]),
            Hidden::Unnamed { .. } => None,
        };
        let (mut values, mut slots) = (self.values.clone(), 0);
        for slot in (0..values.len()).filter(|slot| self.hides(handle, *slot)) {
            values[slot] = stand_in;
            slots |= 1 << slot;
        }
        let (request, mut buffers) =
            (Request { values: &values, costs: &[] }, RouteBuffers::default());
        let facts = match self.hidden {
            Hidden::Unnamed { has_route: false } => handle.subject_facts(&request, &NOW),
            _ => handle.facts(&request, &NOW, &mut buffers).unwrap(),
        };
        let router = handle.routing.router.as_ref().unwrap();
        let unknown = match self.hidden {
            Hidden::Values(_) => UnknownPart::Values(slots),
            Hidden::Method => UnknownPart::Method(router.method_dependent_sets(facts.path)),
            Hidden::Path => UnknownPart::Path(router.path_dependent_sets(facts.method)),
            Hidden::Unnamed { .. } => UnknownPart::Unspecified,
        };
        PartialRequest { handle, facts: &facts, unknown }.matches_unless(Some(when), unless)
    }

    /// Whether the evaluator may leave a clause open although all completions agree on it.
    fn may_leave_open(&self, clause: &Clause) -> bool {
        match (clause, &self.hidden) {
            (Clause::Limits(numbers), Hidden::Values(_)) => numbers.ids().count() > 1,
            (Clause::Limits(_), Hidden::Unnamed { .. }) => true,
            _ => false,
        }
    }
}

/// What all of these requests agree on.
fn agreed(handle: &Handle, requests: &[Vec<Value>], holds: impl Fn(&Facts<'_>) -> bool) -> Truth {
    let mut buffers = RouteBuffers::default();
    let mut each = requests.iter().map(|values| {
        holds(&handle.facts(&Request { values, costs: &[] }, &NOW, &mut buffers).unwrap())
    });
    let first = each.next().unwrap();
    if each.all(|other| other == first) { first.into() } else { Truth::Maybe }
}

/// Returns the lower and upper bounds of a matcher's result if each open clause may hold or fail
/// independently.
fn bounds(matcher: &Matcher, truth: impl Fn(&Clause) -> Truth) -> [bool; 2] {
    [false, true].map(|if_open| {
        let passes = |clause: &Clause| match truth(clause) {
            Truth::Yes => true,
            Truth::No => false,
            Truth::Maybe => if_open,
        };
        passes(&Clause::Routes(matcher.sets.clone()))
            || matcher.conditions.iter().any(|condition| condition.clauses.iter().all(passes))
    })
}

/// A matcher with some classes, and some conditions of some clauses each.
fn matcher_of(classes: Vec<u16>, conditions: &[Vec<Index>], clauses: &[&Clause]) -> Matcher {
    let condition = |picks: &Vec<Index>| Condition {
        clauses: picks.iter().map(|pick| (*pick.get(clauses)).clone()).collect(),
    };
    Matcher { sets: BitSet::new(classes), conditions: conditions.iter().map(condition).collect() }
}

/// An answer is true of every completion. And there is an answer whenever the clauses on which all
/// completions agree settle the condition.
#[test]
fn a_partly_known_request_gets_what_all_its_completions_agree_on() {
    let on = CLAUSES.map(|clause| format!("{{ {clause} }}")).join(", ");
    let policy = compile_text(&format!("{POLICY}all = {{ on = [{on}], bucket = '9/s' }}"));
    let handle = policy.find_handle("a", None).unwrap();
    let conditions = &handle.limits[0].scope.on.as_ref().unwrap().conditions;
    assert_eq!(conditions.len(), CLAUSES.len());

    let matcher = || (vec(0..3_u16, 0..2), vec(vec(proptest::prelude::any::<Index>(), 1..4), 0..3));
    let config = Config {
        cases: test_effort(3000, 100_000),
        failure_persistence: None,
        ..Config::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let result = runner.run(&(Case::any(handle), [matcher(), matcher()]), |(case, matchers)| {
        // For an operator, an attribute without a value is absent, whatever requests may bring.
        let is_unnamed = matches!(case.hidden, Hidden::Unnamed { .. });
        let clauses = conditions.iter().map(|condition| &condition.clauses[0]);
        let clauses: Vec<_> =
            clauses.filter(|clause| !(is_unnamed && matches!(clause, Clause::Absent(_)))).collect();
        let [when, unless] = matchers.map(|(classes, picks)| matcher_of(classes, &picks, &clauses));
        let (found, all) = (case.evaluate(handle, &when, &unless), case.completions(handle));

        let exact = agreed(handle, &all, |facts| when.matches(facts) && !unless.matches(facts));
        prop_assert!(found == Truth::Maybe || found == exact, "{found:?}, but {exact:?}");

        let truth = |clause: &Clause| {
            let agreed = agreed(handle, &all, |facts| clause.matches(facts));
            if case.may_leave_open(clause) { Truth::Maybe } else { agreed }
        };
        let ([surely, maybe], [surely_not, maybe_not]) =
            (bounds(&when, truth), bounds(&unless, truth));
        let is_settled = (surely && !maybe_not) || !maybe || surely_not;
        prop_assert!(found != Truth::Maybe || !is_settled, "open, but {exact:?}");
        Ok(())
    });
    result.unwrap();
}

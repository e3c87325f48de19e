//! Imports random envoyproxy/ratelimit rules, and compares the responses to random calls with a
//! reference model of that project's documented matching.
//!
//! As described in `docs/guides/envoy-migration.md`, the model charges only calls that are allowed,
//! and a rate of 0 denies a call of any cost.

use std::collections::HashMap;

use serde_json::json;
use tollkeeper_testkit::{Directory, command, run};

use crate::frontends::http_and_redis::serve_policy;
use crate::support::grpc_client::{Call, Client, Descriptor, Number, OK, descriptor};
use crate::support::random::Random;

/// Names that mean something in a policy or in a call, and names that no attribute can have.
const KEYS: &str = "user path method tier account limit permit settle report descriptor class route \
    endpoint tiers status ip remote_address @cost @cost.bytes :path _path path_ a.b a_b a,b a b \
    user_2 entry_1 rule/0/* PATH ü %2C";

#[rustfmt::skip]
const VALUES: [&str; 26] = [
    "a", "A", "ab", "ba", " a", "^a", "!a", "/api", "/api/", "/api/x", "/api/x?q=1", "/API/x", "//api",
    "/api/%78", "GET", "get", "HEAD", "10.0.0.1", "::ffff:10.0.0.1", "10.0.0.1:80", "10.0.0.0/8",
    "2001:DB8::1", "2001:db8::1", "4xx", "é\"\\", "(not an address)",
];

const PATTERNS: [&str; 9] = ["*", "a*", "*a", "/api/*", "/api*", "/*/x*", "10.*", "G*T", "*:*1"];

const NAMES: [&str; 4] = ["one", "two", "never", "a name"];

type Entries = Vec<(&'static str, &'static str)>;

struct Node {
    key: &'static str,
    /// Empty if it has none.
    value: &'static str,
    shares: bool,
    rate: Option<Rate>,
    nested: Vec<Node>,
}

struct Rate {
    /// `None` is unlimited.
    units: Option<u64>,
    shadow: bool,
    name: Option<&'static str>,
    replaces: Option<&'static str>,
}

fn nodes(random: &mut Random, keys: &[&'static str], depth: usize) -> Vec<Node> {
    let mut list: Vec<Node> = Vec::new();
    for _ in 0..1 + random.below(2 * depth) {
        let key = random.pick(keys);
        let value = [random.pick(&VALUES), random.pick(&PATTERNS), ""][random.below(3)];
        // There, these two texts name an entry, and no two entries of a list may have one name.
        let id = |key: &str, value: &str| format!("{key}_{value}").trim_end_matches('_').to_owned();
        if list.iter().any(|node| id(node.key, node.value) == id(key, value)) {
            continue;
        }
        let name = random.one_in(2).then(|| random.pick(&NAMES));
        let rate = Rate {
            units: (!random.one_in(8)).then(|| random.below(7) as u64),
            shadow: random.one_in(8),
            name,
            replaces: Some(random.pick(&NAMES))
                .filter(|other| Some(*other) != name && random.one_in(3)),
        };
        let rate = (!random.one_in(5)).then_some(rate);
        let shares = value.contains('*') && random.one_in(3);
        let is_nested = depth > 1 && random.one_in(2);
        let nested = if is_nested { nodes(random, keys, depth - 1) } else { Vec::new() };
        list.push(Node { key, value, shares, rate, nested });
    }
    list
}

/// JSON is YAML, too.
fn written(list: &[Node]) -> serde_json::Value {
    let node = |node: &Node| {
        let mut out =
            json!({ "key": node.key, "value": node.value, "share_threshold": node.shares });
        out["descriptors"] = written(&node.nested);
        if let Some(rate) = &node.rate {
            out["shadow_mode"] = json!(rate.shadow);
            out["rate_limit"] = match rate.units {
                Some(units) => json!({ "unit": "day", "requests_per_unit": units }),
                None => json!({ "unlimited": true }),
            };
            out["rate_limit"]["name"] = json!(rate.name.unwrap_or_default());
            out["rate_limit"]["replaces"] =
                rate.replaces.iter().map(|name| json!({ "name": name })).collect();
        }
        out
    };
    list.iter().map(node).collect()
}

/// Entries that mostly follow the tree.
fn entries(random: &mut Random, mut list: &[Node], keys: &[&'static str]) -> Entries {
    let mut entries = Vec::new();
    while !list.is_empty() && (entries.is_empty() || !random.one_in(3)) {
        let node = &list[random.below(list.len())];
        let fitting = VALUES
            .into_iter()
            .filter(|candidate| node.value.is_empty() || fits(node.value, candidate));
        let fitting: Vec<&str> = fitting.take(6).collect();
        let values = if random.one_in(4) { &VALUES[..] } else { &fitting };
        let value = random.pick(values);
        entries.push((node.key, if random.one_in(20) { "" } else { value }));
        list = &node.nested;
    }
    match random.below(12) {
        0 => entries.push((random.pick(keys), random.pick(&VALUES))),
        1 => entries.reverse(),
        2 => entries.truncate(entries.len() - 1),
        3 => entries.insert(0, ("", "a")),
        _ => {}
    }
    entries
}

fn fits(pattern: &str, value: &str) -> bool {
    let Some((front, rest)) = pattern.split_once('*') else { return pattern == value };
    let Some(value) = value.strip_prefix(front) else { return false };
    (0..=value.len()).any(|skipped| value.get(skipped..).is_some_and(|value| fits(rest, value)))
}

/// The rate for a descriptor, and what names its counter.
fn find<'a>(mut list: &'a [Node], entries: &Entries) -> Option<(&'a Rate, Entries)> {
    let (mut rate, mut counter) = (None, Vec::new());
    for &(key, value) in entries {
        let of_key = || list.iter().filter(move |node| node.key == key);
        let node = of_key()
            .find(|node| !value.is_empty() && node.value == value)
            .or_else(|| of_key().find(|node| node.value.contains('*') && fits(node.value, value)))
            .or_else(|| of_key().find(|node| node.value.is_empty()))?;
        counter.push((key, if node.shares { node.value } else { value }));
        (rate, list) = (node.rate.as_ref(), &node.nested);
    }
    Some((rate?, counter))
}

#[derive(Default)]
struct Model {
    used: HashMap<Entries, u64>,
    /// How many descriptors were replaced, were charged, and were denied.
    seen: [usize; 3],
}

impl Model {
    /// For each descriptor whether it passes, and what is left of an enforced rate if all pass.
    fn call(&mut self, rules: &[Node], call: &[(Entries, u64)]) -> Vec<(bool, Option<u64>)> {
        let mut found: Vec<_> = call.iter().map(|(entries, _)| find(rules, entries)).collect();
        let replaced: Vec<_> =
            found.iter().flatten().filter_map(|(candidate, _)| candidate.replaces).collect();
        let mut after = self.used.clone();
        for (found, (_, hits)) in found.iter_mut().zip(call) {
            let dropped = found.take_if(|(candidate, _)| {
                candidate.name.is_some_and(|candidate| replaced.contains(&candidate))
            });
            self.seen[0] += usize::from(dropped.is_some());
            found.take_if(|(rate, _)| rate.shadow || rate.units.is_none());
            if let Some((_, counter)) = found {
                *after.entry(counter.clone()).or_default() += hits;
            }
        }
        let has_zero = found.iter().flatten().any(|(rate, _)| rate.units == Some(0));
        let each = found.iter().map(|found| match found {
            None => (true, None),
            // Such a call is denied before any counter is read.
            Some((rate, _)) if has_zero => (rate.units != Some(0), None),
            Some((rate, counter)) => {
                let left = rate.units.unwrap().checked_sub(after[counter]);
                (left.is_some(), left)
            }
        });
        let mut each: Vec<_> = each.collect();
        if each.iter().all(|(passes, _)| *passes) {
            self.seen[1] += found.iter().flatten().count();
            self.used = after;
        } else {
            self.seen[2] += each.iter().filter(|(passes, _)| !passes).count();
            each.iter_mut().for_each(|(_, left)| *left = None);
        }
        each
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn imported_rules_decide_as_the_documented_matching_does() {
    const SETS_OF_A_SERVER: u64 = 40;
    let is_full =
        std::env::var("TOLLKEEPER_TEST_EFFORT").is_ok_and(|test_effort| test_effort == "full");
    let (directory, mut model) = (Directory::new("envoy-model"), Model::default());
    let all_keys: Vec<&str> = KEYS.split(' ').collect();
    for server in 0..if is_full { 50 } else { 3 } {
        let (mut policy, mut sets) = ("schema = 1\n".to_owned(), Vec::new());
        for seed in server * SETS_OF_A_SERVER..(server + 1) * SETS_OF_A_SERVER {
            let mut random = Random(seed);
            // Neighbours in the list have names that are alike.
            let from = random.below(all_keys.len() - 1);
            let keys = [all_keys[from], all_keys[from + 1], random.pick(&all_keys)];
            let rules = nodes(&mut random, &keys, 3);
            let yaml = json!({ "domain": format!("d{seed}"), "descriptors": written(&rules) });
            let file = directory.write("rules.yaml", &yaml.to_string());
            let imported =
                run(&mut command(["policy", "import", "envoy", &file])).assert_success().stdout;
            // Each window opens with its first charge, so that none ends during the test.
            let opened = imported.replace("/day\"", "/day\", align = \"first\"");
            policy.push_str(&opened.replace("schema = 1\n", ""));
            sets.push((seed, random, keys, rules, format!("{yaml}\n{imported}")));
        }
        let daemon = serve_policy(&directory.write("p.toml", &policy), &[]);
        let mut client = Client::connect(&daemon);
        for (seed, mut random, keys, rules, texts) in sets {
            model.used.clear();
            for _ in 0..60 {
                let hits_addend = random.pick(&[0, 0, 1, 2]);
                let (mut requested, mut descriptors) = (Vec::new(), Vec::new());
                for _ in 0..=random.below(3) {
                    let entries = entries(&mut random, &rules, &keys);
                    let own = random.one_in(5).then(|| random.pick(&[0, 1, 3, 1 << 60]));
                    let number = own.map(|value| Number { value });
                    descriptors.push(Descriptor { hits_addend: number, ..descriptor(&entries) });
                    requested.push((entries, own.unwrap_or(u64::from(hits_addend).max(1))));
                }
                let call = Call { domain: format!("d{seed}"), descriptors, hits_addend };
                let (answer, expected) =
                    (client.call(&call).unwrap(), model.call(&rules, &requested));
                let found = answer.statuses.iter().zip(&expected).map(|(status, (_, left))| {
                    (status.code == OK, left.map(|_| u64::from(status.remaining)))
                });
                let passes = expected.iter().all(|(passes, _)| *passes);
                assert_eq!(
                    (answer.code == OK, found.collect(), answer.metadata("error")),
                    (passes, expected.clone(), None),
                    "seed {seed}: {requested:?}\n{texts}"
                );
            }
        }
    }
    assert!(model.seen.iter().all(|seen| *seen > 100), "{:?}", model.seen);
}

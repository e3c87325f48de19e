//! Tests that a cluster accepts every kind of policy and operator change while one node is down,
//! and while a node of the last release leads.

use tollkeeper_testkit::{Fleet, Output, binary};

use crate::compatibility::releases::last_release_binary;

/// A feature's lines are added to this policy's API.
const POLICY: &str = r#"schema = 1
[api.shop]
tiers = ["free", "pro"]
tier_default = "free"
subject.account = ["key"]
log_attrs = ["account"]
limit.plan = { per = ["account"], calendar = "1000/month" }
limit.address = { per = ["ip"], fixed = "1000/day" }
limit.subnet = { per = ["ip/24/56"], fixed = "1000/day" }
limit.client = { per = ["client"], fixed = "1000/day", missing = "skip" }
"#;

/// How an operator uses a feature.
#[derive(Clone, Copy, Debug)]
enum Use {
    /// Applies the policy with these lines more.
    Policy(&'static str),
    /// Runs a command.
    Command(&'static str),
    /// Runs a command with a file that has this text.
    Import(&'static str, &'static str),
}

use Use::{Command, Import, Policy};

/// The features of the last release. Each policy after the grant must keep its balance.
const FEATURES: &[Use] = &[
    Policy("limit.more = { fixed = '9/day', charge = 'debt' }"),
    Policy("limit.more = { calendar = '9/day', notify = ['80%'] }"),
    Command("override set shop.plan account=acme 2000/month"),
    Command("override set shop.address ip=192.0.2.1 block"),
    Command("override set shop.client client=a/b block"),
    Command("identity put key=k1 account=acme"),
    Command("principal add anonymous --rights all --certificate"),
    Command("cluster snapshot"),
    Policy("[api.edge]\nenvoy.keys = 'plain'\nlimit.all = { fixed = '9/day' }"),
    Policy("limit.more = { bucket = '9999/s', answer = 'memory' }"),
    Policy("limit.more = { bucket = '9/s', delay = '1s' }"),
    Policy("limit.more = { calendar = '9/quarter' }"),
    Policy("limit.more = { calendar = '9/year' }"),
    Policy("limit.more = { calendar = '9/day', anchor = '09:30' }"),
    Policy("limit.more = { fixed = '9/day', cost.tier = { free = 1, pro = 0 } }"),
    Policy("limit.more = { fixed = '9/day', on = 'HEAD /a' }"),
    Policy("deny = [{ when = { account = false } }]"),
    Policy("attribute.key = { query = 'key' }"),
    Command("identity put account=acme tier=pro"),
    Command("principal add lua --rights check,inline,scripts --certificate"),
    Import("identity import", "key,account\nk2,acme\n"),
    Import("override import", "limit,key,quota\nshop.plan,account=bulk,7/month\n"),
    Policy("limit.more = { per = ['account'], calendar = '9/month', keep = '400day' }"),
    Policy("limit.more = { per = ['account'], calendar = '9/month', keep = '99day' }"),
    Policy("limit.more = { fixed = '9/day', when_unavailable = 'local' }"),
    Policy("limit.more = { per = ['ip'], fixed = '9/day', clear = { status = '2*' } }"),
    Policy(
        "limit.more = { fixed = '9/day', otherwise = 'rest' }\nlimit.rest = { fixed = '9/day' }",
    ),
    Policy("headers.preset = 'ietf-12'"),
    Policy("attribute.key = { bearer = true }"),
    Policy("attribute.key = { query = 'key', bearer = false }"),
    Policy("attribute.client = { ignore_case = true, account = false }"),
    Policy("attribute.client = { account = true }"),
    Command("identity put account=acme client=web"),
    Policy(""),
    Command("override set shop.plan account=acme 5000/month --on-top"),
    Command("override set shop.plan account=acme 6000/month --on-top"),
    Command("override remove shop.plan account=acme --on-top"),
    Command("override set shop.plan account=acme block"),
    Command("override set shop.address ip=198.51.100.0/24 block"),
    Command("override set shop.address ip=2001:db8::/32 5/day"),
    Command("override set shop.subnet ip=198.51.0.0/16 block"),
    Command("override set shop.client client=10.0.0.0/8 block"),
    Import("override import --dry-run", "limit,key,quota\nshop.address,ip=10.1.0.0/16,7/day\n"),
    Import("override import", "limit,key,quota\nshop.address,ip=10.1.0.0/16,7/day\n"),
    Import("override import", "limit,key,quota,layer\nshop.plan,account=top,7/month,1\n"),
    Command("cluster forgive shop.plan"),
    Policy("limit.more = { per = [], calendar = '9/day', keep = '9day', final_after = '1h' }"),
    Policy(
        "meter.price = { input = 1, output = 6 }\nlimit.more = { meter = 'price', fixed = '9/day' }",
    ),
    Policy(
        "limit.more = { calendar = '9/day', split = true, otherwise = 'rest' }\n\
         limit.rest = { calendar = '9/day' }",
    ),
    Policy("limit.credits = { per = ['account'], prepaid = true }"),
    Command("credits grant shop.credits account=acme 5000 --id order-1"),
    Command("credits revoke shop.credits --id order-1"),
    Command("principal add payments --rights credits --certificate"),
    Policy("limit.credits = { per = ['account'], prepaid = true, charge = { status = '2*' } }"),
    Policy("limit.credits = { per = ['account'], prepaid = true, charge = 'reported' }"),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { calendar = '9/day', split = true, otherwise = 'rest', charge.status = '2*' }\n\
         limit.rest = { calendar = '9/day' }",
    ),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         attribute.client = { header = 'X-Client' }",
    ),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         attribute.endpoint.ignore_case = true",
    ),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { fixed = '9/day', on = '/users/{id}.json' }",
    ),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { fixed = '9/day', on = { page.min = 501, client.regex = 'a|b' } }",
    ),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { fixed = '9/day', cost.range.size = { '5..' = 2, '*' = 1 } }",
    ),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { fixed = '9/day', scale = { by = 'seats', default = 1, max = 9 } }",
    ),
    Command("credits revoke shop.credits --id order-2 --refunded 5"),
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { concurrent = 9, lease = '1min', delay = '1s' }",
    ),
    Import("override import", "limit,key,quota\nshop.*,*,allow\n"),
    Command("override set shop.* * allow --for 1h"),
];

impl Use {
    /// Uses the feature at a node.
    fn at(self, fleet: &Fleet, node: usize) -> Output {
        let (words, file) = match self {
            Policy(lines) => ("policy apply", Some(write_policy(fleet, lines))),
            Command(words) => (words, None),
            Import(words, text) => (words, Some(fleet.directory.write("rows.csv", text))),
        };
        let arguments: Vec<&str> = words.split(' ').chain(file.as_deref()).collect();
        fleet.admin_command(node, &arguments)
    }
}

fn write_policy(fleet: &Fleet, lines: &str) -> String {
    fleet.directory.write("feature.toml", &format!("{POLICY}{lines}\n"))
}

/// Starts three nodes, of which the third runs the binary `third`.
fn start_beside(name: &str, third: &str) -> Fleet {
    let mut fleet = Fleet::plan(name, POLICY, 3).with_long_election_timeout();
    third.clone_into(&mut fleet.binaries[2]);
    fleet.started(3)
}

/// Stops all nodes, and starts the first two from snapshots. They have never met the third then.
fn restart_without_third(fleet: &mut Fleet) {
    for node in [0, 1] {
        fleet.admin_command(node, &["cluster", "snapshot"]).assert_success();
    }
    for node in fleet.running() {
        fleet.kill(node);
    }
    fleet.restart(&[0, 1]);
    fleet.await_ready();
}

/// Uses all features, at the first two nodes alternately.
fn use_all_features(fleet: &Fleet) {
    for (&feature, node) in FEATURES.iter().zip([0, 1].into_iter().cycle()) {
        use_feature(fleet, node, feature);
        fleet.await_caught_up(1 - node, node);
    }
}

/// Uses a feature. Only an election is a reason to try again.
fn use_feature(fleet: &Fleet, node: usize, feature: Use) {
    fleet.wait_for("the cluster decides", |fleet| {
        let output = feature.at(fleet, node);
        let is_undecided = ["quorum", "majority", "unknown"]
            .iter()
            .any(|word| output.stderr.to_lowercase().contains(word));
        assert!(output.code == 0 || is_undecided, "{feature:?}: {output:?}");
        (output.code == 0).then_some(())
    });
}

/// Starts the third node, and checks that it gets all that was changed without it.
fn assert_third_follows(fleet: &mut Fleet) {
    fleet.restart(&[2]);
    fleet.await_ready();
    fleet.await_caught_up(2, fleet.leader());
    fleet.await_caught_up(0, fleet.leader());
    let known = |node: usize| {
        let overrides =
            fleet.admin_command(node, &["override", "list", "--json"]).assert_success().stdout;
        (overrides.matches("\"limit\"").count(), fleet.status(node).unwrap()["policy"].take())
    };
    assert_eq!(known(2), known(0));
    assert!(known(0).0 >= 3, "{:?}", known(0));
}

/// No feature is used before the node goes down.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn one_node_down_blocks_no_feature() {
    let mut fleet = start_beside("features-down", binary());
    restart_without_third(&mut fleet);
    use_all_features(&fleet);
    fleet.leader_command(&["cluster", "clock", "--repair"]).assert_success();
    assert_third_follows(&mut fleet);
}

/// The release leads, so it must read each change as this build has written it.
#[test]
#[ignore = "needs the binary of the last release; .ci/run runs it"]
fn a_leader_of_the_last_release_accepts_every_feature_from_this_build() {
    let Some(old) = last_release_binary() else { return };
    let fleet = start_beside("features-mixed", &old);
    fleet.make_leader(2);
    use_all_features(&fleet);
    fleet.assert_tables_are_equal();
}

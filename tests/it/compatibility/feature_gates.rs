//! Tests feature gating in mixed-version clusters.
//!
//! A cluster must refuse a feature while any member runs a release that lacks it. After the
//! upgrade, the cluster must accept the feature even while a node is down.

use tollkeeper::disk::Format;
use tollkeeper_testkit::{Fleet, Output, binary, command, command_for, eventually, run};

use crate::compatibility::releases::binary_of_format;

/// The latest data format of this build.
pub(crate) const LATEST_FORMAT: u8 = Format::LATEST.number() as u8;

/// What every release knows. A feature's lines are added to its API.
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

/// What the release of format 3 knows.
const OF_FORMAT_3: &[Use] = &[
    Policy("limit.more = { fixed = '9/day', charge = 'debt' }"),
    Policy("limit.more = { calendar = '9/day', notify = ['80%'] }"),
    Command("override set shop.plan account=acme 2000/month"),
    Command("override set shop.address ip=192.0.2.1 block"),
    Command("override set shop.client client=a/b block"),
    Command("identity put key=k1 account=acme"),
    Command("principal add anonymous --rights all --certificate"),
    Command("cluster snapshot"),
];

/// What is new in the release of format 4.
const OF_FORMAT_4: &[Use] = &[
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
];

/// What is new in the release of format 5.
const OF_FORMAT_5: &[Use] = &[
    Policy("limit.more = { per = ['account'], calendar = '9/month', keep = '400day' }"),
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
];

/// What is new in the release of format 6. Each policy after the grant must keep its balance.
const OF_FORMAT_6: &[Use] = &[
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
];

/// What is new in the release of format 7.
const OF_FORMAT_7: &[Use] = &[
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
];

/// Format 8 changes how entries are applied. No policy or command in this table needs it.
const OF_FORMAT_8: &[Use] = &[];

/// What is new in the release of format 9.
const OF_FORMAT_9: &[Use] = &[
    Policy(
        "limit.credits = { per = ['account'], prepaid = true }\n\
         limit.more = { concurrent = 9, lease = '1min', delay = '1s' }",
    ),
    Import("override import", "limit,key,quota\nshop.*,*,allow\n"),
    Command("override set shop.* * allow --for 1h"),
];

/// The features by the data format of the release that has brought them.
const FEATURES: [(u8, &[Use]); 7] = [
    (3, OF_FORMAT_3),
    (4, OF_FORMAT_4),
    (5, OF_FORMAT_5),
    (6, OF_FORMAT_6),
    (7, OF_FORMAT_7),
    (8, OF_FORMAT_8),
    (9, OF_FORMAT_9),
];

const _: () = assert!(FEATURES[FEATURES.len() - 1].0 == LATEST_FORMAT, "list the new features");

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

    /// Returns whether this row only prepares or follows another row, and needs nothing new on its
    /// own.
    fn is_step(self) -> bool {
        matches!(
            self,
            Policy("")
                | Command(
                    "identity put account=acme client=web"
                        | "override set shop.plan account=acme block"
                )
        )
    }
}

fn write_policy(fleet: &Fleet, lines: &str) -> String {
    fleet.directory.write("feature.toml", &format!("{POLICY}{lines}\n"))
}

/// Three nodes, of which the third runs this binary. A fourth can be added.
fn start_beside(name: &str, third: &str) -> Fleet {
    let mut fleet = Fleet::plan(name, POLICY, 4);
    // 0.1.0 would refuse the flag of `Fleet::with_long_election_timeout`, but ignores its variable.
    fleet.environment.fill(vec![("TOLLKEEPER_ELECTION_TIMEOUT".to_owned(), "1s".to_owned())]);
    third.clone_into(&mut fleet.binaries[2]);
    fleet.init(3);
    fleet
}

/// Waits until the log has begun the rules of a format. Then a snapshot has that format.
pub(crate) fn await_format(fleet: &Fleet, format: u8) {
    for node in [0, 1] {
        fleet.wait_for("a snapshot has the format", |fleet| {
            let path = fleet.directory.0.join("backup").display().to_string();
            let _ = std::fs::remove_file(&path);
            fleet.admin_command(node, &["backup", &path]);
            let inspected = run(&mut command(["snapshot", "inspect", &path, "--json"]));
            let found = (inspected.code == 0).then(|| inspected.json()[0]["data_format"].take())?;
            (found.as_u64().unwrap_or(3) == u64::from(format)).then_some(())
        });
    }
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

/// Checks that the first two nodes take the features up to a format, and refuse the later ones.
fn assert_takes_up_to(fleet: &Fleet, format: u8) {
    let mut node = 0;
    for (needed, uses) in FEATURES {
        for &feature in uses {
            if needed <= format {
                use_feature(fleet, node, feature);
                fleet.await_caught_up(1 - node, node);
            } else if !feature.is_step() {
                let refused = feature.at(fleet, node);
                assert_eq!(refused.code, 2, "{feature:?}: {refused:?}");
                assert!(refused.stderr.contains("version"), "{feature:?}: {refused:?}");
            }
            node = 1 - node;
        }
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
    await_format(&fleet, LATEST_FORMAT);
    restart_without_third(&mut fleet);
    assert_takes_up_to(&fleet, LATEST_FORMAT);
    fleet.leader_command(&["cluster", "clock", "--repair"]).assert_success();
    assert_third_follows(&mut fleet);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn beside_format_3_a_cluster_accepts_exactly_what_that_release_knows() {
    takes_exactly_what_is_known(3);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn beside_format_4_a_cluster_accepts_exactly_what_that_release_knows() {
    takes_exactly_what_is_known(4);
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn beside_format_5_a_cluster_refuses_plans_and_says_what_to_do() {
    let Some(old) = binary_of_format(5) else { return };
    let fleet = start_beside("features-5", &old);
    assert_table_is_true(&fleet, &old, 5);
    use_feature(&fleet, 0, Command("principal add anonymous --rights all --certificate"));

    for leader in [0, 2] {
        fleet.make_leader(leader);
        assert_requires_upgrade(&fleet, OF_FORMAT_6);
    }
}

fn assert_requires_upgrade(fleet: &Fleet, features: &[Use]) {
    for feature in features {
        // An election may be the first reason for a refusal.
        eventually(|| {
            let refused = feature.at(fleet, 0);
            assert_eq!(refused.code, 2, "{feature:?}: {refused:?}");
            let is_clear =
                refused.stderr.contains("older version") && refused.stderr.contains("upgrade");
            if is_clear { Ok(()) } else { Err((feature, refused)) }
        });
    }
}

#[test]
#[ignore = "needs the program of a release; .ci/long runs it"]
fn beside_format_7_a_cluster_accepts_exactly_what_that_release_knows() {
    leads_with_exactly_what_is_known(7);
}

#[test]
#[ignore = "needs the program of a release; .ci/run runs it"]
fn beside_format_8_a_cluster_accepts_exactly_what_that_release_knows() {
    leads_with_exactly_what_is_known(8);
}

/// The release leads, so it must read each change as this build has written it. Features of later formats
/// must wait for the upgrade of its node, and then the release cannot join.
fn leads_with_exactly_what_is_known(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let mut fleet = start_beside(&format!("features-{format}"), &old);
    assert_table_is_true(&fleet, &old, format);
    await_format(&fleet, format);
    fleet.make_leader(2);
    assert_takes_up_to(&fleet, format);
    fleet.assert_tables_are_equal();

    let later = FEATURES.iter().filter(|(needed, _)| *needed > format);
    let later: Vec<Use> = later.flat_map(|(_, uses)| uses.iter().copied()).collect();
    fleet.make_leader(0);
    assert_requires_upgrade(&fleet, &later);
    upgrade_third(&mut fleet);
    for feature in later {
        use_feature(&fleet, 0, feature);
    }
    assert_cannot_join(&mut fleet, old);
}

/// The older node is up, then down, then upgraded and down. At last another older node is to be added.
fn takes_exactly_what_is_known(format: u8) {
    let Some(old) = binary_of_format(format) else { return };
    let mut fleet = start_beside(&format!("features-{format}"), &old);
    assert_table_is_true(&fleet, &old, format);
    await_format(&fleet, format);
    restart_without_third(&mut fleet);
    assert_takes_up_to(&fleet, format);
    assert_third_follows(&mut fleet);
    for leader in [2, 0] {
        fleet.make_leader(leader);
        assert_takes_up_to(&fleet, format);
    }

    upgrade_third(&mut fleet);
    fleet.kill(2);
    fleet.await_ready();
    assert_takes_up_to(&fleet, LATEST_FORMAT);
    assert_cannot_join(&mut fleet, old);
}

fn upgrade_third(fleet: &mut Fleet) {
    fleet.stop(2);
    binary().clone_into(&mut fleet.binaries[2]);
    fleet.restart(&[2]);
    await_format(fleet, LATEST_FORMAT);
}

fn assert_cannot_join(fleet: &mut Fleet, old: String) {
    fleet.binaries[3] = old;
    let _waiting = fleet.start(3);
    let refused = fleet.leader_command(&["cluster", "add", &fleet.member_arg(3)]);
    assert!(refused.stderr.contains("node 4 runs an older version"), "{refused:?}");
    assert_eq!(fleet.status(0).unwrap()["nodes"].as_array().unwrap().len(), 3);
}

/// Queries the release itself to learn which of the policies it supports.
fn assert_table_is_true(fleet: &Fleet, old: &str, format: u8) {
    for (needed, uses) in FEATURES {
        for feature in uses.iter().filter(|feature| !feature.is_step()) {
            let Policy(lines) = feature else { continue };
            let checked =
                run(&mut command_for(old, ["policy", "check", &write_policy(fleet, lines)]));
            assert_eq!(checked.code == 0, needed <= format, "{lines}: {checked:?}");
        }
    }
}

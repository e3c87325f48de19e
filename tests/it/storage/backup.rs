//! Tests backups, and rebuilding a cluster from a backup or from its only surviving node.
//!
//! The tests use the commands in `docs/operating/backups.md` and `docs/operating/cluster.md`.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tollkeeper_protocol::client::{CheckArgs, Client, Event, Options};
use tollkeeper_testkit::{
    Daemon, Directory, Fleet, Output, check_under_load, command, lock_exclusive, relaxed_options,
    run, until,
};

/// Limits that do not refill during a test.
const POLICY: &str = r#"
schema = 1
[api.shop]
subject.account = ["key"]
[api.shop.limit]
buy = { on = "/buy", per = ["account"], level = "1000000", when_unavailable = "deny" }
job = { on = "/job", per = ["account"], concurrent = 3, lease = "1hour", when_unavailable = "deny" }
"#;

/// The policy file of nodes that must take their policy from a backup.
const OTHER_POLICY: &str = "schema = 1\n[api.other.limit]\nall = { bucket = \"1/s\" }\n";

const UNITS: u64 = 1_000_000;

fn ok(output: Output) -> Output {
    assert_eq!(output.code, 0, "{output:?}");
    output
}

/// Runs a command that must fail, and say all of this.
fn refused(output: Output, words: &[&str]) {
    assert_eq!(output.code, 2, "{output:?}");
    for word in words {
        assert!(output.stderr.contains(word), "{word:?} is not in {output:?}");
    }
}

fn buy() -> CheckArgs {
    CheckArgs::new().value("method", "POST").value("path", "/buy").value("account", "a")
}

/// The remaining units of the only limit of a request.
fn left(daemon: &Daemon, request: &str, subject: &str) -> u64 {
    let peeked = daemon.client_command(&["peek", "shop", request, subject, "--json"]);
    peeked.json()[0]["limits"][0]["remaining"].as_u64().unwrap_or_else(|| panic!("{peeked:?}"))
}

/// Gets a permit. Returns its id, and its number among all permits.
fn permit(daemon: &Daemon) -> (String, u64) {
    let output = ok(daemon.client_command(&["check", "shop", "POST /job", "account=a", "--json"]));
    let id = output.json()[0]["permit"].as_str().unwrap().to_owned();
    let word = u64::from_str_radix(&id[..16], 16).unwrap().swap_bytes();
    (id, word & ((1 << 56) - 1))
}

/// Fields in the header of a snapshot, at their offsets in `docs/internals/formats/disk.md`.
#[derive(Debug)]
struct Header {
    instance: [u8; 16],
    seed: [u8; 16],
    next_permit: u64,
    sessions_opened: u64,
}

impl Header {
    fn read(path: impl AsRef<Path>) -> Self {
        let bytes = std::fs::read(path).unwrap();
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let id = |at: usize| bytes[at..at + 16].try_into().unwrap();
        let (instance, seed) = (id(16), id(32));
        Self { instance, seed, next_permit: number(88), sessions_opened: number(112) }
    }

    /// Checks that a new instance continues with this one's keys, and never uses a number of it.
    fn is_continued_by(&self, new: &Self) {
        const SKIPPED: u64 = 1 << 40;
        assert_eq!(self.seed, new.seed);
        assert_ne!(self.instance, new.instance);
        assert!(new.next_permit >= self.next_permit + SKIPPED, "{self:?} {new:?}");
        assert!(new.sessions_opened >= self.sessions_opened + SKIPPED, "{self:?} {new:?}");
    }
}

/// Moves a server to a cluster of three, and the cluster back to one server. Policy, overrides,
/// identities, counters, permits and request ids move along.
///
/// Regression: a server that was started without `--cluster` once had no counters and said that it
/// was ready, and its directory was lost for the cluster. A node with a used directory joined a
/// cluster and then ended.
#[test]
#[ignore = "slow; .ci/run runs it"]
fn one_node_becomes_three_and_one_again() {
    let directory = Directory::new("backup-moves");
    let policy = directory.write("shop.toml", POLICY);
    let path = |name: &str| directory.0.join(name).to_str().unwrap().to_owned();
    let (data, backup) = (path("data"), path("shop.backup"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let buy_once = |daemon: &Daemon, id: Option<_>| {
        runtime.block_on(async {
            let client = Client::connect(daemon.address.to_string(), relaxed_options());
            let client = client.await.unwrap();
            let handle = client.prepare("shop", None).await.unwrap();
            let id = match id {
                Some(id) => id,
                None => client.session().await.unwrap().next_id(),
            };
            assert!(client.check(&handle, &buy().once(id)).await.unwrap().is_allowed());
            id
        })
    };

    let standalone = Daemon::start_with(&["--policy", &policy, "--data", &data]);
    ok(standalone.admin_command(&["identity", "put", "key=k", "account=a"]));
    ok(standalone.admin_command(&["override", "set", "shop.buy", "account=a", "500"]));
    ok(standalone.client_command(&["check", "shop", "POST /buy", "account=a", "--cost", "70"]));
    let id = buy_once(&standalone, None);
    let (held, number) = permit(&standalone);
    assert!(ok(standalone.admin_command(&["backup", &backup])).stdout.contains("2 counters"));
    ok(standalone.client_command(&["check", "shop", "POST /buy", "account=a", "--cost", "8"]));
    standalone.terminate();
    assert!(standalone.wait().0.success());
    // The backup was the first snapshot. The last one has everything, and is a backup too.
    let last = format!("{data}/000000000002.snap");

    let mut fleet = Fleet::plan("backup-fleet", OTHER_POLICY, 3);
    let serve = |data: &str, more: &[&str]| {
        let serve = ["serve", "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--data", data];
        run(command(serve).args(more))
    };
    let cluster = ["--cluster", "test", "--node-id", "1", "--peer-listen", "127.0.0.1:0"];
    refused(
        serve(&data, &cluster),
        &["without `--cluster`", "--cluster test --member 1=HOST:PORT"],
    );
    let node = fleet.data_directory(0);
    let member = fleet.member_arg(0);
    let restore = ["restore", &last, "--cluster", "test", "--member", &member, "--data"];
    refused(run(command(restore).arg(&data)), &["must be empty"]);
    // No node starts from what an interrupted attempt has left. The next attempt removes it.
    std::fs::create_dir_all(format!("{node}/unfinished")).unwrap();
    refused(serve(&node, &[]), &["no file `instance`"]);
    ok(run(command(restore).arg(&node)));
    Header::read(&last).is_continued_by(&Header::read(format!("{node}/000000000001.snap")));
    fleet.restart(&[0]);
    fleet.await_ready();
    fleet.join(1);
    fleet.join(2);
    fleet.await_ready();
    // The request is not charged again, and an override is in force at all nodes.
    buy_once(fleet.node(2), Some(id));
    assert_eq!(left(fleet.node(0), "POST /buy", "key=k"), 500 - 79);
    let (_, next) = permit(fleet.node(1));
    assert!(next >= number + (1 << 40), "{number} {next}");
    assert_eq!(
        ok(fleet.node(2).client_command(&["release", &held, "--json"])).json()[0]["units"],
        1
    );
    ok(fleet.node(1).client_command(&["check", "shop", "POST /buy", "key=k", "--cost", "9"]));

    // Regression: on a cluster's node this said "there is no data directory".
    ok(fleet.admin_command(1, &["snapshot", "now"]));
    ok(fleet.admin_command(2, &["backup", &backup]));
    fleet.running().into_iter().for_each(|node| fleet.kill(node));
    refused(serve(&node, &[]), &["--cluster test --node-id 1", "tollkeeper restore FILE"]);
    let back = path("back");
    let restored = ok(run(&mut command(["restore", &backup, "--data", &back, "--json"])));
    let policy = restored.json()[0]["policy"].as_str().unwrap().to_owned();
    let standalone = Daemon::start_with(&["--policy", &policy, "--data", &back]);
    assert_eq!(left(&standalone, "POST /buy", "key=k"), 500 - 88);
    assert_eq!(left(&standalone, "POST /job", "key=k"), 2);
}

/// Takes a backup under load, deletes the data of all nodes, and restores it. Every charge that was
/// answered before the backup must be there.
#[test]
#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn a_backup_has_every_charge_that_was_acknowledged_before() {
    let _exclusive = lock_exclusive();
    let mut fleet = Fleet::plan("backup-load", POLICY, 3).started(3);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let (sent, answered) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let stop = Arc::new(AtomicBool::new(false));
    let tasks: Vec<_> = (0..12)
        .map(|task| {
            let client = runtime.block_on(fleet.client(task % 3));
            let (sent, answered) = (Arc::clone(&sent), Arc::clone(&answered));
            let stop = Arc::clone(&stop);
            runtime.spawn(async move {
                let handle = client.prepare("shop", None).await.unwrap();
                let args = buy();
                while !stop.load(Ordering::Relaxed) {
                    sent.fetch_add(1, Ordering::Relaxed);
                    assert!(check_under_load(&client, &handle, &args).await.is_allowed());
                    answered.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    until("the load runs", || answered.load(Ordering::Relaxed) >= 500);
    let backup = fleet.directory.0.join("shop.backup").to_str().unwrap().to_owned();
    // A follower has to wait for what the others have answered.
    let follower = (fleet.leader() + 1) % 3;
    let min_used = answered.load(Ordering::Relaxed);
    ok(fleet.admin_command(follower, &["backup", &backup]));
    let max_used = sent.load(Ordering::Relaxed);
    stop.store(true, Ordering::Relaxed);
    tasks.into_iter().for_each(|spawned| runtime.block_on(spawned).unwrap());
    for node in 0..3 {
        fleet.kill(node);
        std::fs::remove_dir_all(fleet.data_directory(node)).unwrap();
    }
    let (data, member) = (fleet.data_directory(0), fleet.member_arg(0));
    let restore = ["restore", &backup, "--data", &data, "--cluster", "test", "--member", &member];
    ok(run(&mut command(restore)));
    fleet.restart(&[0]);
    fleet.await_ready();
    let used = UNITS - left(fleet.node(0), "POST /buy", "account=a");
    println!(
        "{min_used} charges were answered before the backup, {used} are in it, {max_used} were sent"
    );
    assert!(min_used > 0 && (min_used..=max_used).contains(&used), "{min_used} {used} {max_used}");
}

/// Makes a new cluster of one node of three, while the others still run. The two clusters refuse each
/// other, and clients notice. Then the other two are gone for good.
#[test]
#[ignore = "slow; .ci/run runs it"]
#[allow(clippy::print_stdout, reason = "its figures are worth reading")]
fn the_only_node_that_is_left_becomes_a_new_cluster() {
    let mut fleet = Fleet::plan("backup-recover", POLICY, 3).started(3);
    ok(fleet.node(0).client_command(&["check", "shop", "POST /buy", "account=a", "--cost", "70"]));
    let (held, number) = permit(fleet.node(0));
    let snapshot = ok(fleet.admin_command(0, &["snapshot", "now", "--json"])).json().remove(0);
    let before = Header::read(snapshot["file"].as_str().unwrap());
    ok(fleet.node(0).client_command(&["check", "shop", "POST /buy", "account=a", "--cost", "5"]));
    fleet.wait_for("the node has all charges", |fleet| {
        (left(fleet.node(0), "POST /buy", "account=a") == UNITS - 75).then_some(())
    });
    let events = Arc::new(Mutex::new(Vec::new()));
    let (recorded, address) = (Arc::clone(&events), fleet.node(0).address.to_string());
    let options = Options {
        on_event: Some(Arc::new(move |event: &Event| recorded.lock().unwrap().push(event.clone()))),
        ..relaxed_options()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let _client = runtime.block_on(Client::connect(address, options)).unwrap();

    let data = fleet.data_directory(0);
    let recover = ["cluster", "recover", "--data", &data];
    refused(run(&mut command(recover)), &["another process"]);
    fleet.kill(0);
    let began = Instant::now();
    let (two, three) = (fleet.node_addresses[1].peers, fleet.node_addresses[2].peers);
    let others = format!("stopped permanently: node 2 at {two}, node 3 at {three}.");
    refused(run(&mut command(recover)), &["up to log entry", &others, "`--lost 2,3`"]);
    refused(run(command(recover).args(["--lost", "2"])), &["--lost 2,3"]);
    ok(run(command(recover).args(["--lost", "2,3"])));
    fleet.restart(&[0]);
    fleet.await_nodes_ready(&[0]);
    println!("back in service after {:?}", began.elapsed());
    assert!(began.elapsed() < Duration::from_secs(60));
    before.is_continued_by(&Header::read(format!("{data}/000000000001.snap")));
    assert_eq!(left(fleet.node(0), "POST /buy", "account=a"), UNITS - 75);

    // The others are still a cluster, and try to reach the node.
    fleet.node(0).wait_for_log("belongs to the cluster with id");
    let members = |node: usize| fleet.status(node).unwrap()["nodes"].as_array().unwrap().len();
    assert_eq!((members(0), members(1)), (1, 3));
    fleet.wait_for("the client notices", |_| {
        let changed = Event::Reconnected { instance_changed: true };
        events.lock().unwrap().contains(&changed).then_some(())
    });

    // With empty directories, the others can join the new cluster under their old numbers.
    for node in [1, 2] {
        fleet.kill(node);
        std::fs::remove_dir_all(fleet.data_directory(node)).unwrap();
    }
    fleet.join(1);
    fleet.join(2);
    fleet.await_ready();
    let (_, next) = permit(fleet.node(2));
    assert!(next >= number + (1 << 40), "{number} {next}");
    assert_eq!(
        ok(fleet.node(1).client_command(&["release", &held, "--json"])).json()[0]["units"],
        1
    );
    refused(run(&mut command(recover)), &["earlier recovery"]);
}

//! Tests `tollkeeper log inspect`: the Raft logs of all stopped nodes must replay to the same
//! counter table.

use tollkeeper_protocol::client::CheckArgs;
use tollkeeper_testkit::{Fleet, command, run};

const POLICY: &str = r#"
schema = 1
[api.shop]
[api.shop.limit]
buy = { on = "/buy", per = ["user"], bucket = "60/day burst 60", when_unavailable = "deny" }
day = { on = "/buy", per = ["team"], fixed = "50/day", align = "first", when_unavailable = "deny" }
job = { on = "/job", per = ["user"], concurrent = 1, lease = "10min", when_unavailable = "deny" }
"#;

/// Replays the log of each node. Each must have all checks that were answered, at the position that
/// the answer named, and all must lead to the same table.
#[test]
fn the_logs_of_all_nodes_replay_to_the_same_table() {
    let mut fleet = Fleet::plan("log-replay", POLICY, 3);
    fleet.flags = vec!["--keep-log".to_owned()];
    fleet.init(3);
    let mut places = Vec::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for node in 0..3 {
        let answer = runtime.block_on(async {
            let client = fleet.client(node).await;
            let handle = client.prepare("shop", None).await.unwrap();
            let args = CheckArgs::new().value("method", "POST").value("path", "/buy");
            client.check(&handle, &args.value("user", "u").value("team", "t")).await.unwrap()
        });
        assert!(answer.is_allowed());
        places.push((answer.provenance.log_index, u64::from(answer.provenance.position)));
        let many = fleet.node(node).client_command(&[
            "check",
            "shop",
            "POST /buy",
            "user=v",
            "team=t",
            "--count",
            "19",
        ]);
        assert!(many.code <= 1, "{many:?}");
        let job = fleet.node(node).client_command(&["check", "shop", "POST /job", "user=u"]);
        assert!(job.code <= 1, "{job:?}");
    }
    let set =
        fleet.node(0).admin_command(&["override", "set", "shop.buy", "user=w", "90/day burst 90"]);
    assert_eq!(set.code, 0, "{set:?}");
    // Each change is logged on the node that received the request. The other nodes name that node.
    let begun = fleet.node(0).wait_for_log("\"changed\"");
    assert!(begun.contains("cluster test") && begun.contains("default"), "{begun}");
    fleet.node(0).wait_for_log("override of shop.buy for user=w");
    for node in 1..3 {
        let mut lines =
            std::iter::repeat_with(|| fleet.node(node).wait_for_log("changed at another node"));
        let line = lines.find(|line| line.contains("\"node\":1")).unwrap();
        assert!(line.contains("\"entry\":"), "{line}");
    }
    for node in 0..3 {
        let snapshot = fleet.admin_command(node, &["cluster", "snapshot"]);
        assert_eq!(snapshot.code, 0, "{snapshot:?}");
    }
    let inspect = |node: usize, more: &[&str]| {
        run(command(["log", "inspect", "--data", &fleet.data_directory(node)]).args(more))
    };
    let busy = inspect(0, &[]);
    assert!(busy.code == 2 && busy.stderr.contains("another process"), "{busy:?}");

    let leader = fleet.leader();
    let mut nodes: Vec<_> = (0..3).filter(|&node| node != leader).collect();
    nodes.push(leader);
    let daemons: Vec<_> = nodes.iter().map(|&node| fleet.nodes[node].take().unwrap()).collect();
    for daemon in daemons {
        daemon.terminate();
        let (status, log) = daemon.wait();
        assert!(status.success(), "{log}");
    }
    let inspect = |node: usize, more: &[&str]| {
        run(command(["log", "inspect", "--data", &fleet.data_directory(node)]).args(more))
    };
    let committed = |node: usize| {
        let report = inspect(node, &["--json"]).json().remove(0);
        assert_eq!(report["log"]["purged"], serde_json::Value::Null, "{report}");
        assert_eq!(report["from_snapshot"], serde_json::Value::Null, "{report}");
        assert_eq!(report["replayed_to"], report["log"]["committed"]["index"], "{report}");
        report["replayed_to"].as_u64().unwrap()
    };
    let to = (0..3).map(committed).min().unwrap();
    let mut hashes = Vec::new();
    for node in 0..3 {
        let output = inspect(node, &["--commands", "--to", &to.to_string()]);
        assert_eq!(output.code, 0, "{output:?}");
        let mut lines = output.json();
        let report = lines.pop().unwrap();
        let limit = |name: &str| {
            let limits = report["limits"].as_array().unwrap();
            let limit = limits.iter().find(|row| row["limit"] == name);
            let limit = limit.unwrap_or_else(|| panic!("no {name}: {report}"));
            ["asked", "allowed", "units"].map(|field| limit[field].as_u64().unwrap())
        };
        // A node may deny a check by its own table, without a log entry. So the log does not have
        // all checks.
        let ([_, bought, units], [_, by_day, _]) = (limit("shop.buy"), limit("shop.day.day"));
        assert_eq!((bought, units, by_day), (50, 50, 50), "{report}");
        assert_eq!(limit("shop.job")[1], 1, "{report}");
        assert_eq!(report["members"].as_array().unwrap().len(), 3, "{report}");
        for &(index, position) in &places {
            let found =
                lines.iter().find(|line| line["index"] == index && line["position"] == position);
            let line = found.unwrap_or_else(|| panic!("{index}, {position} is not in the log"));
            assert_eq!(line["outcome"], "allow", "{line}");
            assert_eq!(line["limits"], serde_json::json!({ "shop.buy": 1, "shop.day.day": 1 }));
        }
        hashes.push(report["state_hash"].clone());
    }
    assert_eq!((&hashes[0], &hashes[0]), (&hashes[1], &hashes[2]));
    let text = inspect(0, &[]);
    assert!(text.code == 0 && text.stdout.contains("shop.buy"), "{text:?}");

    // The inspection has changed nothing, so the nodes can start again.
    fleet.restart(&[0, 1, 2]);
    fleet.await_ready();
    let wrong_directory = run(&mut command(["log", "inspect", "--data", "/"]));
    assert!(
        wrong_directory.code == 2 && wrong_directory.stderr.contains("node"),
        "{wrong_directory:?}"
    );
}

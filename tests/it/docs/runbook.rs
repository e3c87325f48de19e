//! Runs the commands in the manual's runbook and its pages on clusters and backups, substituting
//! only addresses and paths.

use std::collections::BTreeSet;

use tollkeeper_testkit::{Daemon, Fleet, Output, SMALL_LOG, StartingDaemon, command, run, until};

use crate::support::background_load::{POLICY, used};

const PAGE: &str = concat!(
    include_str!("../../../docs/operating/cluster.md"),
    include_str!("../../../docs/operating/runbook/cluster.md"),
    include_str!("../../../docs/operating/runbook/recovery.md"),
    include_str!("../../../docs/operating/runbook/storage.md"),
    include_str!("../../../docs/operating/backups.md")
);

struct Runbook {
    fleet: Fleet,
    /// The page's commands, without the binary's name.
    commands: BTreeSet<String>,
    executed: BTreeSet<String>,
    /// The log entry that the page calls 48211.
    entry: u64,
}

impl Runbook {
    fn new() -> Self {
        let page = PAGE.replace("\\\n", "");
        let lines =
            page.lines().filter_map(|line| line.strip_prefix("tollkeeper ")?.split('#').next());
        let commands = lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        let commands = commands.filter(|command| command != "serve ...").collect();
        Self {
            fleet: Fleet::plan("runbook", POLICY, 4),
            commands,
            executed: BTreeSet::new(),
            entry: 0,
        }
    }

    /// The shortest command that has these words, for the machine of a node.
    fn command(&mut self, node: usize, words: &str) -> std::process::Command {
        let found = self
            .commands
            .iter()
            .filter(|candidate| candidate.contains(words))
            .min_by_key(|candidate| candidate.len());
        let found = found.unwrap_or_else(|| panic!("the page has no `{words}`"));
        self.executed.insert(found.clone());
        let (number, addresses) = (node + 1, self.fleet.node_addresses[node]);
        let mut line = found
            .replace("48211", &self.entry.to_string())
            .replace("--node-id 1", &format!("--node-id {number}"))
            .replace("10.0.0.1:7440", &addresses.clients.to_string())
            .replace("--peer-listen 10.0.0.1:7441", &format!("--peer-listen {}", addresses.peers))
            .replace("/etc/tollkeeper/tls", &format!("node-{number}"))
            .replace("/etc/tollkeeper/", "")
            .replace("/var/lib/tollkeeper", &format!("data-{number}"))
            .replace("old/000000000042", "alone/000000000002")
            .replace("/var/lib/", "");
        for (number, addresses) in (1..).zip(&self.fleet.node_addresses) {
            line = line.replace(&format!("10.0.0.{number}:7441"), &addresses.peers.to_string());
        }
        let mut command = command(line.split(' '));
        command
            .current_dir(&self.fleet.directory.0)
            .envs([SMALL_LOG])
            .env("TOLLKEEPER_ADMIN", addresses.admin.to_string());
        command
    }

    fn run(&mut self, node: usize, words: &str) -> Output {
        run(&mut self.command(node, words))
    }

    /// Starts nodes, and then runs a command at the first or the leader, if they need one to join.
    fn start(&mut self, nodes: &[usize], join: Option<&str>) {
        let leader = if self.fleet.running().is_empty() { 0 } else { self.fleet.leader() };
        let mut starting = Vec::new();
        for &node in nodes {
            let admin = self.fleet.node_addresses[node].admin.to_string();
            starting
                .push(StartingDaemon::spawn(self.command(node, "serve").args(["--admin", &admin])));
            self.fleet.wait_for("the node runs", |fleet| fleet.status(node));
        }
        if let Some(words) = join {
            self.run(leader, words).assert_success();
        }
        for (&node, starting) in nodes.iter().zip(starting) {
            self.fleet.nodes[node] = Some(starting.wait_ready());
        }
        self.fleet.await_ready();
    }

    fn path(&self, name: &str) -> String {
        self.fleet.directory.0.join(name).display().to_string()
    }

    fn destroy(&mut self, nodes: &[usize]) {
        for &node in nodes {
            self.fleet.kill(node);
            std::fs::remove_dir_all(self.path(&format!("data-{}", node + 1))).unwrap();
        }
    }

    fn buy(&self) -> Output {
        self.fleet.node(0).client_command(&["check", "shop", "POST /buy", "user=u"])
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn every_command_of_the_runbook_works() {
    let mut book = Runbook::new();
    for words in ["cert ca", "cert node --cluster shop 1", "cert node --cluster shop 4"] {
        book.run(0, words).assert_success();
    }
    book.start(&[0, 1, 2], Some("cluster init"));
    book.buy().assert_success();

    book.start(&[3], Some("cluster add 4"));
    for words in ["cluster transfer", "cluster transfer 3"] {
        until("another node takes over", || {
            book.fleet.await_ready();
            let output = book.run(book.fleet.leader(), words);
            // That takes an election, which a slow node can lose.
            assert!(output.code == 0 || output.stderr.contains("has not taken over"), "{output:?}");
            output.code == 0
        });
    }
    book.fleet.make_leader(0);
    book.run(book.fleet.leader(), "resume-priorities").assert_success();
    book.run(book.fleet.leader(), "cluster remove 3").assert_success();
    book.run(book.fleet.leader(), "cluster replace 3 4").assert_success();
    assert!(book.run(0, "cluster snapshot").assert_success().stdout.contains("now has"));
    assert!(book.run(0, "cluster clock").assert_success().stdout.contains("wall time"));
    book.fleet.wait_for("the leader knows the clocks", |fleet| {
        fleet.status(fleet.leader())?["clock_lead_seconds"].as_f64()
    });
    book.run(book.fleet.leader(), "--repair").assert_success();

    book.run(0, "backup shop").assert_success();
    book.destroy(&[0, 1, 2, 3]);
    book.run(0, "restore shop.backup --data /var/lib/tollkeeper").assert_success();
    book.start(&[0], None);
    book.start(&[1], Some("cluster add 2"));
    book.start(&[2], Some("cluster add 3"));
    book.buy().assert_success();
    assert_eq!(used(&book.fleet, 0), 2);

    book.destroy(&[1, 2]);
    book.fleet.wait_for("no majority", |fleet| fleet.status(0)?["leader"].as_null());
    assert!(format!("{:?}", book.buy()).contains("NO_QUORUM"));
    book.run(0, "emergency shop allow").assert_success();
    assert!(book.buy().stdout.contains("FAILED_OPEN"));
    assert!(book.fleet.await_alarm(0, "emergency").contains("`allow` for API shop"));
    book.run(0, "emergency shop off").assert_success();
    assert!(format!("{:?}", book.buy()).contains("NO_QUORUM"));
    let deny = |span| {
        book.fleet.admin_command(0, &["cluster", "emergency", "shop", "deny", "--for", span])
    };
    deny("1h").assert_success();
    assert_eq!(book.buy().code, 1, "a denial, and no error that a client could let pass");
    deny("1s").assert_success();
    assert!(book.fleet.node(0).wait_for_log("emergency`) has expired").contains("policy apply"));
    assert!(format!("{:?}", book.buy()).contains("NO_QUORUM"));

    book.fleet.stop(0);
    assert!(book.run(0, "cluster recover").stderr.contains("--lost 2,3"));
    book.run(0, "--lost 2,3").assert_success();
    book.start(&[0], None);
    book.buy().assert_success();
    book.entry = book.fleet.status(0).unwrap()["applied"].as_u64().unwrap() + 1;
    book.buy().assert_success();
    book.fleet.stop(0);
    std::fs::remove_dir_all(book.path("data-1/before-recovery")).unwrap();
    book.run(0, "--before").assert_success();
    book.start(&[0], None);
    assert_eq!(used(&book.fleet, 0), 3);

    book.run(0, "backup shop").assert_success();
    book.destroy(&[0]);
    book.run(0, "--data /var/lib/alone").assert_success();
    let standalone = Daemon::start_with(&[
        "--data",
        &book.path("alone"),
        "--policy",
        &book.path("alone/policy"),
    ]);
    book.fleet.nodes[0] = Some(standalone);
    book.buy().assert_success();
    book.fleet.stop(0);
    book.run(0, "restore /var/lib/old").assert_success();
    book.start(&[0], None);
    assert_eq!(used(&book.fleet, 0), 4);

    assert_eq!(book.executed, book.commands);
}

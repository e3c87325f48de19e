//! Takes real nodes through random steps, and then has a simulated operator repair the cluster by
//! following the advice in its logs and alarms.
//!
//! The invariants are:
//!
//! - A node that has learned of its membership from a peer never creates a cluster.
//! - A node never deletes, moves or modifies a file that it did not write.
//! - SIGTERM stops a node in every state.
//! - As long as one member, `keeper`, retains its disk, following the advice restores a cluster
//!   with every charge.
//!
//! The seed determines the steps, but not how they race with the nodes.

#![allow(clippy::print_stdout, reason = "the steps explain a failure")]

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tollkeeper_testkit::{WAIT_TIMEOUT, command, run, until};

use crate::cluster::chaos::Random;

use super::MEMBERSHIP_MESSAGE;
use super::site::{Site, flip};

const MACHINES: usize = 4;

const STEPS_PER_ROUND: usize = 7;

/// How long the operator waits for the cluster to elect a leader or recover without help.
const GRACE: Duration = Duration::from_secs(4);

struct Trial {
    site: Site,
    random: Random,
    keeper: usize,
    /// The highest `--node-id` so far.
    last_number: u64,
    /// The customers who have used up their quota.
    users: Vec<String>,
}

/// Runs one seed. Nodes replace themselves if it is even.
pub(super) fn run_seed(seed: u64, rounds: usize) {
    println!("seed {seed}");
    let flags: &[&str] = if seed.is_multiple_of(2) { &["--self-replace"] } else { &[] };
    let mut trial = Trial {
        site: Site::begin(&format!("lifecycle-{seed}"), MACHINES, flags),
        random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
        keeper: 0,
        last_number: MACHINES as u64,
        users: Vec::new(),
    };
    let mut voters = vec![0, 1, 2];
    for round in 0..rounds {
        trial.prepare(&voters, format!("u{round}"));
        for _ in 0..STEPS_PER_ROUND {
            trial.step();
            trial.site.assert_foreign_files_are_whole();
        }
        voters = trial.repair();
        trial.site.assert_foreign_files_are_whole();
    }
}

impl Trial {
    fn below(&mut self, end: usize) -> usize {
        self.random.below(end as u64) as usize
    }

    fn prepare(&mut self, voters: &[usize], user: String) {
        self.keeper = voters[self.below(voters.len())];
        self.site.spend(self.keeper, &user);
        for voter in voters {
            until("all voters have the charge", || self.site.has_spent(*voter, &user));
            self.site.plant_foreign_files(*voter);
        }
        self.users.push(user);
    }

    fn step(&mut self) {
        let any = self.below(MACHINES);
        let other = (self.keeper + 1 + self.below(MACHINES - 1)) % MACHINES;
        let kind = self.below(16);
        println!("step {kind}: any {any}, other {other}, keeper {}", self.keeper);
        match kind {
            0 | 1 => self.site.start(any),
            2 => self.site.kill(any),
            3 | 4 => {
                let status = self.site.terminate(any);
                assert!(status.is_none_or(|status| status.code().is_some()), "{status:?}");
            }
            5..=7 => {
                self.site.wipe(other);
                self.site.start(other);
                if kind == 7 {
                    self.init_at(other);
                }
            }
            8 | 9 => self.init_at(any),
            10 | 11 => self.at_some_leader(&["add", &self.site.member(other)]),
            12 | 13 => {
                self.at_some_leader(&["remove", &self.site.status(other)["node"].to_string()])
            }
            14 => self.damage(other),
            _ => self.recover(),
        }
    }

    /// Runs a command, and kills it if it has not ended after a random time.
    fn interrupt(&mut self, command: &mut Command, millis_max: usize) {
        let end = Instant::now() + Duration::from_millis(self.below(millis_max) as u64);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        until("the time is over", || Instant::now() >= end || child.try_wait().unwrap().is_some());
        let _ = child.kill();
        child.wait().unwrap();
    }

    fn at_some_leader(&mut self, words: &[&str]) {
        let admin = self.site.fleet.node_addresses[self.site.leader().unwrap_or(self.keeper)].admin;
        self.interrupt(command(["cluster"]).args(words).arg(format!("--admin={admin}")), 600);
    }

    fn init_at(&mut self, machine: usize) {
        // Half of the time, the peers have had a round of questions before.
        let end = Instant::now() + Duration::from_millis(1500 * self.below(2) as u64);
        until("the time is over", || Instant::now() >= end || self.knows_membership(machine));

        let mut members = vec![machine];
        members.extend((0..MACHINES).filter(|other| *other != machine && self.below(4) == 0));
        let admin = format!("--admin={}", self.site.fleet.node_addresses[machine].admin);
        self.interrupt(command(self.site.init_words(&members)).arg(admin), 1000);
        self.remove_other_clusters();
    }

    /// Whether a peer has told a node of its membership, since the node last began to wait.
    fn knows_membership(&self, machine: usize) -> bool {
        let log = self.site.log(machine);
        log.rsplit_once("waiting to join")
            .is_some_and(|(_, since)| since.contains(MEMBERSHIP_MESSAGE))
    }

    /// Returns the lines of a machine's `node` file: Raft node id, name, identity, and the members
    /// if the node bootstrapped the cluster.
    fn node_file(&self, machine: usize) -> Vec<String> {
        let text = fs::read_to_string(self.site.data(machine).join("node")).unwrap_or_default();
        text.lines().map(String::from).collect()
    }

    /// Empty nodes that nobody has claimed may create a cluster. The operator takes it down again.
    fn remove_other_clusters(&mut self) {
        let own = self.node_file(self.keeper);
        for machine in 0..MACHINES {
            let file = self.node_file(machine);
            if !file.is_empty() && file[2] != own[2] {
                let is_initial_member = file.len() > 3;
                assert!(
                    !(is_initial_member && self.knows_membership(machine)),
                    "{}",
                    self.site.log(machine)
                );
                println!("machine {machine} is in another cluster");
                self.site.wipe(machine);
            }
        }
    }

    fn damage(&mut self, machine: usize) {
        self.site.kill(machine);
        if let Some((segment, offset)) = self.site.find_in_log(machine, b"api.shop.limit") {
            flip(&segment, offset);
        }
        self.site.start(machine);
    }

    /// Makes a new cluster of the keeper, as the messages of the command say. Empty nodes go on running.
    fn recover(&mut self) {
        println!("recover at machine {}", self.keeper);
        self.site.kill(self.keeper);
        for machine in 0..MACHINES {
            if machine != self.keeper && self.site.status(machine)["state"] != "waiting" {
                self.site.wipe(machine);
            }
        }

        let data = self.site.fleet.data_directory(self.keeper);
        let mut words = ["cluster", "recover", "--data", &data].map(String::from).to_vec();
        for _ in 0..4 {
            let output = run(&mut command(&words));
            if output.code == 0
                || output.stderr.contains("has already been recovered: start the node")
            {
                return self.site.start(self.keeper);
            } else if output.stderr.contains("move it elsewhere") {
                fs::remove_dir_all(format!("{data}/before-recovery")).unwrap();
            } else {
                let lost =
                    output.stderr.split_once("`--lost ").unwrap_or_else(|| panic!("{output:?}"));
                words.push(format!("--lost={}", lost.1.split('`').next().unwrap()));
                self.interrupt(&mut command(&words), 150);
            }
        }
        panic!("the messages of `cluster recover` lead nowhere");
    }

    /// Follows the advice until three or more voters, and no other members, have all charges. Returns
    /// their machines.
    fn repair(&mut self) -> Vec<usize> {
        let began = Instant::now();
        let mut waits_since = began;
        loop {
            self.start_all();
            let statuses: Vec<Value> = (0..MACHINES).map(|at| self.site.status(at)).collect();
            assert!(began.elapsed() < 3 * WAIT_TIMEOUT, "the cluster is unhealthy: {statuses:#?}");

            let waited = waits_since.elapsed();
            let has_acted = match self.site.leader() {
                None => self.recover_if_advised(&statuses, waited),
                Some(leader) => match self.whole_cluster(&statuses[leader]) {
                    Some(voters) => return voters,
                    None => self.repair_members(leader, &statuses, waited),
                },
            };
            if has_acted {
                waits_since = Instant::now();
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts all nodes. One that has ended must have said that it needs to be replaced.
    fn start_all(&mut self) {
        self.remove_other_clusters();
        for machine in 0..MACHINES {
            if self.site.machines[machine].process.is_some() && !self.site.is_running(machine) {
                assert!(!self.site.self_replaces, "it has ended: {}", self.site.log(machine));
                self.site.await_log(machine, "replace this node");
                self.renew(machine);
            }
            self.site.start(machine);
        }
    }

    /// Starts a machine with an empty directory, and with a new number unless nodes replace themselves.
    fn renew(&mut self, machine: usize) {
        println!("machine {machine} gets a new disk");
        assert_ne!(machine, self.keeper);
        self.site.wipe(machine);
        if !self.site.self_replaces {
            self.last_number += 1;
            self.site.machines[machine].number = self.last_number;
        }
        self.site.start(machine);
    }

    fn machine_of(&self, member: &Value) -> usize {
        let all_addresses = &self.site.fleet.node_addresses;
        all_addresses
            .iter()
            .position(|addresses| member["peer"] == addresses.peers.to_string().as_str())
            .unwrap()
    }

    fn whole_cluster(&self, leader: &Value) -> Option<Vec<usize>> {
        let members = leader["nodes"].as_array().filter(|members| members.len() >= 3)?;
        let is_healthy = |member: &Value| {
            let machine = self.machine_of(member);
            let status = self.site.status(machine);
            member["role"] == "voter"
                && status["node"] == member["node"]
                && status["leader"].is_u64()
                && self.users.iter().all(|user| self.site.has_spent(machine, user))
        };
        members
            .iter()
            .all(is_healthy)
            .then(|| members.iter().map(|at| self.machine_of(at)).collect())
    }

    /// Recovers the keeper if voters have lost their data, there is no leader, and its log advises that.
    fn recover_if_advised(&mut self, statuses: &[Value], waited: Duration) -> bool {
        let members = statuses[self.keeper]["nodes"].as_array().cloned().unwrap_or_default();
        let is_lost = |member: &Value| {
            let status = &statuses[self.machine_of(member)];
            member["role"] == "voter"
                && (status["state"] == "waiting" || status["node"] != member["node"])
        };
        let is_advised = self.site.log(self.keeper).contains("`tollkeeper cluster recover`");
        let recovers = waited > GRACE && members.iter().any(is_lost) && is_advised;
        if recovers {
            self.recover();
        }
        recovers
    }

    /// Runs one command that the leader's status recommends. Returns whether there was one.
    fn repair_members(&mut self, leader: usize, statuses: &[Value], waited: Duration) -> bool {
        let members = statuses[leader]["nodes"].as_array().cloned().unwrap_or_default();
        let alarm = statuses[leader]["alarms"]["replace_node"].as_str().unwrap_or_default();
        for member in &members {
            let machine = self.machine_of(member);
            let (old, number) = (&member["node"], self.site.machines[machine].number);
            if alarm.contains(&format!("`tollkeeper cluster replace {old} NEW`")) && *old == number
            {
                assert!(!self.site.self_replaces, "{alarm}");
                self.renew(machine);
                return true;
            }
            if !self.site.self_replaces && *old != number {
                return self.command(leader, &["replace", &old.to_string(), &number.to_string()]);
            }
            if *old == number && member["role"] == "learner" && member["reachable"] == true {
                return self.command(leader, &["add", &self.site.member(machine)]);
            }
        }

        let is_spare = |at: &usize| members.iter().all(|member| self.machine_of(member) != *at);
        let Some(spare) = (0..MACHINES).find(is_spare).filter(|_| members.len() < 3) else {
            return false;
        };
        if statuses[spare]["state"] == "waiting" {
            return self.command(leader, &["add", &self.site.member(spare)]);
        }
        // It was removed, or its `cluster add` has failed.
        let renews = waited > GRACE;
        if renews {
            self.renew(spare);
        }
        renews
    }

    /// Runs `cluster WORDS`. If it is refused because a number was used before, the machine gets another.
    fn command(&mut self, leader: usize, words: &[&str]) -> bool {
        let words = [&["cluster"], words, &["--timeout", "3"]].concat();
        let output = self.site.fleet.admin_command(leader, &words);
        println!("{words:?}: {output:?}");
        let is_named = |at: &usize| {
            output.stderr.contains(&format!("node {} was removed", self.site.machines[*at].number))
        };
        if let Some(machine) = (0..MACHINES).find(is_named) {
            self.renew(machine);
        }
        true
    }
}

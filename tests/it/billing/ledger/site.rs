//! A three-node cluster whose clocks, network links and disks the test controls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::runtime::{Builder, Runtime};
use tollkeeper_testkit::{Fleet, command, eventually, http, reserve, run};

use super::callers::{Clock, POLICY};
use crate::support::hung_disks;
use crate::support::link_proxies::{NODES, Wires};

pub(super) struct Site {
    pub(super) fleet: Fleet,
    pub(super) wires: Arc<Wires>,
    /// The address of each node for HTTP.
    pub(super) http: Vec<SocketAddr>,
    pub(super) clock: Clock,
    pub(super) election_timeout: Duration,
    /// It runs the wires.
    _runtime: Runtime,
}

impl Site {
    /// Returns `None` if the test must be skipped.
    pub(super) fn start(name: &str, election_timeout: Duration) -> Option<Self> {
        let fleet = Fleet::plan(name, &format!("schema = 1{POLICY}"), NODES);
        Self::from_fleet(fleet.with_flags(&["--answer-within=300ms"]), election_timeout)
    }

    /// The same for a planned fleet with its own policy and flags.
    pub(super) fn from_fleet(fleet: Fleet, election_timeout: Duration) -> Option<Self> {
        let mut fleet =
            fleet.with_flags(&[&format!("--election-timeout={}ms", election_timeout.as_millis())]);
        fleet.fake_clocks().then_some(())?;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let wires = Wires::in_front_of(&mut fleet, &runtime);

        hung_disks::prepare(&mut fleet);

        let http = reserve(NODES);
        for (node, address) in http.iter().enumerate() {
            fleet.environment[node].push(("TOLLKEEPER_HTTP".to_owned(), address.to_string()));
        }
        fleet.init(NODES);
        Some(Self {
            fleet,
            wires,
            http,
            clock: Clock::default(),
            election_timeout,
            _runtime: runtime,
        })
    }

    pub(super) fn step_wall_time_to(&mut self, time: Timestamp) {
        step_wall_time_to(&self.fleet, &mut self.clock, time);
    }

    pub(super) fn hang_disk(&self, node: usize) {
        hung_disks::hang(&self.fleet, node);
    }

    pub(super) fn free_disk(&self, node: usize) {
        hung_disks::free(&self.fleet, node);
    }

    /// Waits until no running node has anything left to replicate.
    pub(super) fn await_no_deferred_writes(&self) {
        for node in self.fleet.running() {
            for metric in ["tollkeeper_local_units_open", "tollkeeper_cluster_waiting"] {
                self.fleet
                    .wait_for(metric, |fleet| (fleet.node(node).metric(metric) == 0).then_some(()));
            }
            let deferred_file =
                std::path::Path::new(&self.fleet.data_directory(node)).join("debts");
            self.fleet.wait_for("no doubts", |_| (!deferred_file.exists()).then_some(()));
        }
    }
}

/// Sets all clocks forward, and makes the cluster follow them.
pub(super) fn step_wall_time_to(fleet: &Fleet, clock: &mut Clock, time: Timestamp) {
    clock.ahead_seconds += time.duration_since(clock.now()).as_secs();
    for node in 0..NODES {
        fleet.set_clock(node, clock.ahead_seconds);
    }

    let earliest = time - Duration::from_secs(60);
    eventually(|| {
        let repair = fleet.leader_command(&["cluster", "clock", "--repair"]);
        let has_followed = |node| wall_time(fleet, node).is_some_and(|time| time > earliest);
        fleet.running().into_iter().all(has_followed).then_some(()).ok_or(repair)
    });
}

fn wall_time(fleet: &Fleet, node: usize) -> Option<Timestamp> {
    let status = http::get(fleet.node_addresses[node].admin, "/v1/cluster").json();
    status["calendar_time"].as_str()?.parse().ok()
}

/// Returns the path of the backup.
pub(super) fn back_up(fleet: &Fleet) -> String {
    let path = fleet.directory.0.join("backup").display().to_string();
    fleet.wait_for("a backup", |fleet| {
        (fleet.leader_command(&["backup", &path]).code == 0).then_some(())
    });
    path
}

/// Destroys all nodes, and makes a new cluster from a backup.
pub(super) fn restore(fleet: &mut Fleet, backup: &str) {
    for node in 0..NODES {
        fleet.kill(node);
        std::fs::remove_dir_all(fleet.data_directory(node)).unwrap();
    }

    let mut restore = command(["restore", backup, "--cluster", "test"]);
    restore.args(["--data", &fleet.data_directory(0), "--member", &fleet.member_arg(0)]);
    run(restore.envs(fleet.environment[0].clone())).assert_success();
    fleet.restart(&[0]);
    fleet.await_ready();
    fleet.join(1);
    fleet.join(2);
}

//! `tollkeeper demo`: runs a three-node cluster on this machine and sends it example traffic.
//!
//! The nodes are child processes that run `tollkeeper serve`, and the demo uses only their public
//! interfaces. Simulated customers send checks over HTTP and count the responses. The screen
//! compares those counts with the cluster's, so the user can kill the leader and see that the
//! limits hold.

mod error;
mod http_client;

// The cluster.
mod failover;
mod nodes;
pub(super) mod orphans;
mod ports;

// The simulated customers.
mod requests;
mod shop;
mod tally;
mod traffic;

// The user interface.
mod input;
mod screen;
mod tables;
mod welcome;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;

use crate::policy::{ExampleRequest, Policy};

use super::fail;
use super::policy::{DUMMY_SEED, PolicyError, load_with_files};

use error::DemoError;
use failover::Failover;
use input::{InputEvent, Keyboard};
use nodes::DemoCluster;
use screen::{DemoScreen, StatsText};
use traffic::Traffic;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval during an election, which sets the resolution of the reported failover time.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

const NO_TRAFFIC: &str = "The demo sends no requests, because it found none that this policy \
    both allows and limits.\n\
    Send your own, or add a [[test]] with such a request to the policy.";

/// Run a three-node cluster on this machine, with traffic from three simulated customers
///
/// Shows the decisions that the customers received next to the cluster's own counts, and prints
/// commands to try.
///
/// Press k to kill the leader, which restarts after 3 s. Press q or Ctrl-C to quit. Without a
/// terminal, the demo reads these keys from standard input, and prints its statistics every 5 s.
///
/// The nodes listen on free ports of 127.0.0.1, and store their files in a temporary directory. The
/// nodes and files are removed when the demo ends, even if it is killed. Exits 0 on success and 2
/// on an error.
#[derive(Args)]
#[command(after_help = "Examples:
  tollkeeper demo
  tollkeeper demo --policy policy.toml
  tollkeeper demo --kill-every 5s --for 8s")]
pub(super) struct Demo {
    /// Policy file, or a directory whose *.toml files together form the policy. The customers send
    /// a request taken from the policy's tests, or else from its routes [default: an example policy
    /// for a small shop]
    #[arg(long, value_name = "FILE|DIR")]
    policy: Option<PathBuf>,
    /// Kill the leader at this interval, such as 10s, as if k were pressed. Each kill waits until
    /// all nodes are ready
    #[arg(long, value_name = "DURATION", value_parser = super::parse_duration_arg)]
    kill_every: Option<Duration>,
    /// Exit after this duration, such as 30s or 5min
    #[arg(long = "for", value_name = "DURATION", value_parser = super::parse_duration_arg)]
    ends_after: Option<Duration>,
    /// Remove the directory of a demo that was killed, and exit
    #[arg(long, value_name = "DIR", hide = true, exclusive = true)]
    remove: Option<PathBuf>,
}

impl Demo {
    pub(super) fn run(self) -> ExitCode {
        if let Some(directory) = &self.remove {
            return orphans::remove(directory);
        }

        let policy = match &self.policy {
            Some(path) => load_with_files(path, &DUMMY_SEED).map(|(policy, _)| policy),
            None => Policy::compile(&[shop::POLICY], &DUMMY_SEED).map_err(PolicyError::Invalid),
        };
        match policy.map(|policy| self.run_with(&policy)) {
            Ok(Ok(())) => ExitCode::SUCCESS,
            Ok(Err(error)) => fail(&error.to_string()),
            Err(error) => error.print(),
        }
    }

    fn run_with(&self, policy: &Policy) -> Result<(), DemoError> {
        let mut cluster = DemoCluster::start(policy)?;
        requests::record_identities(policy, cluster.nodes[0].addresses.admin)?;

        let request = match self.policy {
            None => shop::request(policy, shop::SEARCH),
            Some(_) => requests::first_limited_example(policy, cluster.nodes[0].addresses.admin),
        };

        let keyboard = Keyboard::open().map_err(DemoError::Input)?;
        let screen = DemoScreen::open(self.welcome_text(policy, request.clone(), &cluster));

        let nodes: Vec<_> = cluster.nodes.iter().map(|node| node.addresses.http).collect();
        let traffic = request.map(|request| Traffic::start(&request, &nodes)).unwrap_or_default();
        self.event_loop(&mut cluster, &traffic, keyboard, screen)
    }

    /// Returns the console's address and the commands to try. `sent` is the request that the
    /// simulated customers send.
    fn welcome_text(
        &self,
        policy: &Policy,
        sent: Option<ExampleRequest>,
        cluster: &DemoCluster,
    ) -> String {
        let console = welcome::console_hint(&cluster.nodes);
        let (invitation, pasted) = match self.policy {
            None => (shop::PASTE_HINT, shop::request(policy, shop::ORDERS)),
            Some(_) => ("The customers send this request. Paste it into another terminal:", sent),
        };
        let Some(pasted) = pasted else { return format!("{console}\n\n{NO_TRAFFIC}") };

        let commands = welcome::commands(policy, &pasted, &cluster.nodes);
        format!("{console}\n\n{invitation}\n{commands}")
    }

    /// Supervises the nodes, handles input and updates the screen until the demo ends.
    fn event_loop(
        &self,
        cluster: &mut DemoCluster,
        traffic: &Traffic,
        mut keyboard: Keyboard,
        mut screen: DemoScreen,
    ) -> Result<(), DemoError> {
        let began_at = Instant::now();
        let mut failover = Failover::None;
        let mut next_kill_at = self.kill_every.map(|interval| began_at + interval);

        while self.ends_after.is_none_or(|time| began_at.elapsed() < time) {
            cluster.supervise()?;
            failover.update(cluster);

            let mut is_kill_due = next_kill_at.is_some_and(|at| at <= Instant::now());
            if is_kill_due && let Some(begun) = Failover::start(cluster) {
                failover = begun;
                next_kill_at = self.kill_every.map(|interval| Instant::now() + interval);
                is_kill_due = false;
            }

            let mut stats_text = self.render_stats(cluster, traffic, failover);
            if is_kill_due {
                stats_text.counts += "The next kill waits until all nodes are back.\n";
            }

            // A closed pipe ends the demo, and is not an error.
            if screen.show(&stats_text).is_err() {
                break;
            }

            let pause = match failover {
                Failover::Electing { .. } => ELECTION_POLL_INTERVAL,
                _ => POLL_INTERVAL,
            };
            match keyboard.next_event(pause) {
                Some(InputEvent::KillLeader) => next_kill_at = Some(Instant::now()),
                Some(InputEvent::Quit) => break,
                Some(InputEvent::Redraw) => screen.invalidate(),
                None => {}
            }
        }

        let _ = screen.print(&self.render_stats(cluster, traffic, failover));
        Ok(())
    }

    fn render_stats(
        &self,
        cluster: &DemoCluster,
        traffic: &Traffic,
        failover: Failover,
    ) -> StatsText {
        let tallies = traffic.tallies();
        let customers = (!tallies.is_empty()).then(|| tables::customers(&tallies));
        let verdict = self.policy.is_none().then(|| shop::verdict(&tallies));

        let parts = [customers, verdict, failover.status_line()];
        let counts = parts.into_iter().flatten().map(|part| part + "\n").collect();
        StatsText { nodes: tables::nodes(&cluster.nodes), counts }
    }
}

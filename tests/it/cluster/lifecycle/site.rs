//! The machines of a lifecycle test. A machine's node process may be waiting or serving, or may
//! have exited on its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use serde_json::Value;
use tollkeeper_testkit::{Fleet, Output, StartingDaemon, command, eventually, run, until};

pub(super) const POLICY: &str = "schema = 1
api.shop.limit.once = { per = ['user'], sliding = '1/300day', when_unavailable = 'deny' }
";

/// What operators and their tools leave in a data directory.
const FOREIGN_FILES: [&str; 8] = [
    "notes.txt",
    "notes.tmp",
    "7.snap",
    "20260101.snapshot.tar.gz",
    "000000000001.snap.bak",
    "log/serve.log",
    "log/rotation.tmp",
    "history/README",
];

pub(super) struct Machine {
    /// Its `--node-id`.
    pub(super) number: u64,
    pub(super) process: Option<StartingDaemon>,
    has_foreign_files: bool,
}

pub(super) struct Site {
    /// It has the addresses and the directories, and starts no node.
    pub(super) fleet: Fleet,
    pub(super) machines: Vec<Machine>,
    pub(super) self_replaces: bool,
}

impl Site {
    /// Starts `count` empty nodes.
    pub(super) fn waiting(name: &str, count: usize, flags: &[&str]) -> Self {
        let fleet = Fleet::plan(name, POLICY, count)
            .with_flags(&["--election-timeout", "500ms"])
            .with_flags(flags);
        let machine = |number| Machine { number, process: None, has_foreign_files: false };
        let machines = (1..=count as u64).map(machine).collect();
        let mut site = Self { fleet, machines, self_replaces: flags.contains(&"--self-replace") };
        for machine in 0..count {
            site.start(machine);
        }
        site
    }

    /// The same, and makes a cluster of the first three, which the first one leads.
    pub(super) fn begin(name: &str, count: usize, flags: &[&str]) -> Self {
        let site = Self::waiting(name, count, flags);
        site.init(0, &[0, 1, 2]).assert_success();
        site.fleet.await_nodes_ready(&[0, 1, 2]);
        site.make_leader(0);
        site
    }

    /// Starts a node unless it runs, and waits until it answers or has ended.
    pub(super) fn start(&mut self, machine: usize) {
        if self.is_running(machine) {
            return;
        }
        let addresses = self.fleet.node_addresses[machine];
        let starting = self.fleet.start_as(machine, self.machines[machine].number);
        self.machines[machine].process = Some(starting);

        let livez = format!("http://{}/livez", addresses.admin);
        until("the node answers", || !self.is_running(machine) || ureq::get(&livez).call().is_ok());
    }

    pub(super) fn is_running(&mut self, machine: usize) -> bool {
        self.machines[machine].process.as_mut().is_some_and(|process| !process.has_exited())
    }

    pub(super) fn kill(&mut self, machine: usize) {
        self.machines[machine].process = None;
    }

    /// Sends SIGTERM to a node that runs, and waits for its end.
    pub(super) fn terminate(&mut self, machine: usize) -> Option<ExitStatus> {
        let is_running = self.is_running(machine);
        self.machines[machine].process.take().filter(|_| is_running).map(StartingDaemon::terminate)
    }

    /// Gives a machine a new disk.
    pub(super) fn wipe(&mut self, machine: usize) {
        self.kill(machine);
        self.assert_foreign_files_are_whole();
        self.machines[machine].has_foreign_files = false;
        let _ = fs::remove_dir_all(self.data(machine));
    }

    pub(super) fn data(&self, machine: usize) -> PathBuf {
        self.fleet.data_directory(machine).into()
    }

    /// The log of a machine's last process.
    pub(super) fn log(&self, machine: usize) -> String {
        self.machines[machine].process.as_ref().map(StartingDaemon::log).unwrap_or_default()
    }

    pub(super) fn await_log(&self, machine: usize, words: &str) {
        until(words, || self.log(machine).contains(words));
    }

    /// What `cluster status` says, or `null`.
    pub(super) fn status(&self, machine: usize) -> Value {
        self.fleet.status(machine).unwrap_or_default()
    }

    /// A machine as `cluster init` and `cluster add` take it.
    pub(super) fn member(&self, machine: usize) -> String {
        format!("{}={}", self.machines[machine].number, self.fleet.node_addresses[machine].peers)
    }

    pub(super) fn init_words(&self, members: &[usize]) -> Vec<String> {
        let members = members.iter().map(|member| format!("--member={}", self.member(*member)));
        ["cluster", "init"].map(String::from).into_iter().chain(members).collect()
    }

    pub(super) fn init(&self, at: usize, members: &[usize]) -> Output {
        let admin = self.fleet.node_addresses[at].admin.to_string();
        run(command(self.init_words(members)).args(["--admin", &admin]))
    }

    /// The machine whose node leads, and has a majority.
    pub(super) fn leader(&self) -> Option<usize> {
        (0..self.machines.len()).find(|machine| {
            let status = self.status(*machine);
            status["state"] == "leader" && status["leader"] == status["node"]
        })
    }

    /// Repeats a command at the leader until it succeeds.
    pub(super) fn at_leader(&self, words: &[&str]) {
        eventually(|| {
            let output = self.fleet.admin_command(self.leader().ok_or(None)?, words);
            if output.code == 0 { Ok(()) } else { Err(Some(output)) }
        });
    }

    pub(super) fn make_leader(&self, machine: usize) {
        until("the node leads", || {
            self.at_leader(&["cluster", "transfer", &self.status(machine)["node"].to_string()]);
            self.leader() == Some(machine)
        });
    }

    /// Uses up the quota of a new customer.
    pub(super) fn spend(&self, machine: usize, user: &str) {
        let server = self.fleet.node_addresses[machine].clients.to_string();
        let check = ["check", "shop", "GET /", &format!("user={user}"), "--server", &server];
        until("the quota is used", || {
            run(&mut command(check));
            self.has_spent(machine, user)
        });
    }

    pub(super) fn has_spent(&self, machine: usize, user: &str) -> bool {
        let usage = ["usage", "shop", &format!("user={user}"), "--json"];
        let output = self.fleet.admin_command(machine, &usage);
        output.code == 0 && output.json()[0]["limits"][0]["used"] == 1
    }

    /// The segment of a node's log that has these bytes, and their offset.
    pub(super) fn find_in_log(&self, machine: usize, bytes: &[u8]) -> Option<(PathBuf, usize)> {
        let files = fs::read_dir(self.data(machine).join("log")).ok()?.flatten();
        let is_segment = |path: &PathBuf| path.extension().is_some_and(|end| end == "log");
        files.map(|file| file.path()).filter(is_segment).find_map(|path| {
            let offset = memchr::memmem::find(&fs::read(&path).ok()?, bytes)?;
            Some((path, offset))
        })
    }

    pub(super) fn plant_foreign_files(&mut self, machine: usize) {
        for name in FOREIGN_FILES {
            let path = self.data(machine).join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }
        self.machines[machine].has_foreign_files = true;
    }

    pub(super) fn assert_foreign_files_are_whole(&self) {
        for machine in (0..self.machines.len()).filter(|at| self.machines[*at].has_foreign_files) {
            for name in FOREIGN_FILES {
                let path = self.data(machine).join(name);
                assert_eq!(fs::read_to_string(&path).ok().as_deref(), Some(name), "{path:?}");
            }
        }
    }
}

/// Changes one bit of a file in place.
pub(super) fn flip(path: &Path, offset: usize) {
    use std::os::unix::fs::FileExt;
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 16], offset as u64).unwrap();
}

//! Helpers for benchmarks of server processes: starting servers, generating load, measuring CPU
//! cost, and comparing builds in interleaved rounds.
//!
//! Requires `setpriv` and `taskset` from util-linux.

#![allow(dead_code, reason = "no bench needs all of it")]

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io};

use tollkeeper::load::{self, LoadPlan, LoadReport, LoadTarget, StopCondition};
use tollkeeper_testkit::{Directory, Fleet, reserve, until};

/// Longer than any load takes.
const LOAD_TIME_MAX: Duration = Duration::from_secs(600);

/// How long a load is sent before measuring. The keys are then in the table, and memory is
/// allocated.
const WARM_UP: Duration = Duration::from_secs(2);

/// The unit of CPU times in `/proc/PID/stat`, on all platforms that have this file.
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) const CONNECTIONS: usize = 50;

/// The command line of a bench.
pub(crate) struct Arguments(Vec<String>);

impl Arguments {
    /// `None` in a test run, which has nothing to check here: only `cargo bench` passes `--bench`.
    pub(crate) fn of_bench() -> Option<Self> {
        let arguments = Self(std::env::args().collect());
        arguments.has("--bench").then_some(arguments)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|argument| argument == name)
    }

    pub(crate) fn after(&self, name: &str) -> Option<&str> {
        let place = self.0.iter().position(|argument| argument == name)?;
        Some(self.0.get(place + 1).unwrap_or_else(|| panic!("{name} needs a value")))
    }

    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        let text = self.after(name)?;
        Some(text.parse().unwrap_or_else(|_| panic!("{name} needs a number, not {text:?}")))
    }

    /// The time after `--seconds`, which may have a fraction.
    pub(crate) fn span(&self) -> Option<Duration> {
        let text = self.after("--seconds")?;
        let span = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let span = span.filter(|span| !span.is_zero());
        Some(span.unwrap_or_else(|| panic!("--seconds needs a number above 0, not {text:?}")))
    }

    /// The binaries to measure: first that of `--against`, if any, then that of `--server` or this
    /// build.
    pub(crate) fn binaries(&self) -> Vec<&str> {
        let measured = self.after("--server").unwrap_or(env!("CARGO_BIN_EXE_tollkeeper"));
        self.after("--against").into_iter().chain([measured]).collect()
    }

    /// How often each server is measured.
    pub(crate) fn rounds(&self) -> u64 {
        let default = if self.has("--against") { 5 } else { 1 };
        self.number("--rounds").unwrap_or(default).max(1)
    }
}

/// A server process. It is killed when this is dropped, and also if the bench crashes.
pub(crate) struct Server {
    child: Child,
    pub(crate) address: SocketAddr,
}

impl Server {
    /// Starts a single node. `wrapper` may be a command that runs it, such as valgrind. The binary
    /// and the admin port are free ones, unless the flags name them.
    pub(crate) fn node(
        wrapper: &[&str],
        binary: &str,
        flags: &[&str],
        address: SocketAddr,
    ) -> Self {
        let mut command = [wrapper, &[binary, "serve"], flags].concat();
        for listener in ["--listen", "--admin"] {
            if !flags.contains(&listener) {
                command.extend([listener, "127.0.0.1:0"]);
            }
        }
        Self::start(command, address)
    }

    /// Starts a binary and waits until it listens on an address that its arguments name.
    pub(crate) fn start<'a>(
        command: impl IntoIterator<Item = &'a str>,
        address: SocketAddr,
    ) -> Self {
        let child = Command::new("setpriv")
            .args(["--pdeathsig", "KILL"])
            .args(command)
            // Ignores settings for a server in this process's environment.
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("TOLLKEEPER_LOG", "error")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .expect("setpriv is needed");
        let mut server = Self { child, address };
        until("the server listens", || {
            assert!(server.child.try_wait().is_ok_and(|end| end.is_none()), "the server has ended");
            TcpStream::connect(address).is_ok()
        });
        server
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Pins it to one core, with the threads that it starts later.
    pub(crate) fn pin(self, core: usize) -> Self {
        pin(self.child.id(), core);
        self
    }

    /// Stops it with SIGTERM, so that callgrind writes its counts.
    fn stop(mut self) {
        let id = self.child.id().to_string();
        let kill = Command::new("sh").args(["-c", "kill -TERM \"$0\"", &id]).status();
        assert!(kill.is_ok_and(|status| status.success()), "the server has ended by itself");
        self.child.wait().expect("waiting for a child of ours");
    }

    /// CPU time of all its threads so far, in seconds: user, system.
    pub(crate) fn cpu(&self) -> [f64; 2] {
        cpu_of(self.id())
    }
}

/// CPU time of all threads of a process so far, in seconds: user, system.
fn cpu_of(process: u32) -> [f64; 2] {
    let path = format!("/proc/{process}/stat");
    let text = std::fs::read_to_string(path).expect("a live process");
    // The name, in parentheses, may contain spaces. Field 3 follows it. User time is field 14.
    let (_, rest) = text.rsplit_once(") ").expect("a name");
    let mut fields = rest.split(' ').skip(11);
    [(); 2].map(|()| {
        let ticks = fields.next().and_then(|ticks| ticks.parse::<f64>().ok());
        ticks.expect("a number of ticks") / TICKS_PER_SECOND
    })
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The CPU time of all processes while `work` runs, kernel included.
pub(crate) fn cpu_micros_of<T>(processes: &[u32], work: impl FnOnce() -> T) -> (T, f64) {
    let before = thread_nanos(processes);
    let result = work();
    // A thread that ends takes its time with it, so each is compared with itself.
    let after = thread_nanos(processes).into_iter();
    let nanos = after.map(|(thread, nanos)| nanos - before.get(&thread).unwrap_or(&0));
    (result, nanos.sum::<u64>() as f64 / 1e3)
}

/// How long each thread has run. `/proc/PID/stat` counts only in steps of 10 ms.
fn thread_nanos(processes: &[u32]) -> BTreeMap<PathBuf, u64> {
    let threads = processes.iter().flat_map(|process| {
        fs::read_dir(format!("/proc/{process}/task")).expect("a live process").flatten()
    });
    let nanos = threads.filter_map(|thread| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.path(), text.split(' ').next()?.parse().ok()?))
    });
    let nanos: BTreeMap<PathBuf, u64> = nanos.collect();
    let has_run = nanos.values().any(|nanos| *nanos > 0);
    assert!(has_run || processes.is_empty(), "this kernel has no schedstat");
    nanos
}

/// How clients reach a server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Tcp,
    Unix,
}

/// A directory for Unix sockets. The path of the build's own may be too long for them.
pub(crate) fn socket_directory() -> Directory {
    let path = PathBuf::from(format!("/tmp/tollkeeper-bench-{}", std::process::id()));
    fs::create_dir_all(&path).expect("a directory");
    Directory(path)
}

/// Free addresses on loopback.
pub(crate) fn free_addresses<const COUNT: usize>() -> [SocketAddr; COUNT] {
    reserve(COUNT).try_into().expect("as many as were asked for")
}

/// Plans three nodes of this binary that run as in production, and log only errors.
pub(crate) fn plan_cluster(binary: &str, policy: &str) -> Fleet {
    let mut fleet = Fleet::plan("bench-cluster", policy, 3);
    fleet.is_full_size = true;
    fleet.binaries.fill(binary.to_owned());
    fleet.environment.fill(vec![("TOLLKEEPER_LOG".into(), "error".into())]);
    fleet
}

/// Pins this process to one core, with the threads that it starts later.
pub(crate) fn pin_load(core: usize) {
    pin(std::process::id(), core);
}

/// The same for another process.
pub(crate) fn pin(process: u32, core: usize) {
    let (core, process) = (core.to_string(), process.to_string());
    let pinned = Command::new("taskset").args(["-a", "-cp", &core, &process]).output();
    assert!(pinned.is_ok_and(|output| output.status.success()), "taskset is needed");
}

/// Checks of the class `read` of the built-in policy: one bucket, which allows them all.
pub(crate) fn checks(servers: &[SocketAddr], in_flight: usize, key_count: u64) -> LoadPlan {
    let target = Some(LoadTarget { api: "media".into(), class: "read".into() });
    let servers = servers.iter().map(ToString::to_string).collect();
    let (tls, token) = (None, None);
    LoadPlan {
        servers,
        tls,
        token,
        connections: CONNECTIONS,
        in_flight,
        key_count,
        is_zipf: false,
        uses_reservations: false,
        is_like_client: false,
        deadline: None,
        rate: None,
        stop_condition: StopCondition::Elapsed(WARM_UP),
        target,
    }
}

/// Sends a load over the binary protocol.
pub(crate) fn send(load: LoadPlan) -> LoadReport {
    send_by(move || load::run(&load, &Default::default()))
}

/// Runs a load on a thread of its own, so that a server that hangs does not hang the bench.
pub(crate) fn send_by(run: impl FnOnce() -> io::Result<LoadReport> + Send + 'static) -> LoadReport {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        // If the load took too long, the receiver is gone.
        let _ = sender.send(run());
    });
    let report = receiver.recv_timeout(LOAD_TIME_MAX).expect("the load does not end");
    let report = report.expect("the load failed");
    assert_eq!((report.denied, report.errors), (0, 0), "every check must be allowed");
    report
}

/// The result of a load, and the CPU time that a decision cost all servers together.
pub(crate) struct Cost {
    per_second: f64,
    user_micros: f64,
    system_micros: f64,
    p99_micros: f64,
}

impl Cost {
    fn cpu_micros(&self) -> f64 {
        self.user_micros + self.system_micros
    }

    /// Sends a load once to warm up, and then measures it for `seconds`.
    pub(crate) fn measure(processes: &[u32], load: LoadPlan, seconds: u64) -> Self {
        send(load.clone());
        let cpu = || {
            let each = processes.iter().copied().map(cpu_of);
            each.fold([0.0; 2], |all, one| [all[0] + one[0], all[1] + one[1]])
        };
        let before = cpu();
        let report = send(LoadPlan {
            stop_condition: StopCondition::Elapsed(Duration::from_secs(seconds)),
            ..load
        });
        let after = cpu();
        let micros =
            |place: usize| (after[place] - before[place]) * 1e6 / report.responses() as f64;
        Self {
            per_second: report.throughput(),
            user_micros: micros(0),
            system_micros: micros(1),
            p99_micros: report.latency_quantile(0.99) as f64 / 1e3,
        }
    }
}

/// Measures the servers in interleaved rounds, so that noise affects them equally, and prints the
/// median of each column.
///
/// The `ratio` column compares a server's CPU time with that of the previous row. The ratio is
/// computed per round, and printed as median, minimum and maximum.
pub(crate) fn compare(servers: &[&str], rounds: u64, measure: impl Fn(&str, usize) -> Cost) {
    println!(
        "{:>9} {:>10} {:>8} {:>8} {:>8} {:>8}   {:<20} server",
        "in flight", "a second", "p99 µs", "cpu µs", "user", "system", "ratio"
    );
    for in_flight in [1, 16, 128] {
        let round = |_| servers.iter().map(|server| measure(server, in_flight)).collect();
        let rounds: Vec<Vec<Cost>> = (0..rounds).map(round).collect();
        for (place, server) in servers.iter().enumerate() {
            let median = |value: fn(&Cost) -> f64| {
                spread(rounds.iter().map(|round| value(&round[place])))[1]
            };
            let ratio = place.checked_sub(1).map_or(String::new(), |above| {
                let cpu = |round: &[Cost], place: usize| round[place].cpu_micros();
                let ratios = rounds.iter().map(|round| cpu(round, place) / cpu(round, above));
                let [min_ratio, median, greatest] = spread(ratios);
                format!("{median:.3} ({min_ratio:.2} to {greatest:.2})")
            });
            println!(
                "{in_flight:>9} {:>10.0} {:>8.0} {:>8.3} {:>8.3} {:>8.3}   {ratio:<20} {server}",
                median(|cost| cost.per_second),
                median(|cost| cost.p99_micros),
                median(Cost::cpu_micros),
                median(|cost| cost.user_micros),
                median(|cost| cost.system_micros),
            );
        }
    }
}

/// The minimum, the median and the maximum.
pub(crate) fn spread(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let last = values.len() - 1;
    [values[0], f64::midpoint(values[last / 2], values[last.div_ceil(2)]), values[last]]
}

/// User instructions that a request costs a server, as callgrind counts them: the difference
/// between a run of 2N requests and one of N requests that takes as long. This leaves out the
/// server's start and what it does while idle.
///
/// `start` runs a server with the given command in front of its own. `send` sends the given number
/// of requests and waits for their answers.
pub(crate) fn instructions(
    requests: u64,
    start: impl Fn(&[&str]) -> Server,
    send: impl Fn(SocketAddr, u64),
) -> f64 {
    let file = format!("{}/callgrind-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let out = format!("--callgrind-out-file={file}");
    let run = |requests: u64, idle: Duration| {
        let server = start(&["valgrind", "--tool=callgrind", "--quiet", &out]);
        let began_at = Instant::now();
        send(server.address, requests);
        let took = began_at.elapsed();
        std::thread::sleep(idle);
        server.stop();
        (counted(file.as_ref()), took)
    };
    let (twice, took) = run(2 * requests, Duration::ZERO);
    let (once, _) = run(requests, took / 2);
    let _ = std::fs::remove_file(&file);
    (twice as f64 - once as f64) / requests as f64
}

/// What callgrind counted of a process that has ended.
fn counted(file: &Path) -> u64 {
    let text = std::fs::read_to_string(file).expect("what callgrind wrote; is valgrind there?");
    let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
    total.and_then(|total| total.trim().parse().ok()).expect("callgrind's totals")
}

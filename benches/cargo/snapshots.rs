//! Measures snapshots of ten million narrow counters: their duration, their effect on decision
//! latency, their memory use, and the time to restart from one.
//!
//! A batch of decisions on random keys is scheduled every millisecond, whether or not the previous
//! batch has finished. Each decision is timed in two ways:
//!
//! - *since due* is the time since the batch was scheduled. It includes queueing behind slow
//!   batches, and interference from other processes.
//! - *on the processor* is only the thread's CPU time.
//!
//! Timings drift on a shared machine, so each round also measures decisions without a snapshot. The
//! results depend on other processes and on the file system of the build directory, where the
//! snapshot is written. Before a *cold* restart the file is evicted from the page cache
//! (`dd iflag=nocache`), but the disk may have its own cache.
//!
//! ```text
//! cargo bench --bench snapshots
//! cargo bench --bench snapshots -- 1000000
//! ```

#![allow(clippy::print_stdout, reason = "a bench is read by people")]

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tollkeeper::disk::{
    DataDirectory, InstanceIdentity, PendingSnapshot, RestoreFrom, WrittenSnapshot, pacer,
};
use tollkeeper::engine::charge::{Charge, LimitId};
use tollkeeper::engine::key::{KeySpace, Seed};
use tollkeeper::engine::quota::Quota;
use tollkeeper::engine::state::{State, StateContents};
use tollkeeper::engine::table::DecisionClock;
use tollkeeper::engine::time::{Nanos, Now, Timestamp, UtcTime};

const SEED: [u8; 16] = [1; 16];

/// Decisions each millisecond: a few per cent of what one thread can do.
const BATCH: u64 = 50;

/// How long each round measures decisions without a snapshot.
const QUIET: Duration = Duration::from_secs(5);

const ROUNDS: usize = 3;

fn main() {
    // Only `cargo bench` passes this; a test run has nothing to check here.
    let arguments: Vec<String> = std::env::args().collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        return;
    }
    let keys = arguments.iter().find_map(|argument| argument.parse().ok()).unwrap_or(10_000_000);
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench-snapshots");
    let _ = std::fs::remove_dir_all(&path);
    let mut data_dir = open(&path);
    let load = Load::new(keys);
    println!("{keys} counters, {} decisions a second on random keys", BATCH * 1000);

    println!(
        "{:>22} {:>17} {:>9} {:>9} {:>9} {:>9}",
        "microseconds", "", "p50", "p99", "p99.9", "max"
    );
    let (mut quiet, mut busy) = (Latencies::empty(), Latencies::empty());
    let mut written = None;
    let resident_before = resident();
    let mut resident_max = 0;
    for _ in 0..ROUNDS {
        let (latencies, ()) = load.run(|| std::thread::sleep(QUIET));
        latencies.show("without");
        quiet.add(&latencies);
        let began_at = Instant::now();
        let (latencies, result) = load.run(|| {
            let save_at_low_priority = || {
                // As the daemon's thread does.
                let _ = rustix::process::nice(5);
                save(&mut data_dir, &load.state, &mut pacer())
            };
            std::thread::scope(|scope| {
                scope.spawn(save_at_low_priority).join().expect("a snapshot")
            })
        });
        written = Some((result, began_at.elapsed()));
        resident_max = resident_max.max(resident());
        latencies.show("while it is taken");
        busy.add(&latencies);
    }
    quiet.show("all without");
    busy.show("all while it is taken");
    let ratio = |histogram: fn(&Latencies) -> &Histogram<u64>| {
        histogram(&busy).value_at_quantile(0.99) as f64
            / histogram(&quiet).value_at_quantile(0.99) as f64
    };
    println!(
        "p99 while it is taken: {:.2} of that without; on the processor {:.2}",
        ratio(|latencies| &latencies.due),
        ratio(|latencies| &latencies.own)
    );

    let (result, elapsed) = written.expect("a round");
    println!(
        "written, resting between steps: {:.2} s; {} bytes, {} counters noted ({:.1} MB of notes), resident +{:.0} MB",
        elapsed.as_secs_f64(),
        result.counts.bytes,
        result.pre_images,
        result.pre_images as f64 * 40.0 / 1e6,
        (resident_max.saturating_sub(resident_before)) as f64 / 1e6,
    );
    let began_at = Instant::now();
    let result = save(&mut data_dir, &load.state, &mut std::thread::yield_now);
    println!(
        "written as at shutdown: {:.2} s, {} bytes",
        began_at.elapsed().as_secs_f64(),
        result.counts.bytes
    );
    let file = path.join(format!("{:012}.snap", data_dir.next_number() - 1));
    drop(data_dir);
    drop(load);

    for (name, is_cold) in [("warm", false), ("cold", true), ("warm", false), ("cold", true)] {
        if is_cold {
            let dropped = Command::new("dd")
                .arg(format!("if={}", file.display()))
                .args(["iflag=nocache", "count=0", "status=none"])
                .status();
            assert!(dropped.is_ok_and(|status| status.success()), "dd drops the cache");
        }
        let (began_at, process_from) = (Instant::now(), process_cpu_nanos());
        let mut data_dir = open(&path);
        let verified =
            data_dir.restore(RestoreFrom::Latest).expect("a whole file").expect("a snapshot");
        let verified_after = began_at.elapsed();
        let state = State::new(1 << 24, &Seed::new(data_dir.identity().seed));
        let loaded = verified.load(&state, |limit| Some(limit.id));
        let (StateContents { table, .. }, loaded) = loaded.expect("counters");
        println!(
            "restored {name}: {:.2} s to a table that decides ({:.2} s of processors), of which {:.2} s to verify; {} counters, {:.1} bytes each",
            began_at.elapsed().as_secs_f64(),
            (process_cpu_nanos() - process_from) as f64 / 1e9,
            verified_after.as_secs_f64(),
            loaded.counters,
            table.usage().bytes as f64 / loaded.counters as f64,
        );
        assert_eq!(table.usage().keys, keys);
    }
    let _ = std::fs::remove_dir_all(&path);
}

fn open(path: &Path) -> DataDirectory {
    let identity = InstanceIdentity { id: [2; 16], seed: SEED, created_at: UtcTime::from_nanos(0) };
    DataDirectory::open(path, identity).expect("a directory")
}

fn save(
    data_dir: &mut DataDirectory,
    state: &State,
    throttle: &mut dyn FnMut(),
) -> WrittenSnapshot {
    let (state, now) = state.capture(now).expect("one at a time");
    let (applied, limits, cluster) = Default::default();
    let snapshot =
        PendingSnapshot { state, now, wall: now.utc, applied, policy_version: 1, limits, cluster };
    data_dir.write(snapshot, throttle).expect("a disk that works")
}

/// A table full of counters, and decisions on them.
struct Load {
    state: State,
    space: KeySpace,
    keys: u64,
}

impl Load {
    fn new(keys: u64) -> Self {
        let state = State::new(1 << 24, &Seed::new(SEED));
        let space = KeySpace::derive(&Seed::new(SEED), [&b"bench"[..]]);
        let load = Self { state, space, keys };
        for number in 0..keys {
            load.decide(number);
        }
        load
    }

    fn decide(&self, number: u64) {
        let quota = Quota::bucket(1_000_000, Nanos::from_secs(86_400), 1_000_000);
        let key = self.space.key_of_one(&number.to_le_bytes());
        let charge = Charge::new(key, quota.expect("a quota"), 1, LimitId(0));
        let table = self.state.table();
        let passed =
            table.pin().check_one(&charge, &mut DecisionClock::new(now)).expect("room").fits;
        assert!(passed);
    }

    /// Makes decisions at the fixed rate until `work` is done. Returns how long they took.
    fn run<R>(&self, work: impl FnOnce() -> R) -> (Latencies, R) {
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let decisions = scope.spawn(|| {
                let mut latencies = Latencies::empty();
                let mut random = 0x9E37_79B9_7F4A_7C15_u64;
                let began_at = Instant::now();
                let mut batches = 0_u64;
                while !is_over.load(Ordering::Relaxed) {
                    let due = Duration::from_millis(batches);
                    std::thread::sleep(due.saturating_sub(began_at.elapsed()));
                    for _ in 0..BATCH {
                        random ^= random << 13;
                        random ^= random >> 7;
                        random ^= random << 17;
                        let number = ((u128::from(random) * u128::from(self.keys)) >> 64) as u64;
                        let own_from = thread_cpu_nanos();
                        self.decide(number);
                        latencies.own.saturating_record(thread_cpu_nanos() - own_from);
                        latencies
                            .due
                            .saturating_record((began_at.elapsed() - due).as_nanos() as u64);
                    }
                    batches += 1;
                }
                latencies
            });
            let result = work();
            is_over.store(true, Ordering::Relaxed);
            (decisions.join().expect("decisions"), result)
        })
    }
}

fn now() -> Now {
    Now::new(Timestamp::from_nanos(1), UtcTime::from_nanos(1_700_000_000_000_000_000))
}

/// How long decisions took.
struct Latencies {
    /// From when its batch was due.
    due: Histogram<u64>,
    /// CPU time, including the time spent spinning for locked counters.
    own: Histogram<u64>,
}

impl Latencies {
    fn empty() -> Self {
        let empty = || Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("bounds");
        Self { due: empty(), own: empty() }
    }

    fn add(&mut self, other: &Self) {
        self.due.add(&other.due).expect("the same bounds");
        self.own.add(&other.own).expect("the same bounds");
    }

    fn show(&self, name: &str) {
        for (label, waits) in [("since due", &self.due), ("on the processor", &self.own)] {
            let micros = |quantile| waits.value_at_quantile(quantile) as f64 / 1000.0;
            println!(
                "{name:>22} {label:>17} {:>9.2} {:>9.2} {:>9.2} {:>9.1}",
                micros(0.5),
                micros(0.99),
                micros(0.999),
                waits.max() as f64 / 1000.0
            );
        }
    }
}

/// CPU time of this thread, in nanoseconds.
fn thread_cpu_nanos() -> u64 {
    nanos(rustix::time::ClockId::ThreadCPUTime)
}

/// CPU time of all threads of this process, in nanoseconds.
fn process_cpu_nanos() -> u64 {
    nanos(rustix::time::ClockId::ProcessCPUTime)
}

fn nanos(clock: rustix::time::ClockId) -> u64 {
    let time = rustix::time::clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Bytes of resident memory, without the pages of files.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").expect("a proc file system");
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).expect("resident size");
    let kilobytes = line.split_whitespace().nth(1).and_then(|number| number.parse::<u64>().ok());
    kilobytes.expect("a number") * 1024
}

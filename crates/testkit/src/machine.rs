//! Helpers for tests that depend on the machine's load, clock or installed tools.
//!
//! Tests run in parallel, so heavy load from one test can make another test's cluster miss
//! heartbeats and lose its leader. A test that starts a server therefore holds a process-wide lock
//! in shared mode, and a test that generates load or measures time holds the lock exclusively.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, SystemTime};

/// A failing test may poison this lock, which is harmless because it guards no data.
static MACHINE: RwLock<()> = RwLock::new(());

enum MachineGuard {
    Shared { _guard: RwLockReadGuard<'static, ()> },
    Exclusive,
}

thread_local! {
    /// The lock mode that this thread holds. Each test has its own thread, so a shared lock is
    /// released when the test ends.
    static CLAIM: RefCell<Option<MachineGuard>> = const { RefCell::new(None) };
}

pub struct ExclusiveGuard {
    _guard: RwLockWriteGuard<'static, ()>,
}

impl Drop for ExclusiveGuard {
    fn drop(&mut self) {
        CLAIM.set(None);
    }
}

/// Waits until no other test in this process runs a server, and blocks such tests until the guard
/// is dropped.
pub fn lock_exclusive() -> ExclusiveGuard {
    CLAIM.set(Some(MachineGuard::Exclusive));
    ExclusiveGuard { _guard: MACHINE.write().unwrap_or_else(PoisonError::into_inner) }
}

/// Takes the shared lock until this test ends, unless the test already holds the lock. Must be
/// called on the test's own thread.
pub fn lock_shared() {
    let shared =
        || MachineGuard::Shared { _guard: MACHINE.read().unwrap_or_else(PoisonError::into_inner) };
    CLAIM.with_borrow_mut(|machine_guard| _ = machine_guard.get_or_insert_with(shared));
}

/// Sleeps past midnight UTC if it is less than 30 seconds away, so that daily and monthly windows
/// do not reset during a short test.
#[allow(clippy::disallowed_methods, reason = "servers in other processes follow this clock")]
pub fn avoid_midnight() {
    const DAY: u64 = 86_400;
    lock_shared();
    let left = DAY - SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() % DAY;
    if left < 30 {
        std::thread::sleep(Duration::from_secs(left + 1));
    }
}

/// Reports that the current test, or part of it, is skipped.
pub fn report_skipped(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // The harness captures `eprintln!`, and hides the text if the test passes.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {reason}");
}

/// The total time that each thread of a process has spent runnable but waiting for a CPU.
pub struct CpuWaitTimes(BTreeMap<PathBuf, Duration>);

impl CpuWaitTimes {
    pub fn for_process(process: u32) -> Self {
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
        let waits = threads.filter_map(|thread| {
            let stats = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.path(), Duration::from_nanos(stats.split(' ').nth(1)?.parse().ok()?)))
        });
        Self(waits.collect())
    }

    /// Returns the largest increase for any one thread since `before`, or zero if the kernel
    /// reports no wait times.
    pub fn max_since(&self, before: &Self) -> Duration {
        let waits =
            self.0.iter().filter_map(|(thread, now)| now.checked_sub(*before.0.get(thread)?));
        waits.max().unwrap_or_default()
    }
}

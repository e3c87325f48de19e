//! The machine, which tests that run at the same time must share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, SystemTime};

/// A test that fails poisons this lock. That does not matter here.
static MACHINE: RwLock<()> = RwLock::new(());

/// How a test uses the machine.
enum MachineGuard {
    Shared { _guard: RwLockReadGuard<'static, ()> },
    Exclusive,
}

thread_local! {
    /// Each test has a thread of its own, so its claim ends with it.
    static CLAIM: RefCell<Option<MachineGuard>> = const { RefCell::new(None) };
}

/// While a test has this, no other test runs a server.
pub struct ExclusiveGuard {
    _guard: RwLockWriteGuard<'static, ()>,
}

impl Drop for ExclusiveGuard {
    fn drop(&mut self) {
        CLAIM.set(None);
    }
}

/// For tests that load the machine or measure time. Beside such a load, the cluster of another test
/// would miss heartbeats and lose its leader.
pub fn lock_exclusive() -> ExclusiveGuard {
    CLAIM.set(Some(MachineGuard::Exclusive));
    ExclusiveGuard { _guard: MACHINE.write().unwrap_or_else(PoisonError::into_inner) }
}

/// Waits until no other test has its [`lock_exclusive`], and lets none begin until this test ends. Must be called
/// on the test's own thread.
pub fn lock_shared() {
    let shared =
        || MachineGuard::Shared { _guard: MACHINE.read().unwrap_or_else(PoisonError::into_inner) };
    CLAIM.with_borrow_mut(|machine_guard| _ = machine_guard.get_or_insert_with(shared));
}

/// For short tests with windows of a day or a month. If midnight is near, waits until it has passed.
#[allow(clippy::disallowed_methods, reason = "servers in other processes follow this clock")]
pub fn avoid_midnight() {
    const DAY: u64 = 86_400;
    lock_shared();
    let left = DAY - SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() % DAY;
    if left < 30 {
        std::thread::sleep(Duration::from_secs(left + 1));
    }
}

/// Prints that a test, or a part of one, is skipped, and why.
pub fn report_skipped(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // `eprintln!` would not do, because the test harness hides its text when a test passes.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {reason}");
}

/// How long each thread of a process has waited for a processor so far.
pub struct CpuWaitTimes(BTreeMap<PathBuf, Duration>);

impl CpuWaitTimes {
    /// Reads them now.
    pub fn for_process(process: u32) -> Self {
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
        let waits = threads.filter_map(|thread| {
            let stats = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.path(), Duration::from_nanos(stats.split(' ').nth(1)?.parse().ok()?)))
        });
        Self(waits.collect())
    }

    /// The longest that one thread has waited since then. Zero if the system does not say.
    pub fn max_since(&self, before: &Self) -> Duration {
        let waits =
            self.0.iter().filter_map(|(thread, now)| now.checked_sub(*before.0.get(thread)?));
        waits.max().unwrap_or_default()
    }
}

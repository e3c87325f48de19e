//! What tests that run at the same time must share: processors and ports.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, SystemTime};

/// A test that fails poisons this lock. That does not matter here.
static MACHINE: RwLock<()> = RwLock::new(());

/// How a test uses the machine.
enum Claim {
    Shared { _guard: RwLockReadGuard<'static, ()> },
    Whole,
}

thread_local! {
    /// Each test has a thread of its own, so its claim ends with it.
    static CLAIM: RefCell<Option<Claim>> = const { RefCell::new(None) };
}

/// While a test has this, no other test runs a server.
pub(crate) struct Turn {
    _guard: RwLockWriteGuard<'static, ()>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        CLAIM.set(None);
    }
}

/// For tests that load the machine or measure time. Beside such a load, the cluster of another test
/// would miss heartbeats and lose its leader.
pub(crate) fn turn() -> Turn {
    CLAIM.set(Some(Claim::Whole));
    Turn { _guard: MACHINE.write().unwrap_or_else(PoisonError::into_inner) }
}

/// Waits until no other test has its [`turn`], and lets none begin until this test ends. Must be called
/// on the test's own thread.
pub(crate) fn share() {
    let shared =
        || Claim::Shared { _guard: MACHINE.read().unwrap_or_else(PoisonError::into_inner) };
    CLAIM.with_borrow_mut(|claim| _ = claim.get_or_insert_with(shared));
}

/// For short tests with windows of a day or a month. If midnight is near, waits until it has passed.
#[allow(clippy::disallowed_methods, reason = "servers in other processes follow this clock")]
pub(crate) fn avoid_midnight() {
    const DAY: u64 = 86_400;
    share();
    let left = DAY - SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() % DAY;
    if left < 30 {
        std::thread::sleep(Duration::from_secs(left + 1));
    }
}

/// The system chooses ports from 32768 on, for port 0 and for outgoing connections. Any other socket
/// could get such a port while its server is down.
const PORTS: Range<u16> = 20_000..30_000;

/// Ports are reserved in blocks of this many.
const BLOCK: usize = 16;

/// Addresses that no other test gets, in this process or in another one.
pub(crate) fn reserve(count: usize) -> Vec<SocketAddr> {
    assert!(count <= BLOCK);
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let take = |first: u16| {
        // A UDP socket is the lock of a block, until this process ends.
        std::mem::forget(UdpSocket::bind(address(first)).ok()?);
        let block: Vec<SocketAddr> = (first..).take(count).map(address).collect();
        // This does not try to listen. A process that another thread starts just then would keep the
        // listener open for a moment.
        block.iter().all(|address| TcpStream::connect(address).is_err()).then_some(block)
    };
    PORTS.step_by(BLOCK).find_map(take).expect("all ports are taken")
}

/// How long each thread of a process has waited for a processor so far.
pub(crate) struct ProcessorWaits(BTreeMap<PathBuf, Duration>);

impl ProcessorWaits {
    pub(crate) fn of(process: u32) -> Self {
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
        let waits = threads.filter_map(|thread| {
            let figures = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
            Some((thread.path(), Duration::from_nanos(figures.split(' ').nth(1)?.parse().ok()?)))
        });
        Self(waits.collect())
    }

    /// The longest that one thread has waited since then. Zero if the system does not say.
    pub(crate) fn since(&self, before: &Self) -> Duration {
        let waits =
            self.0.iter().filter_map(|(thread, now)| now.checked_sub(*before.0.get(thread)?));
        waits.max().unwrap_or_default()
    }
}

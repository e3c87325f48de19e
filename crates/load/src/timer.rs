//! A timer that is more precise than tokio's, which rounds up to a millisecond. That would count as
//! latency.

use std::io;
use std::time::Duration;

/// A timer of the kernel.
#[cfg(target_os = "linux")]
pub(super) struct PreciseTimer(tokio::net::unix::pipe::Receiver);

#[cfg(target_os = "linux")]
impl PreciseTimer {
    pub(super) fn new() -> io::Result<Self> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};

        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // It is read like a pipe. Tokio's `AsyncFd` cannot be made in safe code.
        tokio::net::unix::pipe::Receiver::from_owned_fd_unchecked(timer).map(Self)
    }

    pub(super) async fn sleep(&mut self, span: Duration) -> io::Result<()> {
        use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
        use tokio::io::AsyncReadExt;

        // A time of zero would switch the timer off.
        let span = span.max(Duration::from_nanos(1));
        let it_value = Timespec::try_from(span).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        // The timer has 8 bytes to read. A short read tells tokio not to try another one.
        self.0.read(&mut [0; 16]).await.map(drop)
    }
}

/// A thread that sleeps.
#[cfg(not(target_os = "linux"))]
pub(super) struct PreciseTimer;

#[cfg(not(target_os = "linux"))]
impl PreciseTimer {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self)
    }

    pub(super) async fn sleep(&mut self, span: Duration) -> io::Result<()> {
        Ok(tokio::task::spawn_blocking(move || std::thread::sleep(span)).await?)
    }
}

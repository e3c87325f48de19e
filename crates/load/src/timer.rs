//! A timer with sub-millisecond resolution.
//!
//! Tokio's timer rounds up to a millisecond, and that delay would count as the server's latency.
//! Linux uses a `timerfd` instead, and other systems sleep on a blocking thread.

use std::io;
use std::time::Duration;

#[cfg(target_os = "linux")]
pub(super) struct PreciseTimer(tokio::net::unix::pipe::Receiver);

#[cfg(target_os = "linux")]
impl PreciseTimer {
    pub(super) fn new() -> io::Result<Self> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};

        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // Read the timer like a pipe, because Tokio's `AsyncFd` cannot be constructed in safe code.
        tokio::net::unix::pipe::Receiver::from_owned_fd_unchecked(timer).map(Self)
    }

    pub(super) async fn sleep(&mut self, duration: Duration) -> io::Result<()> {
        use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
        use tokio::io::AsyncReadExt;

        // A zero value would disarm the timer.
        let duration = duration.max(Duration::from_nanos(1));
        let it_value = Timespec::try_from(duration).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        // The timer yields 8 bytes. With a larger buffer, the short read tells Tokio not to attempt
        // another.
        self.0.read(&mut [0; 16]).await.map(drop)
    }
}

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

//! Signals that end the process.
//!
//! A node may replace its program while it runs (`cluster/retirement.rs`), and a signal that a
//! handler took just before would be lost. So all threads but one block these signals. Once that
//! one has ended too, the system keeps a signal for the next program.

// No library that the program has can block signals.
#![allow(unsafe_code)]

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem, ptr, thread};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::StartError;

/// Long enough for the event loop to look once whether a handler has run.
const POLL_GRACE: Duration = Duration::from_millis(10);

/// Listens for SIGTERM and SIGINT. Create this once, and keep it until the process ends: these
/// signals no longer end the process by themselves, so a signal that nobody waits for here is lost.
pub(super) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    received: bool,
    /// The thread on which the handlers run. It ends when the sender is dropped.
    receiver: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl ShutdownSignals {
    /// Starts to listen. Must be called within a runtime. Threads that exist already still take
    /// signals.
    ///
    /// # Errors
    /// If the operating system refuses.
    pub(super) fn listen() -> Result<Self, StartError> {
        set_mask(libc::SIG_BLOCK);
        let terminate = listen_for(SignalKind::terminate())?;
        let interrupt = listen_for(SignalKind::interrupt())?;

        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().name("signals".to_owned()).spawn(move || {
            set_mask(libc::SIG_UNBLOCK);
            let _ = stopped.recv();
        });
        let resource = "thread for signals";
        let thread = thread.map_err(|source| StartError::System { resource, source })?;
        Ok(Self { terminate, interrupt, received: false, receiver: Some((stop, thread)) })
    }

    /// Waits for the next signal. One that came since the last call counts.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
        self.received = true;
    }

    /// Whether [`ShutdownSignals::next`] has ever returned.
    pub(super) fn was_received(&self) -> bool {
        self.received
    }

    /// Leaves all later signals to the next program of this process. Returns `false` if one has
    /// come already, so that the process must end instead.
    pub(super) async fn hand_over_to_exec(mut self) -> bool {
        if let Some((stop, thread)) = self.receiver.take() {
            drop(stop);
            let _ = thread.join();
        }
        // The first wait may end before the event loop has looked, if the process stands still.
        for _ in 0..2 {
            let _ = tokio::time::timeout(POLL_GRACE, self.next()).await;
        }
        !self.received
    }
}

/// Blocks or unblocks SIGTERM and SIGINT for this thread, and for the threads that it starts.
fn set_mask(how: libc::c_int) {
    // Safety: zeros are a valid `sigset_t`, each pointer is to that set or may be null, and a mask
    // has no effect on memory.
    unsafe {
        let mut signals: libc::sigset_t = mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, libc::SIGTERM);
        libc::sigaddset(&raw mut signals, libc::SIGINT);
        libc::pthread_sigmask(how, &raw const signals, ptr::null_mut());
    }
}

/// Listens for one kind of signal.
pub(super) fn listen_for(kind: SignalKind) -> Result<Signal, StartError> {
    let resource = "signal handler";
    signal(kind).map_err(|source: io::Error| StartError::System { resource, source })
}

//! Handles SIGTERM and SIGINT without losing a signal when the process re-executes itself (see
//! `cluster/retirement.rs`).
//!
//! A signal that a handler receives just before `exec` is lost, whereas a blocked signal stays
//! pending for the new program. Both signals are therefore blocked in every thread but one, and
//! that thread is stopped before `exec`.

// None of our dependencies has a safe API for blocking signals.
#![allow(unsafe_code)]

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem, ptr, thread};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::StartError;

/// Long enough for the event loop to check once whether a handler has run.
const POLL_GRACE: Duration = Duration::from_millis(10);

/// A listener for SIGTERM and SIGINT.
///
/// Create one and keep it until the process exits. The signals no longer terminate the process, so
/// a signal that is not awaited here is lost.
pub(super) struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    received: bool,
    /// The only thread with the signals unblocked. Dropping the sender stops the thread.
    receiver: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl ShutdownSignals {
    /// Installs the handlers. Must be called inside a runtime. Threads spawned later inherit the
    /// signal mask, but existing threads still receive the signals.
    ///
    /// # Errors
    ///
    /// Fails if a handler or the thread cannot be created.
    pub(super) fn listen() -> Result<Self, StartError> {
        set_mask(libc::SIG_BLOCK);
        let terminate = listen_for(SignalKind::terminate())?;
        let interrupt = listen_for(SignalKind::interrupt())?;

        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().name("signals".to_owned()).spawn(move || {
            set_mask(libc::SIG_UNBLOCK);
            let _ = stopped.recv();
        });
        let resource = "signal thread";
        let thread = thread.map_err(|source| StartError::System { resource, source })?;
        Ok(Self { terminate, interrupt, received: false, receiver: Some((stop, thread)) })
    }

    /// Waits for a signal. Returns immediately if one has arrived since the last call.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
        self.received = true;
    }

    /// Returns whether `next` has ever completed.
    pub(super) fn was_received(&self) -> bool {
        self.received
    }

    /// Stops handling the signals, so that later ones stay pending across `exec`. Returns `false`
    /// if a signal has already arrived, in which case the caller must exit instead.
    pub(super) async fn hand_over_to_exec(mut self) -> bool {
        if let Some((stop, thread)) = self.receiver.take() {
            drop(stop);
            let _ = thread.join();
        }
        // If the process is paused, the first wait may time out before the event loop has polled.
        for _ in 0..2 {
            let _ = tokio::time::timeout(POLL_GRACE, self.next()).await;
        }
        !self.received
    }
}

/// Blocks or unblocks SIGTERM and SIGINT in the calling thread, and in threads that it spawns
/// later.
fn set_mask(how: libc::c_int) {
    // SAFETY: All zeroes is a valid `sigset_t`, and `signals` outlives every call that takes its
    // address. `pthread_sigmask` accepts null for the old mask.
    unsafe {
        let mut signals: libc::sigset_t = mem::zeroed();
        libc::sigemptyset(&raw mut signals);
        libc::sigaddset(&raw mut signals, libc::SIGTERM);
        libc::sigaddset(&raw mut signals, libc::SIGINT);
        libc::pthread_sigmask(how, &raw const signals, ptr::null_mut());
    }
}

pub(super) fn listen_for(kind: SignalKind) -> Result<Signal, StartError> {
    let resource = "signal handler";
    signal(kind).map_err(|source: io::Error| StartError::System { resource, source })
}

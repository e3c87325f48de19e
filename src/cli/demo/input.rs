//! Turns signals, and keys from a terminal or a pipe, into events for the demo's main loop.

use std::io::{self, IsTerminal, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use tokio::signal::unix::{SignalKind, signal};

const QUEUED_EVENTS_MAX: usize = 16;

#[derive(Clone, Copy)]
pub(super) enum InputEvent {
    KillLeader,
    Quit,
    /// The demo is back in the foreground, so the screen's contents are unknown.
    Redraw,
}

/// The source of input events. Keeps the terminal in cbreak mode until dropped.
pub(super) struct Keyboard {
    events: Receiver<InputEvent>,
    saved_settings: Option<Termios>,
}

impl Keyboard {
    pub(super) fn open() -> io::Result<Self> {
        let (sender, events) = sync_channel(QUEUED_EVENTS_MAX);
        forward_signals(sender.clone())?;

        if !io::stdin().is_terminal() {
            std::thread::spawn(move || forward_piped_keys(&sender));
        }

        let mut keyboard = Self { events, saved_settings: None };
        if is_in_foreground(&io::stdin()) {
            keyboard.enable_cbreak_mode()?;
        }
        Ok(keyboard)
    }

    /// Waits up to `timeout` for a signal or a piped key, then polls the terminal.
    pub(super) fn next_event(&mut self, timeout: Duration) -> Option<InputEvent> {
        // An error means that the terminal was closed, and has no more keys.
        self.events.recv_timeout(timeout).ok().or_else(|| self.poll_terminal().ok()?)
    }

    /// Reads pending keys from the terminal.
    ///
    /// Must not block: the demo can be moved to the background at any time, and the kernel stops a
    /// background job that reads its terminal.
    fn poll_terminal(&mut self) -> io::Result<Option<InputEvent>> {
        let stdin = io::stdin();
        if !is_in_foreground(&stdin) {
            return Ok(None);
        }

        // The shell restores canonical mode while the demo is suspended or in the background.
        if termios::tcgetattr(&stdin)?.local_modes.contains(LocalModes::ICANON) {
            self.enable_cbreak_mode()?;
            return Ok(Some(InputEvent::Redraw));
        }

        for _ in 0..rustix::io::ioctl_fionread(&stdin)? {
            let mut key = [0];
            rustix::io::read(&stdin, &mut key)?;
            if let Some(event) = event_for_key(key[0]) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Turns off line buffering and echo, and saves the previous settings.
    fn enable_cbreak_mode(&mut self) -> io::Result<()> {
        let mut settings = termios::tcgetattr(io::stdin())?;
        self.saved_settings = Some(settings.clone());

        settings.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        settings.special_codes[SpecialCodeIndex::VMIN] = 1;
        Ok(termios::tcsetattr(io::stdin(), OptionalActions::Now, &settings)?)
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if let Some(settings) = &self.saved_settings
            && is_in_foreground(&io::stdin())
        {
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, settings);
        }
    }
}

/// Returns whether `stream` is a terminal that no other job has in the foreground.
pub(super) fn is_in_foreground(stream: &(impl IsTerminal + std::os::fd::AsFd)) -> bool {
    let is_other_job =
        termios::tcgetpgrp(stream).is_ok_and(|job| job != rustix::process::getpgrp());
    stream.is_terminal() && !is_other_job
}

fn event_for_key(key: u8) -> Option<InputEvent> {
    match key.to_ascii_lowercase() {
        b'k' => Some(InputEvent::KillLeader),
        b'q' => Some(InputEvent::Quit),
        _ => None,
    }
}

/// Forwards keys from standard input. EOF does not end the demo, because the input may be empty.
fn forward_piped_keys(events: &SyncSender<InputEvent>) {
    for event in io::stdin().lock().bytes().map_while(Result::ok).filter_map(event_for_key) {
        let _ = events.send(event);
    }
}

/// Spawns a thread that sends `Quit` on SIGINT or SIGTERM. Other fatal signals end the demo at
/// once, and leave the cleanup to `orphans`.
fn forward_signals(events: SyncSender<InputEvent>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let context = runtime.enter();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(context);

    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        let _ = events.send(InputEvent::Quit);
    });
    Ok(())
}

//! Turns keys and signals into what the user wants. Keys may also come from a pipe.

use std::io::{self, IsTerminal, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use tokio::signal::unix::{SignalKind, signal};

const QUEUED_EVENTS_MAX: usize = 16;

/// The script of the package for npm names its process here, because it cannot pass SIGKILL on.
const LAUNCHER_VARIABLE: &str = "TOLLKEEPER_LAUNCHER_PID";

#[derive(Clone, Copy)]
pub(super) enum InputEvent {
    KillLeader,
    Quit,
    /// The user has brought the demo back to the foreground, so the screen may show anything.
    Redraw,
}

/// While it lives, a terminal passes each key on at once, and does not show it.
pub(super) struct Keyboard {
    events: Receiver<InputEvent>,
    launcher_pid: Option<u32>,
    /// The settings that the terminal gets back.
    saved_settings: Option<Termios>,
}

impl Keyboard {
    pub(super) fn open() -> io::Result<Self> {
        let (sender, events) = sync_channel(QUEUED_EVENTS_MAX);
        forward_signals(sender.clone())?;

        if !io::stdin().is_terminal() {
            std::thread::spawn(move || forward_piped_keys(&sender));
        }

        let launcher_pid = std::env::var(LAUNCHER_VARIABLE).ok().and_then(|pid| pid.parse().ok());
        let mut keyboard = Self { events, launcher_pid, saved_settings: None };
        if is_in_foreground(&io::stdin()) {
            keyboard.enable_cbreak_mode()?;
        }
        Ok(keyboard)
    }

    /// Waits at most `time_max` for the next wish.
    pub(super) fn next_event(&mut self, time_max: Duration) -> Option<InputEvent> {
        if self.launcher_pid.is_some_and(|pid| pid != std::os::unix::process::parent_id()) {
            return Some(InputEvent::Quit);
        }

        // A terminal that fails has been closed, and has no more keys.
        self.events.recv_timeout(time_max).ok().or_else(|| self.poll_terminal().ok()?)
    }

    /// This never waits for a key: the system stops a job that reads its terminal in the
    /// background, and the demo can be sent there at any time.
    fn poll_terminal(&mut self) -> io::Result<Option<InputEvent>> {
        let stdin = io::stdin();
        if !is_in_foreground(&stdin) {
            return Ok(None);
        }

        // A shell that had the terminal meanwhile has set it to whole lines again.
        if termios::tcgetattr(&stdin)?.local_modes.contains(LocalModes::ICANON) {
            self.enable_cbreak_mode()?;
            return Ok(Some(InputEvent::Redraw));
        }

        for _ in 0..rustix::io::ioctl_fionread(&stdin)? {
            let mut key = [0];
            rustix::io::read(&stdin, &mut key)?;
            if let Some(action) = event_for_key(key[0]) {
                return Ok(Some(action));
            }
        }
        Ok(None)
    }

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

/// Whether a stream is a terminal that no other job has at the moment.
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

/// The end of the input does not end the demo, which may never have had any.
fn forward_piped_keys(actions: &SyncSender<InputEvent>) {
    for action in io::stdin().lock().bytes().map_while(Result::ok).filter_map(event_for_key) {
        let _ = actions.send(action);
    }
}

/// Other signals end the demo at once, and [`orphans`](super::orphans) cleans up.
fn forward_signals(actions: SyncSender<InputEvent>) -> io::Result<()> {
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
        let _ = actions.send(InputEvent::Quit);
    });
    Ok(())
}

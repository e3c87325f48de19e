//! Turns keys and signals into what the user wants. Keys may also come from a pipe.

use std::io::{self, IsTerminal, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex, Termios};
use tokio::signal::unix::{SignalKind, signal};

const QUEUED_WISHES_MAX: usize = 16;

/// The script of the package for npm names its process here, because it cannot pass SIGKILL on.
const LAUNCHER_VARIABLE: &str = "TOLLKEEPER_LAUNCHER_PID";

#[derive(Clone, Copy)]
pub(super) enum Wish {
    KillLeader,
    Quit,
}

/// While it lives, a terminal passes each key on at once, and does not show it.
pub(super) struct Keyboard {
    wishes: Receiver<Wish>,
    launcher_pid: Option<u32>,
    /// The settings that the terminal gets back.
    usual_settings: Option<Termios>,
}

impl Keyboard {
    pub(super) fn open() -> io::Result<Self> {
        let (sender, wishes) = sync_channel(QUEUED_WISHES_MAX);
        forward_signals(sender.clone())?;

        // The system stops a job in the background that reads or changes its terminal.
        let stdin = io::stdin();
        let has_terminal = is_in_foreground(&stdin);
        let usual_settings = has_terminal.then(take_single_keys).transpose()?;
        if has_terminal || !stdin.is_terminal() {
            std::thread::spawn(move || forward_keys(&sender));
        }

        let launcher_pid = std::env::var(LAUNCHER_VARIABLE).ok().and_then(|pid| pid.parse().ok());
        Ok(Self { wishes, launcher_pid, usual_settings })
    }

    /// Waits at most `time_max` for the next wish.
    pub(super) fn next_wish(&self, time_max: Duration) -> Option<Wish> {
        if self.launcher_pid.is_some_and(|pid| pid != std::os::unix::process::parent_id()) {
            return Some(Wish::Quit);
        }
        self.wishes.recv_timeout(time_max).ok()
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        if let Some(settings) = &self.usual_settings
            && is_in_foreground(&io::stdin())
        {
            let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, settings);
        }
    }
}

/// Whether a stream is a terminal that no other job has at the moment.
pub(super) fn is_in_foreground(stream: &(impl IsTerminal + std::os::fd::AsFd)) -> bool {
    let is_taken = termios::tcgetpgrp(stream).is_ok_and(|job| job != rustix::process::getpgrp());
    stream.is_terminal() && !is_taken
}

/// Returns the terminal's settings from before.
fn take_single_keys() -> io::Result<Termios> {
    let usual = termios::tcgetattr(io::stdin())?;

    let mut settings = usual.clone();
    settings.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
    settings.special_codes[SpecialCodeIndex::VMIN] = 1;
    termios::tcsetattr(io::stdin(), OptionalActions::Now, &settings)?;
    Ok(usual)
}

/// The end of the input does not end the demo, which may never have had any.
fn forward_keys(wishes: &SyncSender<Wish>) {
    for key in io::stdin().lock().bytes().map_while(Result::ok) {
        let wish = match key.to_ascii_lowercase() {
            b'k' => Wish::KillLeader,
            b'q' => Wish::Quit,
            _ => continue,
        };
        let _ = wishes.send(wish);
    }
}

/// Other signals end the demo at once, and [`orphans`](super::orphans) cleans up.
fn forward_signals(wishes: SyncSender<Wish>) -> io::Result<()> {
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
        let _ = wishes.send(Wish::Quit);
    });
    Ok(())
}

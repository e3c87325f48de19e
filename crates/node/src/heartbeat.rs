//! Lets the clock detect process pauses, so that deadlines include the time spent paused.
//!
//! The ticks come from a dedicated thread, because a tick delayed by other work would look like a
//! pause. They continue while no client is connected: a client may connect during a pause, and its
//! expired check must not be charged.

use std::sync::{Arc, mpsc};
use std::thread;

use tollkeeper_service::Core;

/// Starts the thread and waits for its first tick, before which a pause would go undetected.
pub(super) fn start(core: &Core) {
    let clock = Arc::downgrade(core.clock());
    let (has_ticked, first_tick) = mpsc::channel::<()>();
    let mut has_ticked = Some(has_ticked);

    let tick = move || {
        while let Some(clock) = clock.upgrade() {
            let until_next = clock.tick();
            drop(has_ticked.take());
            thread::sleep(until_next);
        }
    };
    // If the thread cannot be spawned, deadlines just count from the socket read.
    let _ = thread::Builder::new().name("pulse".to_owned()).spawn(tick);
    let _ = first_tick.recv();
}

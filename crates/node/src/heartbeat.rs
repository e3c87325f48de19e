//! Tells the clock that the process runs, so that deadlines count the time for which it stood
//! still. This has a thread of its own, because a tick that other work delays would look like a
//! pause. It does not stop while no client is connected: one may connect during a pause, and its
//! expired check would be charged.

use std::sync::{Arc, mpsc};
use std::thread;

use tollkeeper_service::Core;

/// Starts the thread, and waits for its first tick. Nobody would notice a pause before that.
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
    // Without the thread, deadlines only count from the read.
    let _ = thread::Builder::new().name("pulse".to_owned()).spawn(tick);
    let _ = first_tick.recv();
}

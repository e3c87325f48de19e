//! Tells the clock that the process runs, so that deadlines count the time for which it stood
//! still. This has a thread of its own, because a tick that other work delays would look like a
//! pause.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::Service;

/// The protocols whose requests bring deadlines.
const WITH_DEADLINES: [Protocol; 2] = [Protocol::Binary, Protocol::Envoy];

/// The time between two ticks while a client of these protocols is connected.
const TICK_EVERY: Duration = Duration::from_millis(20);

/// How much longer it is otherwise. A pause can then only concern a client that connects during it.
const REST: Duration = Duration::from_millis(230);

/// Starts the thread, and waits for its first tick. Nobody would notice a pause before that.
pub(super) fn start(service: &Service) {
    let clock = Arc::downgrade(service.clock());
    let ports = WITH_DEADLINES.map(|protocol| Arc::clone(service.connections(protocol)));
    let (has_ticked, first_tick) = mpsc::channel::<()>();
    let mut has_ticked = Some(has_ticked);

    let tick = move || {
        for port in &ports {
            port.unpark_at_first(thread::current());
        }
        while let Some(clock) = clock.upgrade() {
            let has_clients = ports.iter().any(|port| port.open() > 0);
            let rest = if has_clients { Duration::ZERO } else { REST };
            clock.tick(rest);
            drop(has_ticked.take());
            thread::park_timeout(TICK_EVERY + rest);
        }
    };
    // Without the thread, deadlines only count from the read.
    let _ = thread::Builder::new().name("pulse".to_owned()).spawn(tick);
    let _ = first_tick.recv();
}

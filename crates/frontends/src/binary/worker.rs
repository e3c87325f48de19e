//! The connection handler of one worker thread, and the task that enforces its timeouts.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, interval};
use tollkeeper_engine::time::Timestamp;
use tollkeeper_platform::tls::Stream;
use tollkeeper_service::Service;

use crate::listener::{
    AcceptedConnection, ConnectionFuture, ConnectionHandler, Migration, Placement,
};

use super::connection::{Connection, ConnectionState};
use super::deadline::Deadline;
use super::worker_state::WorkerState;

/// How often deadlines are checked while one is near, or during shutdown. A timeout fires at most
/// this late.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often deadlines are checked otherwise. Only shutdown sets a shorter timeout than this.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Creates the handler for the current thread. Must be called inside a `LocalSet`.
pub(super) fn serve(
    service: Arc<Service>,
    grace: Duration,
    stopped: watch::Receiver<bool>,
) -> Box<dyn ConnectionHandler> {
    let state = Rc::new(RefCell::new(WorkerState::new(service, grace)));
    let deadlines = Rc::new(RefCell::new(Vec::new()));
    let opened = Rc::new(Notify::new());
    let checks =
        check_deadlines(Rc::clone(&state), Rc::clone(&deadlines), Rc::clone(&opened), stopped);
    tokio::task::spawn_local(checks);
    Box::new(Handler { state, deadlines, opened })
}

struct Handler {
    state: Rc<RefCell<WorkerState>>,
    deadlines: Rc<RefCell<Vec<Weak<Deadline>>>>,
    /// Wakes `check_deadlines`, which runs no timer while there are no connections.
    opened: Rc<Notify>,
}

impl ConnectionHandler for Handler {
    fn serve(&self, accepted: AcceptedConnection) -> ConnectionFuture {
        let connection_state = ConnectionState::new(accepted.client, &mut self.state.borrow_mut());
        self.resume(accepted.stream, accepted.placement, connection_state)
    }
}

impl Handler {
    /// Serves a connection that is new or has migrated from another worker.
    fn resume(
        &self,
        stream: Stream,
        placement: Placement,
        connection_state: ConnectionState,
    ) -> ConnectionFuture {
        let connection =
            Connection::new(stream, placement, connection_state, Rc::clone(&self.state));
        self.deadlines.borrow_mut().push(connection.deadline());
        self.opened.notify_one();

        Box::pin(async move {
            let (stream, connection_state) = connection.run().await?;
            Some(Migration::new(stream, |next: &Self, stream, placement| {
                next.resume(stream, placement, connection_state)
            }))
        })
    }
}

/// Wakes each connection when its deadline passes. When shutdown begins, wakes all connections so
/// that they send GOAWAY.
async fn check_deadlines(
    state: Rc<RefCell<WorkerState>>,
    deadlines: Rc<RefCell<Vec<Weak<Deadline>>>>,
    opened: Rc<Notify>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_stopping = false;

    loop {
        let is_empty = deadlines.borrow().is_empty();
        tokio::select! {
            () = opened.notified(), if is_empty => {}
            _ = ticks.tick(), if !is_empty => {
                let now = state.borrow_mut().clock.now().time;
                let is_near = wake_expired(&mut deadlines.borrow_mut(), now);
                if !is_near && !is_stopping {
                    ticks.reset_after(IDLE_CHECK_INTERVAL);
                }
            }
            _ = stopped.wait_for(|stop| *stop), if !is_stopping => {
                is_stopping = true;
                ticks.reset();
                for deadline in deadlines.borrow().iter().filter_map(Weak::upgrade) {
                    deadline.wake();
                }
            }
        }
    }
}

/// Wakes expired connections and forgets closed ones. Returns whether any deadline is near.
fn wake_expired(deadlines: &mut Vec<Weak<Deadline>>, now: Timestamp) -> bool {
    deadlines.retain(|deadline| deadline.strong_count() > 0);

    let mut is_near = false;
    for deadline in deadlines.iter().filter_map(Weak::upgrade) {
        deadline.check(now);
        is_near |= deadline.remaining(now) < IDLE_CHECK_INTERVAL;
    }
    is_near
}

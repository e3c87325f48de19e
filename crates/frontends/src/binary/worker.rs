//! What the connections of one thread share: the decider, the buffers, the clock, and one timer
//! that checks all their deadlines.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, interval};
use tollkeeper_platform::clock::LocalClock;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_platform::tls::Stream;
use tollkeeper_protocol::limits::FRAME_BYTES_MAX;
use tollkeeper_service::{Decider, Service};

use crate::Client;
use crate::listener::{AcceptedConnection, ConnectionFuture, ConnectionHandler, Move, Placement};

use super::connection::{Connection, Deadline, Remembered};
use super::session::Workspace;

/// How often deadlines are checked while one is near. A connection closes at most this long after
/// its deadline.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// How often they are checked otherwise. Only a node that stops sets a shorter deadline than this.
const CALM_CHECK_EVERY: Duration = Duration::from_secs(1);

/// Room for the start of the largest frame, and for a read of the same size behind it.
const INPUT_BYTES: usize = 2 * FRAME_BYTES_MAX;

/// What all connections of a thread share. One connection at a time uses it.
pub(super) struct WorkerState {
    pub(super) workspace: Workspace,
    pub(super) clock: LocalClock,
    pub(super) input: Box<[u8]>,
    pub(super) out: Vec<u8>,
    grace: Duration,
}

impl WorkerState {
    /// The state of a thread without connections.
    pub(super) fn new(service: Arc<Service>, grace: Duration) -> Self {
        Self {
            clock: service.clock().local(),
            workspace: Workspace::new(Decider::new(Protocol::Binary, service)),
            input: vec![0; INPUT_BYTES].into_boxed_slice(),
            out: Vec::new(),
            grace,
        }
    }

    /// What a new connection begins with.
    pub(super) fn begin(&mut self, client: Client) -> Remembered {
        let service = Arc::clone(&self.workspace.decider.service);
        Remembered::new(client, service, self.clock.now().time)
    }

    /// How long clients have to leave on shutdown. GOAWAY tells them.
    pub(super) fn grace_millis(&self) -> u32 {
        u32::try_from(self.grace.as_millis()).unwrap_or(u32::MAX)
    }
}

/// Prepares a thread, and returns the handler for its connections.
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
    opened: Rc<Notify>,
}

impl ConnectionHandler for Handler {
    fn serve(&self, accepted: AcceptedConnection) -> ConnectionFuture {
        let remembered = self.state.borrow_mut().begin(accepted.client);
        self.resume(accepted.stream, accepted.placement, remembered)
    }
}

impl Handler {
    fn resume(
        &self,
        stream: Stream,
        placement: Placement,
        remembered: Remembered,
    ) -> ConnectionFuture {
        let connection = Connection::new(stream, placement, remembered, Rc::clone(&self.state));
        self.deadlines.borrow_mut().push(connection.deadline());
        self.opened.notify_one();

        Box::pin(async move {
            let (stream, remembered) = connection.run().await?;
            Some(Move::new(stream, |next: &Self, stream, placement| {
                next.resume(stream, placement, remembered)
            }))
        })
    }
}

/// Wakes each connection whose deadline has passed. On shutdown it wakes all of them once, so that
/// they send GOAWAY. Without connections it sleeps until one is `opened`.
async fn check_deadlines(
    state: Rc<RefCell<WorkerState>>,
    deadlines: Rc<RefCell<Vec<Weak<Deadline>>>>,
    opened: Rc<Notify>,
    mut stopped: watch::Receiver<bool>,
) {
    let mut ticks = interval(CHECK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_stopping = false;
    loop {
        let is_empty = deadlines.borrow().is_empty();
        tokio::select! {
            () = opened.notified(), if is_empty => {}
            _ = ticks.tick(), if !is_empty => {
                let now = state.borrow_mut().clock.now().time;
                let mut is_near = is_stopping;
                deadlines.borrow_mut().retain(|deadline| {
                    deadline.upgrade().is_some_and(|deadline| {
                        deadline.check(now);
                        is_near |= deadline.left(now) < CALM_CHECK_EVERY;
                        true
                    })
                });
                if !is_near {
                    ticks.reset_after(CALM_CHECK_EVERY);
                }
            }
            _ = stopped.wait_for(|stop| *stop), if !is_stopping => {
                is_stopping = true;
                ticks.reset();
                let open = deadlines.borrow();
                open.iter().filter_map(Weak::upgrade).for_each(|deadline| deadline.wake());
            }
        }
    }
}

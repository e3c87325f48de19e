//! One thread of a port, with a runtime of its own. Each of its connections is a task.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{self, LocalOptions, RuntimeMetrics};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tollkeeper_platform::logging;
use tollkeeper_platform::metrics::cells::Protocol;
use tollkeeper_service::relay_wakes;

use crate::connection_slots::{ConnectionSlot, ConnectionSlots};
use crate::endpoints::Peer;

use super::MakeHandler;
use super::entrance::{Entered, Entrance, Guards};
use super::handler::{AcceptedConnection, ConnectionHandler, Move};
use super::lanes::{Lane, Placement};

/// A busy thread looks for input and timers after this many polls of tasks. A request may take
/// three.
const POLLS_PER_LOOK: u32 = 128;

/// A connection that comes to a worker.
pub(super) enum Arrival {
    /// From the listener.
    New(NewConnection),
    /// From another worker.
    Moved(Move, Arc<Lane>, Guards),
}

/// A connection that is yet to be let in.
pub(super) struct NewConnection {
    pub(super) socket: OwnedFd,
    pub(super) peer: Peer,
    /// One of the port's [`FileDescriptors`](crate::FileDescriptors) for entering sockets.
    pub(super) file_descriptor: OwnedSemaphorePermit,
    pub(super) lane: Arc<Lane>,
}

/// What a worker knows of its port.
pub(super) struct WorkerSetup {
    pub(super) index: usize,
    pub(super) entrance: Arc<Entrance>,
    /// For each worker, the queue through which connections come to it.
    pub(super) queues: Arc<[mpsc::Sender<Arrival>]>,
    pub(super) stopped: watch::Receiver<bool>,
    /// How long connections have to end on shutdown.
    pub(super) grace: Duration,
}

struct Worker {
    setup: WorkerSetup,
    handler: Box<dyn ConnectionHandler>,
    entering: ConnectionSlots,
    strangers: ConnectionSlots,
}

impl WorkerSetup {
    /// Starts the thread, and waits until it has its runtime.
    pub(super) fn start(
        self,
        protocol: Protocol,
        make_handler: Arc<MakeHandler>,
        arrivals: mpsc::Receiver<Arrival>,
    ) -> io::Result<(JoinHandle<()>, RuntimeMetrics)> {
        let name = format!("{}-{}", protocol.name(), self.index);
        let (tell, built) = std::sync::mpsc::channel();
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            let mut builder = runtime::Builder::new_current_thread();
            builder.event_interval(POLLS_PER_LOOK);
            let runtime = match builder.enable_all().build_local(LocalOptions::default()) {
                Ok(runtime) => runtime,
                Err(error) => return drop(tell.send(Err(error))),
            };
            let _ = tell.send(Ok(runtime.metrics()));

            runtime.block_on(async {
                let worker = Worker {
                    handler: make_handler(self.stopped.clone()),
                    setup: self,
                    entering: ConnectionSlots::default(),
                    strangers: ConnectionSlots::default(),
                };
                Rc::new(worker).run(arrivals).await;
            });
        })?;
        Ok((thread, built.recv().map_err(io::Error::other)??))
    }
}

impl Worker {
    /// Serves connections until the frontend shuts down and they have had their time to end.
    async fn run(self: Rc<Self>, mut arrivals: mpsc::Receiver<Arrival>) {
        tokio::task::spawn_local(relay_wakes());
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                Some(arrival) = arrivals.recv() => self.take(arrival, &mut tasks),
                Some(_) = tasks.join_next() => {}
                () = self.stopped() => break,
            }
        }

        // Connections that are on their way here end in order too.
        arrivals.close();
        let all = async {
            while let Some(arrival) = arrivals.recv().await {
                self.take(arrival, &mut tasks);
            }
            while tasks.join_next().await.is_some() {}
        };
        let _ = timeout(self.setup.grace, all).await;
    }

    async fn stopped(&self) {
        let _ = self.setup.stopped.clone().wait_for(|stop| *stop).await;
    }

    fn take(self: &Rc<Self>, arrival: Arrival, tasks: &mut JoinSet<()>) {
        let worker = Rc::clone(self);
        match arrival {
            Arrival::New(connection) => {
                let slot =
                    self.entering.take(self.setup.entrance.entering_max, connection.peer.ip());
                tasks.spawn_local(worker.serve_new(connection, slot));
            }
            Arrival::Moved(moved, lane, guards) => {
                tasks.spawn_local(worker.serve_moved(moved, lane, guards));
            }
        }
    }

    async fn serve_new(self: Rc<Self>, connection: NewConnection, slot: Rc<ConnectionSlot>) {
        let NewConnection { socket, peer, file_descriptor, lane } = connection;
        let Ok(stream) = peer.stream(socket) else { return };
        let entrance = &self.setup.entrance;
        let entered = tokio::select! {
            biased;
            // A handshake is costly, so none goes on that has lost its slot.
            () = slot.taken(), if !entrance.port_access.is_open_to(peer) => entrance.evict(peer),
            entered = entrance.enter(stream, peer) => entered,
            () = slot.taken() => entrance.evict(peer),
            // Handshakes do not delay the shutdown.
            () = self.stopped() => None,
        };
        drop((slot, file_descriptor));
        let Some(Entered { stream, client, guards }) = entered else { return };
        if stream.certificate().is_some() {
            self.entering.mark_familiar(peer.ip());
        }

        let stopped = self.setup.stopped.clone();
        let accepted = AcceptedConnection { stream, client, stopped, placement: self.place(&lane) };
        let leaving = match accepted.client.is_stranger() {
            true => self.serve_stranger(accepted).await,
            false => self.handler.serve(accepted).await,
        };
        if let Some(leaving) = leaving {
            self.pass_on(leaving, lane, guards).await;
        }
    }

    /// Serves a connection that can lose its slot until its client shows a token.
    async fn serve_stranger(&self, mut accepted: AcceptedConnection) -> Option<Move> {
        let client = &mut accepted.client;
        let slot = self.strangers.take(self.setup.entrance.strangers_max, client.address.ip());
        let (stranger_slot, is_known) = oneshot::channel();
        client.stranger_slot = Some(stranger_slot);

        let mut served = self.handler.serve(accepted);
        tokio::select! {
            // A client that has shown its token cannot lose the slot any more.
            biased;
            _ = is_known => drop(slot),
            () = slot.taken() => return None,
            leaving = &mut served => return leaving,
        }
        served.await
    }

    async fn serve_moved(self: Rc<Self>, mut moved: Move, lane: Arc<Lane>, guards: Guards) {
        if let Err(error) = moved.stream.change_runtime() {
            logging::debug!(%error, "a connection has moved, but its old worker still watches it");
        }
        if let Some(leaving) = moved.resume(&*self.handler, self.place(&lane)).await {
            self.pass_on(leaving, lane, guards).await;
        }
    }

    fn place(&self, lane: &Arc<Lane>) -> Placement {
        Placement { lane: Arc::clone(lane), worker: self.setup.index }
    }

    /// Sends a connection to the worker of its lane. If that has stopped, the connection ends here.
    async fn pass_on(&self, leaving: Move, lane: Arc<Lane>, guards: Guards) {
        match self.setup.queues[lane.worker()].reserve().await {
            Ok(room) => room.send(Arrival::Moved(leaving, lane, guards)),
            Err(_) => drop(leaving.resume(&*self.handler, Placement::default()).await),
        }
    }
}

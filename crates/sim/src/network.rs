//! A simulated TCP network between the nodes.
//!
//! A connection is two pipes, each reliable and ordered. As with TCP, packet loss appears as delay,
//! and a partition holds data back until it is repaired. Data is lost only in a reset or a crash,
//! or if the receiver closes the connection first. Times are in ticks.

use core::pin::Pin;
use core::task::{Context, Poll, Waker};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tollkeeper_cluster::peer::{BoxFuture, Handshake, Listen, Net, Stream, unauthenticated};
use tollkeeper_cluster::types::NodeId;

use super::random::Random;

/// A writer blocks when this many bytes are unread.
const PIPE_BYTES_MAX: usize = 256 << 10;

/// The minimum and maximum delay that a lost packet adds.
const RETRANSMIT_TICKS: (u64, u64) = (20, 220);

/// How often a blocked connection attempt is retried.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// A shared handle to the network.
#[derive(Clone)]
pub(super) struct Network(Arc<Mutex<State>>);

/// Counts that show whether the network faults had any effect.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TrafficStats {
    pub(super) sent: u64,
    pub(super) lost: u64,
    /// Operations that a partition or the firewall held back.
    pub(super) delayed: u64,
    pub(super) broken: u64,
}

struct State {
    now: u64,
    random: Random,
    /// The minimum and maximum one-way delay.
    latency: (u64, u64),
    loss_per_mille: u64,
    blocked: Blocked,
    nodes: Vec<Node>,
    pipes: BTreeMap<u64, Pipe>,
    next_pipe_id: u64,
    traffic: TrafficStats,
}

#[derive(Default)]
struct Blocked {
    /// The blocked directions, as `(from, to)`.
    partitions: BTreeSet<(usize, usize)>,
    /// A node that receives nothing on inbound connections. Its outbound connections still work.
    firewalled: Option<usize>,
}

impl Blocked {
    fn blocks(&self, pipe: &Pipe) -> bool {
        self.partitions.contains(&(pipe.from, pipe.to))
            || (self.firewalled == Some(pipe.to) && pipe.acceptor == pipe.to)
    }

    fn blocks_connection(&self, from: usize, to: usize) -> bool {
        self.firewalled == Some(to)
            || self.partitions.contains(&(from, to))
            || self.partitions.contains(&(to, from))
    }
}

#[derive(Default)]
struct Node {
    /// Extra one-way delay of the data that the node sends or receives.
    distance: u64,
    boot: u64,
    is_listening: bool,
    /// Connections that await `accept`, each with the node that dialed.
    backlog: VecDeque<(Endpoint, usize)>,
    accept_waker: Option<Waker>,
}

/// One direction of a connection.
struct Pipe {
    from: usize,
    to: usize,
    /// The node that accepted the connection.
    acceptor: usize,
    /// Chunks in flight, with their delivery times.
    queue: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// No later chunk arrives before this time, which preserves the order.
    last_delivery_at: u64,
    closes_at: Option<u64>,
    is_broken: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
    open_ends: u8,
}

/// One node's end of a connection.
struct Endpoint {
    network: Network,
    node: usize,
    boot: u64,
    read_pipe: u64,
    write_pipe: u64,
}

impl Network {
    pub(super) fn new(nodes: usize, random: Random) -> Self {
        Self(Arc::new(Mutex::new(State {
            now: 0,
            random,
            latency: (1, 2),
            loss_per_mille: 0,
            blocked: Blocked::default(),
            nodes: (0..nodes).map(|_| Node::default()).collect(),
            pipes: BTreeMap::new(),
            next_pipe_id: 1,
            traffic: TrafficStats::default(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(super) fn interface(&self, node: usize) -> Arc<dyn Net> {
        Arc::new(Interface { network: self.clone(), node })
    }

    pub(super) fn traffic(&self) -> TrafficStats {
        self.lock().traffic
    }

    /// Advances the time, and wakes the readers whose data has arrived.
    pub(super) fn tick(&self, now: u64) {
        let mut state = self.lock();
        state.now = now;
        let State { pipes, blocked, .. } = &mut *state;
        let mut woken = Vec::new();
        for pipe in pipes.values_mut() {
            let is_due = pipe.queue.front().is_some_and(|(at, _)| *at <= now)
                || (pipe.queue.is_empty() && pipe.closes_at.is_some_and(|at| at <= now));
            if is_due && !blocked.blocks(pipe) {
                woken.extend(pipe.reader.take());
            }
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
    }

    pub(super) fn set_latency(&self, min_latency: u64, max_latency: u64) {
        self.lock().latency = (min_latency, max_latency);
    }

    pub(super) fn set_distance(&self, node: usize, ticks: u64) {
        self.lock().nodes[node].distance = ticks;
    }

    pub(super) fn set_loss(&self, per_mille: u64) {
        self.lock().loss_per_mille = per_mille;
    }

    /// Blocks traffic in one direction.
    pub(super) fn partition(&self, from: usize, to: usize) {
        self.lock().blocked.partitions.insert((from, to));
    }

    pub(super) fn repair(&self, from: usize, to: usize) {
        self.lock().blocked.partitions.remove(&(from, to));
    }

    /// Puts `node` behind the firewall, in place of any previous node.
    pub(super) fn block_inbound(&self, node: usize) {
        self.lock().blocked.firewalled = Some(node);
    }

    /// Ends all partitions, loss and extra latency. The firewall stays.
    pub(super) fn heal(&self) {
        let mut state = self.lock();
        state.blocked.partitions.clear();
        (state.loss_per_mille, state.latency) = (0, (1, 2));
    }

    /// Resets all connections between two nodes.
    pub(super) fn reset(&self, one: usize, other: usize) {
        self.break_pipes(|pipe| {
            (pipe.from.min(pipe.to), pipe.from.max(pipe.to)) == (one.min(other), one.max(other))
        });
    }

    /// Discards the node's data in flight. Its peers see a connection reset, unless `is_silent` is
    /// set.
    pub(super) fn crash(&self, node: usize, is_silent: bool) {
        let mut state = self.lock();
        state.nodes[node].boot += 1;
        state.nodes[node].is_listening = false;
        state.nodes[node].accept_waker = None;
        let backlog = core::mem::take(&mut state.nodes[node].backlog);
        for pipe in state.pipes.values_mut().filter(|pipe| pipe.from == node || pipe.to == node) {
            pipe.queue.clear();
            pipe.bytes = 0;
        }
        drop(state);
        // Dropping an endpoint takes the lock.
        drop(backlog);
        if !is_silent {
            self.break_pipes(|pipe| pipe.from == node || pipe.to == node);
        }
    }

    fn break_pipes(&self, predicate: impl Fn(&Pipe) -> bool) {
        let mut state = self.lock();
        let State { pipes, traffic, .. } = &mut *state;
        let mut woken = Vec::new();
        for pipe in pipes.values_mut().filter(|pipe| predicate(pipe) && !pipe.is_broken) {
            traffic.broken += 1;
            pipe.is_broken = true;
            woken.extend(pipe.reader.take());
            woken.extend(pipe.writer.take());
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
    }
}

impl State {
    fn add_pipe(&mut self, from: usize, to: usize, acceptor: usize) -> u64 {
        let id = self.next_pipe_id;
        self.next_pipe_id += 1;
        let pipe = Pipe {
            from,
            to,
            acceptor,
            queue: VecDeque::new(),
            bytes: 0,
            last_delivery_at: 0,
            closes_at: None,
            is_broken: false,
            reader: None,
            writer: None,
            open_ends: 2,
        };
        self.pipes.insert(id, pipe);
        id
    }

    /// Returns the delay of one packet, including retransmissions.
    fn random_delay(&mut self) -> u64 {
        let (min_latency, max_latency) = self.latency;
        let mut delay = self.random.between(min_latency, max_latency);
        self.traffic.sent += 1;
        while self.random.chance_per_mille(self.loss_per_mille) {
            self.traffic.lost += 1;
            delay += self.random.between(RETRANSMIT_TICKS.0, RETRANSMIT_TICKS.1);
        }
        delay
    }
}

struct Interface {
    network: Network,
    node: usize,
}

struct Listener {
    network: Network,
    node: usize,
}

fn node_index(address: &str) -> io::Result<usize> {
    let number = address.strip_prefix("node-").and_then(|rest| rest.strip_suffix(":1"));
    let number = number.and_then(|number| number.parse::<usize>().ok());
    number.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, address.to_owned()))
}

pub(super) fn address(node: usize) -> String {
    format!("node-{node}:1")
}

impl Net for Interface {
    fn connect<'a>(&'a self, _node: NodeId, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let (from, to) = (self.node, node_index(address)?);
            loop {
                let delay = {
                    let mut state = self.network.lock();
                    if state.blocked.blocks_connection(from, to) {
                        state.traffic.delayed += 1;
                        None
                    } else {
                        Some(state.random_delay() + state.random_delay())
                    }
                };
                let Some(delay) = delay else {
                    sleep(RETRY_AFTER).await;
                    continue;
                };
                sleep(Duration::from_millis(delay)).await;
                let mut state = self.network.lock();
                if !state.nodes[to].is_listening {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                let (there, back) = (state.add_pipe(from, to, to), state.add_pipe(to, from, to));
                let boots = (state.nodes[from].boot, state.nodes[to].boot);
                let network = || self.network.clone();
                let server_end = Endpoint {
                    network: network(),
                    node: to,
                    boot: boots.1,
                    read_pipe: there,
                    write_pipe: back,
                };
                let client_end = Endpoint {
                    network: network(),
                    node: from,
                    boot: boots.0,
                    read_pipe: back,
                    write_pipe: there,
                };
                state.nodes[to].backlog.push_back((server_end, from));
                let accept_waker = state.nodes[to].accept_waker.take();
                drop(state);
                accept_waker.into_iter().for_each(Waker::wake);
                return Ok(Box::new(client_end) as Stream);
            }
        })
    }

    fn listen<'a>(&'a self, _address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listen>>> {
        Box::pin(async move {
            self.network.lock().nodes[self.node].is_listening = true;
            let listener = Listener { network: self.network.clone(), node: self.node };
            Ok(Box::new(listener) as Box<dyn Listen>)
        })
    }
}

impl Listen for Listener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, String)>> {
        Box::pin(core::future::poll_fn(|cx| {
            let mut state = self.network.lock();
            let node = &mut state.nodes[self.node];
            match node.backlog.pop_front() {
                Some((end, from)) => {
                    let handshake = Box::pin(core::future::ready(Ok(unauthenticated(end))));
                    Poll::Ready(Ok((handshake as Handshake, address(from))))
                }
                None => {
                    node.accept_waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        }))
    }

    fn address(&self) -> io::Result<String> {
        Ok(address(self.node))
    }
}

impl AsyncRead for Endpoint {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.network.lock();
        let State { pipes, blocked, now, traffic, .. } = &mut *state;
        let Some(pipe) = pipes.get_mut(&self.read_pipe) else { return Poll::Ready(Ok(())) };
        if pipe.is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let is_blocked = blocked.blocks(pipe);
        let is_due = pipe.queue.front().is_some_and(|(at, _)| at <= now);
        if is_due && is_blocked {
            traffic.delayed += 1;
        }
        if is_due && !is_blocked {
            if let Some((_, bytes)) = pipe.queue.front_mut() {
                let count = bytes.len().min(buffer.remaining());
                buffer.put_slice(&bytes[..count]);
                bytes.advance(count);
                pipe.bytes -= count;
                if bytes.is_empty() {
                    pipe.queue.pop_front();
                }
            }
            let writer = pipe.writer.take();
            drop(state);
            writer.into_iter().for_each(Waker::wake);
            return Poll::Ready(Ok(()));
        }
        if pipe.queue.is_empty() && !is_blocked && pipe.closes_at.is_some_and(|at| at <= *now) {
            return Poll::Ready(Ok(()));
        }
        pipe.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for Endpoint {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.network.lock();
        let (now, delay) = (state.now, state.random_delay());
        let State { pipes, blocked, traffic, nodes, .. } = &mut *state;
        let Some(pipe) = pipes.get_mut(&self.write_pipe) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let delay = delay + nodes[pipe.from].distance + nodes[pipe.to].distance;
        if pipe.is_broken || pipe.open_ends < 2 {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let count = bytes.len().min(PIPE_BYTES_MAX - pipe.bytes);
        if count == 0 {
            pipe.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if blocked.blocks(pipe) {
            traffic.delayed += 1;
        }
        pipe.last_delivery_at = pipe.last_delivery_at.max(now + delay);
        pipe.queue.push_back((pipe.last_delivery_at, Bytes::copy_from_slice(&bytes[..count])));
        pipe.bytes += count;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.network.lock();
        let now = state.now;
        if let Some(pipe) = state.pipes.get_mut(&self.write_pipe) {
            pipe.closes_at.get_or_insert(pipe.last_delivery_at.max(now + 1));
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let mut state = self.network.lock();
        let now = state.now;
        // A crashed node does not close its connections.
        let is_alive = state.nodes[self.node].boot == self.boot;
        let mut woken = Vec::new();
        for (id, is_outgoing) in [(self.write_pipe, true), (self.read_pipe, false)] {
            let Some(pipe) = state.pipes.get_mut(&id) else { continue };
            if is_alive {
                pipe.open_ends -= 1;
                if is_outgoing {
                    pipe.closes_at.get_or_insert(pipe.last_delivery_at.max(now + 1));
                } else {
                    woken.extend(pipe.writer.take());
                }
            }
            let is_over = pipe.open_ends == 0;
            if is_over {
                state.pipes.remove(&id);
            }
        }
        drop(state);
        woken.into_iter().for_each(Waker::wake);
    }
}

//! TCP proxies between cluster nodes that can stall, drop or delay each link.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tollkeeper_testkit::Fleet;

/// The nodes that have a proxy.
pub(crate) const NODES: usize = 3;

/// The state of the connections that one node opens to another.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Wire {
    #[default]
    Whole,
    /// No bytes are passed on, but the connections stay open.
    Stalled,
    /// Connections are closed, and new ones are closed after their greeting.
    Cut,
    /// Bytes take at least this long each way.
    Far(Duration),
}

/// Proxies in front of the nodes' peer addresses. A proxy reads from the greeting which node
/// connects.
pub(crate) struct Wires([[Mutex<Wire>; NODES]; NODES]);

/// The position of the connecting node's Raft node id in the handshake (see
/// `cluster/formats/wire/handshake.rs`).
const DIALLER: std::ops::Range<usize> = 40..48;
const GREETING: usize = 48;

impl Wires {
    /// Puts a proxy in front of each node of a fleet that has not started.
    pub(crate) fn in_front_of(fleet: &mut Fleet, runtime: &Runtime) -> Arc<Self> {
        let wires = Arc::new(Self(Default::default()));
        for (node, addresses) in fleet.node_addresses.iter_mut().enumerate().take(NODES) {
            let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
            addresses.advertised = listener.local_addr().unwrap();
            runtime.spawn(Arc::clone(&wires).serve(listener, node, addresses.peers));
        }
        wires
    }

    pub(crate) fn set(&self, from: usize, to: usize, wire: Wire) {
        *self.0[from][to].lock().unwrap() = wire;
    }

    fn get(&self, from: usize, to: usize) -> Wire {
        *self.0[from][to].lock().unwrap()
    }

    /// Sets the state of all connections from and to a node.
    pub(crate) fn around(&self, node: usize, wire: Wire) {
        for other in (0..NODES).filter(|&other| other != node) {
            self.set(node, other, wire);
            self.set(other, node, wire);
        }
    }

    /// Sets the state of the connections that others open to a node.
    pub(crate) fn towards(&self, node: usize, wire: Wire) {
        (0..NODES).filter(|&other| other != node).for_each(|other| self.set(other, node, wire));
    }

    async fn serve(self: Arc<Self>, listener: TcpListener, to: usize, address: SocketAddr) {
        while let Ok((stream, _)) = listener.accept().await {
            let wires = Arc::clone(&self);
            tokio::spawn(async move {
                // An error here only means that the connection has ended.
                let _ = wires.carry(stream, to, address).await;
            });
        }
    }

    async fn carry(
        &self,
        mut near: TcpStream,
        to: usize,
        address: SocketAddr,
    ) -> std::io::Result<()> {
        let mut greeting = [0; GREETING];
        near.read_exact(&mut greeting).await?;
        let dialler = u64::from_le_bytes(greeting[DIALLER].try_into().unwrap());
        let from = usize::try_from(dialler).unwrap() - 1;
        if self.get(from, to) == Wire::Cut {
            return Ok(());
        }
        let mut far = TcpStream::connect(address).await?;
        far.set_nodelay(true)?;
        near.set_nodelay(true)?;
        far.write_all(&greeting).await?;
        let (near_in, near_out) = near.split();
        let (far_in, far_out) = far.split();
        tokio::select! {
            ended = self.pump(near_in, far_out, from, to) => ended,
            ended = self.pump(far_in, near_out, from, to) => ended,
        }
    }

    async fn pump(
        &self,
        mut from_side: impl AsyncRead + Unpin,
        mut to_side: impl AsyncWrite + Unpin,
        from: usize,
        to: usize,
    ) -> std::io::Result<()> {
        const POLL_INTERVAL: Duration = Duration::from_millis(10);
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = tokio::time::timeout(POLL_INTERVAL, from_side.read(&mut buffer)).await;
            if read.is_ok()
                && let Wire::Far(delay) = self.get(from, to)
            {
                tokio::time::sleep(delay).await;
            }
            while self.get(from, to) == Wire::Stalled {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if self.get(from, to) == Wire::Cut {
                return Ok(());
            }
            match read {
                Err(_) => {}
                Ok(read) => match read? {
                    0 => return Ok(()),
                    read => to_side.write_all(&buffer[..read]).await?,
                },
            }
        }
    }
}

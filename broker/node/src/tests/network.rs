//! TCP on which a test can drop what one node sends to another.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use busbar_env::{
    Net, Tcp,
    net::{Listener, Stream},
};
use futures::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::watch,
};

/// The sending and the receiving node, by index.
type Direction = (usize, usize);

#[derive(Clone, Debug, Default)]
pub(super) struct TestNetwork(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    listeners: BTreeMap<String, usize>,
    cuts: BTreeSet<Direction>,
    is_slow: bool,
    /// The least delay of the bytes that each node sends.
    delays: BTreeMap<usize, Duration>,
}

impl TestNetwork {
    pub(super) fn of(&self, node: usize) -> Arc<dyn Net> {
        Arc::new(NodeNet { network: self.clone(), node })
    }

    /// Holds back the bytes in these directions, and in no others.
    pub(super) fn cut(&self, cuts: &[Direction]) {
        self.0.send_modify(|state| state.cuts = cuts.iter().copied().collect());
    }

    /// Limits each connection to about 2 MB/s.
    pub(super) fn limit_bandwidth(&self) {
        self.0.send_modify(|state| state.is_slow = true);
    }

    /// Delays all that a node sends by `delay`, or by up to twice as much on a busy connection.
    pub(super) fn delay_from(&self, node: usize, delay: Duration) {
        self.0.send_modify(|state| state.delays.extend([(node, delay)]));
    }

    async fn wait_open(&self, direction: Direction) {
        self.0.subscribe().wait_for(|state| !state.cuts.contains(&direction)).await.map(drop).unwrap();
    }

    async fn copy(self, direction: Direction, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let read = from.read(&mut buffer).await.unwrap_or(0);
            self.wait_open(direction).await;
            let delay = self.0.borrow().delays.get(&direction.0).copied();
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            let is_slow = self.0.borrow().is_slow;
            if is_slow {
                tokio::time::sleep(Duration::from_micros(read as u64 / 2)).await;
            }
            if read == 0 || to.write_all(&buffer[..read]).await.is_err() {
                let _closed = to.shutdown().await;
                return;
            }
        }
    }
}

#[derive(Debug)]
struct NodeNet {
    network: TestNetwork,
    node: usize,
}

impl Net for NodeNet {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = Tcp.listen(address)?;
        let bound = listener.address()?;
        self.network.0.send_modify(|state| state.listeners.extend([(bound, self.node)]));
        Ok(listener)
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let network = self.network.clone();
        let from = self.node;
        let dialed = Tcp.dial(address);
        let to = network.0.borrow().listeners[address];
        Box::pin(async move {
            network.wait_open((from, to)).await;
            network.wait_open((to, from)).await;
            let (from_peer, to_peer) = tokio::io::split(dialed.await?);
            let (near, far) = tokio::io::duplex(64 << 10);
            let (from_node, to_node) = tokio::io::split(far);
            tokio::spawn(network.clone().copy((from, to), from_node, to_peer));
            tokio::spawn(network.copy((to, from), from_peer, to_node));
            Ok(Box::new(near) as Stream)
        })
    }
}

//! Chooses the route to each peer (decision 0045).
//!
//! ```text
//!           a ping fails, the peer responds through a relay, and then still not directly
//!   direct ──────────────────────────────────────────────────────────────────────────────▶ relayed
//!          ◀──────────────────────────────────────────────────────────────────────────────
//!           direct probes succeed for 30 s, or one does while the relay fails
//! ```

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_env::{Net, Tasks};
use busbar_macros::boxed;
use busbar_peer::{Beat, frame::Body};
use busbar_planted::{Bug, planted};
use busbar_proto::{GroupId, NodeId};
use futures::{StreamExt as _, stream::FuturesUnordered};

use super::{link::Lane, links::Links, relay::exchange_hellos, routes::Routes};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time for a ping or a direct probe. A relayed probe makes two connections, and has twice as long.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The direct probes that must succeed in a row before a working relay is left, so that a flapping link is not used.
const STABLE_PROBES: u32 = 60;
/// The relays that one check tries.
const RELAYS_TRIED: usize = 4;

/// Keeps a working route to each peer that has a link, until the node stops.
#[boxed]
pub async fn route_peers(routes: Arc<Routes>, links: Arc<Links>, tasks: Tasks) {
    let mut known = BTreeSet::from([links.identity.node]);
    loop {
        for peer in links.peers().into_iter().filter(|peer| known.insert(*peer)) {
            let router = Router { peer, routes: routes.clone(), links: links.clone(), state: State::default() };
            tasks.spawn("peer route", router.run());
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

struct Router {
    peer: NodeId,
    routes: Arc<Routes>,
    links: Arc<Links>,
    state: State,
}

/// What is known about one address of the peer.
#[derive(Default)]
struct State {
    address: String,
    relay: Option<NodeId>,
    /// Whether a ping has succeeded on the current route.
    has_responded: bool,
    /// The direct probes that have succeeded in a row.
    direct_probes: u32,
    /// The first candidate of the next search for a relay.
    next_candidate: usize,
}

impl Router {
    async fn run(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let address = self.links.addresses.get(self.peer).unwrap_or_default();
            if address != self.state.address {
                if self.state.relay.is_some() {
                    self.switch(None);
                }
                self.state = State { address, ..State::default() };
            }
            if !self.state.address.is_empty() {
                self.check().await;
            }
        }
    }

    /// Pings the peer, and changes the route as the module header shows.
    ///
    /// A *relay* is a third node that forwards the bytes while the network between this node and the peer is broken.
    /// The ping uses the existing link, and so tests the current route. A *probe* opens a connection of its own, and so
    /// tests another route without disturbing the link.
    async fn check(&mut self) {
        let peer = self.peer;
        let link = self.links.get(self.peer, Lane::Control);
        let responds = link.call(GroupId::CATALOG, Body::Beat(Beat::default()), RESPONSE_TIMEOUT).await.is_ok();
        self.state.has_responded |= responds;

        if self.state.relay.is_some() {
            self.state.direct_probes = if self.responds_directly().await { self.state.direct_probes + 1 } else { 0 };
            let needed = if responds { STABLE_PROBES } else { 1 };
            if self.state.direct_probes >= needed {
                tracing::info!(%peer, "a peer can be reached directly again");
                return self.switch(None);
            }
        }

        // The planted bug is deliberate, for the simulator's self-test.
        if !responds && !planted(Bug::NoRelay) {
            self.replace_failed_route().await;
        }
    }

    /// Looks for another route after a ping has failed on the current one.
    async fn replace_failed_route(&mut self) {
        let peer = self.peer;
        let Some((relay, net)) = self.find_relay().await else {
            // Close the connections to a peer that has vanished. Calls and tunnels would wait much longer than a link.
            if self.state.has_responded && !self.links.is_up(peer) {
                self.switch(None);
            }
            return;
        };

        // The direct probe comes after the search, because the peer may only just have started or resumed.
        if self.state.relay != Some(relay) && !self.responds_directly().await {
            tracing::warn!(%peer, %relay, "a peer responds only through another node: check the network");
            self.switch(Some((relay, net)));
        }
    }

    /// Closes the connections to the peer, and reconnects through the relay in `relayed`, or directly if that is
    /// `None`.
    fn switch(&mut self, relayed: Option<(NodeId, Arc<dyn Net>)>) {
        let (relay, net) = relayed.unzip();
        self.state.relay = relay;
        self.state.has_responded = false;
        self.state.direct_probes = 0;

        self.routes.replace(&self.state.address, net);
        self.links.redial(self.peer);
    }

    /// The first of a few other nodes through which the peer responds.
    async fn find_relay(&mut self) -> Option<(NodeId, Arc<dyn Net>)> {
        let mut candidates = self.links.relays();
        candidates.retain(|(node, _)| *node != self.peer);
        if candidates.is_empty() {
            return None;
        }

        // Each search continues where the last one stopped, so that all candidates get a turn.
        let first = self.state.next_candidate % candidates.len();
        candidates.rotate_left(first);
        self.state.next_candidate = first + RELAYS_TRIED;

        let this = &*self;
        let mut probes = FuturesUnordered::new();
        for (relay, address) in candidates.into_iter().take(RELAYS_TRIED) {
            let net = this.routes.through(address, this.links.identity.clone());
            probes.push(async move { this.responds_on(&*net, RESPONSE_TIMEOUT * 2).await.then_some((relay, net)) });
        }

        while let Some(found) = probes.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }

    async fn responds_directly(&self) -> bool {
        self.responds_on(&*self.routes.direct, RESPONSE_TIMEOUT).await
    }

    async fn responds_on(&self, net: &dyn Net, limit: Duration) -> bool {
        let probe = async {
            let mut stream = net.dial(&self.state.address).await?;
            exchange_hellos(&mut stream, self.links.identity.hello_without_link()).await
        };
        matches!(tokio::time::timeout(limit, probe).await, Ok(Ok(theirs)) if theirs.node == self.peer.get())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        sync::atomic::{AtomicBool, Ordering::Relaxed},
    };

    use busbar_env::net::{Listener, Stream};
    use busbar_peer::{Frame, Hello};
    use futures::future::BoxFuture;
    use tokio::io::{AsyncReadExt as _, DuplexStream};

    use super::*;
    use crate::network::{
        AddressBook, Identity,
        frames::{Incoming, PREAMBLE, write_frame},
        protocol::PROTOCOL,
    };

    const PEER: u64 = 2;
    const RELAY: u64 = 3;

    /// Nodes in memory whose address is their id. The flag cuts the direct link to [`PEER`].
    #[derive(Clone, Debug, Default)]
    struct FakeNet(Arc<AtomicBool>);

    impl FakeNet {
        /// Echoes pings. After a request to relay, it responds as the far end.
        async fn serve(self, dialed: u64, stream: DuplexStream) -> io::Result<()> {
            let (mut read, mut write) = tokio::io::split(stream);
            for node in [dialed, PEER] {
                read.read_exact(&mut [0; PREAMBLE.len()]).await?;
                let mut input = Incoming::untrusted(&mut read);
                while let Some(frame) = input.next().await? {
                    if dialed == PEER && self.0.load(Relaxed) {
                        continue;
                    }
                    let Some(Body::Hello(theirs)) = &frame.body else {
                        write_frame(&mut write, frame).await?;
                        continue;
                    };
                    let ours = Hello { protocol: PROTOCOL, node, ..Hello::default() };
                    write_frame(&mut write, Frame { body: Some(Body::Hello(ours)), ..Frame::default() }).await?;
                    if !theirs.relay_to.is_empty() {
                        break;
                    }
                }
            }
            Ok(())
        }
    }

    impl Net for FakeNet {
        fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
            let (near, far) = tokio::io::duplex(4 << 10);
            tokio::spawn(self.clone().serve(address.parse().unwrap(), far));
            Box::pin(async move { Ok(Box::new(near) as Stream) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_route_is_direct_again_after_30_seconds_without_a_failed_probe() {
        let net = FakeNet::default();
        let tasks = Tasks::new();
        let addresses = Arc::new(AddressBook::default());
        let routes = Arc::new(Routes::new(Arc::new(net.clone()), Box::new(|net| net)));
        let identity = Arc::new(Identity::new("test".into(), String::new(), NodeId::new(1)));
        let links = Arc::new(Links::new(identity, addresses.clone(), routes.clone(), tasks.clone(), RESPONSE_TIMEOUT));
        for node in [PEER, RELAY] {
            addresses.insert(NodeId::new(node), node.to_string());
            links.get(NodeId::new(node), Lane::Control);
        }
        tokio::spawn(route_peers(routes.clone(), links.clone(), tasks));
        let steps = [(false, 2, 0), (true, 5, 1), (false, 28, 1), (true, 2, 1), (false, 28, 1), (false, 4, 0)];
        for (step, (is_cut, seconds, relayed)) in steps.into_iter().enumerate() {
            net.0.store(is_cut, Relaxed);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            assert_eq!((routes.relayed_count(), links.is_up(NodeId::new(PEER))), (relayed, true), "step {step}");
        }
    }
}

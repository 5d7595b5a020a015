//! The simulated network: byte streams between machines, with exactly TCP's guarantees. Bytes arrive once and in order,
//! or the connection breaks. The seed and the [`LinkConditions`] decide when they arrive.
//!
//! ```text
//!   write ─▶ Wire: sent ── delay, loss (= delay), bandwidth ──▶ arrived ─▶ read        one wire per direction
//!                    └── cut: held until it heals
//! ```
//! Invariant: bytes only arrive in [`Network::deliver`], and never at the instant at which they were sent. A machine
//! does not see what another did in the same step.

mod conditions;
mod socket;
mod wire;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque},
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
    time::Duration,
};

use busbar_client::env::{Connection, Dialer, Dialing};
use busbar_env::net::{Listener, Net, Stream};
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub use self::conditions::LinkConditions;
use self::{
    socket::{Acceptor, Socket},
    wire::{Event, Packet, Wire, WireId},
};
use crate::{os, rng::SimRng, trace::Trace};

/// Identifies a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MachineId(pub u8);

/// The machine of most clients.
pub const CLIENTS: MachineId = MachineId(0);
/// Machines for clients that can be disconnected individually. They share the runtime of all other clients.
pub const SEPARATE_CLIENTS: Range<u8> = 100..200;

/// The minimum latency.
const LATENCY_MIN: Duration = Duration::from_millis(1);
/// The delay between attempts to connect to an unreachable machine.
const CONNECT_RETRY: Duration = Duration::from_millis(500);

/// A shared handle to the whole network.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>, Arc<Arrivals>);

/// The next arrival time at each machine, in nanoseconds. It is outside the lock because every step reads it.
struct Arrivals([AtomicU64; MACHINE_IDS]);

/// The number of possible machine ids.
const MACHINE_IDS: usize = 1 << u8::BITS;
/// Nothing is in flight.
const NEVER: u64 = u64::MAX;

struct State {
    rng: SimRng,
    trace: Trace,
    conditions: BTreeMap<(MachineId, MachineId), LinkConditions>,
    /// Machines without power, which neither send nor receive.
    powered_off: BTreeSet<MachineId>,
    /// Machines that are unplugged from the network.
    cut_off: BTreeSet<MachineId>,
    /// The machine that last listened on each address.
    owners: BTreeMap<String, MachineId>,
    listening: BTreeMap<String, Listening>,
    wires: BTreeMap<WireId, Wire>,
    next_wire: WireId,
    next_event: u64,
    /// Events in flight, by receiving machine.
    in_flight: Vec<BinaryHeap<Reverse<Event>>>,
    /// The earliest time in each of those queues.
    arrivals: Arc<Arrivals>,
    /// Events held at a cut link, in order.
    held: Vec<Event>,
    peer_traffic: Traffic,
    round_trips: RoundTrips,
}

/// What distance adds to a round trip, whatever the link's conditions are.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrips {
    /// Between a client and a node.
    pub client: Duration,
    /// Between two nodes.
    pub peer: Duration,
}

/// What has been sent.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// Writes to sockets. One may carry several frames.
    pub writes: u64,
    /// Their bytes.
    pub bytes: u64,
}

#[derive(Default)]
struct Listening {
    incoming: VecDeque<(Socket, MachineId)>,
    waiting: Option<Waker>,
}

/// One machine's interface to the network.
#[derive(Clone)]
pub struct Interface {
    network: Network,
    machine_id: MachineId,
}

impl Network {
    /// Creates a network without faults.
    pub fn new(rng: SimRng, trace: Trace) -> Self {
        let arrivals = Arc::new(Arrivals([const { AtomicU64::new(NEVER) }; MACHINE_IDS]));
        let state = State {
            rng,
            trace,
            conditions: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            owners: BTreeMap::new(),
            listening: BTreeMap::new(),
            wires: BTreeMap::new(),
            next_wire: 0,
            next_event: 0,
            in_flight: (0..MACHINE_IDS).map(|_| BinaryHeap::new()).collect(),
            arrivals: arrivals.clone(),
            held: Vec::new(),
            peer_traffic: Traffic::default(),
            round_trips: RoundTrips::default(),
        };
        Self(Arc::new(Mutex::new(state)), arrivals)
    }

    /// The network interface of a machine.
    pub fn interface(&self, machine_id: MachineId) -> Interface {
        Interface { network: self.clone(), machine_id }
    }

    /// Sets the conditions of the link from one machine to another, in that direction only.
    pub fn set_conditions(&self, from: MachineId, to: MachineId, conditions: LinkConditions) {
        let mut state = self.0.lock();
        state.conditions.insert((from, to), conditions);
        state.release();
    }

    /// Moves all machines apart.
    pub fn set_round_trips(&self, round_trips: RoundTrips) {
        self.0.lock().round_trips = round_trips;
    }

    /// Whether the link from one machine to another is cut.
    pub fn is_cut(&self, from: MachineId, to: MachineId) -> bool {
        self.0.lock().conditions(from, to).is_cut
    }

    /// Restores the default conditions on all links.
    pub fn heal(&self) {
        let mut state = self.0.lock();
        state.conditions.clear();
        state.release();
    }

    /// Unplugs or reconnects a machine. Connections stay open, and data sent meanwhile arrives afterwards.
    pub fn cut_off(&self, machine_id: MachineId, is_out: bool) {
        let mut state = self.0.lock();
        if is_out {
            state.cut_off.insert(machine_id);
        } else if state.cut_off.remove(&machine_id) {
            state.release();
        }
    }

    /// Cuts a machine's power. Its peers are not notified.
    pub fn cut_power(&self, machine_id: MachineId) {
        let mut state = self.0.lock();
        state.powered_off.insert(machine_id);
        let gone = state.wires.values_mut().filter(|wire| wire.from == machine_id || wire.to == machine_id);
        gone.for_each(|wire| wire.is_forgotten = true);
    }

    /// Restores a machine's power. Data sent on one of its old connections causes a reset.
    pub fn restore_power(&self, machine_id: MachineId) {
        let mut state = self.0.lock();
        state.powered_off.remove(&machine_id);
        state.release();
    }

    /// Resets every connection between two machines, like a firewall that has lost its state.
    pub fn reset(&self, a: MachineId, b: MachineId) {
        let mut state = self.0.lock();
        let between = |wire: &Wire| (wire.from, wire.to) == (a, b) || (wire.from, wire.to) == (b, a);
        let broken: Vec<_> = state.wires.iter().filter(|(_, wire)| between(wire)).map(|(id, _)| *id).collect();
        broken.into_iter().for_each(|id| state.break_connection(id));
    }

    /// Resets a machine's connections at its own end only, as a proxy may. What it has sent still arrives.
    pub fn reset_incoming(&self, machine_id: MachineId) {
        self.0.lock().wires.values_mut().filter(|wire| wire.to == machine_id).for_each(Wire::break_connection);
    }

    /// What all nodes have sent to each other.
    pub fn peer_traffic(&self) -> Traffic {
        self.0.lock().peer_traffic
    }

    /// The time of the next arrival at a machine, if anything is in flight.
    pub fn next_arrival(&self, machine_id: MachineId) -> Option<Duration> {
        self.1.next(machine_id)
    }

    /// Delivers all events that are due at a machine. [`CLIENTS`] covers all clients.
    pub fn deliver(&self, machine_id: MachineId) {
        let now = os::elapsed();
        if self.next_arrival(machine_id).is_none_or(|due| due > now) {
            return;
        }
        let mut state = self.0.lock();
        while let Some(event) = state.next_due(machine_id, now) {
            state.arrive(event);
        }
    }
}

impl Arrivals {
    fn next(&self, machine_id: MachineId) -> Option<Duration> {
        let due = self.0[usize::from(machine_id.0)].load(Ordering::Relaxed);
        (due != NEVER).then(|| Duration::from_nanos(due))
    }

    fn note(&self, machine_id: MachineId, next: Option<&Reverse<Event>>) {
        let due = next.map_or(NEVER, |Reverse(event)| event.due.as_nanos() as u64);
        self.0[usize::from(machine_id.0)].store(due, Ordering::Relaxed);
    }
}

impl MachineId {
    /// One of [`SEPARATE_CLIENTS`], for a process of the history.
    pub fn of_client(process: u32) -> Self {
        Self(SEPARATE_CLIENTS.start + (process % SEPARATE_CLIENTS.len() as u32) as u8)
    }

    /// The machine whose runtime runs this machine's tasks.
    fn host(self) -> Self {
        if SEPARATE_CLIENTS.contains(&self.0) { CLIENTS } else { self }
    }
}

impl State {
    fn conditions(&self, from: MachineId, to: MachineId) -> LinkConditions {
        self.conditions.get(&(from, to)).copied().unwrap_or_default()
    }

    fn is_cut(&self, from: MachineId, to: MachineId) -> bool {
        let is_offline = |machine_id| self.powered_off.contains(machine_id) || self.cut_off.contains(machine_id);
        self.conditions(from, to).is_cut || is_offline(&from) || is_offline(&to)
    }

    fn round_trip(&self, from: MachineId, to: MachineId) -> Duration {
        if from.host() == CLIENTS || to.host() == CLIENTS { self.round_trips.client } else { self.round_trips.peer }
    }

    fn next_due(&mut self, machine_id: MachineId, now: Duration) -> Option<Event> {
        let in_flight = &mut self.in_flight[usize::from(machine_id.0)];
        in_flight.peek().filter(|Reverse(event)| event.due <= now)?;
        let event = in_flight.pop().map(|Reverse(event)| event);
        self.arrivals.note(machine_id, in_flight.peek());
        event
    }

    /// Schedules a packet to arrive at the other end of a wire at `due`.
    fn schedule(&mut self, to: MachineId, due: Duration, wire: WireId, packet: Packet) {
        self.next_event += 1;
        let event = Event { due, order: self.next_event, wire, packet };
        let host = to.host();
        let in_flight = &mut self.in_flight[usize::from(host.0)];
        in_flight.push(Reverse(event));
        self.arrivals.note(host, in_flight.peek());
    }

    /// Sends a packet on a wire. It arrives in order, after the link's delay.
    fn send(&mut self, id: WireId, packet: Packet) {
        let Some(wire) = self.wires.get(&id) else { return };
        let from = wire.from;
        let to = wire.to;
        let last_due = wire.last_due;
        if from.host() != CLIENTS && to.host() != CLIENTS {
            self.peer_traffic.writes += 1;
            self.peer_traffic.bytes += packet.bytes() as u64;
        }
        let delay = self.conditions(from, to).delay(&mut self.rng, packet.bytes()) + self.round_trip(from, to) / 2;
        let due = (os::elapsed() + delay.max(LATENCY_MIN)).max(last_due);
        if let Some(wire) = self.wires.get_mut(&id) {
            wire.last_due = due;
        }
        self.schedule(to, due, id, packet);
    }

    fn arrive(&mut self, event: Event) {
        let Some(wire) = self.wires.get_mut(&event.wire) else { return };
        let from = wire.from;
        let to = wire.to;
        let back = wire.back;
        if self.is_cut(from, to) {
            return self.held.push(event);
        }
        self.trace.note_delivery(&[1, from.0.into(), to.0.into(), event.packet.bytes() as u64]);
        let is_taken = self.wires.get_mut(&event.wire).is_some_and(|wire| wire.take(event.packet));
        if !is_taken {
            // The receiver is gone, so its machine resets the connection.
            self.break_connection(event.wire);
            self.break_connection(back);
        }
    }

    fn break_connection(&mut self, id: WireId) {
        if let Some(wire) = self.wires.get_mut(&id) {
            wire.break_connection();
        }
    }

    /// Resends held events whose link is restored. A later cut holds them again.
    fn release(&mut self) {
        let now = os::elapsed();
        let mut held = std::mem::take(&mut self.held);
        // Packets that are still in flight must not overtake the held ones of their wire.
        let waiting: BTreeSet<WireId> = held.iter().map(|event| event.wire).collect();
        for (host, in_flight) in self.in_flight.iter_mut().enumerate() {
            let mut events = std::mem::take(in_flight).into_vec();
            held.extend(events.extract_if(.., |event| waiting.contains(&event.0.wire)).map(|event| event.0));
            *in_flight = events.into();
            self.arrivals.note(MachineId(host as u8), in_flight.peek());
        }
        held.sort();
        for event in held {
            let Some(wire) = self.wires.get(&event.wire) else { continue };
            let to = wire.to;
            if self.is_cut(wire.from, to) {
                self.held.push(event);
                continue;
            }
            let due = now + self.rng.ms(1..CONNECT_RETRY.as_millis() as u64);
            if let Some(wire) = self.wires.get_mut(&event.wire) {
                wire.last_due = due.max(wire.last_due);
                let due = wire.last_due;
                self.schedule(to, due, event.wire, event.packet);
            }
        }
    }

    /// Makes one attempt to connect. Returns `None` if there is no response.
    fn connect(&mut self, network: &Network, from: MachineId, address: &str) -> Option<io::Result<Socket>> {
        let refused = || Some(Err(io::Error::from(io::ErrorKind::ConnectionRefused)));
        let Some(to) = self.owners.get(address).copied() else { return refused() };
        if self.is_cut(from, to) || self.is_cut(to, from) {
            return None;
        }
        let Some(listening) = self.listening.get_mut(address) else { return refused() };
        let there = self.next_wire;
        let back = self.next_wire + 1;
        self.next_wire += 2;
        self.wires.insert(there, Wire::new(from, to, back));
        self.wires.insert(back, Wire::new(to, from, there));
        listening.incoming.push_back((Socket::new(network.clone(), there, back), from));
        listening.waiting.take().into_iter().for_each(Waker::wake);
        Some(Ok(Socket::new(network.clone(), back, there)))
    }
}

impl Interface {
    async fn connect(self, address: String) -> io::Result<Socket> {
        let Self { network, machine_id } = self;
        loop {
            let there = {
                let mut state = network.0.lock();
                let to = state.owners.get(&address).copied().unwrap_or(machine_id);
                let conditions = state.conditions(machine_id, to);
                // TCP's handshake takes a whole round trip.
                conditions.delay(&mut state.rng, 0) + state.round_trip(machine_id, to)
            };
            tokio::time::sleep(there).await;
            let connected = network.0.lock().connect(&network, machine_id, &address);
            match connected {
                Some(socket) => return socket,
                None => tokio::time::sleep(CONNECT_RETRY).await,
            }
        }
    }
}

impl std::fmt::Debug for Interface {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Interface({})", self.machine_id.0)
    }
}

impl Net for Interface {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let mut state = self.network.0.lock();
        if state.listening.contains_key(address) {
            return Err(io::Error::from(io::ErrorKind::AddrInUse));
        }
        state.owners.insert(address.to_owned(), self.machine_id);
        state.listening.insert(address.to_owned(), Listening::default());
        Ok(Box::new(Acceptor::new(self.network.clone(), address.to_owned())))
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let socket = self.clone().connect(address.to_owned());
        Box::pin(async { Ok(Box::new(socket.await?) as Stream) })
    }
}

impl Dialer for Interface {
    fn dial(&self, address: &str) -> Dialing {
        let socket = self.clone().connect(address.to_owned());
        Box::pin(async { Ok(Box::new(socket.await?) as Box<dyn Connection>) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_stay_in_order_when_a_cut_ends_while_some_are_in_flight() {
        let simulated = std::thread::spawn(|| {
            os::begin(1);
            let network = Network::new(SimRng::new(1), Trace::default());
            let from = MachineId(1);
            let to = MachineId(2);
            let send = |text: &'static str| network.0.lock().send(0, Packet::Data(text.into()));
            let deliver_at = |second| {
                os::set_elapsed(Duration::from_secs(second));
                network.deliver(to);
            };
            network.0.lock().wires.insert(0, Wire::new(from, to, 1));
            network.set_conditions(from, to, LinkConditions::cut());
            send("held");
            deliver_at(1);
            send("in flight");
            network.heal();
            deliver_at(2);
            assert_eq!(network.0.lock().wires[&0].arrived, ["held", "in flight"]);
        });
        simulated.join().expect("no panic");
    }
}

//! The simulated network: streams of bytes between machines, with TCP's promises and no others. What arrives does so in
//! order and once, or the connection breaks; when, and whether at all, is up to the seed and the [`Weather`] between two
//! machines.
//!
//! ```text
//!   write ─▶ Wire: sent ── delay, loss (= delay), narrow pipe ──▶ arrived ─▶ read        one wire a direction
//!                    └── cut: held until it heals
//! ```
//! Invariant: bytes move in [`Network::deliver`] only, and never in the moment in which they were sent: a machine does not
//! see what another did in the same step.

mod socket;
mod weather;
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

use busbar_broker::env::net::{Listener, Net, Stream};
use busbar_client::env::{Connection, Dialer, Dialing};
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub use self::weather::Weather;
use self::{
    socket::{Acceptor, Socket},
    wire::{Event, FailoverEvents, Wire, WireId},
};
use crate::{dice::Dice, os, trace::Trace};

/// A machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place(pub u8);

/// Where all clients are, but for some.
pub const CLIENTS: Place = Place(0);
/// Clients with a machine of their own, which can be cut off one by one. They run together with all others.
pub const LONE_CLIENTS: Range<u8> = 100..200;

/// What is sent arrives this much later at least.
const SOONEST: Duration = Duration::from_millis(1);
/// Between two attempts to reach a machine that does not answer.
const KNOCK_AGAIN: Duration = Duration::from_millis(500);

/// The whole network. Clones are the same one.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>, Arc<PublishDecoder>);

/// When something arrives at each place next, in nanoseconds: everybody asks for that at every step.
struct PublishDecoder([AtomicU64; PLACES]);

/// As many as there can be.
const PLACES: usize = 1 << u8::BITS;
/// Nothing is under way.
const NEVER: u64 = u64::MAX;

struct State {
    dice: Dice,
    trace: Trace,
    weather: BTreeMap<(Place, Place), Weather>,
    /// Machines without power: they neither say nor hear anything.
    dark: BTreeSet<Place>,
    /// Machines whose cable is out.
    cut_off: BTreeSet<Place>,
    /// Who has ever listened on an address.
    owners: BTreeMap<String, Place>,
    listening: BTreeMap<String, Listening>,
    wires: BTreeMap<WireId, Wire>,
    next_wire: WireId,
    next_event: u64,
    /// By those who will hear of it.
    under_way: Vec<BinaryHeap<Reverse<Event>>>,
    /// The first of each.
    arrivals: Arc<PublishDecoder>,
    /// What met a cut, in its order.
    held: Vec<Event>,
}

#[derive(Default)]
struct Listening {
    incoming: VecDeque<(Socket, Place)>,
    waiting: Option<Waker>,
}

/// What one machine sees of the network.
#[derive(Clone)]
pub struct Plug {
    network: Network,
    place: Place,
}

impl Network {
    /// A quiet one.
    pub fn new(dice: Dice, trace: Trace) -> Self {
        let arrivals = Arc::new(PublishDecoder([const { AtomicU64::new(NEVER) }; PLACES]));
        let state = State {
            dice,
            trace,
            weather: BTreeMap::new(),
            dark: BTreeSet::new(),
            cut_off: BTreeSet::new(),
            owners: BTreeMap::new(),
            listening: BTreeMap::new(),
            wires: BTreeMap::new(),
            next_wire: 0,
            next_event: 0,
            under_way: (0..PLACES).map(|_| BinaryHeap::new()).collect(),
            arrivals: arrivals.clone(),
            held: Vec::new(),
        };
        Self(Arc::new(Mutex::new(state)), arrivals)
    }

    /// The network as `place` sees it.
    pub fn plug(&self, place: Place) -> Plug {
        Plug { network: self.clone(), place }
    }

    /// Sets the weather on the way from one machine to another, in this direction.
    pub fn set_weather(&self, from: Place, to: Place, weather: Weather) {
        let mut state = self.0.lock();
        state.weather.insert((from, to), weather);
        state.release();
    }

    /// Fair weather everywhere.
    pub fn heal(&self) {
        let mut state = self.0.lock();
        state.weather.clear();
        state.release();
    }

    /// Pulls a machine's cable out, or puts it in again. Connections do not notice, and what was said meanwhile arrives.
    pub fn cut_off(&self, place: Place, is_out: bool) {
        let mut state = self.0.lock();
        if is_out {
            state.cut_off.insert(place);
        } else if state.cut_off.remove(&place) {
            state.release();
        }
    }

    /// Takes a machine's power: nobody hears that it is gone.
    pub fn cut_power(&self, place: Place) {
        let mut state = self.0.lock();
        state.dark.insert(place);
        let gone = state.wires.values_mut().filter(|wire| wire.from == place || wire.to == place);
        gone.for_each(|wire| wire.is_forgotten = true);
    }

    /// Gives a machine its power back. Whoever says something to it on an old connection learns that there is none.
    pub fn restore_power(&self, place: Place) {
        let mut state = self.0.lock();
        state.dark.remove(&place);
        state.release();
    }

    /// Breaks every connection between two machines, as a firewall that has lost its table does.
    pub fn reset(&self, a: Place, b: Place) {
        let mut state = self.0.lock();
        let between = |wire: &Wire| (wire.from, wire.to) == (a, b) || (wire.from, wire.to) == (b, a);
        let broken: Vec<_> = state.wires.iter().filter(|(_, wire)| between(wire)).map(|(id, _)| *id).collect();
        broken.into_iter().for_each(|id| state.break_off(id));
    }

    /// When something arrives at a machine next, if anything is under way.
    pub fn next_arrival(&self, place: Place) -> Option<Duration> {
        self.1.next(place)
    }

    /// Hands over everything that is due there. [`CLIENTS`] are all clients.
    pub fn deliver(&self, place: Place) {
        let now = os::elapsed();
        if self.next_arrival(place).is_none_or(|due| due > now) {
            return;
        }
        let mut state = self.0.lock();
        while let Some(event) = state.next_due(place, now) {
            state.arrive(event);
        }
    }
}

impl PublishDecoder {
    fn next(&self, place: Place) -> Option<Duration> {
        let due = self.0[usize::from(place.0)].load(Ordering::Relaxed);
        (due != NEVER).then(|| Duration::from_nanos(due))
    }

    fn note(&self, place: Place, next: Option<&Reverse<Event>>) {
        let due = next.map_or(NEVER, |Reverse(event)| event.due.as_nanos() as u64);
        self.0[usize::from(place.0)].store(due, Ordering::Relaxed);
    }
}

impl Place {
    /// Where its programs run.
    fn host(self) -> Self {
        if LONE_CLIENTS.contains(&self.0) { CLIENTS } else { self }
    }
}

impl State {
    fn weather(&self, from: Place, to: Place) -> Weather {
        self.weather.get(&(from, to)).copied().unwrap_or_default()
    }

    fn is_cut(&self, from: Place, to: Place) -> bool {
        let is_mute = |place| self.dark.contains(place) || self.cut_off.contains(place);
        self.weather(from, to).is_cut || is_mute(&from) || is_mute(&to)
    }

    fn next_due(&mut self, place: Place, now: Duration) -> Option<Event> {
        let under_way = &mut self.under_way[usize::from(place.0)];
        under_way.peek().filter(|Reverse(event)| event.due <= now)?;
        let event = under_way.pop().map(|Reverse(event)| event);
        self.arrivals.note(place, under_way.peek());
        event
    }

    /// Lets news arrive at the other end of a wire, there at `due`.
    fn set_out(&mut self, to: Place, due: Duration, wire: WireId, news: FailoverEvents) {
        self.next_event += 1;
        let event = Event { due, order: self.next_event, wire, news };
        let host = to.host();
        let under_way = &mut self.under_way[usize::from(host.0)];
        under_way.push(Reverse(event));
        self.arrivals.note(host, under_way.peek());
    }

    /// Sends news along a wire: in order, after what the weather costs.
    fn send(&mut self, id: WireId, news: FailoverEvents) {
        let Some(wire) = self.wires.get(&id) else { return };
        let (from, to, last_due) = (wire.from, wire.to, wire.last_due);
        let delay = self.weather(from, to).delay(&mut self.dice, news.bytes());
        let due = (os::elapsed() + delay.max(SOONEST)).max(last_due);
        if let Some(wire) = self.wires.get_mut(&id) {
            wire.last_due = due;
        }
        self.set_out(to, due, id, news);
    }

    fn arrive(&mut self, event: Event) {
        let Some(wire) = self.wires.get_mut(&event.wire) else { return };
        let (from, to, back) = (wire.from, wire.to, wire.back);
        if self.is_cut(from, to) {
            return self.held.push(event);
        }
        self.trace.hear(&[1, from.0.into(), to.0.into(), event.news.bytes() as u64]);
        let is_taken = self.wires.get_mut(&event.wire).is_some_and(|wire| wire.take(event.news));
        if !is_taken {
            // Nobody is there for it: the machine says so.
            self.break_off(event.wire);
            self.break_off(back);
        }
    }

    fn break_off(&mut self, id: WireId) {
        if let Some(wire) = self.wires.get_mut(&id) {
            wire.break_off();
        }
    }

    /// Sends on what was held, as far as nothing holds it any more; a cut further on holds it again.
    fn release(&mut self) {
        let (now, held) = (os::elapsed(), std::mem::take(&mut self.held));
        for event in held {
            let Some(wire) = self.wires.get(&event.wire) else { continue };
            let to = wire.to;
            if self.is_cut(wire.from, to) {
                self.held.push(event);
                continue;
            }
            let due = now + self.dice.ms(1..KNOCK_AGAIN.as_millis() as u64);
            if let Some(wire) = self.wires.get_mut(&event.wire) {
                wire.last_due = due.max(wire.last_due);
                let due = wire.last_due;
                self.set_out(to, due, event.wire, event.news);
            }
        }
    }

    /// One attempt to connect; `None` = no answer.
    fn connect(&mut self, network: &Network, from: Place, address: &str) -> Option<io::Result<Socket>> {
        let refused = || Some(Err(io::Error::from(io::ErrorKind::ConnectionRefused)));
        let Some(to) = self.owners.get(address).copied() else { return refused() };
        if self.is_cut(from, to) || self.is_cut(to, from) {
            return None;
        }
        let Some(listening) = self.listening.get_mut(address) else { return refused() };
        let (there, back) = (self.next_wire, self.next_wire + 1);
        self.next_wire += 2;
        self.wires.insert(there, Wire::new(from, to, back));
        self.wires.insert(back, Wire::new(to, from, there));
        listening.incoming.push_back((Socket::new(network.clone(), there, back), from));
        listening.waiting.take().into_iter().for_each(Waker::wake);
        Some(Ok(Socket::new(network.clone(), back, there)))
    }
}

impl Plug {
    async fn connect(self, address: String) -> io::Result<Socket> {
        let Self { network, place } = self;
        loop {
            let there = {
                let mut state = network.0.lock();
                let to = state.owners.get(&address).copied().unwrap_or(place);
                let weather = state.weather(place, to);
                weather.delay(&mut state.dice, 0)
            };
            tokio::time::sleep(there).await;
            let answer = network.0.lock().connect(&network, place, &address);
            match answer {
                Some(socket) => return socket,
                None => tokio::time::sleep(KNOCK_AGAIN).await,
            }
        }
    }
}

impl std::fmt::Debug for Plug {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Plug({})", self.place.0)
    }
}

impl Net for Plug {
    fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let mut state = self.network.0.lock();
        if state.listening.contains_key(address) {
            return Err(io::Error::from(io::ErrorKind::AddrInUse));
        }
        state.owners.insert(address.to_owned(), self.place);
        state.listening.insert(address.to_owned(), Listening::default());
        Ok(Box::new(Acceptor::new(self.network.clone(), address.to_owned())))
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Stream>> {
        let socket = self.clone().connect(address.to_owned());
        Box::pin(async { Ok(Box::new(socket.await?) as Stream) })
    }
}

impl Dialer for Plug {
    fn dial(&self, address: &str) -> Dialing {
        let socket = self.clone().connect(address.to_owned());
        Box::pin(async { Ok(Box::new(socket.await?) as Box<dyn Connection>) })
    }
}

//! The signals that `busbar lock` passes on to its command.

use std::{fs, future::poll_fn, io, task::Poll};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use crate::output;

/// The signals that ask a process to exit.
pub(super) const STOPS: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
const OTHERS: [Signal; 4] = [Signal::USR1, Signal::USR2, Signal::WINCH, Signal::TSTP];

/// Listens for the rest of the process's life.
pub(super) struct Relay(Vec<(Signal, unix::Signal)>);

impl Relay {
    /// Leaves out the signals that the caller has ignored, as `nohup` does, so that the command ignores them too.
    pub(super) fn listen() -> io::Result<Self> {
        let ignored = ignored_signals().unwrap_or(0);
        let wanted = STOPS.into_iter().chain(OTHERS).filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0);
        let listeners = wanted.map(|signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)));
        listeners.collect::<io::Result<_>>().map(Self)
    }

    /// Waits for a signal to pass on. Cancel safe.
    pub(super) async fn next(&mut self) -> Signal {
        loop {
            let received = poll_fn(|context| {
                let mut listeners = self.0.iter_mut();
                let ready =
                    listeners.find_map(|(signal, listener)| listener.poll_recv(context).is_ready().then_some(*signal));
                ready.map_or(Poll::Pending, Poll::Ready)
            });
            let signal = received.await;
            if signal != Signal::TSTP {
                return signal;
            }
            output::diagnose("warning: busbar lock can't be suspended, because that would end its command");
        }
    }

    /// Waits for a signal that asks this process to exit. Cancel safe.
    pub(super) async fn next_stop(&mut self) {
        while !STOPS.contains(&self.next().await) {}
    }
}

/// A mask with bit 0 for signal 1. Only Linux tells it without unsafe code.
fn ignored_signals() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

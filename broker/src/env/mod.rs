//! The seams: everything through which a node touches the outside world. It takes them by injection ([`Env`]), so that
//! a simulation can stand in for each. Random numbers are the exception: openraft asks for them without a way to hand
//! anything in, so a simulation has to own the process's source of them (`getrandom`) anyway.

use std::sync::Arc;

pub mod clock;
pub mod descriptors;
pub mod disk;
pub mod net;
pub mod state;
pub mod task;

pub use clock::{Clock, SystemClock};
pub use disk::{Disk, OpenState, SystemDisk};
pub use net::{Net, Tcp};
pub use state::{StateError, StateStore};
pub use task::{Blocking, Tasks};

/// What one node is given of the world.
#[derive(Clone)]
pub struct Env {
    /// What time it is.
    pub clock: Arc<dyn Clock>,
    /// Where its data is.
    pub disk: Arc<dyn Disk>,
    /// How it is reached, and reaches others.
    pub net: Arc<dyn Net>,
    /// Where work runs that blocks.
    pub blocking: Blocking,
}

impl Env {
    /// The real clock and network, with this disk.
    pub fn system(disk: impl Disk + 'static) -> Self {
        Self { clock: Arc::new(SystemClock), disk: Arc::new(disk), net: Arc::new(Tcp), blocking: Blocking::Threads }
    }
}

//! The policies that act within one topic's producer. `routing` has those that involve other topics.
//!
//! | module | job |
//! |---|---|
//! | `role` | what a producer is used for, and the policies that it is exempt from |
//! | `settings` | the values in force: policy over code over default |
//! | `faults` | injected delays, aborts and duplicates |
//! | `effects` | what policies did to a batch, and to all of a producer's records |

mod effects;
pub(super) mod faults;
mod role;
mod settings;

pub(crate) use self::{
    effects::{BatchEffects, EffectTotals},
    role::Role,
    settings::Settings,
};

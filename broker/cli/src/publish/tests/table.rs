//! What each option of a publish must do, in each kind of topic, under each policy, by each way to publish.

/// Declares an enum with the list of its variants, so that none can be left out of the table.
macro_rules! dimension {
    ($name:ident: $($variant:ident),+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum $name { $($variant),+ }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$variant),+];
        }
    };
}

dimension!(PublishOption: Key, IdempotencyKey, Condition, Atomic, Partition, DeliveryTime, Expiry, KeyExpiry, Tombstone);
dimension!(Kind: Plain, Compacted, Indexed, Retention);
dimension!(Routing: Unrouted, Split, Shadow);
dimension!(Way: Rust, Command, Http);

#[derive(Clone, Copy, Debug)]
pub(super) struct Cell {
    pub(super) option: PublishOption,
    pub(super) kind: Kind,
    pub(super) routing: Routing,
    pub(super) way: Way,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// The option and the policy both take effect.
    Acts,
    /// Nothing is stored, and the error has these words.
    Refused(&'static str),
    /// The option takes effect and the policy does not, as this sentence of `POLICY_RULES.md` says.
    Exception(&'static str),
}

const NAMES_PARTITION: &str = "A record stays if it names a partition";
const IS_ATOMIC: &str = "The records of a transaction or an atomic list are never split, shadowed or duplicated.";
const IS_CONDITIONAL: &str =
    "Neither are those of a conditional publish, or of any other write to a key's path in HTTP.";

impl Cell {
    pub(super) fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for &option in PublishOption::ALL {
            for &kind in Kind::ALL {
                for &routing in Routing::ALL {
                    cells.extend(Way::ALL.iter().map(|&way| Self { option, kind, routing, way }));
                }
            }
        }
        cells
    }

    /// No pattern here is a wildcard, so a new option, kind, policy or way does not compile without its cells.
    pub(super) fn expected(self) -> Expected {
        use self::{Expected::*, Kind::*, PublishOption::*, Routing::*, Way::*};

        match (self.option, self.kind, self.routing, self.way) {
            (
                Key | Expiry | Tombstone,
                Plain | Compacted | Indexed | Retention,
                Unrouted | Split | Shadow,
                Rust | Command | Http,
            ) => Acts,

            (IdempotencyKey, Plain | Compacted | Indexed | Retention, Unrouted | Split | Shadow, way) => match way {
                Rust | Http => Acts,
                Command => Refused("unexpected argument '--idempotency-key'"),
            },

            (Condition, kind, routing, Rust | Command | Http) => match (kind, routing) {
                (Plain | Compacted | Retention, Unrouted | Split | Shadow) => Refused("has no key index"),
                (Indexed, Unrouted) => Acts,
                (Indexed, Split | Shadow) => Exception(IS_CONDITIONAL),
            },

            (Atomic, kind, routing, Rust | Command | Http) => match (kind, routing) {
                (Indexed, Unrouted | Split | Shadow) => Refused("takes no transactions"),
                (Plain | Compacted | Retention, Unrouted) => Acts,
                (Plain | Compacted | Retention, Split | Shadow) => Exception(IS_ATOMIC),
            },

            // The partition is not that of the record's key.
            (Partition, kind, routing, Rust | Command | Http) => match (kind, routing) {
                (Indexed, Unrouted | Split | Shadow) => Refused("name no partition"),
                (Plain | Compacted | Retention, Unrouted | Shadow) => Acts,
                (Plain | Compacted | Retention, Split) => Exception(NAMES_PARTITION),
            },

            // Only a store takes it, and the tests of keys cover those.
            (KeyExpiry, Plain | Compacted | Indexed | Retention, Unrouted | Split | Shadow, Rust | Command | Http) => {
                Refused("expir")
            }

            // The delay is longer than the retention.
            (DeliveryTime, kind, Unrouted | Split | Shadow, Rust | Command | Http) => match kind {
                Plain | Compacted | Indexed => Acts,
                Retention => Refused("beyond the topic's retention"),
            },
        }
    }

    pub(super) fn topic(self) -> String {
        topic(self.kind, self.routing)
    }

    /// The key of the cell's records, which no other cell in its topic has.
    pub(super) fn key(self) -> String {
        format!("{:?}-{:?}", self.option, self.way)
    }
}

pub(super) fn topic(kind: Kind, routing: Routing) -> String {
    format!("{kind:?}-{routing:?}").to_lowercase()
}

/// The target of a topic's split or shadow, which is of the same kind.
pub(super) fn target(topic: &str) -> String {
    format!("{topic}-target")
}

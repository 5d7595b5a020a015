//! The syntax of sizes, durations, addresses and nodes. Invariant: a printed value parses back to the same value.
//!
//! The `bytesize` crate does not fit: it accepts fractions such as `1.5GiB` and prints rounded values, which would
//! break the invariant and change the output of `busbar check-config`.

use std::{fmt, time::Duration};

use busbar_proto::{address, size};

use super::Setting;

/// A number of bytes, written `64MiB`, `10GB` or `4096`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(u64);

impl ByteSize {
    /// A size in bytes.
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }
    /// A size in MiB.
    pub const fn mib(mib: u64) -> Self {
        Self(mib << 20)
    }
    /// The number of bytes.
    pub const fn get(self) -> u64 {
        self.0
    }
    /// The number of bytes, for memory sizes.
    pub const fn as_usize(self) -> usize {
        // Busbar runs on 64-bit machines only; see the assertion below.
        self.0 as usize
    }
}
const _: () = assert!(usize::BITS == 64, "byte sizes are held in a usize");

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whole = |&(_, unit): &(&str, u64)| unit.is_power_of_two() && self.0 >= unit && self.0.is_multiple_of(unit);
        match size::UNITS.into_iter().find(whole) {
            Some((name, unit)) => write!(f, "{}{name}", self.0 / unit),
            None => write!(f, "{}B", self.0),
        }
    }
}

impl Setting for ByteSize {
    fn from_text(text: &str) -> Result<Self, String> {
        size::parse(text).map(Self)
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.to_string()))
    }
}

/// A duration in whole milliseconds, written `100ms`, `30s`, `1h 30m` or `100`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(u64);

impl Millis {
    /// A duration in milliseconds.
    pub const fn new(ms: u64) -> Self {
        Self(ms)
    }
    /// The number of milliseconds.
    pub const fn get(self) -> u64 {
        self.0
    }
    /// Converts to a [`Duration`].
    pub const fn duration(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;

        // Days are the largest unit, because a month of `humantime` is 30.44 days, which makes round values uneven.
        let days = self.0 / DAY_MS;
        if days <= 1 {
            return humantime::format_duration(self.duration()).fmt(f);
        }

        match self.0 % DAY_MS {
            0 => write!(f, "{days}days"),
            rest_ms => write!(f, "{days}days {}", humantime::format_duration(Duration::from_millis(rest_ms))),
        }
    }
}

impl Setting for Millis {
    fn from_text(text: &str) -> Result<Self, String> {
        if let Some(ms) = busbar_proto::text::whole_number(text) {
            return Ok(Self(ms));
        }

        let invalid = || format!("{text:?} is not a duration: write milliseconds or a number with ms, s, m or h");
        let duration = busbar_proto::duration::parse(text.trim()).map_err(|_| invalid())?;
        if duration.subsec_nanos() % 1_000_000 != 0 {
            return Err(format!("{text:?} is not a whole number of milliseconds"));
        }
        duration.as_millis().try_into().map(Self).map_err(|_| invalid())
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.to_string()))
    }
}

/// `host:port`; the host is a name, an IPv4 address or an IPv6 address in brackets.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    /// Creates an address. Pass an IPv6 host without brackets.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self { host: host.into(), port }
    }
    /// The host, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }
    /// The port. 0 means any free port and is valid only for listening.
    pub const fn port(&self) -> u16 {
        self.port
    }
    /// Whether the host means "all interfaces". Other machines can't connect to such an address.
    pub fn is_wildcard(&self) -> bool {
        self.host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }
    /// Whether the address can be advertised to other processes.
    pub fn is_reachable(&self) -> bool {
        self.port != 0 && !self.is_wildcard()
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&address::format(&self.host, self.port))
    }
}

impl Setting for HostPort {
    fn from_text(text: &str) -> Result<Self, String> {
        match address::parse_strict(text) {
            Ok((host, port)) => Ok(Self::new(host, port)),
            Err(_) => Err(format!("{text:?} is not an address: write host:port, such as 127.0.0.1:7400")),
        }
    }

    fn to_toml(&self) -> Option<toml::Value> {
        Some(toml::Value::String(self.to_string()))
    }
}

/// A node that bootstraps the cluster: a table `{ id, address, peer_address }` in the file, or
/// `ID=ADDRESS/PEER_ADDRESS` as text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialNode {
    /// The node id, from 1.
    pub id: u64,
    /// The address for clients.
    pub address: HostPort,
    /// The address for other nodes.
    pub peer_address: HostPort,
}

impl InitialNode {
    const FIELDS: [&str; 3] = ["id", "address", "peer_address"];
}

impl Setting for InitialNode {
    fn from_text(text: &str) -> Result<Self, String> {
        let invalid = || format!("{text:?} is not a node: write ID=ADDRESS/PEER_ADDRESS");
        let (id, addresses) = text.split_once('=').ok_or_else(invalid)?;
        let (address, peer_address) = addresses.split_once('/').ok_or_else(invalid)?;
        Ok(Self {
            id: u64::from_text(id)?,
            address: HostPort::from_text(address)?,
            peer_address: HostPort::from_text(peer_address)?,
        })
    }

    fn from_toml(value: &toml::Value) -> Result<Self, String> {
        let table = match value {
            toml::Value::Table(table) => table,
            toml::Value::String(text) => return Self::from_text(text),
            other => return Err(format!("expected a table for a node, found {}", other.type_str())),
        };
        if let Some(unknown) = table.keys().find(|name| !Self::FIELDS.contains(&name.as_str())) {
            return Err(format!("unknown key {unknown:?} of a node: the keys are {}", Self::FIELDS.join(", ")));
        }

        let field = |name: &str| table.get(name).ok_or_else(|| format!("a node is missing the key {name:?}"));
        Ok(Self {
            id: u64::from_toml(field("id")?)?,
            address: HostPort::from_toml(field("address")?)?,
            peer_address: HostPort::from_toml(field("peer_address")?)?,
        })
    }

    fn to_toml(&self) -> Option<toml::Value> {
        let [id, address, peer_address] = Self::FIELDS.map(str::to_owned);
        let table = [
            (id, self.id.to_toml()?),
            (address, self.address.to_toml()?),
            (peer_address, self.peer_address.to_toml()?),
        ];
        Some(toml::Value::Table(table.into_iter().collect()))
    }
}

//! The addresses that the host of a Kafka ACL stands for.

use std::net::IpAddr;

use ipnet::{IpAdd as _, IpNet};

/// Ignores an IPv6 zone. A listener on an IPv6 address sees IPv4 clients at mapped addresses.
pub(super) fn address(text: &str) -> Option<IpAddr> {
    Some(text.split('%').next()?.parse::<IpAddr>().ok()?.to_canonical())
}

/// One address, or a network such as `10.0.0.0/8`. Kafka stores any other host too, and it matches no caller.
pub(super) fn network(host: &str) -> Option<IpNet> {
    if !host.contains('/') {
        return address(host).map(IpNet::from);
    }
    // No caller has a mapped address. Kafka refuses such a network too.
    host.parse().ok().filter(|network: &IpNet| network.addr().to_canonical() == network.addr())
}

/// The first address of a network, and the one after its last. Each range of addresses that a set of networks does not
/// tell apart starts at such an address, unless it is below them all.
pub(super) fn boundaries(network: IpNet) -> [IpAddr; 2] {
    let after = match network {
        IpNet::V4(network) => network.broadcast().saturating_add(1).into(),
        IpNet::V6(network) => network.broadcast().saturating_add(1).into(),
    };
    [network.network(), after]
}

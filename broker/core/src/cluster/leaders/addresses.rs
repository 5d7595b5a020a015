//! The client addresses in a node's report. Only the default gRPC address is in the catalog instead.

use busbar_peer::Leaders as LeaderReport;

use crate::config::{
    HostPort, Setting as _,
    listeners::{HOST_BYTES_MAX, LISTENERS_MAX, NAME_BYTES_MAX},
};

const ADDRESS_BYTES_MAX: usize = HOST_BYTES_MAX + ":65535".len();

/// One node's listeners. An address that is empty or invalid counts as absent, and so does what exceeds the limits.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Addresses {
    kafka: Option<HostPort>,
    named: Vec<Named>,
}

#[derive(Debug, PartialEq, Eq)]
struct Named {
    name: String,
    grpc: Option<HostPort>,
    kafka: Option<HostPort>,
}

impl Addresses {
    pub(super) fn of(report: &LeaderReport) -> Self {
        let listed = report.listeners.iter().take(LISTENERS_MAX).filter(|it| it.name.len() <= NAME_BYTES_MAX);
        let named =
            listed.map(|it| Named { name: it.name.clone(), grpc: parse(&it.address), kafka: parse(&it.kafka_address) });
        Self { kafka: parse(&report.kafka_address), named: named.collect() }
    }

    pub(super) fn grpc(&self, listener: &str) -> Option<&HostPort> {
        self.find(listener)?.grpc.as_ref()
    }

    pub(super) fn kafka(&self, listener: Option<&str>) -> Option<&HostPort> {
        match listener {
            Some(name) => self.find(name)?.kafka.as_ref(),
            None => self.kafka.as_ref(),
        }
    }

    fn find(&self, name: &str) -> Option<&Named> {
        self.named.iter().find(|listener| listener.name == name)
    }
}

fn parse(text: &str) -> Option<HostPort> {
    if (1..=ADDRESS_BYTES_MAX).contains(&text.len()) { HostPort::from_text(text).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use busbar_peer::leaders::NamedListener;

    use super::*;

    #[test]
    fn a_report_is_bounded_and_no_listener_stands_in_for_another() {
        let listener = |name: &str, address: &str| NamedListener {
            name: name.to_owned(),
            address: address.to_owned(),
            kafka_address: String::new(),
        };
        let long_name = "n".repeat(33);
        let long_address = format!("{}:1", "h".repeat(260));
        let mut listeners = vec![listener("a", "h:1"), listener("b", "h"), listener("c", &long_address)];
        listeners.push(listener(&long_name, "h:1"));
        listeners.extend((4..100).map(|at| listener(&at.to_string(), "h:1")));
        let report = LeaderReport { listeners, kafka_address: "k:2".to_owned(), ..LeaderReport::default() };
        let addresses = Addresses::of(&report);
        let names = ["a", "b", "c", "d", long_name.as_str(), "7", "8"];
        assert_eq!(names.into_iter().filter(|name| addresses.grpc(name).is_some()).collect::<Vec<_>>(), ["a", "7"]);
        assert_eq!(addresses.kafka(None), Some(&HostPort::new("k", 2)));
        assert_eq!((addresses.kafka(Some("a")), addresses.kafka(Some("d"))), (None, None));
    }
}

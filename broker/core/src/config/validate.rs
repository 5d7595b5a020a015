//! Constraints between keys. Each function appends its errors, so that all are reported together.

use std::collections::HashSet;

use busbar_proto::limits;

use super::{Config, ConfigError, HostPort, listeners, remote, security};

/// Missed heartbeats before an election. With fewer, one lost packet could depose a healthy leader.
const HEARTBEATS_PER_ELECTION_MIN: u64 = 3;
const SEEDS_MAX: usize = 64;
/// Maximum length of a cluster name.
const CLUSTER_NAME_BYTES_MAX: usize = 64;

impl Config {
    pub(super) fn validate(&self, errors: &mut Vec<ConfigError>) {
        self.validate_identity(errors);
        self.validate_initial_nodes(errors);
        self.validate_seeds(errors);
        self.validate_addresses(errors);
        self.validate_raft(errors);
        self.validate_sizes(errors);
        self.validate_memory(errors);
        self.validate_groups(errors);
        self.validate_compaction(errors);
        self.validate_kafka_addresses(errors);
        self.validate_kafka(errors);
        listeners::validate(self, errors);
        remote::validate(&self.remote, errors);
        security::validate(self, errors);
    }

    fn validate_compaction(&self, errors: &mut Vec<ConfigError>) {
        let percent = self.compaction.dirty_percent;
        if percent > 100 {
            errors
                .push(ConfigError::new("compaction.dirty_percent", format!("{percent} is out of range: use 1 to 100")));
        }
    }

    fn validate_identity(&self, errors: &mut Vec<ConfigError>) {
        let name = &self.cluster.name;
        let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        if name.is_empty() || name.len() > CLUSTER_NAME_BYTES_MAX || !name.chars().all(legal) {
            let rule =
                format!("{name:?} is not a valid cluster name: use 1 to {CLUSTER_NAME_BYTES_MAX} of a-z A-Z 0-9 . _ -");
            errors.push(ConfigError::new("cluster.name", rule));
        }

        if let Some(Err(rule)) = self.node.rack.as_deref().map(busbar_machine::catalog::check_rack) {
            errors.push(ConfigError::new("node.rack", rule));
        }
        if self.node.id == Some(0) {
            errors.push(ConfigError::new("node.id", "0 means \"no node\": ids start at 1"));
        }
        if !self.cluster.join.is_empty() && !self.cluster.initial_nodes.is_empty() {
            let rule =
                "can't be set together with cluster.initial_nodes: a node either joins a cluster or bootstraps it";
            errors.push(ConfigError::new("cluster.join", rule));
        }
    }

    fn validate_initial_nodes(&self, errors: &mut Vec<ConfigError>) {
        let origin = "cluster.initial_nodes";
        let nodes = &self.cluster.initial_nodes;
        let mut ids = HashSet::new();
        let mut addresses = HashSet::new();
        for node in nodes {
            if node.id == 0 {
                errors.push(ConfigError::new(origin, "0 means \"no node\": ids start at 1"));
            } else if !ids.insert(node.id) {
                errors.push(ConfigError::new(origin, format!("node {} is listed twice", node.id)));
            }
            for address in [&node.address, &node.peer_address] {
                if !address.is_reachable() {
                    errors.push(ConfigError::new(origin, unreachable(address)));
                } else if !addresses.insert(address) {
                    errors
                        .push(ConfigError::new(origin, format!("{address} is listed twice: addresses must be unique")));
                }
            }
        }

        match self.node.id {
            _ if nodes.is_empty() => {}
            None => errors
                .push(ConfigError::new("node.id", "is required with cluster.initial_nodes: set it to this node's id")),
            Some(id) if !ids.contains(&id) => {
                let listed = nodes.iter().map(|node| node.id.to_string()).collect::<Vec<_>>().join(", ");
                errors.push(ConfigError::new("node.id", format!("{id} is not among cluster.initial_nodes ({listed})")));
            }
            Some(_) => {}
        }
    }

    fn validate_seeds(&self, errors: &mut Vec<ConfigError>) {
        let cluster = &self.cluster;
        let mut seen = HashSet::new();
        if cluster.replace_dead_node && cluster.contacts().next().is_none() {
            let rule = "needs cluster.seeds or cluster.join: only a node that joins can replace another";
            errors.push(ConfigError::new("cluster.replace_dead_node", rule));
        }

        let mut refuse = |rule: String| errors.push(ConfigError::new("cluster.seeds", rule));
        for (key, is_set) in [
            ("node.id", self.node.id.is_some()),
            ("cluster.initial_nodes", !cluster.initial_nodes.is_empty()),
            ("cluster.join", !cluster.join.is_empty()),
        ] {
            if is_set && !cluster.seeds.is_empty() {
                refuse(format!("takes the place of {key}: remove that key. A node with data keeps its id"));
            }
        }

        if cluster.seeds.len() > SEEDS_MAX {
            refuse(format!("{} are too many: the maximum is {SEEDS_MAX}, and 3 are enough", cluster.seeds.len()));
        }
        for seed in &cluster.seeds {
            if !seed.is_reachable() {
                refuse(unreachable(seed));
            } else if !seen.insert(seed) {
                refuse(format!("{seed} is listed twice"));
            }
        }
    }

    fn validate_addresses(&self, errors: &mut Vec<ConfigError>) {
        let listen = &self.listen;
        for (name, bound, advertised) in [
            ("advertise", &listen.address, &listen.advertise),
            ("advertise_peer", &listen.peer_address, &listen.advertise_peer),
        ] {
            match advertised {
                Some(address) if !address.is_reachable() => {
                    errors.push(ConfigError::new(format!("listen.{name}"), unreachable(address)));
                }
                None if bound.is_wildcard() => {
                    let advice = format!(
                        "is required: clients and peers can't connect to {}, which this node listens on",
                        bound.host()
                    );
                    errors.push(ConfigError::new(format!("listen.{name}"), advice));
                }
                _ => {}
            }
        }

        if listen.address == listen.peer_address && listen.address.port() != 0 {
            let advice =
                format!("is {}, the same as listen.address: clients and peers need separate ports", listen.address);
            errors.push(ConfigError::new("listen.peer_address", advice));
        }
        let is_taken = |http: &&HostPort| http.port() != 0 && [&listen.address, &listen.peer_address].contains(http);
        if let Some(http) = listen.http_address.as_ref().filter(is_taken) {
            let advice = format!("is {http}, the address for clients or peers: HTTP needs its own port");
            errors.push(ConfigError::new("listen.http_address", advice));
        }

        for address in self.cluster.join.iter().filter(|address| !address.is_reachable()) {
            errors.push(ConfigError::new("cluster.join", unreachable(address)));
        }
    }

    fn validate_kafka_addresses(&self, errors: &mut Vec<ConfigError>) {
        let listen = &self.listen;
        let advice = match (&listen.kafka_address, &listen.advertise_kafka) {
            (None, Some(_)) => Some("has no effect without listen.kafka_address: set both or neither".to_owned()),
            (_, Some(address)) if !address.is_reachable() => Some(unreachable(address)),
            (Some(bound), None) if bound.is_wildcard() => {
                Some(format!("is required: clients can't connect to {}, which this node listens on", bound.host()))
            }
            _ => None,
        };
        errors.extend(advice.map(|advice| ConfigError::new("listen.advertise_kafka", advice)));

        let mut others = [&listen.address, &listen.peer_address].into_iter().chain(&listen.http_address);
        if let Some(kafka) = &listen.kafka_address
            && kafka.port() != 0
            && others.any(|other| other == kafka)
        {
            let advice = format!("is {kafka}, the address for clients, peers or HTTP: Kafka needs its own port");
            errors.push(ConfigError::new("listen.kafka_address", advice));
        }

        if let Some(id) = self.node.id.filter(|id| self.serves_kafka() && i32::try_from(*id).is_err()) {
            let rule = format!("{id} is too large for Kafka's protocol: the maximum is {}", i32::MAX);
            errors.push(ConfigError::new("node.id", rule));
        }
    }

    fn validate_kafka(&self, errors: &mut Vec<ConfigError>) {
        let shortest = self.kafka.session_timeout_min_ms;
        let longest = self.kafka.session_timeout_max_ms;
        if shortest > longest {
            let rule = format!("{shortest} is more than kafka.session_timeout_max_ms ({longest})");
            errors.push(ConfigError::new("kafka.session_timeout_min_ms", rule));
        }
    }

    fn validate_raft(&self, errors: &mut Vec<ConfigError>) {
        let raft = &self.raft;
        if raft.election_min_ms.get() < HEARTBEATS_PER_ELECTION_MIN.saturating_mul(raft.heartbeat_ms.get()) {
            let rule = format!(
                "{} must be at least {HEARTBEATS_PER_ELECTION_MIN} times raft.heartbeat_ms ({})",
                raft.election_min_ms, raft.heartbeat_ms
            );
            errors.push(ConfigError::new("raft.election_min_ms", rule));
        }
        if raft.election_max_ms <= raft.election_min_ms {
            let rule = format!(
                "{} must be more than raft.election_min_ms ({}): the range keeps replicas from campaigning at once",
                raft.election_max_ms, raft.election_min_ms
            );
            errors.push(ConfigError::new("raft.election_max_ms", rule));
        }
    }

    fn validate_groups(&self, errors: &mut Vec<ConfigError>) {
        let shards = self.groups.shards;
        let timeout = self.groups.session_timeout_ms;
        if shards > limits::GROUP_SHARDS_MAX {
            let rule = format!("{shards} is too many: the maximum is {}", limits::GROUP_SHARDS_MAX);
            errors.push(ConfigError::new("groups.shards", rule));
        }
        if timeout.get() > limits::SESSION_TIMEOUT_MS_MAX {
            let rule = format!("{timeout} is too long: the maximum is {} ms", limits::SESSION_TIMEOUT_MS_MAX);
            errors.push(ConfigError::new("groups.session_timeout_ms", rule));
        }
    }

    fn validate_sizes(&self, errors: &mut Vec<ConfigError>) {
        let node = self.limits.node_in_flight_bytes;
        let partition = self.limits.partition_in_flight_bytes;
        if partition > node {
            let rule = format!("{partition} is more than limits.node_in_flight_bytes ({node})");
            errors.push(ConfigError::new("limits.partition_in_flight_bytes", rule));
        }
    }
}

pub(super) fn unreachable(address: &HostPort) -> String {
    format!("{address} is not reachable: use a specific host and a port other than 0")
}

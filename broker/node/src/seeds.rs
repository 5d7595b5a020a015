//! How a node with an empty data directory finds its cluster through `cluster.seeds`. See
//! `docs/internals/decisions/0055-seeds-found-a-cluster-together.md`.
//!
//! Invariant: a cluster is founded only by directories that were all empty at one moment. Otherwise the seeds could
//! found a second cluster beside an existing one. A *ticket* is a random number that names an empty directory, and a
//! directory that has got a node id is never empty again under that ticket. So if two rounds of questions find the same
//! tickets, all directories were empty between the rounds. A node that has an id responds with ticket 0.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use busbar_broker::{
    cluster::local_node::AdvertisedAddresses,
    config::Config,
    data_dir::{Founder, Origin},
    telemetry::LogRateLimiter,
    tls::Tls,
};
use busbar_env::{Clock, Tasks, net::Listener};
use busbar_listener::grpc::seed::{EmptyNodeServer, describe_founders};
use busbar_peer::DescribeSeedResponse;
use busbar_raft::network::rpc_client::RpcClient;
use futures::future::join_all;

use super::{
    bootstrap::CATALOG_VOTERS_MAX,
    guard::PEER_WAIT,
    join::{Membership, join_at},
};

/// Between two rounds, the members of a cluster that knows this address have time to connect.
const ROUND_DELAY: Duration = PEER_WAIT;

/// The search of one empty node.
pub(super) struct Search<'a> {
    pub(super) config: &'a Config,
    pub(super) advertised: &'a AdvertisedAddresses,
    pub(super) rpc: &'a RpcClient,
    pub(super) ticket: u64,
}

/// An address, and the response of the node there.
type Response = (String, Result<DescribeSeedResponse, String>);

/// What follows from one round of responses.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Another seed has founded the cluster with this directory.
    Founded(Vec<Founder>),
    /// The nodes at these addresses have a cluster.
    Join(Vec<String>),
    /// All seeds are empty. These are their directories.
    Empty(Vec<Founder>),
    /// The node can neither found nor join a cluster yet, for the given reason.
    Wait(String),
}

impl Search<'_> {
    /// Serves the peer port and asks the seeds until this node has an id, however long that takes. Returns the port.
    pub(super) async fn run(
        self,
        listener: Box<dyn Listener>,
        (tls, clock, tasks): (&Arc<Tls>, &Arc<dyn Clock>, &Tasks),
    ) -> (Membership, Box<dyn Listener>) {
        let own = self.description();
        let log = LogRateLimiter::default();
        let server = EmptyNodeServer::start(listener, own.clone(), tls.clone(), clock.clone(), tasks);

        // The seeds' directories, if the last round found all of them empty.
        let mut empty_before = None;
        let membership = loop {
            // A member that connects proves that a cluster exists, even if all seeds have lost their data.
            let responses = self.ask(&own.seeds, server.members()).await;
            let verdict = judge(&own, &self.advertised.peer, &responses);
            let previous_round = empty_before.take();
            let reason = match verdict {
                Verdict::Founded(founders) => match self.found(founders) {
                    Some(membership) => break membership,
                    None => "the founders don't include this node".to_owned(),
                },
                Verdict::Empty(seeds) => {
                    if !server.members().is_empty() {
                        "a member has just connected".to_owned()
                    } else if previous_round.as_ref() != Some(&seeds) {
                        // Only a second round with the same tickets proves that all were empty at one moment.
                        empty_before = Some(seeds);
                        "all seeds are empty".to_owned()
                    } else if let Some(membership) = self.found(seeds) {
                        break membership;
                    } else {
                        "the first seeds are founding the cluster".to_owned()
                    }
                }
                Verdict::Join(addresses) => {
                    // The join may give this directory an id, so no other seed may count it as empty meanwhile.
                    server.set_ticket(0);
                    let joined = join_at(&addresses, self.config, self.advertised, self.rpc, self.ticket).await;
                    match joined {
                        Ok(membership) => break membership,
                        Err(message) => format!("a cluster exists, but it can't be joined yet: {message}"),
                    }
                }
                Verdict::Wait(reason) => reason,
            };

            // The directory is still empty, also after a failed join.
            server.set_ticket(self.ticket);
            let awaits_second_round = empty_before.is_some();
            if !awaits_second_round && log.note(clock.now()).is_some() {
                tracing::info!(reason, "this node is empty, and looks for its cluster at cluster.seeds");
            }
            tokio::time::sleep(ROUND_DELAY).await;
        };

        (membership, server.stop().await)
    }

    fn description(&self) -> DescribeSeedResponse {
        let cluster = &self.config.cluster;
        let seeds = cluster.seeds.iter().map(ToString::to_string).collect();
        DescribeSeedResponse { cluster: cluster.name.clone(), ticket: self.ticket, seeds, founders: Vec::new() }
    }

    async fn ask(&self, seeds: &[String], mut addresses: BTreeSet<String>) -> Vec<Response> {
        addresses.extend(seeds.iter().cloned());
        addresses.remove(&self.advertised.peer);

        let ask = async |address: String| {
            let response = self.rpc.describe_seed(&address).await.map_err(|refusal| refusal.message);
            (address, response)
        };
        join_all(addresses.into_iter().map(ask)).await
    }

    /// This node's membership as a founder. Only the first [`CATALOG_VOTERS_MAX`] seeds are founders; any other node
    /// gets `None`, and joins afterwards.
    fn found(&self, mut seeds: Vec<Founder>) -> Option<Membership> {
        seeds.truncate(CATALOG_VOTERS_MAX);
        let origin = Origin { founders: seeds, ..Origin::default() };
        let (node, _) = origin.founders().find(|(_, founder)| founder.ticket == self.ticket)?;
        tracing::info!(%node, "founding a new cluster, because all seeds are empty");
        Some(Membership::stored(self.config, node, String::new(), origin))
    }
}

/// The response of a node with an id to the questions of empty nodes.
pub(super) fn member_description(config: &Config, origin: &Origin) -> DescribeSeedResponse {
    let founders = describe_founders(&origin.founders);
    DescribeSeedResponse { cluster: config.cluster.name.clone(), founders, ..DescribeSeedResponse::default() }
}

/// Judges the `responses` to the node that `own` describes, which is at `address`.
///
/// One node with a cluster is enough to join it. Founding a cluster needs every seed to be empty, and no obstacle.
fn judge(own: &DescribeSeedResponse, address: &str, responses: &[Response]) -> Verdict {
    let mut members = Vec::new();
    let mut obstacle = None;
    let mut empty = vec![Founder { ticket: own.ticket, peer_address: address.to_owned() }];
    for (at, response) in responses {
        let seed = match response {
            Ok(seed) => seed,
            Err(message) => {
                obstacle = Some(message.clone());
                continue;
            }
        };

        let has_node_id = seed.ticket == 0;
        let names_this_founder = seed.founders.iter().any(|founder| founder.ticket == own.ticket);
        if seed.cluster != own.cluster {
            obstacle = Some(format!("{at} belongs to cluster {:.64}: check cluster.name", seed.cluster));
        } else if names_this_founder {
            let founders = seed.founders.iter().cloned();
            let founders = founders.map(|it| Founder { ticket: it.ticket, peer_address: it.peer_address });
            return Verdict::Founded(founders.collect());
        } else if has_node_id {
            members.push(at.clone());
        } else if seed.seeds != own.seeds {
            obstacle = Some(format!("{at} has other cluster.seeds: use the same list, in the same order"));
        } else if let Some(same_node) = empty.iter().find(|known| known.ticket == seed.ticket) {
            let advice = "list each seed once, with the peer address that it advertises";
            obstacle = Some(format!("{at} and {} are the same node: {advice}", same_node.peer_address));
        } else {
            empty.push(Founder { ticket: seed.ticket, peer_address: at.clone() });
        }
    }

    if !members.is_empty() {
        return Verdict::Join(members);
    }

    // In the configured order, so that all seeds get the same list. `None` unless every seed was found empty.
    let empty_seeds: Option<Vec<Founder>> =
        own.seeds.iter().map(|seed| empty.iter().find(|found| found.peer_address == *seed).cloned()).collect();
    if obstacle.is_none()
        && let Some(seeds) = empty_seeds
    {
        return Verdict::Empty(seeds);
    }
    Verdict::Wait(format!("no seed has a cluster, and a new one needs all of them: {}", obstacle.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn founders(tickets: [u64; 3]) -> Vec<Founder> {
        let founder = |(ticket, address): (u64, &str)| Founder { ticket, peer_address: address.to_owned() };
        tickets.into_iter().zip(["a", "b", "c"]).map(founder).collect()
    }

    fn empty(ticket: u64) -> DescribeSeedResponse {
        let seeds = ["a", "b", "c"].map(str::to_owned).to_vec();
        DescribeSeedResponse { cluster: "prod".to_owned(), ticket, seeds, founders: Vec::new() }
    }

    /// The verdict of the seed `b`, whose ticket is 2.
    fn verdict(a: DescribeSeedResponse, c: Result<DescribeSeedResponse, &str>) -> Verdict {
        judge(&empty(2), "b", &[("a".to_owned(), Ok(a)), ("c".to_owned(), c.map_err(str::to_owned))])
    }

    #[test]
    fn a_cluster_needs_all_seeds_to_be_empty() {
        assert_eq!(verdict(empty(1), Ok(empty(3))), Verdict::Empty(founders([1, 2, 3])));
        for (c, cause) in [
            (Err("c did not respond"), "did not respond"),
            (Ok(DescribeSeedResponse { cluster: "test".to_owned(), ..empty(0) }), "cluster.name"),
            (Ok(DescribeSeedResponse { seeds: vec!["c".to_owned()], ..empty(3) }), "same list"),
            (Ok(empty(2)), "c and b are the same node"),
            (Ok(empty(1)), "c and a are the same node"),
        ] {
            assert!(matches!(verdict(empty(1), c), Verdict::Wait(reason) if reason.contains(cause)), "{cause}");
        }
    }

    #[test]
    fn one_seed_with_a_cluster_is_enough_to_join() {
        assert_eq!(verdict(empty(0), Err("down")), Verdict::Join(vec!["a".to_owned()]));
    }

    #[test]
    fn only_the_directory_that_the_founders_saw_takes_their_id_for_it() {
        let founder = |tickets| DescribeSeedResponse { founders: describe_founders(&founders(tickets)), ..empty(0) };
        assert_eq!(verdict(empty(0), Ok(founder([1, 2, 3]))), Verdict::Founded(founders([1, 2, 3])));
        assert_eq!(verdict(founder([1, 9, 3]), Err("down")), Verdict::Join(vec!["a".to_owned()]), "it was wiped");
    }

    #[test]
    fn a_member_that_does_not_respond_prevents_a_new_cluster() {
        let seed = |address: &str, ticket| (address.to_owned(), Ok(empty(ticket)));
        let responses = [seed("a", 1), seed("c", 3), ("d".to_owned(), Err("down".to_owned()))];
        assert!(matches!(judge(&empty(2), "b", &responses), Verdict::Wait(_)));
    }
}

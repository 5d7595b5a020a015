//! Random histories of a classic group whose clients stall, restart and go on after they were removed.

use busbar_machine::group::{
    Group,
    kafka::{Change, Identity, JoinProgress, Phase},
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*};

use super::{World, id, key};

const PARTITIONS: u8 = 5;
const CLIENTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Waits {
    Nothing,
    Join,
    Sync,
}

/// A client knows only what the responses have told it.
#[derive(Clone, Debug)]
struct Client {
    name: String,
    generation: i32,
    waits: Waits,
    /// As the leader, the members to assign to.
    members: Vec<String>,
    partitions: Bytes,
}

struct Model {
    world: World,
    /// Includes the predecessors of restarted clients, which may still be running.
    clients: Vec<Client>,
    /// The client that has got each partition last.
    owners: [Option<usize>; PARTITIONS as usize],
}

impl Model {
    /// Every other client is static, and two instance ids go round.
    fn start_client(&mut self) {
        let number = self.clients.len();
        let name = if number.is_multiple_of(2) { format!("m{number}") } else { format!("m{number}@i{}", number % 4) };
        let waits = if self.world.join(&name, &["range"], true).is_ok() { Waits::Join } else { Waits::Nothing };
        self.clients.push(Client { name, generation: -1, waits, members: Vec::new(), partitions: Bytes::new() });
    }

    /// The client's next request, or the response to the one that waits.
    fn advance(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let world = &mut self.world;
        let identity = id(&client.name);
        let group = world.classic().clone();
        let must_join = match client.waits {
            Waits::Nothing => group.is_joining() || group.check_member(&identity, client.generation).is_err(),
            Waits::Join => match group.join_progress(&identity) {
                Ok(JoinProgress::Waiting) => false,
                Ok(JoinProgress::Joined(number)) => {
                    let members = group.members.values().filter(|_| group.leader == Some(number));
                    client.members = members.map(|member| member.join.identity.member_id.clone()).collect();
                    client.generation = group.generation;
                    client.waits = Waits::Sync;
                    false
                }
                Ok(JoinProgress::Outdated) | Err(_) => true,
            },
            Waits::Sync => {
                let count = client.members.len();
                let share = |(at, member): (usize, &String)| {
                    (member.clone(), (0..PARTITIONS).filter(|number| usize::from(*number) % count == at).collect())
                };
                let assignments = client.members.iter().enumerate().map(share).collect();
                let sync = Change::Sync { identity: identity.clone(), generation: client.generation, assignments };
                let synced = world.apply(sync).and_then(|_| world.classic().assignment(&identity, client.generation));
                if let Ok(Some(partitions)) = synced {
                    client.partitions = partitions.clone();
                    client.waits = Waits::Nothing;
                    partitions.iter().for_each(|number| self.owners[usize::from(*number)] = Some(index));
                }
                synced.is_err()
            }
        };
        if must_join {
            client.partitions = Bytes::new();
            client.waits =
                if world.join(&client.name, &["range"], false).is_ok() { Waits::Join } else { Waits::Nothing };
        }
    }

    fn commit(&mut self, index: usize) {
        let client = &self.clients[index];
        for number in &client.partitions {
            if self.world.commit(id(&client.name), client.generation, &[key(0, (*number).into())]).is_ok() {
                assert_eq!(self.owners[usize::from(*number)], Some(index), "{client:?} commits another's partition");
                assert!(self.is_member(client), "{client:?} commits after its removal");
            }
        }
    }

    fn is_member(&self, client: &Client) -> bool {
        self.world.classic().members.values().any(|member| member.join.identity == id(&client.name))
    }
}

proptest! {
    #![proptest_config(crate::support::seeded(48))]

    #[test]
    fn only_a_partitions_last_owner_commits_and_the_group_settles(steps in vec((0..20u8, 0..CLIENTS), 1..250)) {
        let mut model = Model { world: World::new([PARTITIONS.into(), 1]), clients: Vec::new(), owners: [None; 5] };
        model.start_client();
        for (step, pick) in steps {
            let index = model.clients.len().saturating_sub(1 + pick);
            let generation = model.world.classic().generation;
            match step {
                0 => model.start_client(),
                1 => {
                    let expired = Identity { instance_id: None, ..id(&model.clients[index].name) };
                    model.world.apply(Change::Leave(vec![expired])).unwrap();
                }
                2 => drop(model.world.apply(Change::EndJoin { generation })),
                3..=6 => model.commit(index),
                _ => model.advance(index),
            }
            prop_assert!(Group::classic(model.world.group()).unwrap().generation >= generation);
        }
        for _ in 0..8 {
            (0..model.clients.len()).for_each(|index| model.advance(index));
        }
        let members = model.clients.iter().filter(|client| model.is_member(client));
        let mut read: Vec<u8> = members.flat_map(|client| client.partitions.to_vec()).collect();
        read.sort_unstable();
        match model.world.classic().phase {
            Phase::Stable => prop_assert_eq!(read, (0..PARTITIONS).collect::<Vec<_>>()),
            phase => prop_assert_eq!(phase, Phase::Empty),
        }
    }
}

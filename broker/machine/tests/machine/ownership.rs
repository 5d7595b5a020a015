//! Tests of the ownership table: its links, what follows from them, and the migration from feature level 14.

use busbar_machine::catalog::{
    Access::{Producer, Publish, ReadBack, Subscribe},
    Backup, Catalog, Command, CompanionUpload, ConfigChange, Deletion, Derivations, DerivedTopic,
    FeatureLevel::{self, V14, V15},
    Linking, Reassignment, Reconfiguration, RelationCommand, Rename, ReplicaChange, Role, Tie, Topic, TopicConfig,
    TopicKind, TrashCommand,
};
use busbar_proto::{
    NodeId, PartitionId, Reason, TopicId,
    derived::{name_before_suffix, origin_of_replies},
    limits::BATCH_BYTES_DEFAULT,
};

use crate::{
    catalog_acls::{add, assert_decides},
    catalog_placement::Cluster,
};

/// The catalogs in the buckets of `tests/released/level-*.tar.xz`.
const RELEASED: [&str; 3] = [
    include_str!("golden/level_12_catalog.json"),
    include_str!("golden/level_13_catalog.json"),
    include_str!("golden/level_14_catalog.json"),
];
const HEADER_ROOM: u32 = 4 << 10;

struct Site(Catalog);

impl Site {
    fn at(level: FeatureLevel) -> Self {
        let mut site = Self(Cluster::new("-----").0);
        site.rise_to(level);
        site
    }

    /// Also checks that the command and the state survive their encodings.
    #[track_caller]
    fn apply(&mut self, command: Command) {
        let _ = self.0.apply(Command::decode(&command.encode()).unwrap()).into_result().unwrap();
        let decoded = Catalog::decode(&self.0.encode()).unwrap();
        assert_eq!(decoded, self.0);
        assert_eq!(decoded.topics().ownership(), self.0.topics().ownership());
    }

    fn rise_to(&mut self, level: FeatureLevel) {
        self.apply(Command::RaiseFeatureLevel { level, nodes: self.0.nodes().ids().collect() });
    }

    fn topic(&self, name: &str) -> &Topic {
        self.0.topics().by_name(name).unwrap()
    }

    fn create(&mut self, names: &[&str]) {
        for name in names {
            self.create_with(name, |_| {});
        }
    }

    fn create_with(&mut self, name: &str, change: impl FnOnce(&mut TopicConfig)) {
        let mut config = TopicConfig::default();
        change(&mut config);
        self.apply(Command::CreateTopic {
            name: name.to_owned(),
            id: TopicId::from_bytes(u128::from(self.0.version()).to_be_bytes()),
            partitions: 1,
            config,
            unreachable: Vec::new(),
            node_replicas_max: None,
            properties: Default::default(),
            assignments: Vec::new(),
            raft_groups: None,
        });
    }

    fn link(&mut self, owner: &str, role: Role, topic: &str, tie: Tie) {
        let topic = self.topic(topic).id;
        let owners = vec![self.topic(owner).id];
        let wanted = Linking { topic, owners, role, tie, unreachable: Vec::new(), node_replicas_max: 100 };
        self.apply(Command::Relation(RelationCommand::Link(wanted)));
    }

    fn reconfigure(&mut self, name: &str, properties: &[(&str, &str)], change: impl FnOnce(&mut TopicConfig)) {
        let Topic { id, mut config, changes, .. } = self.topic(name).clone();
        change(&mut config);
        self.apply(Command::ReconfigureTopic(Reconfiguration {
            name: name.to_owned(),
            id,
            number: self.0.version(),
            after_changes: changes.count(),
            config,
            properties: properties.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect(),
        }));
    }

    fn limit_batches(&mut self, name: &str, bytes: u32) {
        let change = ConfigChange { max_batch_bytes: Some(bytes), ..ConfigChange::default() };
        self.apply(Command::AlterTopic { name: name.to_owned(), id: None, number: self.0.version(), change });
    }

    fn resize(&mut self, name: &str, to: u32, kept: &[&str]) {
        let topic = self.topic(name);
        self.apply(Command::ChangeReplicas(ReplicaChange {
            name: name.to_owned(),
            id: topic.id,
            number: self.0.version(),
            from: topic.config.replicas,
            to,
            unreachable: Vec::new(),
            node_replicas_max: 100,
            kept: kept.iter().map(|name| self.topic(name).id).collect(),
        }));
        for set in Vec::from_iter(self.0.placement().sets().filter(|set| set.moving_to.is_some()).cloned()) {
            self.apply(Command::FinishMove { group: set.group, move_id: set.move_id, replicas: set.target().into() });
        }
    }

    /// Moves a topic into the trash, and returns the command that undeletes it.
    fn trash(&mut self, name: &str) -> Command {
        let id = self.topic(name).id;
        let number = self.0.version();
        let deletion =
            Deletion { name: name.into(), id, number, principal: "ann".into(), now_ms: 7, spared: Vec::new() };
        self.apply(Command::Trash(TrashCommand::Delete(deletion)));
        let version = self.0.version();
        Command::Trash(TrashCommand::Undelete {
            id,
            version,
            name: name.into(),
            unreachable: Vec::new(),
            node_replicas_max: 99,
        })
    }

    fn rename(&mut self, from: &str, to: &str) {
        let id = self.topic(from).id;
        let wanted = Rename { id, from: from.into(), to: to.into(), number: self.0.version(), log_starts: Vec::new() };
        self.apply(Command::RenameTopic(wanted));
    }

    fn replicas<const N: usize>(&self, names: [&str; N]) -> [u32; N] {
        names.map(|name| self.0.replicas_of(self.topic(name)))
    }

    fn batch_limits<const N: usize>(&self, names: [&str; N]) -> [u32; N] {
        names.map(|name| self.topic(name).config.max_batch_bytes)
    }

    fn are_uploaded<const N: usize>(&self, names: [&str; N]) -> [bool; N] {
        names.map(|name| self.topic(name).config.remote.is_enabled)
    }

    fn moving_with(&self, name: &str) -> Vec<&str> {
        let topics = self.0.topics();
        let moving = topics.moving_with(self.topic(name).id).into_iter();
        let mut names: Vec<&str> = moving.map(|id| topics.by_id(id).unwrap().name.as_str()).collect();
        names.sort_unstable();
        names
    }
}

fn backed_up(config: &mut TopicConfig) {
    config.remote.start_backup(&Default::default());
}

fn opted_out(config: &mut TopicConfig) {
    config.remote.is_enabled = false;
    config.remote.backup = Backup::Off;
}

/// What the catalog decides about one topic.
#[derive(Debug, PartialEq, Eq)]
struct Decisions {
    topic: String,
    is_hidden: bool,
    should_be_remote: bool,
    lacks_backup: bool,
    /// The existing topic from whose rights those on this topic follow.
    rights_from: Option<TopicId>,
    /// The topics on one of which a replay of this topic's records needs a right.
    originals: Vec<TopicId>,
}

/// The owners of a topic as release 0.7.0 finds them, and whether they turn on its backup.
fn released_owners<'a>(catalog: &'a Catalog, topic: &Topic) -> Vec<(&'a Topic, bool)> {
    let topics = catalog.topics();
    let derived = DerivedTopic::of(topic.name.as_str()).filter(|it| !matches!(it, DerivedTopic::Replies { .. }));
    let mut owners = Vec::from_iter(derived.and_then(|it| Some((topics.by_name(it.origin())?, true))));
    for owner in topics.iter() {
        let recorded = topics.companions().of(owner.id).filter(|(name, _)| **name == topic.name);
        owners.extend(recorded.map(|(_, upload)| (owner, upload == CompanionUpload::Automatic)));
    }
    owners
}

fn released_should_be_remote(catalog: &Catalog, topic: &Topic) -> bool {
    let follows = |(owner, is_automatic): (&Topic, bool)| is_automatic && released_should_be_remote(catalog, owner);
    let remote = &topic.config.remote;
    remote.is_enabled || (remote.backup != Backup::Off && released_owners(catalog, topic).into_iter().any(follows))
}

fn released_opts_out(catalog: &Catalog, topic: &Topic) -> bool {
    let name = topic.name.as_str();
    let origin = DerivedTopic::of(name).map(DerivedTopic::origin).or_else(|| origin_of_replies(name));
    let origin = origin.and_then(|origin| catalog.topics().by_name(origin));
    let follows = origin.is_some_and(|origin| released_opts_out(catalog, origin));
    let remote = &topic.config.remote;
    topic.origin_opted_out || (!remote.is_enabled && (remote.backup == Backup::Off || follows))
}

fn sorted(ids: impl Iterator<Item = TopicId>) -> Vec<TopicId> {
    std::collections::BTreeSet::from_iter(ids).into_iter().collect()
}

/// The rules of release 0.7.0, which read names, flags and companions.
fn released_decisions(catalog: &Catalog) -> Vec<Decisions> {
    let decide = |topic: &Topic| {
        let name = topic.name.as_str();
        let is_derived = name_before_suffix(name).is_some() && !topic.lacks_origin;
        let should_be_remote = released_should_be_remote(catalog, topic);
        Decisions {
            topic: name.to_owned(),
            is_hidden: topic.matches_patterns().map_or(is_derived, |matches| !matches),
            should_be_remote,
            lacks_backup: topic.kind == TopicKind::Records && !should_be_remote && !released_opts_out(catalog, topic),
            rights_from: DerivedTopic::of(name).and_then(|it| Some(catalog.topics().by_name(it.origin())?.id)),
            originals: sorted(released_owners(catalog, topic).into_iter().map(|(owner, _)| owner.id)),
        }
    };
    catalog.topics().iter().map(decide).collect()
}

fn decisions(catalog: &Catalog) -> Vec<Decisions> {
    let topics = catalog.topics();
    let decide = |topic: &Topic| {
        // `T.replies` and the journal of a chosen topic have derived names that give no right.
        let gives_rights = DerivedTopic::of(topic.name.as_str()).is_some();
        let derived_from = topics.owners_of(topic.id).find(|(_, link)| gives_rights && link.tie == Tie::Derived);
        let originals = topics.owners_of(topic.id).filter(|(_, link)| link.role.is_part_of_owner());
        Decisions {
            topic: topic.name.to_string(),
            is_hidden: catalog.hides_from_patterns(topic),
            should_be_remote: topics.should_be_remote(topic),
            lacks_backup: topics.lacks_backup(topic),
            rights_from: derived_from.map(|(owner, _)| owner.id),
            originals: sorted(originals.map(|(owner, _)| owner.id)),
        }
    };
    topics.iter().map(decide).collect()
}

/// Compares the decisions before and after the rise to level 15, which must change no topic's settings.
#[track_caller]
fn check_migration(mut site: Site) {
    let settings = |catalog: &Catalog| -> Vec<_> {
        catalog.topics().iter().map(|topic| (topic.id, catalog.config_of(topic), topic.properties.clone())).collect()
    };
    let expected = released_decisions(&site.0);
    let settings_before = settings(&site.0);
    // At level 14, rights go by names and leftovers, as in the release.
    let derivations_before = Derivations::of(site.0.topics());
    assert_eq!(decisions(&site.0), expected);
    assert!(!String::from_utf8_lossy(&site.0.encode()).contains("ownership"));

    site.rise_to(V15);
    assert_eq!(decisions(&site.0), expected);
    assert_eq!(settings(&site.0), settings_before);
    assert_eq!(Derivations::of(site.0.topics()), derivations_before);
    assert!(String::from_utf8_lossy(&site.0.encode()).contains(r#""ownership":{"#));
}

#[test]
fn the_table_decides_as_the_last_release_on_the_released_catalogs() {
    for json in RELEASED {
        let mut site = Site(Catalog::decode(json.trim_end().as_bytes()).unwrap());
        site.rise_to(V14);
        check_migration(site);
    }
}

#[test]
fn the_table_decides_as_the_last_release_on_each_kind_of_name() {
    let private = format!("orders.replies.{}", "0f".repeat(16));
    let mut site = Site::at(V14);
    site.create(&["early.dlq", "early.replies", "early", "lone.dlq", "orders.dlq.eu"]);
    site.create_with("orders", backed_up);
    site.create_with("secret", opted_out);
    site.create_with("gone", opted_out);
    site.create(&["orders.dlq", "orders.dlq.replays", "orders.for-group.g.replay", "orders.replies", private.as_str()]);
    site.create(&[
        "secret.dlq",
        "secret.dlq.replays",
        "secret.replies",
        "gone.dlq",
        "gone.replies",
        "failed",
        "theirs",
    ]);
    site.reconfigure("failed", &[("busbar.match.patterns", "false")], |_| {});
    site.reconfigure("early.dlq", &[("busbar.match.patterns", "true")], |_| {});
    for (owner, name, upload) in [
        ("orders", "failed", CompanionUpload::Automatic),
        ("early", "failed", CompanionUpload::Automatic),
        ("orders", "theirs", CompanionUpload::Manual),
        ("early", "orders.dlq", CompanionUpload::Manual),
    ] {
        let command =
            RelationCommand::AddCompanion { topic: site.topic(owner).id, companion: name.parse().unwrap(), upload };
        site.apply(Command::Relation(command));
    }
    site.apply(Command::DeleteTopic { name: "gone".to_owned(), id: None });
    check_migration(site);
}

#[test]
fn only_a_derived_name_with_one_owner_moves_whichever_came_first() {
    let family = ["t", "t.dlq", "t.dlq.replays", "t.for-group.g.replay"];
    let mut reversed = family;
    reversed.reverse();
    for order in [family, reversed] {
        let mut site = Site::at(V15);
        site.create(&order);
        site.create(&["failed", "failed.replays", "other", "t.eu"]);
        site.link("t", Role::DeadLetters, "failed", Tie::Dedicated);
        site.link("failed", Role::Journal, "failed.replays", Tie::Approved);
        assert_eq!(site.moving_with("t"), family[1..]);
        assert_eq!(site.moving_with("failed"), ["failed.replays"]);

        site.link("other", Role::DeadLetters, "t.dlq", Tie::Unapproved);
        assert_eq!(site.moving_with("t"), ["t.for-group.g.replay"]);
    }
}

#[test]
fn a_shared_topic_stays_linked_and_hidden_when_its_owner_is_renamed() {
    let mut site = Site::at(V15);
    site.create(&["t", "t.dlq", "other"]);
    site.link("other", Role::DeadLetters, "t.dlq", Tie::Approved);
    site.rename("t", "u");

    let letters = site.topic("t.dlq");
    let owners = site.0.topics().owners_of(letters.id).map(|(owner, link)| (owner.name.as_str(), link.tie));
    assert_eq!(Vec::from_iter(owners), [("u", Tie::Former), ("other", Tie::Approved)]);
    assert!(site.0.hides_from_patterns(letters));
    assert_eq!(site.0.topics().leftovers_of("t"), [letters]);
}

/// A site on which `team` may do all that a service does with the topics `t*`, and `others` with `other` and `u`.
fn site_with_rules(topics: &[&str]) -> Site {
    let mut site = Site::at(V15);
    site.create(topics);
    for (principal, names) in [("team", "t*"), ("others", "other u")] {
        site.apply(add(&format!("allow {principal} subscribe {names}")));
        site.apply(add(&format!("allow {principal} publish {names}")));
        site.apply(add(&format!("allow {principal} group g")));
    }
    site
}

#[test]
fn rights_follow_only_the_derived_link_of_a_topic_that_exists() {
    let replays = "t.for-group.g.replay";
    let uses = [
        Subscribe("t.dlq"),
        ReadBack(replays),
        Subscribe("t.dlq.replays"),
        Publish("t.dlq.replays"),
        Producer("dlq-replay.t.dlq"),
        Subscribe(replays),
        Publish(replays),
    ];
    let mut site = site_with_rules(&["t", "other"]);
    assert_decides(&site.0, "team", &uses, &[]);

    site.create(&["t.dlq", "t.dlq.replays", replays]);
    site.link("other", Role::DeadLetters, "t.dlq", Tie::Dedicated);
    site.link("other", Role::DeadLetters, replays, Tie::Unapproved);
    assert_eq!(Derivations::of(site.0.topics()), Derivations::default(), "cached decisions stay valid");
    assert_decides(&site.0, "team", &uses, &[]);
    assert_decides(&site.0, "others", &[], &uses);

    // The shared topics keep their names, and hold records of `u`.
    site.rename("t", "u");
    assert_decides(&site.0, "team", &[Publish("t.dlq")], &uses);
    assert_decides(&site.0, "others", &[], &uses);
    assert!(Derivations::of(site.0.topics()).cause_of_denial(Subscribe("t.dlq")).is_some());

    site.apply(Command::DeleteTopic { name: "u".to_owned(), id: None });
    assert_decides(&site.0, "team", &[], &uses);
    site.apply(add("allow others subscribe t.dlq"));
    assert_decides(&site.0, "others", &[Subscribe("t.dlq"), Subscribe("t.dlq.replays")], &[]);
}

#[test]
fn a_restored_topic_stays_closed_to_the_former_name_of_its_owner() {
    // The second cluster has an unrelated topic of that name.
    for topics in [&["u", "t.dlq"][..], &["u", "t", "t.dlq"]] {
        let mut site = site_with_rules(topics);
        site.link("u", Role::DeadLetters, "t.dlq", Tie::Former);
        assert_decides(&site.0, "team", &[], &[Subscribe("t.dlq")]);
    }
}

#[test]
fn no_choice_opens_the_dead_letters_of_a_deleted_topic() {
    let reads = [Subscribe("t.dlq"), Subscribe("t.dlq.replays")];
    let mut site = site_with_rules(&["t", "t.dlq", "t.dlq.replays", "theirs"]);
    let id = site.topic("t").id;
    let spared = vec![site.topic("t.dlq").id];
    let deletion = Deletion { name: "t".into(), id, number: 1, principal: "ann".into(), now_ms: 7, spared };
    site.apply(Command::Trash(TrashCommand::Delete(deletion)));
    let version = site.0.version();
    assert_decides(&site.0, "team", &[], &reads);

    site.link("theirs", Role::DeadLetters, "t.dlq", Tie::Approved);
    assert_decides(&site.0, "team", &[], &reads);

    let undelete =
        TrashCommand::Undelete { id, version, name: "t".into(), unreachable: Vec::new(), node_replicas_max: 99 };
    site.apply(Command::Trash(undelete));
    assert_decides(&site.0, "team", &reads, &[]);
}

#[test]
fn dead_letters_from_the_trash_go_to_no_successor_of_a_renamed_owner() {
    let mut site = site_with_rules(&["t", "t.dlq", "other"]);
    site.link("other", Role::DeadLetters, "t.dlq", Tie::Dedicated);
    site.rename("t", "u");
    let id = site.topic("t.dlq").id;
    let _undelete = site.trash("t.dlq");
    let version = site.0.version();
    site.create(&["t"]);
    assert_eq!(site.0.check_undelete(id, version, "t.dlq").unwrap_err().reason, Reason::TopicExists);

    // A name that the undelete states is meant to give its rights.
    let name = "taken.dlq".to_owned();
    let undelete = TrashCommand::Undelete { id, version, name, unreachable: Vec::new(), node_replicas_max: 99 };
    site.apply(Command::Trash(undelete));
    assert_decides(&site.0, "team", &[Subscribe("taken.dlq")], &[]);
}

#[test]
fn an_earlier_topic_of_the_name_does_not_get_the_dead_letters_of_a_renamed_one() {
    let mut site = site_with_rules(&["t", "other"]);
    let undelete = site.trash("t");
    site.create(&["t", "t.dlq"]);
    site.link("other", Role::DeadLetters, "t.dlq", Tie::Dedicated);
    let letters = site.topic("t.dlq").id;
    site.rename("t", "u");

    site.apply(undelete);
    assert_decides(&site.0, "team", &[], &[Subscribe(site.0.topics().by_id(letters).unwrap().name.as_str())]);
}

#[test]
fn the_batch_limit_follows_the_largest_owner_unless_it_is_stated() {
    let mut site = Site::at(V15);
    site.create(&["t.dlq", "failed", "theirs", "small"]);
    site.create_with("t", |config| config.max_batch_bytes = 2 << 20);
    site.create_with("t.for-group.g.replay", |config| config.max_batch_bytes = 2048);
    site.link("t", Role::DeadLetters, "failed", Tie::Approved);
    site.link("small", Role::DeadLetters, "failed", Tie::Approved);
    site.link("t", Role::DeadLetters, "theirs", Tie::Unapproved);
    let names = ["t.dlq", "failed", "theirs", "t.for-group.g.replay"];
    let first = (2 << 20) + HEADER_ROOM;
    assert_eq!(site.batch_limits(names), [first, first, BATCH_BYTES_DEFAULT, 2048]);

    site.limit_batches("t.dlq", 3 << 20);
    site.limit_batches("t", 4 << 20);
    site.limit_batches("t", 1 << 20);
    assert_eq!(site.batch_limits(names), [3 << 20, (4 << 20) + HEADER_ROOM, BATCH_BYTES_DEFAULT, 2048]);
}

#[test]
fn replicas_follow_the_owners_and_only_a_dedicated_topic_loses_some() {
    let mut site = Site::at(V15);
    site.create(&["t.dlq", "t.dlq.replays", "mixed", "shared", "other", "trial"]);
    site.create_with("t", |config| config.replicas = 4);
    site.link("t", Role::DeadLetters, "mixed", Tie::Approved);
    site.link("t", Role::DeadLetters, "shared", Tie::Dedicated);
    site.link("other", Role::DeadLetters, "shared", Tie::Dedicated);
    site.link("t", Role::Shadow, "trial", Tie::Dedicated);
    let names = ["t.dlq", "t.dlq.replays", "mixed", "shared", "trial"];
    assert_eq!(site.replicas(names), [4, 4, 4, 4, 3]);

    site.resize("t", 1, &[]);
    assert_eq!(site.replicas(names), [1, 1, 4, 3, 3]);

    site.resize("t.dlq", 2, &[]);
    site.resize("t", 5, &["mixed"]);
    assert_eq!(site.replicas(names), [2, 2, 4, 5, 3]);
}

#[test]
fn replicas_that_a_move_adds_or_removes_are_handed_down() {
    let names = ["t", "t.dlq", "t.dlq.replays", "mixed"];
    let nodes = |ids: &[u64]| Vec::from_iter(ids.iter().copied().map(NodeId::new));
    let reassign = |site: &mut Site, to: &[u64]| {
        let group = site.topic("t").partitions[0];
        site.apply(Command::Reassign(Reassignment { group, partitions: [PartitionId::new(0)].into(), to: nodes(to) }));
    };

    let mut site = Site::at(V15);
    site.create(&names);
    site.link("t", Role::DeadLetters, "mixed", Tie::Approved);
    let letters = site.topic("t.dlq").partitions[0];
    let first_nodes = site.0.placement().set(letters).unwrap().replicas.clone();
    reassign(&mut site, &[1, 2, 3, 4]);
    assert_eq!(site.replicas(names), [4, 4, 4, 4]);
    let mut added = site.0.placement().set(letters).unwrap().target().iter().filter(|node| !first_nodes.contains(node));
    assert!(added.all(|node| node.get() <= 4), "only the chosen nodes are known to be running");

    site.apply(Command::MovePartition {
        topic: "t".into(),
        partition: PartitionId::new(0),
        to: nodes(&[1, 2, 3, 4, 5]),
    });
    assert_eq!(site.replicas(names), [5, 5, 5, 5]);
    let set = site.0.placement().set(site.topic("t").partitions[0]).unwrap().clone();
    site.apply(Command::CancelMove { group: set.group, move_id: set.move_id });
    assert_eq!(site.replicas(names), [3, 3, 3, 5]);

    let mut older = Site::at(V14);
    older.create(&["t", "t.dlq"]);
    reassign(&mut older, &[1, 2, 3, 4]);
    assert_eq!(older.replicas(["t", "t.dlq"]), [4, 3]);
}

#[test]
fn a_move_needs_room_for_the_replicas_that_it_hands_down() {
    let mut site = Site::at(V15);
    site.create(&["t", "t.dlq", "t.dlq.replays", "alone"]);
    let check = |name: &str, replicas: u64, max: u32| {
        let to = Vec::from_iter((1..=replicas).map(NodeId::new));
        let count = to.len();
        let command = Command::MovePartition { topic: name.into(), partition: PartitionId::new(0), to };
        site.0.check_room_to_hand_down(name, count, &command, max).map_err(|refusal| refusal.reason)
    };

    // The five nodes have 12 replicas, and each further one of "t" adds three.
    assert_eq!(check("t", 4, 3), Ok(()));
    assert_eq!(check("t", 5, 3), Err(Reason::LimitReached));
    assert_eq!(check("t", 5, 4), Ok(()));
    assert_eq!(check("t", 3, 1), Ok(()), "a move that adds nothing must work in a full cluster");
    assert_eq!(check("alone", 5, 1), Ok(()), "nothing is handed down");
}

#[test]
fn an_opt_out_ends_only_the_backups_that_hold_nothing_else() {
    let names = ["t.dlq", "t.dlq.replays", "failed", "stated", "mixed", "shared"];
    let mut site = Site::at(V15);
    for name in ["t", "other"].into_iter().chain(names) {
        site.create_with(name, backed_up);
    }
    for name in ["failed", "stated", "shared"] {
        site.link("t", Role::DeadLetters, name, Tie::Dedicated);
    }
    site.link("t", Role::DeadLetters, "mixed", Tie::Approved);
    site.link("other", Role::DeadLetters, "shared", Tie::Dedicated);
    site.reconfigure("stated", &[("busbar.backup.enable", "true")], |_| {});

    site.reconfigure("t", &[], opted_out);
    assert_eq!(site.are_uploaded(names), [false, false, false, true, true, true]);
    assert!(site.0.topics().iter().all(|topic| !site.0.topics().lacks_backup(topic)));
    assert!(site.topic("t.dlq").config.remote.was_uploaded);

    site.reconfigure("t", &[], backed_up);
    assert!(site.0.topics().iter().all(|topic| site.0.topics().should_be_remote(topic)));
}

#[test]
fn an_owner_that_is_created_later_hands_down_its_opt_out_and_no_retention() {
    let mut site = Site::at(V15);
    site.create_with("t.dlq", backed_up);
    site.create_with("t", |config| {
        opted_out(config);
        config.retention_ms = Some(1000);
    });
    assert_eq!(site.are_uploaded(["t.dlq"]), [false]);
    assert_eq!(site.topic("t.dlq").config.retention_ms, None);
}

#[test]
fn a_rename_neither_takes_a_chosen_topics_journal_away_nor_gives_it_one() {
    let mut site = Site::at(V15);
    site.create(&["t", "failed", "failed.replays", "lost", "other"]);
    site.link("t", Role::DeadLetters, "failed", Tie::Dedicated);
    site.link("t", Role::DeadLetters, "lost", Tie::Dedicated);
    site.link("failed", Role::Journal, "failed.replays", Tie::Approved);
    let check = |from: &str, to: &str| {
        let wanted = Rename {
            id: site.topic(from).id,
            from: from.to_owned(),
            to: to.to_owned(),
            number: 1,
            log_starts: Vec::new(),
        };
        site.0.check_rename(&wanted).map(|changes| changes.len()).map_err(|refusal| refusal.reason)
    };
    assert_eq!(check("failed.replays", "journal"), Err(Reason::FailedPrecondition));
    assert_eq!(check("other", "lost.replays"), Err(Reason::InvalidName));
    assert_eq!(check("other", "match.replays"), Ok(1));
    assert_eq!(check("failed", "errors"), Ok(2));
}

#[test]
fn a_shared_topic_keeps_its_backup_and_replicas_for_an_owner_in_the_trash() {
    let mut site = Site::at(V15);
    for name in ["t", "other", "shared"] {
        site.create_with(name, backed_up);
    }
    site.link("t", Role::DeadLetters, "shared", Tie::Dedicated);
    site.link("other", Role::DeadLetters, "shared", Tie::Dedicated);
    let _undelete = site.trash("t");

    site.reconfigure("other", &[], opted_out);
    site.resize("other", 1, &[]);
    assert_eq!(site.are_uploaded(["shared"]), [true]);
    assert_eq!(site.replicas(["shared"]), [3]);
}

#[test]
fn shared_dead_letters_stay_for_an_owner_in_the_trash() {
    let mut site = Site::at(V15);
    site.create(&["a", "a.dlq", "b"]);
    site.link("b", Role::DeadLetters, "a.dlq", Tie::Dedicated);
    let undelete = site.trash("b");
    let _undelete = site.trash("a");

    site.apply(undelete);
    let owners = site.0.topics().owners_of(site.topic("a.dlq").id);
    assert_eq!(Vec::from_iter(owners.map(|(owner, _)| owner.name.as_str())), ["b"]);
}

#[test]
fn a_topic_that_was_in_the_trash_alone_catches_up_with_its_owner() {
    let mut site = Site::at(V15);
    site.create(&["t", "t.dlq"]);
    let undelete = site.trash("t.dlq");
    site.limit_batches("t", 2 * BATCH_BYTES_DEFAULT);
    site.resize("t", 5, &[]);

    site.apply(undelete);
    assert_eq!(site.batch_limits(["t.dlq"]), [2 * BATCH_BYTES_DEFAULT + HEADER_ROOM]);
    assert_eq!(site.replicas(["t.dlq"]), [5]);
}

#[test]
fn dead_letters_that_are_set_aside_give_up_a_replica_for_a_drain() {
    let node = NodeId::new(5);
    let drain = Command::DrainNode { node, unreachable: Vec::new() };
    for is_drained_first in [false, true] {
        let mut site = Site::at(V15);
        site.create(&["t.dlq"]);
        site.create_with("t", |config| config.replicas = 5);
        let id = site.topic("t").id;
        let letters = site.topic("t.dlq").id;
        let _undelete = site.trash("t");
        let purge = Command::Trash(TrashCommand::Purge { id, version: site.0.version(), set_aside: vec![letters] });

        let steps = if is_drained_first { [drain.clone(), purge] } else { [purge, drain.clone()] };
        steps.into_iter().for_each(|command| site.apply(command));
        let kept = site.0.topics().by_id(letters).unwrap();
        assert_eq!(site.0.replicas_of(kept), 4);
        assert!(site.0.placement().sets_of(kept).all(|set| !set.target().contains(&node)));
    }
}

#[test]
fn a_restored_topic_may_read_its_sources_objects_after_a_rename_and_a_purge() {
    let purge = |site: &mut Site, name: &str| {
        let id = site.topic(name).id;
        let _undelete = site.trash(name);
        site.apply(Command::Trash(TrashCommand::Purge { id, version: site.0.version(), set_aside: Vec::new() }));
        id
    };
    let mut site = Site::at(V15);
    site.create_with("t", backed_up);
    let source = purge(&mut site, "t");

    // A restore below feature level 12 has recorded no ancestor.
    site.create_with("t", |config| {
        backed_up(config);
        config.remote.expires_from_ms = Some(0);
    });
    site.rename("t", "u");
    let restored = purge(&mut site, "u");
    assert_eq!(Vec::from_iter(site.0.possible_readers_of(source).into_iter().map(|(id, _)| id)), [restored]);
}

#[test]
fn a_shadow_gives_way_only_to_its_source() {
    let mut site = Site::at(V15);
    site.create(&["t", "trial", "trial.dlq", "used"]);
    site.link("t", Role::Shadow, "trial", Tie::Dedicated);
    site.link("t", Role::Shadow, "used", Tie::Approved);
    let repeats = |site: &Site, name: &str, read: &str| {
        site.0.repeats_records(site.topic(name), |topic| topic.name.as_str() == read)
    };
    assert!(!site.0.hides_from_patterns(site.topic("trial")));
    assert!(repeats(&site, "trial", "t"));
    assert!(repeats(&site, "trial.dlq", "t"));
    assert!(!repeats(&site, "trial", "used"));
    assert!(!repeats(&site, "used", "t"));

    site.reconfigure("trial", &[("busbar.match.patterns", "true")], |_| {});
    assert!(!repeats(&site, "trial", "t"));
}

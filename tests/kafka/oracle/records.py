"""Scenarios that write and read records."""

from dataclasses import replace

from oracle import batches
from oracle.batches import TIME, batch, patched
from oracle.codec import Message
from oracle.session import Session, Topic, errors
from processes import eventually

UNKNOWN_ID = bytes(range(1, 17))
MIB = 1 << 20


def produce(s: Session, title: str, topic: Topic, records: bytes | None, partition: int = 0, acks: int = -1) -> None:
    data = [{"Name": topic.name, "TopicId": topic.id, "PartitionData": [{"Index": partition, "Records": records}]}]
    s.step(title, "Produce", topic.leader, Acks=acks, TimeoutMs=60_000, TopicData=data)


def fetch(s: Session, title: str, topic: Topic, partition: Message, **request: object) -> Message:
    partitions = [{"Partition": 0, "PartitionMaxBytes": MIB, **partition}]
    topics = [{"Topic": topic.name, "TopicId": topic.id, "Partitions": partitions}]
    defaults: Message = {"ReplicaId": -1, "MaxWaitMs": 200, "MinBytes": 1, "MaxBytes": MIB, "Topics": topics}
    return s.step(title, "Fetch", topic.leader, None, **(defaults | request))


def list_offset(s: Session, title: str, topic: Topic, timestamp: int, **partition: object) -> None:
    topics = [{"Name": topic.name, "Partitions": [{"PartitionIndex": 0, "Timestamp": timestamp, **partition}]}]
    s.step(title, "ListOffsets", topic.leader, ReplicaId=-1, Topics=topics, TimeoutMs=60_000)


def missing(s: Session, topic: Topic) -> Topic:
    return replace(topic, name=s.name("missing"), id=UNKNOWN_ID)


def filled(s: Session) -> Topic:
    """Offsets 0 to 2, 3 to 5 (compressed) and 6, with times that are not in order."""
    topic = s.create_topic("filled")
    produce(s, "plain", topic, batch([10, 20, 30]))
    produce(s, "gzip", topic, batch([40, 90, 50], value=bytes(200), compression=batches.GZIP))
    produce(s, "null key and value", topic, batch([60], key=None, value=None))
    return topic


def bad_batches(s: Session) -> None:
    valid = batch([0, 1])
    damaged = {
        "wrong checksum": patched(valid, batches.CRC_AT, ">I", 1),
        "magic 1": patched(valid, batches.MAGIC_AT, ">b", 1),
        "unknown codec": patched(valid, batches.ATTRIBUTES_AT, ">h", 7),
        "control batch": patched(valid, batches.ATTRIBUTES_AT, ">h", 0x20),
        "count too high": patched(valid, batches.COUNT_AT, ">i", 3),
        "last offset delta too high": patched(valid, batches.LAST_OFFSET_DELTA_AT, ">i", 5),
        "base offset not 0": patched(valid, 0, ">q", 5),
        "not gzip": patched(valid, batches.ATTRIBUTES_AT, ">h", batches.GZIP),
        "cut short": valid[:-3],
        "two batches": valid + valid,
        "no bytes": b"",
        "too large": batch(value=bytes(2 * MIB)),
    }
    for number, (title, records) in enumerate(damaged.items()):
        # A topic for each, so that one accepted batch does not shift the offsets of the others.
        produce(s, title, s.create_topic(f"bad-{number}"), records)


def produce_targets(s: Session) -> None:
    topic = s.create_topic("target")
    produce(s, "acks 2", topic, batch(), acks=2)
    produce(s, "missing topic", missing(s, topic), batch())
    produce(s, "missing partition", topic, batch(), partition=9)
    produce(s, "to a follower", replace(topic, leader=s.other_than(topic.leader)), batch())
    produce(s, "acks 1", topic, batch(), acks=1)
    compacted = s.create_topic("compacted", configs={"cleanup.policy": "compact"})
    produce(s, "compacted, no key", compacted, batch(key=None))
    produce(s, "compacted, 100 records", compacted, batch(range(100)))


def idempotence(s: Session) -> None:
    topic = s.create_topic("idempotent")
    request: Message = {"TransactionalId": None, "TransactionTimeoutMs": 60_000}
    eventually("producer ids are available", lambda: not errors(s.call("InitProducerId", **request)))
    first, second = (s.step("new", "InitProducerId", **request)["ProducerId"] for _ in range(2))
    s.step("again, with an id", "InitProducerId", **request, ProducerId=first, ProducerEpoch=0)
    produce(s, "sequence 0", topic, batch([0, 1], producer=(first, 0, 0)))
    produce(s, "sequence 2", topic, batch([0, 1], producer=(first, 0, 2)))
    produce(s, "sequence 0 again", topic, batch([0, 1], producer=(first, 0, 0)))
    produce(s, "sequence 0, longer", topic, batch([0, 1, 2], producer=(first, 0, 0)))
    produce(s, "gap", topic, batch(producer=(first, 0, 9)))
    for sequence in range(4, 10):
        produce(s, f"sequence {sequence}", topic, batch(producer=(first, 0, sequence)))
    produce(s, "older than five batches", topic, batch([0, 1], producer=(first, 0, 0)))
    produce(s, "new epoch, not at 0", topic, batch(producer=(first, 1, 10)))
    produce(s, "new epoch, not at 0, again", topic, batch(producer=(first, 1, 10)))
    produce(s, "new epoch", topic, batch(producer=(first, 1, 0)))
    produce(s, "old epoch", topic, batch(producer=(first, 0, 10)))
    produce(s, "unknown producer, not at 0", topic, batch(producer=(second, 0, 5)))


def fetching(s: Session) -> None:
    topic = filled(s)
    for offset in (0, 4, 7, 8, -1):
        fetch(s, f"offset {offset}", topic, {"FetchOffset": offset})
    fetch(s, "read committed", topic, {"FetchOffset": 6}, IsolationLevel=1)
    fetch(s, "partition limit of 1 byte", topic, {"PartitionMaxBytes": 1})
    fetch(s, "response limit of 1 byte", topic, {}, MaxBytes=1)
    fetch(s, "minimum not reached", topic, {"FetchOffset": 6}, MinBytes=MIB)
    fetch(s, "missing topic", missing(s, topic), {})
    fetch(s, "missing partition", topic, {"Partition": 9})
    fetch(s, "future leader epoch", topic, {"CurrentLeaderEpoch": 1000, "FetchOffset": 6})
    fetch(s, "no topics", topic, {}, Topics=[])


def fetch_sessions(s: Session) -> None:
    topic = filled(s)
    session = fetch(s, "open", topic, {"FetchOffset": 6}, SessionEpoch=0).get("SessionId", 0)
    fetch(s, "advance", topic, {"FetchOffset": 7}, SessionId=session, SessionEpoch=1)
    produce(s, "one more", topic, batch())
    fetch(s, "unchanged request", topic, {}, SessionId=session, SessionEpoch=2, Topics=[])
    fetch(s, "wrong epoch", topic, {}, SessionId=session, SessionEpoch=9, Topics=[])
    forgotten = [{"Topic": topic.name, "TopicId": topic.id, "Partitions": [0]}]
    fetch(s, "forget", topic, {}, SessionId=session, SessionEpoch=3, Topics=[], ForgottenTopicsData=forgotten)
    fetch(s, "unknown session", topic, {}, SessionId=12345, SessionEpoch=1, Topics=[])


def offsets(s: Session) -> None:
    empty, topic = s.create_topic("empty"), filled(s)
    specials = {"latest": -1, "earliest": -2}
    if s.newest:
        specials |= {"largest time": -3, "earliest local": -4, "earliest pending upload": -6}
    for title, timestamp in (specials | {"time 0": 0}).items():
        list_offset(s, title, topic, timestamp)
        list_offset(s, f"{title}, empty", empty, timestamp)
    for time in (15, 30, 45, 90, 91):
        list_offset(s, f"time +{time}", topic, TIME + time)
    list_offset(s, "missing topic", missing(s, topic), -1)
    list_offset(s, "missing partition", topic, -1, PartitionIndex=9)
    list_offset(s, "from a follower", replace(topic, leader=s.other_than(topic.leader)), -1)
    list_offset(s, "future leader epoch", topic, -1, CurrentLeaderEpoch=1000)
    epoch = s.metadata(topic.name, topic.leader)["Partitions"][0]["LeaderEpoch"]
    for title, (current, asked) in {"current": (epoch, epoch), "future": (-1, 1000), "ahead": (1000, epoch)}.items():
        partitions = [{"Partition": 0, "CurrentLeaderEpoch": current, "LeaderEpoch": asked}]
        topics = [{"Topic": topic.name, "Partitions": partitions}]
        s.step(title, "OffsetForLeaderEpoch", topic.leader, ReplicaId=-1, Topics=topics)


def deleting_records(s: Session) -> None:
    topic = filled(s)

    def delete(title: str, target: Topic, offset: int) -> None:
        topics = [{"Name": target.name, "Partitions": [{"PartitionIndex": 0, "Offset": offset}]}]
        s.step(title, "DeleteRecords", target.leader, Topics=topics, TimeoutMs=60_000)

    delete("beyond the end", topic, 8)
    delete("negative", topic, -5)
    delete("within a batch", topic, 4)
    delete("before the start", topic, 1)
    list_offset(s, "earliest", topic, -2)
    list_offset(s, "time of a deleted record", topic, TIME)
    fetch(s, "deleted", topic, {"FetchOffset": 3})
    fetch(s, "first kept", topic, {"FetchOffset": 4})
    delete("all", topic, -1)
    delete("missing topic", missing(s, topic), 0)
    delete("compacted", s.create_topic("compacted", configs={"cleanup.policy": "compact"}), 0)


SCENARIOS = [bad_batches, produce_targets, idempotence, fetching, fetch_sessions, offsets, deleting_records]

"""Kills a group's coordinator, in Busbar or Apache Kafka, under librdkafka's transactional producers.

librdkafka can stay in `send_offsets_to_transaction` beyond the timeout, until one of the producer's connections opens
or closes. These producers send offsets after the kill:

- `electing`: several that look the coordinator up during the election. They must commit.
- `default` has cached the coordinator, which has since left the metadata. librdkafka 2.16 hangs on both brokers. The
  outcome is only printed, because a later librdkafka may commit.
- `remedy` does the same with the setting that KAFKA.md recommends, and must commit.
"""

import argparse
import contextlib
import os
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from applications import SECONDS_MAX, new_topic
from clusters import SIDES, Launcher, Settings
from dev_cluster import DevCluster
from processes import eventually

REMEDY = {"connections.max.idle.ms": "10000"}
CALL_SECONDS = 30
# Each idle connection that closes is one attempt, which librdkafka drops if it has no other connection open.
REMEDY_SECONDS = 240
# A producer whose own coordinator is on the killed node sends its offsets only after the election.
ELECTING_PRODUCERS = 4
# The election outlasts librdkafka's three lookups, as on a busy machine.
BUSBAR_SETTINGS = {"BUSBAR_RAFT__ELECTION_MIN_MS": "2000", "BUSBAR_RAFT__ELECTION_MAX_MS": "2500"}
KAFKA_PROPERTIES = (("offsets.topic.num.partitions", 3), ("transaction.state.log.num.partitions", 3))
Kill = Callable[[int], object]


class Worker:
    """A transactional producer for the topic and the group that are both called `topic`."""

    def __init__(self, bootstrap: str, topic: str, name: str, settings: Mapping[str, str]) -> None:
        self.name = name
        self.topic = topic
        self.outcome = "hangs"
        self.producer = Producer(
            {"bootstrap.servers": bootstrap, "transactional.id": name, "client.id": name, **settings}
        )
        self.producer.init_transactions(SECONDS_MAX)
        with contextlib.closing(Consumer({"bootstrap.servers": bootstrap, "group.id": topic})) as consumer:
            self.group = consumer.consumer_group_metadata()

        # A daemon, so that a hung call does not keep the program from ending.
        self.thread = threading.Thread(target=self._record_outcome, daemon=True)

    def commit(self) -> None:
        self.producer.begin_transaction()
        self.producer.send_offsets_to_transaction([TopicPartition(self.topic, 0, 1)], self.group, CALL_SECONDS)
        self.producer.commit_transaction(CALL_SECONDS)

    def has_forgotten(self, node: int) -> bool:
        try:
            return node not in self.producer.list_topics(self.topic, CALL_SECONDS).brokers
        except KafkaException:
            return False

    def _record_outcome(self) -> None:
        start = time.monotonic()
        try:
            self.commit()
            self.outcome = f"commits after {time.monotonic() - start:.1f} s"
        except KafkaException as error:
            self.outcome = f"fails: {error}"


@contextlib.contextmanager
def cluster(side: str, busbar: Path, base_port: int, scratch: Path) -> Iterator[tuple[str, Kill]]:
    """Yields the bootstrap addresses of three nodes, and a function that kills a node by id."""
    if side == "kafka":
        # With the settings for tests, Kafka would need a minute to notice the kill.
        settings = Settings(measured=True, kafka_properties=KAFKA_PROPERTIES)
        with Launcher(busbar, base_port, scratch).kafka(scratch, scratch, settings) as brokers:
            pids = dict(zip(settings.node_ids, brokers.values(), strict=True))
            yield ",".join(brokers), lambda node: os.kill(pids[node], signal.SIGKILL)
    else:
        with DevCluster(busbar, scratch / "cluster", base_port, env=BUSBAR_SETTINGS) as nodes:
            bootstrap = ",".join(node["kafka_address"] for node in nodes.nodes())
            yield bootstrap, lambda node: nodes.dev("stop", "--kill", str(node))


def has_coordinator(bootstrap: str, group: str) -> bool:
    """Kafka creates the topic for offsets at the first lookup, which could hang a producer before the kill."""
    with contextlib.closing(Consumer({"bootstrap.servers": bootstrap, "group.id": group})) as consumer:
        try:
            return bool(consumer.committed([TopicPartition(group, 0)], CALL_SECONDS))
        except KafkaException:
            return False


def run(bootstrap: str, kill: Kill, settings: dict[str, str]) -> None:
    topic = new_topic(bootstrap, "lost-coordinator", 1)
    eventually("the group has a coordinator", lambda: has_coordinator(bootstrap, topic))
    electing = [Worker(bootstrap, topic, f"electing-{number}", settings) for number in range(ELECTING_PRODUCERS)]
    default = Worker(bootstrap, topic, "default", settings)
    remedy = Worker(bootstrap, topic, "remedy", settings | REMEDY)
    default.commit()
    remedy.commit()

    admin = AdminClient({"bootstrap.servers": bootstrap})
    coordinator = admin.describe_consumer_groups([topic])[topic].result(SECONDS_MAX).coordinator.id
    kill(coordinator)
    for worker in electing:
        worker.thread.start()

    eventually("`default` forgets the node", lambda: default.has_forgotten(coordinator))
    eventually("`remedy` forgets the node", lambda: remedy.has_forgotten(coordinator))
    default.thread.start()
    remedy.thread.start()

    deadline = time.monotonic() + 2 * CALL_SECONDS
    remedy.thread.join(REMEDY_SECONDS)
    for worker in [*electing, remedy, default]:
        worker.thread.join(deadline - time.monotonic())
        print(worker.name, worker.outcome)

    for worker in [*electing, remedy]:
        if not worker.outcome.startswith("commits"):
            raise AssertionError(f"{worker.name} {worker.outcome}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("busbar", type=Path)
    parser.add_argument("base_port", type=int)
    parser.add_argument("--side", choices=SIDES, default="busbar")
    parser.add_argument("--debug", action="store_true", help="print the producers' debug logs")
    arguments = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as scratch,
        cluster(arguments.side, arguments.busbar, arguments.base_port, Path(scratch)) as (bootstrap, kill),
    ):
        run(bootstrap, kill, {"debug": "eos,broker,protocol"} if arguments.debug else {})


if __name__ == "__main__":
    main()

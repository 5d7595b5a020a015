"""Uses a cluster through Kafka's own programs, clients and applications, each with its default settings."""

import argparse
import collections
import contextlib
import json
import os
import re
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from confluent_kafka import (
    TIMESTAMP_LOG_APPEND_TIME,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType
from confluent_kafka.cimpl import NewTopic

import install
import postgres
from processes import Process, eventually, free_port, output_of, running

LINES = [f"line {number}" for number in range(200)]
TEXT = "".join(f"{line}\n" for line in LINES)
SECONDS_MAX = 300


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, got {actual!r}")


def unique(stem: str) -> str:
    return f"{stem}-{os.urandom(6).hex()}"


def new_topic(bootstrap: str, stem: str, partitions: int, configs: dict[str, str] | None = None) -> str:
    """Creates a topic, and waits until each node knows it."""
    name = unique(stem)
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.create_topics([NewTopic(name, partitions, config=configs or {})])[name].result(SECONDS_MAX)
    for node in bootstrap.split(","):
        eventually("the topic is known", lambda: f"{partitions} partitions" in kcat(node, "-L", "-t", name))  # noqa: B023
    return name


def topic_configs(bootstrap: str, topic: str) -> dict[str, str]:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    (described,) = admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)]).values()
    return {name: entry.value for name, entry in described.result(SECONDS_MAX).items()}


def tool(name: str, bootstrap: str, *arguments: str, text: str = "") -> str:
    return output_of([install.kafka_tool(name), "--bootstrap-server", bootstrap, *arguments], text)


def kcat(bootstrap: str, *arguments: str, text: str = "") -> str:
    return output_of(["kcat", "-b", bootstrap, "-m", "60", *arguments], text)


def publish(bootstrap: str, topic: str, values: list[str], **settings: str) -> None:
    reports: list[KafkaError | None] = []
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, **settings})
    for value in values:
        producer.produce(topic, value, key=value, on_delivery=lambda error, _: reports.append(error))
    producer.flush(SECONDS_MAX)
    expect(reports, [None] * len(values))


def send(producer: Producer, topic: str, value: str | bytes, timestamp_ms: int) -> None:
    """Writes one record, always with the same key, and waits for its acknowledgement."""
    reports: list[KafkaError | None] = []
    producer.produce(topic, value, "key", timestamp=timestamp_ms, on_delivery=lambda error, _: reports.append(error))
    producer.flush(SECONDS_MAX)
    expect((topic, reports), (topic, [None]))


@contextlib.contextmanager
def subscribed(bootstrap: str, topic: str, group: str, protocol: str = "classic") -> Iterator[Consumer]:
    settings = {"bootstrap.servers": bootstrap, "group.id": group, "group.protocol": protocol}
    consumer = Consumer({**settings, "auto.offset.reset": "earliest"})
    try:
        consumer.subscribe([topic])
        yield consumer
    finally:
        consumer.close()


def read_until(consumer: Consumer, is_complete: Callable[[list[tuple[str, str]]], bool]) -> list[tuple[str, str]]:
    """Returns keys and values."""
    records: list[tuple[str, str]] = []

    def decoded(message: Message) -> tuple[str, str]:
        if error := message.error():
            raise KafkaException(error)
        return (message.key() or b"").decode(), (message.value() or b"").decode()

    def poll() -> bool:
        records.extend(map(decoded, consumer.consume(1000, 0.2)))
        return is_complete(records)

    try:
        eventually("all records arrive", poll, SECONDS_MAX)
    except TimeoutError:
        print(f"read so far: {records!s:.20000}")
        raise
    return records


def read_values(consumer: Consumer, count: int) -> list[str]:
    return [value for _, value in read_until(consumer, lambda records: len(records) >= count)]


def check_kcat(bootstrap: str, _: Path) -> None:
    topic = new_topic(bootstrap, "kcat", 1)
    codecs = ["none", "gzip", "snappy", "lz4", "zstd"]
    for codec in codecs:
        kcat(bootstrap, "-P", "-t", topic, "-z", codec, "-X", "enable.idempotence=true", text=TEXT)
    expect(kcat(bootstrap, "-C", "-t", topic, "-e"), TEXT * len(codecs))
    expect(kcat(bootstrap, "-C", "-t", topic, "-e", "-o", "-1"), f"{LINES[-1]}\n")
    in_group = kcat(bootstrap, "-G", topic, "-X", "auto.offset.reset=earliest", "-c", str(len(LINES)), topic)
    expect(in_group, TEXT)


def check_confluent_kafka(bootstrap: str, _: Path) -> None:
    """A group's second consumer continues where the first has committed, with each group protocol."""
    for protocol in ("classic", "consumer"):
        topic = new_topic(bootstrap, "python", 3)
        for lines in (LINES[:150], LINES[150:]):
            publish(bootstrap, topic, lines)
            with subscribed(bootstrap, topic, topic, protocol) as consumer:
                expect(sorted(read_values(consumer, len(lines))), sorted(lines))


def check_console(bootstrap: str, _: Path) -> None:
    topic = new_topic(bootstrap, "console", 1)
    tool("kafka-console-producer", bootstrap, "--topic", topic, text=TEXT)
    arguments = ["--topic", topic, "--from-beginning", "--max-messages", str(len(LINES))]
    expect(re.findall("^line.*", tool("kafka-console-consumer", bootstrap, *arguments), re.M), LINES)


def check_topic_tools(bootstrap: str, scratch: Path) -> None:
    topic = unique("tools")

    def topics(*arguments: str) -> str:
        return tool("kafka-topics", bootstrap, "--topic", topic, *arguments)

    def configs(*arguments: str) -> str:
        return tool("kafka-configs", bootstrap, "--entity-type", "topics", "--entity-name", topic, *arguments)

    topics("--create", "--partitions", "1", "--replication-factor", "3", "--config", "retention.ms=7200000")
    publish(bootstrap, topic, LINES)
    topics("--alter", "--partitions", "2")
    described = re.compile(r"PartitionCount: 2\s+ReplicationFactor: 3.*retention.ms=7200000.*Partition: 1", re.S)
    eventually("the topic has grown", lambda: described.search(topics("--describe")))
    configs("--alter", "--add-config", "retention.ms=3600000")
    eventually("the config has changed", lambda: "retention.ms=3600000" in configs("--describe"))
    (scratch / "offsets.json").write_text(json.dumps({"partitions": [{"topic": topic, "partition": 0, "offset": 50}]}))
    tool("kafka-delete-records", bootstrap, "--offset-json-file", str(scratch / "offsets.json"))
    earliest = tool("kafka-get-offsets", bootstrap, "--topic", topic, "--time", "earliest")
    expect(earliest.split(), [f"{topic}:0:50", f"{topic}:1:0"])
    expect(tool("kafka-log-dirs", bootstrap, "--describe", "--topic-list", topic).count(f'"{topic}-0"'), 3)
    topics("--delete")
    eventually("the topic is gone", lambda: topic not in tool("kafka-topics", bootstrap, "--list"))


def check_group_tool(bootstrap: str, _: Path) -> None:
    def groups(*arguments: str) -> str:
        return tool("kafka-consumer-groups", bootstrap, *arguments)

    for protocol in ("classic", "consumer"):
        name = new_topic(bootstrap, "group", 1)
        publish(bootstrap, name, LINES)
        consume = ["--topic", name, "--group", name, "--command-property", f"group.protocol={protocol}"]
        tool("kafka-console-consumer", bootstrap, *consume, "--from-beginning", "--max-messages", "150")
        # The columns are the partition, the committed offset, the end and the lag.
        expect(
            re.findall(rf"{name} +0 +(\d+) +(\d+) +(\d+)", groups("--describe", "--group", name)),
            [("150", "200", "50")],
        )
        groups("--reset-offsets", "--group", name, "--topic", name, "--to-offset", "7", "--execute")
        with subscribed(bootstrap, name, name, protocol) as consumer:
            expect(read_values(consumer, len(LINES) - 7), LINES[7:])
            expect(bool(re.search(r"Stable +1\b", groups("--describe", "--group", name, "--state"))), True)
        expect(name in groups("--list").split(), True)
        expect("successful" in groups("--delete", "--group", name), True)


@contextlib.contextmanager
def java_service(script: str, arguments: list[str | Path], scratch: Path) -> Iterator[Process]:
    """Runs a program until the end of the block, then stops it as an operator would, and prints its log."""
    log = scratch / f"{unique(script)}.log"
    try:
        with running([install.kafka_tool(script), *arguments], log) as process:
            yield process
            process.terminate()
            process.wait(SECONDS_MAX)
    finally:
        print(log.read_text())


def check_streams(bootstrap: str, scratch: Path) -> None:
    """The second instance has no local state, so its counts are right only if it restores them from the changelog."""
    lines, counts = new_topic(bootstrap, "lines", 2), new_topic(bootstrap, "counts", 2)
    expected: collections.Counter[str] = collections.Counter()

    def has_all_counts(records: list[tuple[str, str]]) -> bool:
        return dict(records) == {word: str(count) for word, count in expected.items()}

    with subscribed(bootstrap, counts, counts) as consumer:
        for instance in ("first", "second"):
            publish(bootstrap, lines, LINES)
            expected.update(TEXT.split())
            program = install.HERE / "java" / "WordCount.java"
            with java_service(
                "kafka-run-class", [program, bootstrap, lines, lines, counts, scratch / instance], scratch
            ):
                read_until(consumer, has_all_counts)


def check_versioned_store(bootstrap: str, scratch: Path) -> None:
    """The second instance has no local state, so it knows a superseded price only from the changelog."""
    prices, orders, bills = (new_topic(bootstrap, stem, 1) for stem in ("prices", "orders", "bills"))
    producer, start_ms = Producer({"bootstrap.servers": bootstrap}), int(time.time() * 1000)
    for price, after_ms in (("10", 0), ("20", 100), ("30", 200)):
        send(producer, prices, price, start_ms + after_ms)
    program = install.HERE / "java" / "PriceAtOrderTime.java"
    with subscribed(bootstrap, bills, bills) as consumer:
        for order, after_ms, price in (("new", 250, "30"), ("late", 50, "10")):
            send(producer, orders, order, start_ms + after_ms)
            arguments: list[str | Path] = [program, bootstrap, orders, prices, orders, bills, scratch / order]
            with java_service("kafka-run-class", arguments, scratch):
                expect(read_values(consumer, 1), [f"{order} at {price}"])
    # Streams adds a day to the store's hour.
    expect(topic_configs(bootstrap, f"{orders}-prices-changelog")["min.compaction.lag.ms"], str(25 * 3600 * 1000))


class ConnectWorker:
    """A distributed worker of Kafka Connect, which can be run repeatedly."""

    def __init__(self, bootstrap: str, scratch: Path, more: dict[str, str] | None = None) -> None:
        self._url, self._properties = f"http://127.0.0.1:{free_port()}", scratch / "worker.properties"
        name, converter = unique("workers"), "org.apache.kafka.connect.storage.StringConverter"
        settings = {"bootstrap.servers": bootstrap, "group.id": name, "listeners": self._url}
        settings |= {f"{kind}.storage.topic": f"{name}-{kind}" for kind in ("config", "offset", "status")}
        settings |= {"key.converter": converter, "value.converter": converter}
        # Scanning all jars by reflection would take most of the test's time.
        settings["plugin.discovery"] = "service_load"
        settings |= more or {}
        self._properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))

    def running(self) -> contextlib.AbstractContextManager[Process]:
        return java_service("connect-distributed", [self._properties], self._properties.parent)

    def create(self, connector: dict[str, str]) -> None:
        body, headers = json.dumps(connector).encode(), {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{self._url}/connectors/source/config", body, headers, method="PUT")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

        def accepts() -> bool:
            with contextlib.suppress(OSError), opener.open(request):
                return True
            return False

        eventually("the worker accepts the connector", accepts, SECONDS_MAX)


def check_connect(bootstrap: str, scratch: Path) -> None:
    """After a restart, the worker finds its connector and its position in the file in its compacted topics."""
    topic, source, worker = new_topic(bootstrap, "file", 1), scratch / "source.txt", ConnectWorker(bootstrap, scratch)
    with subscribed(bootstrap, topic, topic) as consumer:
        source.write_text(TEXT)
        with worker.running():
            worker.create({"connector.class": "FileStreamSource", "file": str(source), "topic": topic})
            expect(read_values(consumer, len(LINES)), LINES)
        with source.open("a") as appended:
            appended.write("after the restart\n")
        with worker.running():
            expect(read_values(consumer, 1), ["after the restart"])


def check_debezium(bootstrap: str, scratch: Path) -> None:
    """A heartbeat that can't be written holds up all changes behind it."""
    prefix, worker = unique("shop"), ConnectWorker(bootstrap, scratch, {"plugin.path": str(install.debezium())})
    changes, heartbeats = f"{prefix}.public.items", f"__debezium-heartbeat.{prefix}"

    def operations(consumer: Consumer, count: int) -> list[object]:
        events = [json.loads(value)["payload"] if value else None for value in read_values(consumer, count)]
        return [event and (event["op"], event["after"]) for event in events]

    with postgres.server() as port, worker.running():
        postgres.execute(port, "CREATE TABLE items (id int PRIMARY KEY, price int); INSERT INTO items VALUES (1, 10)")
        connector = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": "127.0.0.1",
            "database.port": str(port),
            "database.user": postgres.USER,
            "database.dbname": postgres.USER,
            "topic.prefix": prefix,
            "heartbeat.interval.ms": "1000",
            "value.converter": "org.apache.kafka.connect.json.JsonConverter",
        }
        worker.create(connector)
        eventually(
            "the topics exist", lambda: {changes, heartbeats} <= set(kcat(bootstrap, "-L").split('"')), SECONDS_MAX
        )
        with subscribed(bootstrap, heartbeats, f"{prefix}-heartbeats") as consumer:
            expect("ts_ms" in json.loads(read_values(consumer, 1)[0])["payload"], True)
        with subscribed(bootstrap, changes, prefix) as consumer:
            expect(operations(consumer, 1), [("r", {"id": 1, "price": 10})])
            postgres.execute(port, "UPDATE items SET price = 20; DELETE FROM items; INSERT INTO items VALUES (1, 30)")
            expected = [("u", {"id": 1, "price": 20}), ("d", None), None, ("c", {"id": 1, "price": 30})]
            expect(operations(consumer, 4), expected)


def check_sentry_topics(bootstrap: str, _: Path) -> None:
    """Each topic keeps its configs and its kind of timestamp. The first with each limit takes a record near it."""
    definitions, tried_limits = install.sentry_topics(), {0}
    expect(len(definitions), 76)
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "message.max.bytes": 64 << 20})
    admin = AdminClient({"bootstrap.servers": bootstrap})
    with contextlib.closing(Consumer({"bootstrap.servers": bootstrap, "group.id": unique("sentry")})) as consumer:
        for name, definition in sorted(definitions.items()):
            configs = definition["topic_creation_config"]
            topic = new_topic(bootstrap, name, 1, configs)
            described = topic_configs(bootstrap, topic)
            expect({key: described[key] for key in configs}, configs)

            limit = int(configs.get("max.message.bytes", 0))
            value = os.urandom(100 if limit in tried_limits else limit - 10_000)
            tried_limits.add(limit)
            sent_ms = int(time.time() * 1000) - 60_000
            send(producer, topic, value, sent_ms)
            consumer.assign([TopicPartition(topic, 0, 0)])
            (message,) = consumer.consume(1, SECONDS_MAX)
            consumer.unassign()
            expect((topic, message.error(), message.value() == value), (topic, None, True))
            kind, stored_ms = message.timestamp()
            is_stamped = configs.get("message.timestamp.type") == "LogAppendTime"
            expect((topic, kind == TIMESTAMP_LOG_APPEND_TIME, stored_ms > sent_ms), (topic, is_stamped, is_stamped))
            admin.delete_topics([topic])[topic].result(SECONDS_MAX)


CHECKS = {
    "kcat": check_kcat,
    "confluent-kafka": check_confluent_kafka,
    "console": check_console,
    "topic-tools": check_topic_tools,
    "group-tool": check_group_tool,
    "streams": check_streams,
    "connect": check_connect,
    "versioned-store": check_versioned_store,
    "debezium": check_debezium,
    "sentry-topics": check_sentry_topics,
}


def main(description: str, checks: Mapping[str, Callable[[str, Path], None]]) -> None:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("bootstrap")
    parser.add_argument("check", choices=checks)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        checks[arguments.check](arguments.bootstrap, Path(scratch))


if __name__ == "__main__":
    main(__doc__, CHECKS)

"""Uses a cluster through Kafka's own programs, kcat and confluent-kafka, each with its default settings."""

import argparse
import collections
import contextlib
import json
import os
import re
import socket
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

import install
from processes import Process, eventually, output_of, running

LINES = [f"line {number}" for number in range(200)]
TEXT = "".join(f"{line}\n" for line in LINES)
SECONDS_MAX = 300


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, got {actual!r}")


def unique(stem: str) -> str:
    return f"{stem}-{os.urandom(6).hex()}"


def new_topic(bootstrap: str, stem: str, partitions: int) -> str:
    """Creates a topic, and waits until each node knows it."""
    name = unique(stem)
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.create_topics([NewTopic(name, partitions)])[name].result(SECONDS_MAX)
    for node in bootstrap.split(","):
        eventually("the topic is known", lambda: f"{partitions} partitions" in kcat(node, "-L", "-t", name))  # noqa: B023
    return name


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
        print(f"read so far: {records}")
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


def check_transactions_are_refused(bootstrap: str, _: Path) -> None:
    """A producer that kept trying would report a timeout instead."""
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": unique("refused")})
    try:
        producer.init_transactions(SECONDS_MAX)
    except KafkaException as refusal:
        print(refusal)
        expect((refusal.args[0].fatal(), "transactions" in refusal.args[0].str()), (True, True))
    else:
        raise AssertionError("librdkafka could start transactions")
    command = ["--topic", new_topic(bootstrap, "refused", 1), "--num-records", "1", "--record-size", "1"]
    try:
        tool("kafka-producer-perf-test", bootstrap, *command, "--throughput", "-1", "--transactional-id", "refused")
    except RuntimeError as failure:
        print(failure)
        expect(("TimeoutException" in str(failure), "not support transactions" in str(failure)), (False, True))
    else:
        raise AssertionError("Java could start transactions")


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


def check_connect(bootstrap: str, scratch: Path) -> None:
    """After a restart, the worker finds its connector and its position in the file in its compacted topics."""
    topic, source, properties = new_topic(bootstrap, "file", 1), scratch / "source.txt", scratch / "worker.properties"
    with socket.create_server(("127.0.0.1", 0)) as free:
        url = f"http://127.0.0.1:{free.getsockname()[1]}"
    settings = {"bootstrap.servers": bootstrap, "group.id": f"{topic}-workers", "listeners": url}
    settings |= {f"{kind}.storage.topic": f"{topic}-{kind}" for kind in ("config", "offset", "status")}
    settings |= {f"{part}.converter": "org.apache.kafka.connect.storage.StringConverter" for part in ("key", "value")}
    # Scanning all jars by reflection would take most of the test's time.
    settings["plugin.discovery"] = "service_load"
    properties.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    connector = {"connector.class": "FileStreamSource", "file": str(source), "topic": topic}

    def create_connector() -> bool:
        body, headers = json.dumps(connector).encode(), {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{url}/connectors/file/config", body, headers, method="PUT")
        with contextlib.suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request):
            return True
        return False

    with subscribed(bootstrap, topic, topic) as consumer:
        source.write_text(TEXT)
        with java_service("connect-distributed", [properties], scratch):
            eventually("the worker accepts the connector", create_connector, SECONDS_MAX)
            expect(read_values(consumer, len(LINES)), LINES)
        with source.open("a") as appended:
            appended.write("after the restart\n")
        with java_service("connect-distributed", [properties], scratch):
            expect(read_values(consumer, 1), ["after the restart"])


CHECKS = {
    "kcat": check_kcat,
    "confluent-kafka": check_confluent_kafka,
    "transactions-are-refused": check_transactions_are_refused,
    "console": check_console,
    "topic-tools": check_topic_tools,
    "group-tool": check_group_tool,
    "streams": check_streams,
    "connect": check_connect,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bootstrap")
    parser.add_argument("check", choices=CHECKS)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        CHECKS[arguments.check](arguments.bootstrap, Path(scratch))


if __name__ == "__main__":
    main()

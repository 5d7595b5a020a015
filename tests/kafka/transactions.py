"""Uses transactions through Kafka's clients, its tool, Connect and Flink."""

import contextlib
import re
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

import install
from applications import (
    LINES,
    SECONDS_MAX,
    TEXT,
    ConnectWorker,
    expect,
    kcat,
    main,
    new_topic,
    publish,
    read_values,
    subscribed,
    tool,
)
from processes import eventually, output_of, running


def stored(bootstrap: str, topic: str, isolation: str = "read_committed") -> list[str]:
    return kcat(bootstrap, "-C", "-t", topic, "-e", "-X", f"isolation.level={isolation}").splitlines()


def transactional(bootstrap: str, name: str) -> Producer:
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": name, "transaction.timeout.ms": 600_000})
    producer.init_transactions(SECONDS_MAX)
    # Otherwise librdkafka looks a topic up only once a second.
    producer.list_topics(name, SECONDS_MAX)
    return producer


def begin(producer: Producer, topic: str, value: str) -> None:
    producer.begin_transaction()
    producer.produce(topic, value)
    expect(producer.flush(SECONDS_MAX), 0)


def check_librdkafka(bootstrap: str, _: Path) -> None:
    """Version 1 of the protocol: records and offsets share an outcome, and a new instance fences the old one."""
    name = new_topic(bootstrap, "version-1", 1)
    old = transactional(bootstrap, name)
    with contextlib.closing(Consumer({"bootstrap.servers": bootstrap, "group.id": name})) as consumer:
        for offset, value, end in ((1, "committed", old.commit_transaction), (2, "aborted", old.abort_transaction)):
            begin(old, name, value)
            offsets = [TopicPartition(name, 0, offset)]
            old.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), SECONDS_MAX)
            end(SECONDS_MAX)
            expect(consumer.committed(offsets, SECONDS_MAX)[0].offset, 1)
    begin(old, name, "fenced")
    new = transactional(bootstrap, name)
    try:
        old.commit_transaction(SECONDS_MAX)
    except KafkaException as refusal:
        expect(refusal.args[0].code(), KafkaError._FENCED)
    else:
        raise AssertionError("a fenced producer could commit")
    begin(new, name, "last")
    new.commit_transaction(SECONDS_MAX)
    eventually("only the commits are read", lambda: stored(bootstrap, name) == ["committed", "last"])
    expect(stored(bootstrap, name, "read_uncommitted"), ["committed", "aborted", "fenced", "last"])


def check_java(bootstrap: str, _: Path) -> None:
    """Version 2 of the protocol. The copier aborts some transactions, and starts again from its offsets."""
    source, target = new_topic(bootstrap, "source", 1), new_topic(bootstrap, "version-2", 1)
    publish(bootstrap, source, LINES)
    copier = ["org.apache.kafka.tools.TransactionalMessageCopier", "--broker-list", bootstrap, "--enable-random-aborts"]
    copier += ["--input-topic", source, "--input-partition", "0", "--output-topic", target, "--transaction-size", "25"]
    copier += ["--transactional-id", target, "--consumer-group", target, "--use-group-metadata"]
    output_of([install.kafka_tool("kafka-run-class"), *copier])
    eventually("each record is copied once", lambda: stored(bootstrap, target) == LINES)


def check_tool(bootstrap: str, _: Path) -> None:
    def transactions(*arguments: str) -> str:
        command = ["org.apache.kafka.tools.TransactionsCommand", "--bootstrap-server", bootstrap, *arguments]
        return output_of([install.kafka_tool("kafka-run-class"), *command])

    name = new_topic(bootstrap, "tool", 1)
    partition = ["--topic", name, "--partition", "0"]
    first = transactional(bootstrap, name)
    begin(first, name, "terminated")
    publish(bootstrap, name, ["plain"])
    expect(stored(bootstrap, name), [])
    expect(re.findall(rf"{name}\s.*\s(\w+)\s*$", transactions("list"), re.M), ["Ongoing"])
    described = transactions("describe", "--transactional-id", name).splitlines()[1].split()
    expect((described[4:6], described[-1]), (["Ongoing", "600000"], f"{name}-0"))
    producers = [line.split() for line in transactions("describe-producers", *partition).splitlines()]
    expect([row[-1] for row in producers if row[0] == described[2]], ["0"])
    expect(name in transactions("find-hanging", "--max-transaction-timeout", "0", *partition), False)
    transactions("forceTerminateTransaction", "--transactionalId", name)
    eventually("readers go on", lambda: stored(bootstrap, name) == ["plain"])

    second = transactional(bootstrap, name)
    begin(second, name, "aborted")
    publish(bootstrap, name, ["last"])
    transactions("abort", *partition, "--start-offset", "3")
    arguments = ["--topic", name, "--from-beginning", "--isolation-level", "read_committed", "--max-messages", "2"]
    expect(re.findall(r"^\w+$", tool("kafka-console-consumer", bootstrap, *arguments), re.M), ["plain", "last"])


def check_connect(bootstrap: str, scratch: Path) -> None:
    """A killed worker's successor repeats no line."""
    topic, source = new_topic(bootstrap, "file", 1), scratch / "source.txt"
    settings = {"exactly.once.source.support": "enabled", "scheduled.rebalance.max.delay.ms": "0"}
    worker = ConnectWorker(bootstrap, scratch, settings)
    with subscribed(bootstrap, topic, topic) as consumer:
        source.write_text(TEXT)
        with worker.running() as process:
            worker.create({"connector.class": "FileStreamSource", "file": str(source), "topic": topic})
            expect(read_values(consumer, len(LINES)), LINES)
            process.kill()
        with source.open("a") as appended:
            appended.write("after the kill\n")
        with worker.running():
            expect(read_values(consumer, 1), ["after the kill"])


def check_flink(bootstrap: str, scratch: Path) -> None:
    """After a failure, the sink finds its open transactions by their epochs, or by listing them."""
    classes, count = f"{install.flink()}/*:{scratch}", 20_000
    program = install.HERE / "java" / "FailingSequence.java"
    output_of(["javac", "-Xlint:all", "-Werror", "-cp", classes, "-d", scratch, program])
    java = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", f"-Djava.io.tmpdir={scratch}"]
    java += ["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", classes, program.stem]
    for naming in ("INCREMENTING", "POOLING"):
        topic, log = new_topic(bootstrap, "flink", 3), scratch / f"{naming}.log"
        try:
            with running([*java, bootstrap, topic, str(count), naming], log) as job:
                expect(job.wait(SECONDS_MAX), 0)
        finally:
            print(log.read_text())
        expect(len(set(re.findall("planned failure .*", log.read_text()))), 2)
        eventually("all is committed", lambda: len(stored(bootstrap, topic)) >= count)  # noqa: B023
        expect(sorted(map(int, stored(bootstrap, topic))), list(range(1, count + 1)))
        aborted = len(stored(bootstrap, topic, "read_uncommitted")) - count
        print(f"{naming}: {count} records committed once each, {aborted} aborted")


CHECKS = {
    "librdkafka": check_librdkafka,
    "java": check_java,
    "tool": check_tool,
    "connect": check_connect,
    "flink": check_flink,
}

if __name__ == "__main__":
    main(__doc__, CHECKS)

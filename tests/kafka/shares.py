"""Uses share groups through Kafka's tools and confluent-kafka."""

import collections
import json
import re
from pathlib import Path

from confluent_kafka import AcknowledgeType, ShareConsumer

import install
from applications import LINES, SECONDS_MAX, expect, main, new_topic, publish, tool
from processes import eventually, output_of


def run(name: str, bootstrap: str, *arguments: str) -> str:
    command = [f"org.apache.kafka.tools.{name}", "--bootstrap-server", bootstrap, *arguments]
    output = output_of([install.kafka_tool("kafka-run-class"), *command], seconds=SECONDS_MAX)
    print(output[-2000:])
    return output


def share_groups(bootstrap: str, *arguments: str) -> list[list[str]]:
    """The words of each line."""
    lines = run("consumer.group.ShareGroupCommand", bootstrap, "--timeout", "60000", *arguments).splitlines()
    return [line.split() for line in lines if line.strip()]


def filled(bootstrap: str, stem: str, partitions: int, values: list[str] = LINES) -> str:
    """The name of a topic with these values, and of a group that starts at the first."""
    name = new_topic(bootstrap, stem, partitions)
    publish(bootstrap, name, values)
    tool("kafka-configs", bootstrap, "--alter", "--group", name, "--add-config", "share.auto.offset.reset=earliest")
    return name


def offsets(bootstrap: str, name: str) -> list[list[str]]:
    """The start offset and the lag of each partition."""
    return [row[3:] for row in share_groups(bootstrap, "--describe", "--group", name) if row[:2] == [name, name]]


def explicit_consumer(bootstrap: str, name: str) -> ShareConsumer:
    settings = {"group.id": name, "client.id": "worker", "share.acknowledgement.mode": "explicit"}
    consumer = ShareConsumer({"bootstrap.servers": bootstrap, **settings})
    consumer.subscribe([name])
    return consumer


def check_confluent_kafka(bootstrap: str, _: Path) -> None:
    """Two consumers share a partition. A record that is always released is delivered five times."""
    name = filled(bootstrap, "confluent", 1)
    kinds: dict[str, AcknowledgeType] = {LINES[3]: AcknowledgeType.RELEASE, LINES[4]: AcknowledgeType.REJECT}
    counts: dict[str, list[int | None]] = collections.defaultdict(list)
    with explicit_consumer(bootstrap, name) as first, explicit_consumer(bootstrap, name) as second:

        def poll() -> bool:
            for consumer in (first, second):
                for message in consumer.poll(0.2):
                    value = (message.value() or b"").decode()
                    counts[value].append(message.delivery_count())
                    consumer.acknowledge(message, kinds.get(value, AcknowledgeType.ACCEPT))
                expect([error for error in consumer.commit_sync().values() if error], [])
            return sum(map(len, counts.values())) >= len(LINES) + 4

        eventually("all is delivered", poll)
    expect(counts, {line: [1] for line in LINES} | {LINES[3]: [1, 2, 3, 4, 5]})
    eventually("all is done", lambda: [lag for _, lag in offsets(bootstrap, name)] == ["0"])


def check_verifiable(bootstrap: str, _: Path) -> None:
    name = new_topic(bootstrap, "verifiable", 3)
    publish(bootstrap, name, LINES)
    for mode in ("auto", "sync", "async"):
        arguments = ["--topic", name, "--group-id", f"{name}-{mode}", "--acknowledgement-mode", mode, "--verbose"]
        arguments += ["--offset-reset-strategy", "earliest", "--max-messages", str(len(LINES))]
        events = [json.loads(line) for line in run("VerifiableShareConsumer", bootstrap, *arguments).splitlines()]
        expect(sorted(event["value"] for event in events if event["name"] == "record_data"), sorted(LINES))
        acknowledged = [event for event in events if event["name"] == "offsets_acknowledged"]
        expect([event for event in acknowledged if not event["success"]], [])
        expect(sum(event["count"] for event in acknowledged), len(LINES))


def check_performance(bootstrap: str, _: Path) -> None:
    count = 20_000
    name = filled(bootstrap, "performance", 2, [str(number) for number in range(count)])
    arguments = ["--topic", name, "--group", name, "--num-records", str(count), "--threads", "3", "--timeout", "120000"]
    header, row = (line.split(", ") for line in run("ShareConsumerPerformance", bootstrap, *arguments).splitlines()[:2])
    expect(int(row[header.index("data.consumed.in.nMsg")]), count)


def check_console(bootstrap: str, _: Path) -> None:
    """Released records come again, and rejected ones do not."""
    name = filled(bootstrap, "console", 1, LINES[:3])

    def read(count: int, *more: str) -> list[str]:
        arguments = ["--topic", name, "--group", name, "--max-messages", str(count), *more]
        arguments += ["--formatter-property", "print.delivery=true"]
        return re.findall(r"^Delivery:(.*)$", run("consumer.ConsoleShareConsumer", bootstrap, *arguments), re.M)

    expect(read(3, "--release"), [f"1\t{line}" for line in LINES[:3]])
    expect([line.split("\t")[1] for line in read(3, "--reject")], LINES[:3])
    publish(bootstrap, name, ["last"])
    expect(read(1), ["1\tlast"])


def check_group_tool(bootstrap: str, _: Path) -> None:
    name = filled(bootstrap, "tool", 1)
    group = ["--group", name]
    reset = ["--reset-offsets", *group, "--topic", name, "--execute"]
    share_groups(bootstrap, *reset, "--to-latest")
    expect(offsets(bootstrap, name), [[str(len(LINES)), "0"]])
    share_groups(bootstrap, *reset, "--to-earliest")
    expect(offsets(bootstrap, name), [["0", str(len(LINES))]])
    with explicit_consumer(bootstrap, name) as consumer:
        eventually("a record is delivered", lambda: len(consumer.poll(0.2)))
        expect([name, "Stable"] in share_groups(bootstrap, "--list", "--state"), True)
        expect(share_groups(bootstrap, "--describe", *group, "--state")[1][-2:], ["Stable", "1"])
        members = share_groups(bootstrap, "--describe", *group, "--members")[1:]
        expect([row[2:] for row in members], [["/127.0.0.1", "worker", "1", f"{name}:0"]])
        expect(name in tool("kafka-consumer-groups", bootstrap, "--list"), False)
    eventually("the member has left", lambda: [name, "Empty"] in share_groups(bootstrap, "--list", "--state"))
    share_groups(bootstrap, "--delete-offsets", *group, "--topic", name)
    expect(offsets(bootstrap, name), [])
    share_groups(bootstrap, "--delete", *group)
    expect([name] in share_groups(bootstrap, "--list"), False)


CHECKS = {
    "confluent-kafka": check_confluent_kafka,
    "verifiable": check_verifiable,
    "performance": check_performance,
    "console": check_console,
    "group-tool": check_group_tool,
}

if __name__ == "__main__":
    main(__doc__, CHECKS)

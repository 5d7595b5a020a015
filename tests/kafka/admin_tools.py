"""Operates a cluster of three nodes with Kafka's reassignment tool, and with the calls of other operators' tools."""

import collections
import json
from pathlib import Path

from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from confluent_kafka.cimpl import NewTopic

import install
from applications import LINES, SECONDS_MAX, expect, kcat, main, publish, topic_configs, unique
from processes import eventually, output_of

REASSIGN = "org.apache.kafka.tools.reassign.ReassignPartitionsCommand"
THROTTLED = [f"{side}.replication.throttled.replicas" for side in ("leader", "follower")]
PARTITIONS = 150


def create(admin: AdminClient, topics: list[NewTopic]) -> None:
    for created in admin.create_topics(topics).values():
        created.result(SECONDS_MAX)


def check_reassign_tool(bootstrap: str, scratch: Path) -> None:
    """Empties a node, uses it again, repeats that plan, and rolls it back."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    topic = unique("moved")
    create(admin, [NewTopic(topic, PARTITIONS, 2)])
    publish(bootstrap, topic, LINES)

    def run(file_option: str, content: str, *arguments: str) -> str:
        file = scratch / "input.json"
        file.write_text(content)
        java = install.kafka_tool("kafka-run-class")
        return output_of([java, REASSIGN, "--bootstrap-server", bootstrap, file_option, file, *arguments])

    def last_plan(output: str) -> str:
        return [line for line in output.splitlines() if line.startswith("{")][-1]

    def generate(nodes: str) -> str:
        topics = json.dumps({"version": 1, "topics": [{"topic": topic}]})
        return last_plan(run("--topics-to-move-json-file", topics, "--generate", "--broker-list", nodes))

    def execute(plan: str, *arguments: str) -> str:
        """Returns the plan for a rollback."""
        return last_plan(run("--reassignment-json-file", plan, "--execute", *arguments))

    def verify(plan: str) -> dict[int, list[int]]:
        """Returns the replicas after the moves."""
        eventually("the moves end", lambda: "Clearing topic-level" in run("--reassignment-json-file", plan, "--verify"))
        partitions = admin.list_topics(timeout=SECONDS_MAX).topics[topic].partitions
        return {number: partition.replicas for number, partition in partitions.items()}

    def load(replicas: dict[int, list[int]]) -> dict[int, int]:
        return collections.Counter(node for nodes in replicas.values() for node in nodes)

    plan = generate("1,2")
    execute(plan, "--throttle", "1000000")
    execute(plan, "--throttle", "2000000", "--additional")
    expect(topic_configs(bootstrap, topic)[THROTTLED[0]].count(":") >= 2 * PARTITIONS, True)
    emptied = verify(plan)
    expect(load(emptied), {1: PARTITIONS, 2: PARTITIONS})
    eventually("the throttles are gone", lambda: not any(topic_configs(bootstrap, topic)[name] for name in THROTTLED))

    plan = generate("1,2,3")
    rollback = execute(plan)
    spread = verify(plan)
    expect(load(spread), dict.fromkeys([1, 2, 3], PARTITIONS * 2 // 3))
    execute(plan)
    expect(verify(plan), spread)
    execute(rollback)
    expect(verify(rollback), emptied)
    expect(sorted(kcat(bootstrap, "-C", "-t", topic, "-e").splitlines()), sorted(LINES))


def check_throttle_lists(bootstrap: str, _: Path) -> None:
    """Cruise Control moves nothing until it reads back the very lists that it has set."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    topics = [unique("throttled") for _ in range(35)]
    create(admin, [NewTopic(topic, 1, 1) for topic in topics])
    replicas = ",".join(sorted(f"{partition}:{node}" for partition in range(1000) for node in (1, 2, 3)))

    def throttle(names: list[str]) -> None:
        entries = [ConfigEntry(name, replicas, incremental_operation=AlterConfigOpType.SET) for name in THROTTLED]
        resources = [ConfigResource(ResourceType.TOPIC, name, incremental_configs=entries) for name in names]
        for altered in admin.incremental_alter_configs(resources).values():
            altered.result(SECONDS_MAX)

    throttle(topics[:1])
    # Together these are more than Busbar keeps, which must not fail the request.
    throttle(topics[1:])
    eventually("both are listed", lambda: all(topic_configs(bootstrap, topics[0])[it] == replicas for it in THROTTLED))


def check_console_features(bootstrap: str, _: Path) -> None:
    print(output_of([install.kafka_tool("kafka-run-class"), install.HERE / "java" / "ConsoleFeatures.java", bootstrap]))


CHECKS = {
    "reassign-tool": check_reassign_tool,
    "throttle-lists": check_throttle_lists,
    "console-features": check_console_features,
}

if __name__ == "__main__":
    main(__doc__, CHECKS)

"""The load of kafka-producer-perf-test and kafka-consumer-perf-test, with their defaults and acks=all."""

import argparse
import re
import time

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

import install
from loads import SPARE_SECONDS, Load, Report
from processes import output_of

CLIENT_JVM = {"KAFKA_JVM_OPTIONS": "-Xmx512m"}
RECORDS = 500_000
SECONDS_MAX = 3600
TOTALS = r"(\d+) records sent, ([\d.]+) records/sec.* (\d+) ms 50th, .* (\d+) ms 99th"


def run(load: Load, bootstrap: str, arguments: argparse.Namespace) -> Report:
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 2})
    config = {"flush.messages": "1"} if load.system.syncs and load.system.broker == "kafka" else {}
    topic = NewTopic(load.topic, load.row.partitions, 3, config=config)
    try:
        admin.create_topics([topic])[load.topic].result(SPARE_SECONDS)
        try:
            time.sleep(arguments.pause)
            return _measure(load.topic, bootstrap, arguments)
        finally:
            admin.delete_topics([load.topic])[load.topic].result(SPARE_SECONDS)
    except KafkaException as error:
        raise RuntimeError(f"topic {load.topic}: {error}") from error


def _measure(topic: str, bootstrap: str, arguments: argparse.Namespace) -> Report:
    records = arguments.records or RECORDS

    def tool(name: str, *options: str) -> str:
        common = ["--bootstrap-server", bootstrap, "--topic", topic, "--num-records", str(records)]
        return output_of([install.kafka_tool(name), *common, *options], env=CLIENT_JVM, seconds=SECONDS_MAX)

    full_load = ["--record-size", str(arguments.size), "--throughput", "-1"]
    produced = tool("kafka-producer-perf-test", *full_load, "--command-property", "acks=all", *arguments.property)
    *_, (sent, rate, p50, p99) = re.findall(TOTALS, produced)
    *_, header, values = tool("kafka-consumer-perf-test", "--timeout", "120000").strip().splitlines()
    consumed = dict(zip(header.split(", "), values.split(", "), strict=True))
    read = int(consumed["data.consumed.in.nMsg"])
    if int(sent) != records or read != records:
        raise RuntimeError(f"of {records} records, {sent} were sent and {read} were read")
    # The consumer's rate leaves out the time that joining the group took.
    return {"rate": float(rate), "p50": float(p50), "p99": float(p99), "read_rate": float(consumed["fetch.nMsg.sec"])}

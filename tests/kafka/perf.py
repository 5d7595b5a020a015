"""Runs kafka-producer-perf-test and kafka-consumer-perf-test against Apache Kafka and Busbar, and prints the ratios.

Three replicas, acks=all, 16 partitions, and otherwise the defaults of the tools and the brokers: Busbar syncs before it
acknowledges, and Kafka does not. Both clusters run all the time, so that Kafka's JVMs stay warm, but only one has load.
"""

import argparse
import contextlib
import os
import re
import signal
import statistics
import time
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka.admin import AdminClient

import install
from applications import SECONDS_MAX, expect, new_topic
from clusters import SIDES, Launcher, Settings
from processes import output_of

PARTITIONS = 16
CLIENT_JVM = {"KAFKA_JVM_OPTIONS": "-Xmx512m"}


@dataclass(frozen=True)
class Figures:
    produced_per_second: float
    consumed_per_second: float
    latency_p50_ms: float
    latency_p99_ms: float


TITLES = {
    "produced_per_second": "producer, records/s",
    "consumed_per_second": "consumer, records/s",
    "latency_p50_ms": "producer at full load, p50 ms",
    "latency_p99_ms": "producer at full load, p99 ms",
}


def measure(bootstrap: str, arguments: argparse.Namespace) -> Figures:
    topic = new_topic(bootstrap, "perf", PARTITIONS)
    # Otherwise the other broker's unsynced writes would reach the disk during this run.
    os.sync()
    time.sleep(arguments.pause)

    def run(name: str, *options: str) -> str:
        common = ["--bootstrap-server", bootstrap, "--topic", topic, "--num-records", str(arguments.records)]
        return output_of([install.kafka_tool(name), *common, *options], env=CLIENT_JVM, seconds=3600)

    load = ["--record-size", str(arguments.size), "--throughput", "-1"]
    produced = run("kafka-producer-perf-test", *load, "--command-property", "acks=all", *arguments.property)
    totals = r"(\d+) records sent, ([\d.]+) records/sec.* (\d+) ms 50th, .* (\d+) ms 99th"
    sent, rate, p50, p99 = re.findall(totals, produced)[-1]
    header, values = run("kafka-consumer-perf-test", "--timeout", "120000").strip().splitlines()[-2:]
    consumed = dict(zip(header.split(", "), values.split(", "), strict=True))
    expect((int(sent), int(consumed["data.consumed.in.nMsg"])), (arguments.records, arguments.records))
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.delete_topics([topic])[topic].result(SECONDS_MAX)
    # This rate leaves out the time that joining the group took.
    return Figures(float(rate), float(consumed["fetch.nMsg.sec"]), float(p50), float(p99))


def print_ratios(rounds: list[dict[str, Figures]]) -> None:
    print(f"\n{'medians':32}{'Kafka':>10}{'Busbar':>10}   Busbar / Kafka (in each round)")
    for field, title in TITLES.items():
        kafka, busbar = ([getattr(figures[side], field) for figures in rounds] for side in SIDES)
        ratios = [ours / max(theirs, 1) for theirs, ours in zip(kafka, busbar, strict=True)]
        each = ", ".join(f"{ratio:.2f}" for ratio in ratios)
        medians = f"{statistics.median(kafka):10,.0f}{statistics.median(busbar):10,.0f}"
        print(f"{title:32}{medians}   {statistics.median(ratios):.2f} ({each})")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--rounds", type=int, default=5, help="measured rounds")
    add("--warm-up", type=int, default=2, help="rounds before those")
    add("--records", type=int, default=500_000, help="records in each run")
    add("--size", type=int, default=1024, help="bytes in each record")
    add("--pause", type=float, default=5, help="seconds before each run, in which deleted topics leave the disk")
    add("--property", action="append", default=[], metavar="KEY=VALUE", help="a setting of the producer")
    add("--busbar", type=Path, default=install.TARGET / "release" / "busbar", help="the program under test")
    add("--base-port", type=int, default=19400, help="the first of 200 ports to use")
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    launcher = Launcher(arguments.busbar.resolve(), arguments.base_port, install.TARGET / "kafka-bench")
    rounds = []
    with contextlib.ExitStack() as stack:
        bootstraps = {side: stack.enter_context(launcher.cluster(side, Settings(measured=True))) for side in SIDES}
        for number in range(1 - arguments.warm_up, arguments.rounds + 1):
            order = SIDES if number % 2 else SIDES[::-1]
            figures = {side: measure(bootstraps[side], arguments) for side in order}
            for side, each in figures.items():
                rates = f"produced {each.produced_per_second:,.0f}/s, consumed {each.consumed_per_second:,.0f}/s"
                print(f"{f'round {number}' if number > 0 else 'warm-up'}, {side}: {rates}", flush=True)
            if number > 0:
                rounds.append(figures)
    print_ratios(rounds)


if __name__ == "__main__":
    main()

"""The cost of many partitions in one topic. Each count gets a new cluster."""

import time
from collections.abc import Callable

from processes import eventually

from .lab import Lab, Nodes

TOPIC = "many"
COUNTS = (1024, 10_000)
SETTINGS = {"BUSBAR_LIMITS__REPLICAS_MAX": "10000"}
HIBERNATION_SECONDS = 25


def _for_each_count(measure: Callable[[Lab, Nodes, int, str], None]) -> Callable[[Lab], None]:
    def run(lab: Lab) -> None:
        for count in lab.arguments.partitions or COUNTS:
            with lab.cluster(SETTINGS) as nodes:
                measure(lab, nodes, count, f"{count:,} partitions")

    return run


def _in_sync(nodes: Nodes) -> int:
    return sum(len(partition["in_sync"]) == 3 for partition in nodes.partitions(TOPIC))


def _create(nodes: Nodes, count: int, title: str) -> None:
    elapsed = nodes.lab.stopwatch()
    nodes.create(TOPIC, partitions=count)
    elapsed(f"{title}: created")
    eventually("all partitions are in sync", lambda: _in_sync(nodes) == count)
    elapsed(f"{title}: created and in sync")


def full(lab: Lab) -> None:
    load = {"even": True, "producers": 2, "consumers": lab.arguments.consumers, "warmup": 3, "drain": 60}
    rates = {}
    for count in (1, *(lab.arguments.partitions or COUNTS)):
        title = f"{count:,} partitions" if count > 1 else "one partition"
        with lab.cluster(SETTINGS) as nodes:
            report = nodes.load(TOPIC, lab.seconds, partitions=count, **load)
            peak = nodes.peak_mib()
        rates[count] = report["publish"]["records_per_second"]
        lab.gain(f"{title}: records/s", rates[count])
        if count > 1:
            lab.gain(f"{title}: against one partition", rates[count] / rates[1])
        lab.latency(title, report)
        lab.cost(f"{title}: highest peak of a node, MiB", peak)
        cpu_us = report["client_cpu_seconds"] * 1e6
        lab.cost(f"{title}: the client's CPU per record, µs", cpu_us / report["publish"]["records"])


@_for_each_count
def memory(lab: Lab, nodes: Nodes, count: int, title: str) -> None:
    """Memory grows with entries and batches, not bytes. Small records keep ten minutes of them on a small disk."""
    _create(nodes, count, title)
    load = {"even": True, "size": 100, "producers": 2, "rate": lab.arguments.rate, "warmup": 0, "drain": 60}
    with nodes.loading(TOPIC, 60 * lab.arguments.minutes, **load) as report:
        for minute in range(1, int(lab.arguments.minutes) + 1):
            time.sleep(60)
            lab.cost(f"{title}: a node after {minute} min, MiB", nodes.mean_mib())
    lab.cost(f"{title}: highest peak of a node, MiB", nodes.peak_mib())
    lab.gain(f"{title}: records/s", report["publish"]["records_per_second"])
    lab.latency(title, report)


@_for_each_count
def restart(lab: Lab, nodes: Nodes, count: int, title: str) -> None:
    _create(nodes, count, title)
    elapsed = lab.stopwatch()
    nodes.kill(2)
    eventually("the others lead", lambda: all(each["leader"] in (1, 3) for each in nodes.partitions(TOPIC)))
    elapsed(f"{title}: all led after the kill")
    eventually("node 2 is out of sync", lambda: _in_sync(nodes) == 0)
    elapsed = lab.stopwatch()
    nodes.start(2)
    elapsed(f"{title}: the restarted node responds")
    # Not all: for several minutes, a few partitions are moving back to their preferred leader.
    eventually("node 2 is in sync", lambda: _in_sync(nodes) >= 0.99 * count)
    elapsed(f"{title}: 99 % in sync again")


@_for_each_count
def idle(lab: Lab, nodes: Nodes, count: int, title: str) -> None:
    empty = nodes.mean_mib()
    _create(nodes, count, title)
    time.sleep(HIBERNATION_SECONDS if lab.arguments.idle is None else lab.arguments.idle)
    with nodes.measuring_cpu(title):
        time.sleep(lab.seconds)
    lab.cost(f"{title}: memory per replica, KiB", (nodes.mean_mib() - empty) * 1024 / count)


@_for_each_count
def trickle(lab: Lab, nodes: Nodes, count: int, title: str) -> None:
    """Too few records to be busy, and too many to hibernate."""
    _create(nodes, count, title)
    with nodes.measuring_cpu(title):
        report = nodes.load(TOPIC, lab.seconds, even=True, rate=200, consumers=0, warmup=0)
    lab.latency(title, report)

"""The cost of many small topics with default settings: creation, memory, idle CPU, failover and restarts."""

import contextlib
import json
import time
from collections.abc import Iterable

from processes import eventually, output_of, running

from .lab import WAIT_SECONDS_MAX, Lab, Nodes

# In this time the Raft groups hibernate, and store their indexes.
REST_SECONDS = 45
ALL = (1, 2, 3)


def _url(nodes: Nodes, node: int, path: str) -> str:
    return f"http://{nodes.cluster.nodes()[node - 1]['http_address']}{path}"


def _post_all(requests: Iterable[tuple[str, str]], content_type: str) -> None:
    """Posts each body to its URL, 64 at a time."""
    common = f"header Content-Type:{content_type}\nnoproxy *\nfail\noutput /dev/null\n"
    config = "next\n".join(f"url {url}\ndata-binary {json.dumps(body)}\n{common}" for url, body in requests)
    parallel = ["--parallel", "--parallel-immediate", "--parallel-max", "64"]
    output_of(["curl", "--no-progress-meter", "--fail-early", *parallel, "--config", "-"], config, seconds=3600)


def _get(nodes: Nodes, node: int, path: str) -> str | None:
    with contextlib.suppress(RuntimeError):
        return output_of(["curl", "--silent", "--fail", "--noproxy", "*", _url(nodes, node, path)])
    return None


def _gauge(nodes: Nodes, node: int, name: str) -> float:
    lines = (_get(nodes, node, "/metrics") or "").splitlines()
    return sum(float(line.split()[1]) for line in lines if line.startswith(f"busbar_{name} "))


def _wait_for_leaders(nodes: Nodes, ids: tuple[int, ...], partitions: int) -> None:
    """Adds up the nodes' own counts, which match only while no leadership moves between the scrapes."""

    def lead_all() -> bool:
        return sum(_gauge(nodes, node, "led_partitions") for node in ids) == partitions

    eventually(f"nodes {ids} lead all partitions", lead_all, WAIT_SECONDS_MAX)


def _wait_until_none_leaderless(nodes: Nodes) -> None:
    """Uses one node's view of the whole cluster, which stays consistent while leaderships move."""

    def knows_all_leaders(node: int) -> bool:
        lines = (_get(nodes, node, "/metrics") or "").splitlines()
        return "busbar_leaderless_partitions 0" in lines

    eventually("no partition is leaderless", lambda: any(map(knows_all_leaders, ALL)), WAIT_SECONDS_MAX)


def _wait_until_ready(nodes: Nodes, node: int) -> None:
    eventually(f"node {node} is ready", lambda: _get(nodes, node, "/readyz") is not None, WAIT_SECONDS_MAX)


def many(lab: Lab) -> None:
    names = [f"topic-{number}" for number in range(lab.arguments.topics)]
    partitions = (lab.arguments.partitions or [3])[0]
    with lab.cluster() as nodes, contextlib.ExitStack() as busy:
        url = _url(nodes, 1, "/v1/topics")
        elapsed = lab.stopwatch()
        _post_all(((url, json.dumps({"name": name, "partitions": partitions})) for name in names), "application/json")
        _wait_for_leaders(nodes, ALL, len(names) * partitions)
        elapsed(f"{len(names):,} topics of {partitions} partitions are created")
        lab.cost("Raft groups", _gauge(nodes, 1, "raft_groups"))
        lab.cost("most partitions that a node leads", max(_gauge(nodes, node, "led_partitions") for node in ALL))
        lab.cost("a node before the writes, MiB", nodes.mean_mib())

        records = "".join(json.dumps({"partition": number, "value": "x"}) + "\n" for number in range(partitions))
        elapsed = lab.stopwatch()
        _post_all(((f"{url}/{name}/records", records) for name in names), "application/x-ndjson")
        elapsed("each partition has a record")
        time.sleep(REST_SECONDS if lab.arguments.idle is None else lab.arguments.idle)
        with nodes.measuring_cpu("idle"):
            time.sleep(lab.seconds)
        lab.cost("highest peak of a node, MiB", nodes.peak_mib())

        for _ in range(lab.arguments.busy):
            busy.enter_context(running(["sh", "-c", "while kill -0 $PPID; do :; done"], lab.logs / "busy.log"))
        _fail_over(lab, nodes, len(names) * partitions)


def _fail_over(lab: Lab, nodes: Nodes, partitions: int) -> None:
    elapsed = lab.stopwatch()
    nodes.kill(2)
    _wait_for_leaders(nodes, (1, 3), partitions)
    elapsed("a node is killed: all led")

    elapsed = lab.stopwatch()
    nodes.start(2)
    _wait_until_ready(nodes, 2)
    elapsed("it restarts: all in sync")
    lab.cost("highest peak of a node after that, MiB", nodes.peak_mib())

    elapsed = lab.stopwatch()
    nodes.cluster.dev("down")
    elapsed("all nodes stop")

    elapsed = lab.stopwatch()
    nodes.cluster.up()
    for node in ALL:
        _wait_until_ready(nodes, node)
    # Leaderships are still returning to their preferred replicas.
    _wait_until_none_leaderless(nodes)
    elapsed("all nodes restart: all led and in sync")

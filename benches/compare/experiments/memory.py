"""Overloads three nodes, each in its own memory cgroup without swap. It fails if one dies or a record is lost."""

import contextlib
import signal
import time
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import machine
from loads import Report
from processes import Command, Process, eventually, running

from . import cgroups
from .lab import Clients, Lab

NODES = (1, 2, 3)
# Above the base port, plus the node's id.
PORTS = {"address": 0, "peer_address": 10, "kafka_address": 20, "http_address": 30}
SIZE = 16 << 10
LOAD = {"own_connections": True, "warmup": 1, "drain": 60}
KAFKA_RECORD_BYTES = 900_000
KAFKA_PARTITIONS = 6


@dataclass(frozen=True)
class LimitedNodes:
    """A node reads its limit when it starts, and `busbar dev up` would start all in one cgroup."""

    lab: Lab
    home: Path
    cgroups: dict[int, Path]
    stack: contextlib.ExitStack
    processes: dict[int, Process] = field(default_factory=dict)

    def address(self, node: int, kind: str = "address") -> str:
        return f"127.0.0.1:{self.lab.arguments.base_port + PORTS[kind] + node}"

    def log(self, node: int) -> Path:
        return self.lab.logs / f"node-{node}.log"

    def start(self, node: int) -> None:
        initial = ",".join(f"{each}={self.address(each)}/{self.address(each, 'peer_address')}" for each in NODES)
        options = [f"--node.id={node}", f"--node.data_dir={self.home}/{node}", f"--cluster.initial_nodes={initial}"]
        options += [f"--listen.{kind}={self.address(node, kind)}" for kind in PORTS]
        enter = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', f"{self.cgroups[node]}/cgroup.procs"]
        command: Command = [*enter, self.lab.program, "serve", *options, *self.lab.arguments.serve_option]
        self.processes[node] = self.stack.enter_context(running(command, self.log(node)))

    def require_all(self) -> None:
        if dead := [node for node, process in self.processes.items() if process.poll() is not None]:
            raise RuntimeError(f"nodes {dead} have died")

    def kill(self, node: int) -> None:
        self.require_all()
        self.processes[node].kill()
        self.processes[node].wait()

    def anonymous_mib(self, node: int) -> float:
        """What the kernel can't take back. In version 2, that includes the sockets."""
        stat = machine.counters(self.cgroups[node] / "memory.stat")
        return sum(stat.get(name, 0) for name in ("rss", "anon", "sock")) / (1 << 20)

    def oom_kills(self) -> int:
        files = [cgroup / f"memory.{name}" for cgroup in self.cgroups.values() for name in ("events", "oom_control")]
        return sum(machine.counters(file)["oom_kill"] for file in files if file.exists())


def limit(lab: Lab) -> None:
    if not lab.arguments.cgroup:
        raise RuntimeError("this row needs --cgroup")
    version_1 = {"memory.limit_in_bytes": lab.arguments.limit_mib << 20, "memory.swappiness": 0}
    version_2 = {"memory.max": lab.arguments.limit_mib << 20, "memory.swap.max": 0}
    with TemporaryDirectory() as home, contextlib.ExitStack() as stack:
        own = {node: stack.enter_context(cgroups.limited(lab.arguments.cgroup, version_1, version_2)) for node in NODES}
        nodes = LimitedNodes(lab, Path(home), own, stack)
        for node in NODES:
            nodes.start(node)
        eventually("node 1 is ready", lambda: "\nready" in "\n" + nodes.log(1).read_text(), 30)
        peaks = stack.enter_context(machine.peak_memory(NODES, nodes.anonymous_mib))
        try:
            _overload(lab, nodes, Clients(lab, ",".join(map(nodes.address, NODES))))
            # A start after a crash reads the whole journal.
            nodes.kill(2)
            nodes.start(2)
            time.sleep(8)
            nodes.require_all()
        finally:
            lab.cost("highest anonymous memory of a node, MiB", max(peaks))
            lab.cost("OOM kills", nodes.oom_kills())


def _record(lab: Lab, title: str, report: Report) -> None:
    lab.gain(f"{title}: acknowledged, MB/s", report["publish"]["megabytes_per_second"])
    lab.cost(f"{title}: failed publishes", report["errors"] + report["unresolved"])


def _overload(lab: Lab, nodes: LimitedNodes, clients: Clients) -> None:
    clients.create("wide", partitions=1000, raft_groups=lab.arguments.raft_groups)
    clients.create("large", partitions=3, max_batch_bytes=f"{lab.arguments.large_mib}MiB")
    clients.create("kafka", partitions=KAFKA_PARTITIONS)
    peak = clients.load("wide", lab.seconds / 6, size=SIZE, producers=4, **LOAD)
    _record(lab, "full load", peak)
    rate = int(2 * peak["publish"]["records_per_second"])
    twice = {"size": SIZE, "producers": lab.arguments.clients, "rate": rate, **LOAD}
    _record(lab, "twice that is offered", clients.load("wide", lab.seconds / 3, **twice))

    def background(command: Command) -> contextlib.AbstractContextManager[Process]:
        return running(["sh", "-c", 'exec "$@" >/dev/null', "sh", *command], lab.logs / "clients.log")

    kcat = ["kcat", "-b", nodes.address(1, "kafka_address")]
    readers = [clients.command("sub", "wide", "--from=earliest"), [*kcat, "-qC", "-twide", "-obeginning", "-f", ""]]
    # Consumers that stop reading, with a backlog before them.
    for reader in readers * (lab.arguments.clients // 2):
        stalled = nodes.stack.enter_context(background(reader))
        time.sleep(0.3)
        stalled.send_signal(signal.SIGSTOP)

    record = nodes.home / "record"
    record.write_bytes(bytes(KAFKA_RECORD_BYTES))
    writer = [*kcat, "-P", "-tkafka", "-Xenable.idempotence=true", "-Xqueue.buffering.max.kbytes=32768"]
    writer += [str(record)] * 5000
    batch = lab.arguments.large_mib << 20
    batches = {"producers": 4, "size": batch - 4096, "batch_bytes": batch, "buffer_bytes": 4 * batch, **LOAD}
    before = clients.total("wide", "high_watermark")
    # The same rate is offered again. The other clients come on top, as fast as they can.
    with clients.loading("wide", lab.seconds, **twice) as wide, contextlib.ExitStack() as others:
        eventually("the load runs", lambda: clients.total("wide", "high_watermark") > before)
        large = others.enter_context(clients.loading("large", lab.seconds, **batches))
        for command in [*[writer] * 4, *readers]:
            others.enter_context(background(command))
        time.sleep(lab.seconds / 6)
        nodes.kill(3)
        time.sleep(lab.seconds / 3)
        nodes.start(3)
        time.sleep(lab.seconds / 2)
    _record(lab, "the same offer with everything", wide)
    _record(lab, "large batches beside it", large)
    stored = clients.total("kafka", "high_watermark") * KAFKA_RECORD_BYTES
    lab.gain("Kafka's clients beside it, MB/s", stored / 1e6 / lab.seconds)

"""The latency of a steady producer while the brokers do other work."""

import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from processes import eventually, output_of

from . import cgroups
from .lab import Lab, Nodes

# Compaction must start early. It works only on segments, so the journal is small.
SETTINGS = {
    "BUSBAR_COMPACTION__CHECK_INTERVAL_MS": "200",
    "BUSBAR_COMPACTION__DIRTY_PERCENT": "20",
    "BUSBAR_LOG__SEGMENT_BYTES": "16MiB",
    "BUSBAR_LOG__JOURNAL_FILE_BYTES": "16MiB",
    "BUSBAR_LOG__JOURNAL_FILES_MAX": "4",
}
SLOW_WRITES_PER_SECOND = 50


def storage(lab: Lab) -> None:
    with lab.cluster(SETTINGS) as nodes:

        def measure(title: str) -> None:
            lab.latency(title, nodes.load("live", lab.seconds, rate=1000, warmup=1))

        measure("alone")
        nodes.load("burst", 0.75 * lab.seconds, consumers=0, warmup=0)
        measure("the journal is retired after a burst")
        nodes.wait_for_disk()

        nodes.create("states", cleanup="compact")
        for topic, kind in (("events", "plain"), ("states", "compacted")):
            with nodes.loading(topic, lab.seconds + 4, keyed=True, rate=20_000, consumers=0, warmup=0):
                time.sleep(2)
                measure(f"20,000 records/s to a {kind} topic")
        logs = nodes.cluster.directory.glob("node-*/log.txt")
        lab.gain("compactions of a replica", sum(log.read_text().count("compacted") for log in logs))

        if not lab.arguments.io_cgroup:
            print("a slow disk is not measured without --io-cgroup", file=sys.stderr)
            return
        with _slow_follower(nodes, lab.arguments.io_cgroup):
            measure(f"a follower's disk does {SLOW_WRITES_PER_SECOND} writes/s")
        eventually("the follower catches up", lambda: len(nodes.partitions("live")[0]["in_sync"]) == 3)


@contextlib.contextmanager
def _slow_follower(nodes: Nodes, parent: Path) -> Iterator[None]:
    pid = nodes.pids[nodes.partitions("live")[0]["leader"] % 3]
    source = output_of(["df", "--output=source", nodes.cluster.directory]).split()[-1]
    # Limits apply to the whole disk, which is listed last.
    disk = output_of(["lsblk", "--inverse", "--noheadings", "--output=MAJ:MIN", source]).split()[-1]
    version_1 = {"blkio.throttle.write_iops_device": f"{disk} {SLOW_WRITES_PER_SECOND}"}
    version_2 = {"io.max": f"{disk} wiops={SLOW_WRITES_PER_SECOND}"}
    with cgroups.limited(parent, version_1, version_2) as cgroup:
        (cgroup / "cgroup.procs").write_text(str(pid))
        try:
            yield
        finally:
            (parent / "cgroup.procs").write_text(str(pid))

"""The cluster of `busbar-chaos --paced`, which kills and restarts the nodes that it is told to."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

CHAOS = os.environ.get("BUSBAR_CHAOS", "busbar-chaos")
# Its own load, which it checks itself, stays small beside the queue's.
OPTIONS = ("--paced", "--faults=kill", "--partitions=1", "--producers=1", "--rate=10")


@dataclass(frozen=True)
class Chaos:
    nodes: list[dict[str, Any]]
    requests: IO[str]
    replies: IO[str]

    def kill(self, node: int) -> None:
        """Returns when the node runs again."""
        print(node, file=self.requests, flush=True)
        if self.replies.readline() != "healed\n":
            raise RuntimeError(f"busbar-chaos did not kill and restart node {node}")


@contextlib.contextmanager
def cluster(busbar: str, base_port: int, out: Path) -> Iterator[Chaos]:
    """Leaves the nodes' logs and the report of busbar-chaos in `out`, and fails unless that is clean."""
    command = [CHAOS, *OPTIONS, f"--base-port={base_port}"]
    env = {**os.environ, "TEST_BUSBAR": busbar}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as process:
        if not (process.stdin and process.stdout and (line := process.stdout.readline())):
            raise RuntimeError("busbar-chaos did not start its cluster")
        chaos = Chaos(json.loads(line), process.stdin, process.stdout)
        # Opened now, because busbar-chaos deletes them when it ends.
        logs = {node["id"]: Path(node["log"]).open("rb") for node in chaos.nodes}
        try:
            yield chaos
        finally:
            report, _ = process.communicate()
            (out / "chaos.log").write_text(report)
            for node, log in logs.items():
                with log:
                    (out / f"node-{node}.log").write_bytes(log.read())
    if process.returncode:
        raise RuntimeError(f"the run of busbar-chaos is not clean:\n{report}")

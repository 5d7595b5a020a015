"""`busbar push` against the service in push-service.mjs. A run that misses one of the limits below fails."""

import contextlib
import re
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import machine
from processes import Process, output_of, running

from .lab import WAIT_SECONDS_MAX, Lab, Nodes

SHARE_OF_CAPACITY_MIN = 0.85
SHARE_OF_WRK_MIN = 0.5
MIB_MAX = 100

# Above the base port.
SERVICE_PORT = 70
CONNECTIONS = 128
RECORDS = 600_000
VALUE = '{"text":"' + "0" * 245 + '"}'
WORKER_RATE = 50
TURNS = 3


@dataclass(frozen=True)
class Service:
    nodes: Nodes
    url: str

    def control(self, request: str) -> str:
        return output_of(["curl", "-sSf", "--noproxy", "*", "--retry", "3", "--retry-connrefused", self.url + request])

    def rate(self) -> int:
        return int(self.control(f"/rate?seconds={self.nodes.lab.seconds}"))

    @contextlib.contextmanager
    def sidecar(self, group: str) -> Iterator[Process]:
        command = self.nodes.command(
            "push", "orders", group=group, to=f"{self.url}/events", max_concurrency=CONNECTIONS
        )
        with running(command, self.nodes.lab.logs / "push.log") as process:
            yield process
            process.terminate()
            if code := process.wait(WAIT_SECONDS_MAX):
                raise RuntimeError(f"busbar push exited with {code}")


@contextlib.contextmanager
def _service(lab: Lab) -> Iterator[Service]:
    port = lab.arguments.base_port + SERVICE_PORT
    script = Path(__file__).with_name("push-service.mjs")
    with running(["node", script, str(port)], lab.logs / "service.log"), lab.cluster() as nodes:
        nodes.create("orders", partitions=4)
        lines = "".join(f"{number % 10_000}:{VALUE}\n" for number in range(lab.arguments.records or RECORDS))
        output_of(nodes.command("pub", "orders", key_separator=":"), lines)
        yield Service(nodes, f"http://127.0.0.1:{port}")


def shed(lab: Lab) -> None:
    _halve_capacity(lab, "shed")


def queue(lab: Lab) -> None:
    _halve_capacity(lab, "queue")


def _halve_capacity(lab: Lab, mode: str) -> None:
    shares = []
    with _service(lab) as service:
        service.control(f"/set?mode={mode}&workers={lab.arguments.workers}")
        with service.sidecar(mode):
            for workers in (lab.arguments.workers, lab.arguments.workers // 2):
                service.control(f"/set?workers={workers}")
                shares.append(service.rate() / (workers * WORKER_RATE))
                lab.gain(f"{workers} workers: share of their capacity", shares[-1])
    if min(shares) < SHARE_OF_CAPACITY_MIN:
        raise RuntimeError(f"the service got less than {SHARE_OF_CAPACITY_MIN} of its capacity")


def instant(lab: Lab) -> None:
    script = lab.logs / "post.lua"
    script.write_text(f"wrk.method = 'POST'\nwrk.body = '{VALUE}'\nwrk.headers['Content-Type'] = 'application/json'\n")
    wrk = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{lab.seconds:.0f}s", f"-s{script}"]
    plain = []
    pushed = []
    peak = 0.0
    with _service(lab) as service:
        service.control("/set?mode=instant")
        for turn in range(TURNS):
            (rate,) = re.findall(r"Requests/sec: *([\d.]+)", output_of([*wrk, f"{service.url}/events"]))
            plain.append(float(rate))
            # For wrk's last requests.
            time.sleep(0.2)
            with service.sidecar(f"instant-{turn}") as sidecar:
                pushed.append(service.rate())
                peak = max(peak, machine.peak_mib(sidecar.pid))
    lab.gain("records/s", statistics.mean(pushed))
    lab.gain("against wrk", sum(pushed) / sum(plain))
    lab.cost("peak of busbar push, MiB", peak)
    if sum(pushed) < SHARE_OF_WRK_MIN * sum(plain) or peak >= MIB_MAX:
        raise RuntimeError(f"push needs {SHARE_OF_WRK_MIN} of wrk's rate, in less than {MIB_MAX} MiB")

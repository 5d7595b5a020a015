"""The cost of reads. Data files leave the page cache before each cold one."""

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import NamedTemporaryFile

from processes import Command, output_of, running

from .lab import WAIT_SECONDS_MAX, Clients, Lab, Nodes

SIZE = 16 << 10
# The exit code of `timeout`.
TIMED_OUT = 124


@contextlib.contextmanager
def _subscriber(command: Command, seconds: float, niceness: int = 0) -> Iterator[Callable[[], int]]:
    """Runs `busbar sub` for at most this time. Yields a function that waits for it, and returns its records."""
    # Printing binary values as text costs several times as much as JSON.
    script = '{ timeout --foreground "$0" "$@" --output=json; echo $? >&2; } | wc -l'
    counted: Command = ["sh", "-c", script, f"{seconds:.3f}", *command]
    with NamedTemporaryFile() as log, running(["nice", f"-n{niceness}", *counted], Path(log.name)) as process:

        def records() -> int:
            process.wait(seconds + WAIT_SECONDS_MAX)
            *errors, code, count = log.read().decode().splitlines()
            if int(code) not in (0, TIMED_OUT):
                raise RuntimeError(f"busbar sub exited with {code}: {' '.join(errors)}")
            return int(count)

        yield records


def _fill(nodes: Nodes, topic: str, replicas: int, gib: float) -> int:
    """Writes at least this much to one partition. Returns how many records that is."""
    wanted = int(gib * (1 << 30) / SIZE)
    nodes.create(topic, replicas=replicas)
    while (stored := nodes.total(topic, "high_watermark")) < wanted:
        nodes.load(topic, 2, size=SIZE, consumers=0, warmup=0)
    nodes.lab.gain("stored, MB", stored * SIZE / 1e6)
    nodes.lab.cost("highest peak of a node after the writes, MiB", nodes.peak_mib())
    return wanted


def tail(lab: Lab) -> None:
    for count, title in ((1, "one subscriber"), (10, "ten subscribers")):
        # A new cluster does not scrub yet, which would read from the disk.
        with lab.cluster() as nodes, contextlib.ExitStack() as stack:
            nodes.create("tail")
            before = nodes.disk_bytes()
            command = nodes.command("sub", "tail", "--from=latest")
            readers = [stack.enter_context(_subscriber(command, lab.seconds + 4)) for _ in range(count)]
            lab.latency(title, nodes.load("tail", lab.seconds, size=SIZE, rate=1000, warmup=1))
            lab.gain(f"{title}: received, MB", sum(records() for records in readers) * SIZE / 1e6)
            lab.cost(f"{title}: read from disk, MB", (nodes.disk_bytes() - before) / 1e6)


def cold(lab: Lab) -> None:
    warmup = 2
    with lab.cluster() as nodes:
        backlog = _fill(nodes, "backlog", 3, lab.arguments.backlog)
        nodes.wait_for_disk()
        nodes.drop_page_cache()
        lab.latency("alone", nodes.load("live", lab.seconds / 3, rate=1000, warmup=warmup))
        nodes.drop_page_cache()
        before = nodes.disk_bytes()
        deadline = time.monotonic() + warmup + lab.seconds
        elapsed = lab.stopwatch()
        passes = []
        with nodes.loading("live", lab.seconds, rate=1000, warmup=warmup) as beside:
            while (left := deadline - time.monotonic()) > 0.1:
                # In production, the reader would not share the brokers' cores.
                with _subscriber(nodes.command("sub", "backlog", count=backlog), left, niceness=19) as records:
                    passes.append(records())
                if passes == [backlog]:
                    elapsed("the reader's first pass")
        lab.latency("beside the reader", beside)
        lab.gain("the reader's passes", sum(passes) / backlog)
        lab.gain("the reader, MB/s", sum(passes) * SIZE / 1e6 / (warmup + lab.seconds))
        lab.cost("read from disk, MB", (nodes.disk_bytes() - before) / 1e6)
        lab.cost("highest peak of a node, MiB", nodes.peak_mib())


def lag(lab: Lab) -> None:
    even = {"partitions": 16, "even": True, "producers": 2, "consumers": 0, "warmup": 1}
    with lab.cluster() as nodes:
        # This run leaves the backlog.
        peak = nodes.load("lag", lab.seconds, **even)["publish"]["records_per_second"]
        lab.gain("peak, records/s", peak)
        nodes.drop_page_cache()
        with nodes.loading("lag", lab.seconds + 2, rate=int(0.6 * peak), **even) as written:
            time.sleep(1)
            before = nodes.disk_bytes()
            read = nodes.load("lag", lab.seconds + 1, "read")
            lab.cost("read from disk, MB", (nodes.disk_bytes() - before) / 1e6)
    lab.gain("written, records/s", written["publish"]["records_per_second"])
    lab.gain("read, records/s", read["records"] / read["seconds"])
    lab.cost("lag, after / before", read["lag_after"] / read["lag_before"])


def sparse(lab: Lab) -> None:
    # A scrub would count as a read, and a start may fill the tail cache from the journal.
    settings = {"BUSBAR_SCRUB__EVERY_MS": "0", "BUSBAR_LOG__TAIL_CACHE_BYTES": "8MiB"}
    for title, periods, load in (
        ("batches of 1 KiB", 2, {"size": 1024, "batch_bytes": 1024, "rate": 10_000}),
        ("batches of 16 KiB", 1, {"size": SIZE, "batch_bytes": SIZE, "rate": 2000}),
        ("batches of a full load", 0.75, {"size": 1024}),
    ):
        with lab.cluster(settings) as nodes:
            nodes.load("sparse", periods * lab.seconds, partitions=100, even=True, consumers=0, warmup=0, **load)
            nodes.wait_for_disk()
            nodes.restart()
            output_of(nodes.command("sub", "sparse", partition=0, count=1, output="json"))
            nodes.wait_for_disk()
            nodes.drop_page_cache()
            before = nodes.disk_bytes()
            read = nodes.read_all("sparse", partition=31)
            lab.cost(f"{title}: bytes from disk per byte", (nodes.disk_bytes() - before) / read["bytes"])


def restart(lab: Lab) -> None:
    """With one replica, no other node can respond instead, and the disk needs space for only one copy."""
    with lab.cluster() as nodes:
        _fill(nodes, "stored", 1, lab.arguments.stored)
        holder = nodes.partitions("stored")[0]["leader"]
        other = Clients(lab, nodes.servers.split(",")[holder % 3])
        nodes.kill(holder)
        nodes.drop_page_cache()
        elapsed = lab.stopwatch()
        nodes.start(holder)
        elapsed("the node responds")
        output_of(other.command("pub", "stored", "new"))
        elapsed("it stores a record")
        output_of(other.command("sub", "stored", count=1, output="json"))
        elapsed("it serves its oldest record")

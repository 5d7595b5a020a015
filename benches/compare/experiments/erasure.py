"""The time that an erasure by key takes in a large topic without a bucket, and what it costs publishers."""

import base64
import contextlib
import json
import random
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from processes import output_of

from .lab import WAIT_SECONDS_MAX, Lab, Nodes

TOPIC = "customers"
KEYS = 100_000
ERASED_KEYS = 1_000
VALUE_BYTES = 1_000
# Each key has one record in each pass, so every segment has records to erase.
PASSES = 20
STORED_BYTES = KEYS * VALUE_BYTES * PASSES


@contextlib.contextmanager
def _filled(lab: Lab) -> Iterator[Nodes]:
    with lab.cluster() as nodes, TemporaryDirectory() as directory:
        lines = Path(directory) / "records"
        with lines.open("wb") as file:
            for key in range(KEYS):
                value = base64.b64encode(random.randbytes(VALUE_BYTES * 3 // 4))
                file.write(b"customer-%d:%s\n" % (key, value))
        nodes.create(TOPIC, partitions=4)
        for _ in range(PASSES):
            output_of(nodes.command("pub", TOPIC, file=lines, key_separator=":"))
        nodes.wait_for_disk()
        yield nodes


def _erase(nodes: Nodes) -> None:
    """Waits for the receipt, which must have exactly the keys' records."""
    keys = "\n".join(f"customer-{key}" for key in random.sample(range(KEYS), ERASED_KEYS))
    command = nodes.command("erase", TOPIC, keys_from="-", yes=True, output="json")
    elapsed = nodes.lab.stopwatch()
    printed = output_of(command, keys, seconds=2 * WAIT_SECONDS_MAX)
    elapsed("from the request to the receipt")
    records = json.loads(printed.splitlines()[-1])["records"]
    if records != ERASED_KEYS * PASSES:
        raise RuntimeError(f"{records} records were erased, not {ERASED_KEYS * PASSES}")


def alone(lab: Lab) -> None:
    with _filled(lab) as nodes:
        nodes.drop_page_cache()
        read = nodes.disk_bytes()
        written = nodes.disk_bytes("write_bytes")
        _erase(nodes)
        copies = len(nodes.pids) * STORED_BYTES
        lab.cost("a replica's reads from the disk / its size", (nodes.disk_bytes() - read) / copies)
        lab.cost("a replica's writes / its size", (nodes.disk_bytes("write_bytes") - written) / copies)


def beside_publishers(lab: Lab) -> None:
    with _filled(lab) as nodes:
        peak = nodes.load("peak", 5, consumers=0, partitions=4)["publish"]["records_per_second"]
        output_of(nodes.command("topic", "delete", "peak", purge=True, yes=True))
        nodes.wait_for_disk()

        rate = round(peak / 2)
        lab.gain("offered: half of full load, records/s", rate)
        with nodes.loading("live", lab.seconds, rate=rate, consumers=0, partitions=4, warmup=0) as report:
            _erase(nodes)
        lab.gain("acknowledged / offered", report["publish"]["records_per_second"] / rate)
        lab.latency("publishers", report)

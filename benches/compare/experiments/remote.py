"""Remote storage, with MinIO or a directory on the same machine."""

import contextlib
import dataclasses
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import machine
from processes import eventually, output_of, running

from .lab import WAIT_SECONDS_MAX, Lab, Nodes

TOPIC = "events"
SIZE = 16 << 10
FILL_RATE = 4096
# The records that may stay local.
LOCAL_RECORDS = 256
DELAY_MS = 50
# Above the base port.
MINIO_PORT = 70
PROXY_PORT = 71
KEY_ID = "dummy-key-id"
SECRET = "dummy-secret"
MINIO = {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}


@dataclasses.dataclass(frozen=True)
class Site:
    nodes: Nodes
    bucket: Path
    # Empty without MinIO.
    minio_pids: list[int]


def _endpoint(lab: Lab, port: int) -> str:
    return f"http://127.0.0.1:{lab.arguments.base_port + port}"


def _s3(*options: str, config: str = "") -> str:
    signed = ["--user", f"{KEY_ID}:{SECRET}", "--aws-sigv4", "aws:amz:us-east-1:s3"]
    signed += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    return output_of(["curl", "-sSf", "--noproxy", "*", *signed, *options], config, seconds=3600)


@contextlib.contextmanager
def _site(lab: Lab, store: str, **topic: object) -> Iterator[Site]:
    """A new cluster with the topic, and an empty bucket in `store`: `none`, `MinIO` or `directory`."""
    # Nothing of the caller's own cloud may reach the brokers or MinIO.
    for name in [name for name in os.environ if name.startswith(("AWS_", "MINIO_", "BUSBAR_REMOTE__"))]:
        del os.environ[name]
    with TemporaryDirectory() as home, contextlib.ExitStack() as stack:
        bucket = Path(home) / "store" / "bench"
        bucket.mkdir(parents=True)
        pinned = []
        if lab.arguments.apart:
            cores = sorted(os.sched_getaffinity(0))
            pinned = ["taskset", "-c", str(cores[-1])]
            stack.callback(os.sched_setaffinity, 0, cores)
            os.sched_setaffinity(0, cores[:-1])
        endpoint = _endpoint(lab, MINIO_PORT)
        pids = []
        if store == "MinIO":
            options = [f"--certs-dir={home}/certs", f"--address={endpoint.removeprefix('http://')}"]
            minio = running([*pinned, "minio", "server", bucket.parent, *options], lab.logs / "minio.log", MINIO)
            pids.append(stack.enter_context(minio).pid)
            _s3("--head", "--retry", "60", "--retry-delay", "1", "--retry-all-errors", f"{endpoint}/bench")
        settings = {
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "NO_PROXY": "127.0.0.1",
            "BUSBAR_REMOTE__ENDPOINT": endpoint,
            "BUSBAR_REMOTE__URL": {"none": "", "MinIO": "s3://bench", "directory": bucket.as_uri()}[store],
            "BUSBAR_RETENTION__CHECK_INTERVAL_MS": "1s",
        }
        nodes = stack.enter_context(lab.cluster(settings))
        if store != "none":
            # The last records are uploaded by age, which would otherwise take a minute.
            topic |= {"remote": True, "upload_within": "2s"}
        nodes.create(TOPIC, **topic)
        yield Site(nodes, bucket, pids)


def _total(nodes: Nodes, offset: str) -> int:
    return sum((partition.get("remote") or {}).get(offset, 0) for partition in nodes.partitions(TOPIC))


def _wait_for(nodes: Nodes, offset: str, lag: int = 0) -> None:
    def is_reached() -> bool:
        # A partition without a leader reports no records.
        end = nodes.total(TOPIC, "high_watermark")
        return end > 0 and _total(nodes, offset) >= end - lag

    eventually(f"{offset} reaches the end of the topic", is_reached, WAIT_SECONDS_MAX)


def _fill(nodes: Nodes, mib: int) -> None:
    while (left := (mib << 20) // SIZE - nodes.total(TOPIC, "high_watermark")) > 0:
        # A run fails if it is too short for an acknowledgement.
        rate = min(FILL_RATE, left // 2 + 10)
        nodes.load(TOPIC, min(10, max(2, left / rate)), size=SIZE, rate=rate, consumers=0, warmup=0)
        _wait_for(nodes, "uploaded_end")
    _wait_for(nodes, "local_start", LOCAL_RECORDS)


def publish(lab: Lab) -> None:
    rates = {}
    for store in ("none", "MinIO", "directory"):
        with _site(lab, store, partitions=4) as site:
            nodes = site.nodes
            users = {"the brokers'": nodes.pids, "MinIO's": site.minio_pids}
            before = {name: machine.usage(pids).cpu_us for name, pids in users.items() if pids}
            report = nodes.load(TOPIC, lab.seconds, size=SIZE, even=True, consumers=0, warmup=0)
            elapsed = lab.stopwatch()
            uploaded = _total(nodes, "uploaded_end")
            records = nodes.total(TOPIC, "high_watermark")
            rates[store] = report["publish"]["megabytes_per_second"]
            lab.gain(f"{store}: MB/s", rates[store])
            if store != "none":
                lab.gain(f"{store}: against none", rates[store] / rates["none"])
                lab.gain(f"{store}: uploaded by the end, %", 100 * uploaded / records)
                _wait_for(nodes, "uploaded_end")
                elapsed(f"{store}: the rest is uploaded")
            for name, cpu_us in before.items():
                used_ms = (machine.usage(users[name]).cpu_us - cpu_us) / 1000
                lab.cost(f"{store}: {name} CPU per MB, ms", used_ms / (records * SIZE / 1e6))


def _download(bucket: Path, endpoint: str) -> float:
    """The MB/s of fetching the topic's objects one after the other, on one connection."""
    keys = sorted(meta.parent.relative_to(bucket.parent) for meta in bucket.glob("**/topics/**/objects/**/xl.meta"))
    config = "".join(f"url = {endpoint}/{key}\noutput = /dev/null\n" for key in keys)
    start = time.monotonic()
    sizes = _s3("--config", "-", "--write-out", "%{size_download}\n", config=config)
    return sum(map(int, sizes.split())) / 1e6 / (time.monotonic() - start)


def read(lab: Lab) -> None:
    ports = (str(lab.arguments.base_port + port) for port in (PROXY_PORT, MINIO_PORT))
    proxy = [sys.executable, str(Path(__file__).with_name("delay.py")), *ports, str(DELAY_MS)]
    with _site(lab, "MinIO", local_retention="1s") as site, running(proxy, lab.logs / "delay.log"):
        nodes = site.nodes
        _fill(nodes, lab.arguments.history)
        # After this, both read from the page cache.
        _download(site.bucket, _endpoint(lab, MINIO_PORT))
        for title, port in (("direct", MINIO_PORT), (f"{DELAY_MS} ms added", PROXY_PORT)):
            nodes.restart(BUSBAR_REMOTE__ENDPOINT=_endpoint(lab, port))
            _wait_for(nodes, "local_start", LOCAL_RECORDS)
            plain = _download(site.bucket, _endpoint(lab, port))
            report = nodes.read_all(TOPIC)
            rate = report["bytes"] / 1e6 / report["seconds"]
            lab.gain(f"{title}: the reader, MB/s", rate)
            lab.gain(f"{title}: against the download", rate / plain)


def memory(lab: Lab) -> None:
    with _site(lab, "MinIO", local_retention="1s") as site:
        nodes = site.nodes
        for mib in (lab.arguments.history, 10 * lab.arguments.history):
            _fill(nodes, mib)
            nodes.read_all(TOPIC)
            lab.cost(f"{mib:,} MiB: a node after writing and reading it, MiB", nodes.mean_mib())
            lab.cost(f"{mib:,} MiB: highest peak of a node, MiB", nodes.peak_mib())
            nodes.restart()
            _wait_for(nodes, "local_start", LOCAL_RECORDS)
            nodes.read_all(TOPIC)
            lab.cost(f"{mib:,} MiB: a node after a restart and a read, MiB", nodes.mean_mib())

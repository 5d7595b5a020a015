"""Starts the clusters of three nodes. Each function yields the bootstrap addresses, and removes the cluster after."""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path

from clusters import Launcher, Settings
from dev_cluster import DevCluster
from processes import Process, eventually, running

NODES = range(3)


@contextlib.contextmanager
def busbar(program: Path, port: int) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as directory, DevCluster(program, Path(directory), port):
        yield _addresses(port)


def kafka(port: int, logs: Path) -> contextlib.AbstractContextManager[str]:
    settings = Settings(auto_create_topics=False, measured=True)
    return Launcher(busbar=Path(), base_port=port, logs=logs).cluster("kafka", settings)


@contextlib.contextmanager
def nats(program: Path, port: int, log: Path, *, syncs: bool) -> Iterator[str]:
    routes = ", ".join(f"nats://127.0.0.1:{port + 10 + node}" for node in NODES)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        servers = []
        for node in NODES:
            config = Path(directory) / f"{node}.conf"
            config.write_text(
                f"server_name: node-{node}\n"
                f"listen: 127.0.0.1:{port + node}\n"
                f'jetstream {{ store_dir: "{directory}/{node}"{", sync_interval: always" if syncs else ""} }}\n'
                f"cluster {{ name: compare, listen: 127.0.0.1:{port + 10 + node}, routes: [{routes}] }}\n"
            )
            servers.append(stack.enter_context(running([program, "-c", config], log)))
        _wait_for("JetStream cluster new metadata leader", log, servers)
        yield _addresses(port)


def _addresses(port: int) -> str:
    return ",".join(f"127.0.0.1:{port + node}" for node in NODES)


def _wait_for(text: str, log: Path, processes: list[Process]) -> None:
    def is_ready() -> bool:
        if any(process.poll() is not None for process in processes):
            raise RuntimeError(f"a cluster did not start:\n{log.read_text()[-3000:]}")
        return text in log.read_text()

    eventually(f"{log} says that the cluster is ready", is_ready)

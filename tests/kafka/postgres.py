"""A PostgreSQL server with logical decoding, on loopback, in a temporary directory."""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from processes import free_port, output_of

USER = "postgres"


@contextlib.contextmanager
def server() -> Iterator[int]:
    """Yields the port."""
    port = free_port()
    with tempfile.TemporaryDirectory() as data:
        # PostgreSQL refuses to run as root.
        as_owner = ["runuser", "-u", "nobody", "--"] if os.geteuid() == 0 else []
        if as_owner:
            shutil.chown(data, "nobody")
        output_of([*as_owner, _program("initdb"), "--no-sync", "--auth=trust", f"--username={USER}", data])
        control = [*as_owner, _program("pg_ctl"), f"--pgdata={data}", f"--log={data}/log"]
        try:
            output_of([*control, "start", "-o", f"-h 127.0.0.1 -p {port} -k {data} -c wal_level=logical"])
            yield port
        finally:
            output_of([*control, "stop", "--mode=immediate"])


def execute(port: int, statements: str) -> None:
    output_of([_program("psql"), "--no-psqlrc", f"postgresql://{USER}@127.0.0.1:{port}", "--command", statements])


def _program(name: str) -> str:
    """Debian keeps the server's programs off the PATH."""
    return shutil.which(name) or str(max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"), default=name))

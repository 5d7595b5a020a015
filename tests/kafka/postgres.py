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
    with tempfile.TemporaryDirectory() as scratch:
        programs = _programs(scratch)
        data = f"{scratch}/data"
        # PostgreSQL refuses to run as root.
        as_owner = ["runuser", "-u", "nobody", "--"] if os.geteuid() == 0 else []
        if as_owner:
            shutil.chown(scratch, "nobody")
        output_of([*as_owner, programs / "initdb", "--no-sync", "--auth=trust", f"--username={USER}", data])
        control = [*as_owner, str(programs / "pg_ctl"), f"--pgdata={data}", f"--log={data}/log"]
        try:
            output_of([*control, "start", "-o", f"-h 127.0.0.1 -p {port} -k {data} -c wal_level=logical"])
            yield port
        finally:
            output_of([*control, "stop", "--mode=immediate"])


def execute(port: int, statements: str) -> None:
    psql = _programs() / "psql"
    output_of([psql, "--no-psqlrc", f"postgresql://{USER}@127.0.0.1:{port}", "--command", statements])


def _programs(*scratch: str) -> Path:
    """Their directory. It is a copy in `scratch` if `nobody` may be unable to reach them."""
    return Path(output_of([Path(__file__).resolve().parents[2] / ".ci/postgres", *scratch]).strip())

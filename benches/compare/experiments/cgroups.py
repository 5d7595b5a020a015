"""Temporary cgroups of version 1 or 2, below one that the caller names."""

import contextlib
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path


@contextlib.contextmanager
def limited(parent: Path, *versions: Mapping[str, object]) -> Iterator[Path]:
    """Writes the first of these sets of files that the kernel has. The cgroup must be empty at the end of the block."""
    cgroup = parent / f"busbar-{uuid.uuid4().hex[:8]}"
    cgroup.mkdir()
    try:
        limits = next((files for files in versions if all((cgroup / name).exists() for name in files)), None)
        if limits is None:
            raise RuntimeError(f"a cgroup in {parent} has neither {' nor '.join(map(' and '.join, versions))}")
        for name, value in limits.items():
            (cgroup / name).write_text(str(value))
        yield cgroup
    finally:
        cgroup.rmdir()

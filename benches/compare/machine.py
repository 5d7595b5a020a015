"""Watches the CPU and the disks, so that what one run leaves behind does not slow the next."""

import os
import time
from pathlib import Path

QUIET_CORES = 0.3
SETTLE_SECONDS_MAX = 5


def busy_cores(seconds: float) -> float:
    """How many cores work or wait for a disk, on average over the next `seconds`."""

    def ticks() -> tuple[int, int]:
        counts = [int(count) for count in Path("/proc/stat").read_text().split()[1:9]]
        return counts[3], sum(counts)

    idle_before, all_before = ticks()
    time.sleep(seconds)
    idle_after, all_after = ticks()
    return (os.cpu_count() or 1) * (1 - (idle_after - idle_before) / max(all_after - all_before, 1))


def settle() -> None:
    """Waits for unsynced writes, for the discards of deleted topics, and for the JVMs' compilers."""
    deadline = time.monotonic() + SETTLE_SECONDS_MAX
    while time.monotonic() < deadline:
        os.sync()
        before = _discards()
        if busy_cores(0.25) <= QUIET_CORES and _discards() == before:
            return


def _discards() -> int:
    disks = [line.split() for line in Path("/proc/diskstats").read_text().splitlines()]
    return sum(int(disk[14]) for disk in disks if len(disk) > 14)

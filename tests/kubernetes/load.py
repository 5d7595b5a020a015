"""The load of `busbar-chaos`, and the pauses of writes in its history."""

import bisect
import contextlib
import json
import os
import re
import subprocess
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from processes import eventually


@dataclass(frozen=True)
class Load:
    process: subprocess.Popen[str]
    log: Path

    def begin(self, step: str) -> None:
        print(step, file=self.process.stdin, flush=True)

    def finish(self) -> tuple[int, str]:
        """Reads all records again. Returns the checker's exit code and report."""
        report, _ = self.process.communicate(timeout=300)
        if not report:
            raise RuntimeError(self.log.read_text())
        # These lines are about faults that the program injects itself.
        return self.process.returncode, re.sub(r"(?m)^(faults|unavailable|killed|seed) .*\n", "", report)


@contextlib.contextmanager
def loading(program: Path, flags: list[str], credentials: Mapping[str, str], logs: Path) -> Iterator[Load]:
    log, command = logs / "load.log", [str(program), *flags, f"--history={logs}/history.jsonl"]
    env, pipe = {**os.environ, **credentials}, subprocess.PIPE
    with (
        log.open("w") as errors,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, env=env, text=True) as process,
    ):
        try:
            eventually("the load starts", log.read_text)
            if "the load runs" not in log.read_text():
                raise RuntimeError(log.read_text())
            yield Load(process, log)
        finally:
            process.kill()


@dataclass
class Step:
    name: str
    start: float
    acknowledged: int = 0
    # Sends that failed, or whose outcome is unknown.
    unacknowledged: int = 0
    # The longest time between two acknowledgements of one partition that began in this step, in seconds.
    pause: float = 0


def steps(history: Iterable[str]) -> list[Step]:
    found: list[Step] = []
    latest: dict[str, float] = {}
    for event in map(json.loads, history):
        now, kind = event["time"] / 1e9, (event["f"], event["type"])
        if kind == ("fault", "ok"):
            found.append(Step(event["name"], now))
        elif found and kind == ("send", "ok"):
            found[-1].acknowledged += 1
            since, latest[event["key"]] = latest.get(event["key"], found[0].start), now
            step = found[bisect.bisect(found, since, key=lambda each: each.start) - 1]
            step.pause = max(step.pause, now - since)
        elif found and kind in (("send", "fail"), ("send", "info")):
            found[-1].unacknowledged += 1
    return found

"""A test case, its result, and running many cases against one side."""

import contextlib
import dataclasses
import json
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import processes
from clusters import SIDES, Launcher, Settings

Outcome = Literal["passed", "failed", "skipped"]
# How many second attempts run at a time.
REPEAT_JOBS = 4


@dataclass(frozen=True)
class Target:
    """What a case runs against, and where it may write."""

    side: str
    bootstrap: str
    scratch: Path
    results: Path
    launcher: Launcher


@dataclass(frozen=True)
class Invocation:
    """The process that runs one case."""

    command: processes.Command
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    cwd: Path | None = None


@dataclass(frozen=True)
class Case:
    """One test. It runs in a process of its own, so that a crash or a hang affects no other."""

    # `SUITE/TEST`, or `SUITE/TEST/PART` for a test that is run in parts.
    name: str
    invocation: Callable[[Target], Invocation]
    # Whether the output of a successful process shows that the test ran and was not skipped.
    ran: Callable[[str], bool] = lambda _: True
    settings: Settings = Settings()
    # Otherwise a skip counts as a failure.
    may_skip: bool = True
    # How many such cases run at a time. Most tests mainly wait, but some keep the CPU busy.
    jobs_max: int = 16
    seconds_max: int = 600
    sides: Sequence[str] = SIDES

    @property
    def suite(self) -> str:
        return self.name.split("/")[0]


@dataclass(frozen=True)
class Result:
    outcome: Outcome
    seconds: float
    # Whether the first attempt failed, and this is the result of a later one.
    repeated: bool = False


class Results:
    """The latest result and output of each case on one side, kept on disk."""

    def __init__(self, root: Path, side: str) -> None:
        self.root = root
        self.side = side
        self._directory = root / side
        self._file = self._directory / "results.json"
        stored = json.loads(self._file.read_text()) if self._file.exists() else {}
        self._results = {name: Result(**result) for name, result in stored.items()}

    def get(self, case: Case) -> Result | None:
        return self._results.get(case.name)

    def outcome(self, case: Case) -> Outcome | None:
        result = self.get(case)
        return result.outcome if result else None

    def first_outcome(self, case: Case) -> Outcome | None:
        result = self.get(case)
        return "failed" if result and result.repeated else self.outcome(case)

    def log(self, case: Case) -> Path:
        return self._directory / case.suite / (re.sub(r"[^\w.-]+", "_", case.name.partition("/")[2]) + ".log")

    def forget(self, cases: Iterable[Case]) -> None:
        for case in cases:
            self._results.pop(case.name, None)
        self._save()

    def record(self, case: Case, result: Result) -> None:
        self._results[case.name] = result
        self._save()

    def _save(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        stored = {name: dataclasses.asdict(result) for name, result in sorted(self._results.items())}
        self._file.write_text(json.dumps(stored, indent=1))


@dataclass(frozen=True)
class Runner:
    """Runs cases against one side."""

    launcher: Launcher
    results: Results
    jobs: int
    # Whether a case that failed deserves a second attempt. Many tests have time limits that a busy machine misses.
    may_repeat: Callable[[Case], bool]
    # The bootstrap addresses of a running cluster to use instead of new ones.
    bootstrap: str | None = None

    def run(self, cases: Sequence[Case], resume: bool) -> None:
        """Starts alike cases in the given order. With `resume`, a stored failure stays a case's first attempt."""
        failed = [case for case in cases if resume and self.results.outcome(case) == "failed"]
        cases = [case for case in cases if case not in failed]
        self.results.forget(cases)
        # Each batch gets a new cluster, because the topics that the tests leave behind slow Kafka down. A test that is
        # in two suites would also subscribe to its twin's topics by a regular expression.
        for batch in _grouped(cases, lambda case: (case.suite, case.settings, case.jobs_max)):
            self._run_batch(batch, batch[0].jobs_max, repeated=False)
        failed += [case for case in cases if self.results.outcome(case) == "failed" and self.may_repeat(case)]
        for batch in _grouped(failed, lambda case: (case.suite, case.settings)):
            self._run_batch(batch, min(REPEAT_JOBS, *(case.jobs_max for case in batch)), repeated=True)

    def _run_batch(self, cases: Sequence[Case], jobs: int, repeated: bool) -> None:
        given = contextlib.nullcontext(self.bootstrap) if self.bootstrap else None
        with given or self.launcher.cluster(self.results.side, cases[0].settings) as bootstrap:
            self._run_parallel(bootstrap, cases, min(jobs, self.jobs), repeated)

    def _run_parallel(self, bootstrap: str, cases: Sequence[Case], jobs: int, repeated: bool) -> None:
        with ThreadPoolExecutor(jobs) as pool:
            futures = {pool.submit(self._run_one, bootstrap, case, repeated): case for case in cases}
            try:
                for future in as_completed(futures):
                    case, result = futures[future], future.result()
                    self.results.record(case, result)
                    print(f"{self.results.side:6} {result.outcome:7} {result.seconds:4.0f} s  {case.name}", flush=True)
            except BaseException:
                processes.interrupt()
                raise

    def _run_one(self, bootstrap: str, case: Case, repeated: bool) -> Result:
        log = self.results.log(case)
        log.parent.mkdir(parents=True, exist_ok=True)
        previous = self.results.get(case)
        if previous and not previous.repeated and log.exists():
            log.replace(log.with_suffix(".first.log"))
        log.write_text("")
        started = time.monotonic()
        with tempfile.TemporaryDirectory() as scratch:
            target = Target(self.results.side, bootstrap, Path(scratch), self.results.root, self.launcher)
            call = case.invocation(target)
            with processes.running(call.command, log, call.env, call.cwd or Path(scratch)) as process:
                try:
                    succeeded = process.wait(case.seconds_max) == 0
                except subprocess.TimeoutExpired:
                    succeeded = False
                    # Lets a script stop the programs that it has started.
                    process.send_signal(signal.SIGINT)
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        process.wait(5)
                    with log.open("a") as output:
                        output.write(f"\nkilled after {case.seconds_max} s\n")
        seconds = round(time.monotonic() - started, 1)
        if not succeeded:
            return Result("failed", seconds, repeated)
        if case.ran(log.read_text(errors="replace")):
            return Result("passed", seconds, repeated)
        return Result("skipped" if case.may_skip else "failed", seconds, repeated)


def _grouped(cases: Sequence[Case], key: Callable[[Case], object]) -> list[list[Case]]:
    return [[case for case in cases if key(case) == each] for each in dict.fromkeys(map(key, cases))]

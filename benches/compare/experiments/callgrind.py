"""Runs a program under callgrind, reads its profiles, and finds who owns the instructions."""

import re
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from processes import output_of

# Instructions pass through at most this many callers on the way to their owner. A recursion would have no end.
CALLERS_MAX = 200
NO_OWNER = "no owner"


def command(output: Path) -> list[str]:
    """The words before the program's own."""
    return [
        "valgrind",
        "--tool=callgrind",
        "--instr-atstart=no",
        "--collect-systime=yes",
        "--fair-sched=yes",
        "--separate-recs=1",
        # Demangled names would merge the instances of a generic function, and so their callers.
        "--demangle=no",
        f"--callgrind-out-file={output}",
    ]


@dataclass
class Function:
    name: str
    # Without those of the functions that it calls.
    instructions: int = 0
    system_calls: int = 0
    calls: int = 0
    # The instructions that it ran for each caller, with those of the functions that it calls.
    callers: defaultdict[str, int] = field(default_factory=lambda: defaultdict(int))


# By callgrind's id of the function.
Profile = dict[str, Function]


@dataclass(frozen=True)
class Dump:
    path: Path
    seconds: float


@dataclass
class Recorder:
    """Controls a process that was started with `command(output)`."""

    pid: int
    output: Path
    dumps: int = 0
    since: float = 0

    def instrument(self) -> None:
        self._send("instrumentation", "on")
        self.since = time.monotonic()

    def dump(self) -> Dump:
        """Writes what was counted since the last dump. Callgrind's `zero` would keep the system calls."""
        before = self.since
        self.since = time.monotonic()
        self._send("dump")
        self.dumps += 1
        return Dump(Path(f"{self.output}.{self.dumps}"), self.since - before)

    def _send(self, *words: str) -> None:
        output_of(["vgdb", f"--pid={self.pid}", *words])


def read(path: Path) -> Profile:
    profile: Profile = {}
    current = ""
    callee = ""
    is_call = False
    total = None
    for line in output_of(["c++filt", "--no-verbose"], path.read_text()).splitlines():
        key, _, value = line.partition("=")
        if key in ("fn", "cfn"):
            # Only the first mention has the name.
            callee, _, name = value.partition(" ")
            profile.setdefault(callee, Function(name))
            current = callee if key == "fn" else current
        elif key == "calls":
            profile[callee].calls += int(value.split()[0])
            is_call = True
        elif line.startswith("totals:"):
            total = int(line.split()[1])
        elif re.match(r"[\d+*-]", line):
            # A position and the events, without the zeros at the end.
            _, instructions, system_calls, *_ = [*line.split(), "0", "0"]
            if not is_call:
                profile[current].instructions += int(instructions)
                profile[current].system_calls += int(system_calls)
            elif callee != current:
                profile[callee].callers[current] += int(instructions)
            is_call = False
    if total != sum(function.instructions for function in profile.values()):
        raise ValueError(f"{path}: the functions' instructions don't add up to the total")
    return profile


def owners(profile: Profile, owner_of: Callable[[str], str | None]) -> dict[str, float]:
    """Instructions by owner. A function without one passes its own to its callers, by what it has cost each."""
    known = {key: owner_of(function.name) for key, function in profile.items()}
    owned: defaultdict[str, float] = defaultdict(float)
    left = {key: float(function.instructions) for key, function in profile.items()}
    for _ in range(CALLERS_MAX):
        passed: defaultdict[str, float] = defaultdict(float)
        for key, instructions in left.items():
            total = sum(profile[key].callers.values())
            if known[key] or not total:
                owned[known[key] or NO_OWNER] += instructions
                continue
            for caller, cost in profile[key].callers.items():
                passed[caller] += instructions * cost / total
        left = passed
    owned[NO_OWNER] += sum(left.values())
    return owned

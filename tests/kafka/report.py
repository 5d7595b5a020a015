"""Compares the results of the two sides, and judges them."""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

import install
from cases import Case, Outcome, Results

# The share of Kafka's passes in the outside suites that Busbar must pass.
SHARE_MIN = 0.98
OUTSIDE_SUITES = ("librdkafka", "librdkafka-848", "librdkafka-share", "franz-go", "kafka-python")

# A side's outcome of each case, at the first attempt or at the latest.
Outcomes = Callable[[Case], Outcome | None]


class Reasons:
    """A file of paragraphs: lines with name patterns, then an indented reason that holds for all of them."""

    def __init__(self, file: Path) -> None:
        self.by_pattern: dict[str, str] = {}
        for paragraph in file.read_text().split("\n\n"):
            lines = [line for line in paragraph.splitlines() if line and not line.startswith("#")]
            reason = " ".join(line.strip() for line in lines if line.startswith(" "))
            patterns = [line for line in lines if not line.startswith(" ")]
            if patterns and not reason:
                raise ValueError(f"{file}: {patterns[0]} has no reason")
            self.by_pattern |= dict.fromkeys(patterns, reason)

    def of(self, name: str) -> str | None:
        return next((reason for pattern, reason in self.by_pattern.items() if fnmatchcase(name, pattern)), None)


def known_failures() -> Reasons:
    return Reasons(install.HERE / "known-failures.txt")


def report(cases: Sequence[Case], kafka: Results, busbar: Results, judge_share: bool) -> bool:
    """Prints the counts and each failure, and returns whether Busbar conforms, with second attempts."""
    if not any(side.outcome(case) in ("passed", "failed") for side in (kafka, busbar) for case in cases):
        print("\nNo case has passed or failed")
        return False
    share = _print_table("First attempts", cases, kafka.first_outcome, busbar.first_outcome)
    if any(result.repeated for side in (kafka, busbar) for case in cases if (result := side.get(case))):
        share = _print_table("With second attempts", cases, kafka.outcome, busbar.outcome)

    reasons = known_failures()
    ran = [case for case in cases if busbar.get(case)]
    # Busbar's own checks must pass whatever Kafka does.
    required = [case for case in ran if kafka.outcome(case) in ("passed", None) or case.suite not in OUTSIDE_SUITES]
    missed = [case for case in required if busbar.outcome(case) == "failed" or _only_passes(kafka, busbar, case)]
    unexplained = [case for case in missed if not reasons.of(case.name)]
    _print_list("Kafka fails", [case for case in cases if kafka.outcome(case) == "failed"], kafka.log)
    for side in (kafka, busbar):
        repeated = [case for case in cases if (result := side.get(case)) and result.repeated]
        passed = [case for case in repeated if side.outcome(case) == "passed"]
        _print_list(f"{side.side.title()} passes at the second attempt", passed, side.log)
    explained = [case for case in missed if case not in unexplained]
    _print_list("Busbar fails for a known reason", explained, lambda case: reasons.of(case.name))
    outdated = [case for case in ran if busbar.outcome(case) == "passed" and reasons.of(case.name)]
    _print_list("Busbar passes, although known-failures.txt lists", outdated, busbar.log)
    _print_list("Busbar FAILS without a known reason", unexplained, busbar.log)
    if judge_share and share is not None and share < SHARE_MIN:
        print(f"\nBusbar passes less than {SHARE_MIN:.0%} of what Kafka passes")
        return False
    return not unexplained


def _only_passes(one: Results, other: Results, case: Case) -> bool:
    return one.outcome(case) == "passed" and other.outcome(case) != "passed"


def _print_table(title: str, cases: Sequence[Case], kafka: Outcomes, busbar: Outcomes) -> float | None:
    """Returns the share in the outside suites, if both sides have results."""
    print(f"\n{title:34}{'Kafka':>12}{'Busbar':>12}   Busbar passes of what Kafka passes")
    for suite in dict.fromkeys(case.suite for case in cases):
        _print_row(suite, [[case] for case in cases if case.suite == suite], kafka, busbar)
    outside = [case for case in cases if case.suite in OUTSIDE_SUITES]
    share = _print_row("outside suites", [[case] for case in outside], kafka, busbar)
    tests: dict[str, list[Case]] = {}
    for case in outside:
        tests.setdefault("/".join(case.name.split("/")[:2]), []).append(case)
    _print_row("  a test's parts counted as one", list(tests.values()), kafka, busbar)
    return share


def _print_row(title: str, tests: Sequence[Sequence[Case]], kafka: Outcomes, busbar: Outcomes) -> float | None:
    """Each test is a list of parts. Returns the share, if both sides have results."""

    def passed_of_run(side: Outcomes) -> str:
        outcomes = [{side(part) for part in test} & {"passed", "failed"} for test in tests]
        return f"{outcomes.count({'passed'})} of {sum(map(bool, outcomes))}"

    wanted = [[part for part in test if kafka(part) == "passed" and busbar(part)] for test in tests]
    met = [all(busbar(part) == "passed" for part in parts) for parts in wanted if parts]
    share = sum(met) / len(met) if met else None
    comparison = "" if share is None else f"{sum(met)} of {len(met)}, {share:.1%}"
    print(f"{title:34}{passed_of_run(kafka):>12}{passed_of_run(busbar):>12}   {comparison}")
    return share


def _print_list(title: str, cases: Sequence[Case], detail: Callable[[Case], object]) -> None:
    if cases:
        print(f"\n{title}:")
    for case in cases:
        print(f"  {case.name}: {detail(case)}")

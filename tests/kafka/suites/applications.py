"""The checks of `applications.py`."""

import sys

import install
from applications import CHECKS
from cases import Case, Invocation, Target


def cases() -> list[Case]:
    # Cases that run at the same time would install over each other.
    install.apache_kafka()
    return [_case(check) for check in CHECKS]


def _case(check: str) -> Case:
    def invocation(target: Target) -> Invocation:
        return Invocation([sys.executable, "-Bu", install.HERE / "applications.py", target.bootstrap, check])

    return Case(f"applications/{check}", invocation, jobs_max=3, seconds_max=900)

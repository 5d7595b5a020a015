"""The checks of `shares.py`."""

import sys

import install
from cases import Case, Invocation, Target
from shares import CHECKS


def cases() -> list[Case]:
    # Cases that run at the same time would install over each other.
    install.apache_kafka()
    return [_case(check) for check in CHECKS]


def _case(check: str) -> Case:
    def invocation(target: Target) -> Invocation:
        return Invocation([sys.executable, "-Bu", install.HERE / "shares.py", target.bootstrap, check])

    return Case(f"shares/{check}", invocation, jobs_max=3, seconds_max=900)

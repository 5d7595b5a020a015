"""The checks of `applications.py` and `admin_tools.py`."""

import sys

import admin_tools
import applications
import install
from cases import Case, Invocation, Target
from clusters import Settings


def cases() -> list[Case]:
    # Cases that run at the same time would install over each other.
    install.apache_kafka()
    shared = [_case("applications.py", check, Settings()) for check in applications.CHECKS]
    # These change the throttles of the whole cluster.
    return shared + [_case("admin_tools.py", check, Settings(only_for=check)) for check in admin_tools.CHECKS]


def _case(script: str, check: str, settings: Settings) -> Case:
    def invocation(target: Target) -> Invocation:
        return Invocation([sys.executable, "-Bu", install.HERE / script, target.bootstrap, check])

    return Case(f"applications/{check}", invocation, settings=settings, jobs_max=3, seconds_max=900)

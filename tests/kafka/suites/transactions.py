"""The checks of `transactions.py`, `streams_kills.py` and `rolling_restarts.py`."""

import sys

import install
from cases import Case, Invocation, Target
from clusters import PORTS
from transactions import CHECKS


def cases() -> list[Case]:
    # Cases that run at the same time would install over each other.
    install.apache_kafka()
    kills = Case("transactions/streams-kills", _streams_kills, jobs_max=3, sides=("busbar",), seconds_max=1800)
    # It runs alone, because its cluster has the same ports.
    restarts = Case("transactions/rolling-restarts", _rolling_restarts, jobs_max=1, sides=("busbar",))
    return [kills, restarts, *map(_case, CHECKS)]


def _case(check: str) -> Case:
    def invocation(target: Target) -> Invocation:
        return Invocation([sys.executable, "-Bu", install.HERE / "transactions.py", target.bootstrap, check])

    return Case(f"transactions/{check}", invocation, jobs_max=3, seconds_max=900)


def _streams_kills(target: Target) -> Invocation:
    return _on_own_cluster(target, "streams_kills.py")


def _rolling_restarts(target: Target) -> Invocation:
    return _on_own_cluster(target, "rolling_restarts.py")


def _on_own_cluster(target: Target, script: str) -> Invocation:
    cluster = [str(target.launcher.busbar), str(target.launcher.base_port + PORTS)]
    return Invocation([sys.executable, "-Bu", install.HERE / script, *cluster])

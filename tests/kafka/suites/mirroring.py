"""The checks of `mirroring.py`."""

import sys

import install
from cases import Case, Invocation, Target
from clusters import PORTS, Settings
from mirroring import CHECKS


def cases() -> list[Case]:
    return [_case(check) for check in CHECKS]


def _case(check: str) -> Case:
    def invocation(target: Target) -> Invocation:
        source = [str(target.launcher.busbar), str(target.launcher.base_port + PORTS)]
        return Invocation([sys.executable, "-Bu", install.HERE / "mirroring.py", target.bootstrap, check, *source])

    # MirrorMaker keeps its configuration on the target, so each case needs its own.
    settings = Settings(auto_create_topics=False, only_for=check)
    return Case(f"mirroring/{check}", invocation, settings=settings, sides=("busbar",), seconds_max=900)

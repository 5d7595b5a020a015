"""The package `authorizer`. Busbar passes if it decides every request as Kafka's StandardAuthorizer did."""

import sys
from pathlib import Path

import install
from cases import Case, Invocation, Target
from clusters import Settings


def cases() -> list[Case]:
    return [_case(default) for default in ("deny", "allow")]


def _case(default: str) -> Case:
    """The case needs client certificates, so it starts a broker of its own."""

    def invocation(target: Target) -> Invocation:
        def transcript(side: str) -> Path:
            return target.results / side / "authorizer" / f"{default}.json"

        arguments = [target.side, default, str(target.launcher.busbar), str(transcript(target.side))]
        expected = [] if target.side == "kafka" else ["--expected", str(transcript("kafka"))]
        command = [sys.executable, "-Bm", "authorizer", *arguments, *expected]
        return Invocation(command, {"PYTHONPATH": str(install.HERE)})

    return Case(f"authorizer/{default}_by_default", invocation, settings=Settings(nodes=1), seconds_max=1200)

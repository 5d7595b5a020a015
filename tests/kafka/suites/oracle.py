"""The scenarios of the package `oracle`. Busbar passes one if it responds as Kafka did, but for known differences."""

import sys
from pathlib import Path

import install
from cases import Case, Invocation, Target
from oracle.scenarios import SCENARIOS


def cases() -> list[Case]:
    return [_case(scenario, versions) for scenario in SCENARIOS for versions in ("oldest", "newest")]


def _case(scenario: str, versions: str) -> Case:
    def invocation(target: Target) -> Invocation:
        def transcript(side: str) -> Path:
            return target.results / side / "oracle" / f"{scenario}_{versions}.json"

        command = [sys.executable, "-Bm", "oracle", target.bootstrap, scenario, versions, str(transcript(target.side))]
        expected = [] if target.side == "kafka" else ["--expected", str(transcript("kafka"))]
        return Invocation(command + expected, {"PYTHONPATH": str(install.HERE)})

    return Case(f"oracle/{scenario}/{versions}", invocation)

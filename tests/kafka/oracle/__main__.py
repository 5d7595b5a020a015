"""Runs one scenario and writes its transcript. Given Kafka's too, fails if they differ for no known reason."""

import argparse
import json
import sys
from pathlib import Path

import install
from oracle.scenarios import SCENARIOS
from oracle.session import Session
from report import Reasons

ABSENT = "(absent)"


def compare(scenario: str, expected: dict[str, object], actual: dict[str, object]) -> bool:
    reasons = Reasons(install.HERE / "known-differences.txt")
    fields = list(expected | actual)
    differing = [field for field in fields if expected.get(field, ABSENT) != actual.get(field, ABSENT)]
    unexplained = [field for field in differing if not reasons.of(f"{scenario}: {field}")]
    for field in differing:
        values = f"Kafka {expected.get(field, ABSENT)!r}, Busbar {actual.get(field, ABSENT)!r}"
        print(f"{'DIFFERENT' if field in unexplained else 'known'} {scenario}: {field}: {values}")
    print(f"{len(fields)} fields compared, {len(differing)} differ, {len(unexplained)} without a known reason")
    return not unexplained


def main() -> int:
    parser = argparse.ArgumentParser(prog="oracle", description=__doc__)
    parser.add_argument("bootstrap")
    parser.add_argument("scenario", choices=SCENARIOS)
    parser.add_argument("versions", choices=("oldest", "newest"))
    parser.add_argument("transcript", type=Path)
    parser.add_argument("--expected", type=Path)
    arguments = parser.parse_args()
    arguments.transcript.unlink(missing_ok=True)
    session = Session(arguments.bootstrap, newest=arguments.versions == "newest")
    SCENARIOS[arguments.scenario](session)
    arguments.transcript.write_text(json.dumps(session.transcript, indent=1))
    if not arguments.expected:
        return 0
    return 0 if compare(arguments.scenario, json.loads(arguments.expected.read_text()), session.transcript) else 1


sys.exit(main())

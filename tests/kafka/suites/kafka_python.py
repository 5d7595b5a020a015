"""kafka-python's integration tests. Those for SASL and TLS start their own Kafka, and can't test another broker."""

import re
import sys

import install
from cases import Case, Invocation, Target
from clusters import Settings
from processes import output_of

FILES = [f"test/integration/test_{name}_integration.py" for name in ("admin", "consumer", "producer")]
# The tests expect a change to be visible at once, as it is on the single broker that they would start.
# Some use sessions of 3 s, and one expects that broker's id to be 0.
SETTINGS = Settings(nodes=1, session_timeout_min_ms=1000, first_node_id=0)


def cases() -> list[Case]:
    sources = install.kafka_python() / "sources"
    listing = output_of([*_pytest(), "--collect-only", "--quiet", *(sources / file for file in FILES)], env=_env())
    tests = re.findall(r"^test/\S+::\S+$", listing, re.M)
    return [_case(test) for test in tests]


def _pytest() -> list[str]:
    # The environment has other plugins, which take seconds to load.
    plugins = ["--disable-plugin-autoload", "-p", "no:cacheprovider", "-p", "timeout", "-p", "pytest_mock"]
    return [sys.executable, "-m", "pytest", *plugins, f"--rootdir={install.kafka_python() / 'sources'}"]


def _env() -> dict[str, str]:
    home = install.kafka_python()
    return {
        "PYTHONPATH": f"{home / 'sources'}:{home / 'packages'}",
        "KAFKA_ROOT": str(install.apache_kafka()),
        "KAFKA_VERSION": install.KAFKA_VERSION,
    }


def _case(test: str) -> Case:
    def invocation(target: Target) -> Invocation:
        env = _env() | {"KAFKA_URI": f"kafka://{target.bootstrap.split(',')[0]}"}
        return Invocation([*_pytest(), "--log-level=INFO", test], env, install.kafka_python() / "sources")

    return Case(
        f"kafka-python/{test.partition('::')[2]}", invocation, lambda output: "1 passed" in output, SETTINGS, jobs_max=3
    )

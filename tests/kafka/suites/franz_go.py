"""The tests of franz-go's package `kgo`."""

import re

import install
from cases import Case, Invocation, Target

# The records of the ETL tests. Their default of 500,000 keeps two cores busy for many minutes.
RECORDS = 50_000


def cases() -> list[Case]:
    sources = "".join(file.read_text() for file in sorted(install.franz_go().glob("*_test.go")))
    tests = re.findall(r"^func (Test\w+)\((.*?)^\}", sources, re.S | re.M)
    # A test that neither creates a topic or group nor sends a request only uses the client's own state.
    uses_broker = re.compile(r"tmp(Named)?Topic|tmpGroup|newTestClient.*(Ping|Request|Poll)", re.S)
    return [_case(name) for name, body in tests if uses_broker.search(body)]


def _case(name: str) -> Case:
    def invocation(target: Target) -> Invocation:
        replicas = len(target.bootstrap.split(","))
        env = {"KGO_SEEDS": target.bootstrap, "KGO_TEST_RF": str(replicas), "KGO_TEST_RECORDS": str(RECORDS)}
        return Invocation([install.franz_go() / "kgo.test", "-test.v", f"-test.run=^{name}$"], env)

    def ran(output: str) -> bool:
        return f"--- PASS: {name} " in output

    return Case(f"franz-go/{name}", invocation, ran, may_skip="Share" not in name, jobs_max=3)

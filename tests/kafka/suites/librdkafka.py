"""librdkafka's tests, with the classic group protocol and again, where they use groups, with KIP-848.

Those of share groups are a suite of their own.
"""

import contextlib
import dataclasses
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import install
from cases import Case, Invocation, Target
from clusters import Settings

# Not marked as local, but they use only librdkafka's mock cluster (0139, 0150) or an identity provider (0126).
WITHOUT_BROKER = {"0126", "0139", "0150"}
# Long tests. Each of their functions is a case.
RUN_BY_FUNCTION = {"0081", "0113", "0137"}
# They keep the CPU busy.
BUSY = {"0011", "0038", "0041", "0044", "0174"}
# Its producers wait for each of 5,000 writes within a time limit, which three nodes on a busy machine miss.
ON_ONE_NODE = "0174"
# They expect a topic's partitions in separate responses, and so on different nodes.
NEED_SPREAD_LEADERS = {
    "do_test_destroy_with_explicit_ack:",
    "do_test_destroy_with_implicit_ack:",
    "do_test_mixed_ack_mode_same_group:",
}
# 0019 expects connections to this port to be refused.
CLOSED_PORT = 65531


def classic_cases() -> list[Case]:
    return list(_cases("librdkafka", "classic"))


def consumer_protocol_cases() -> list[Case]:
    return list(_cases("librdkafka-848", "consumer"))


def share_cases() -> list[Case]:
    """Each function that starts a part of a test is a case."""
    tests, cases = install.librdkafka() / "tests", []
    for number, scenario, name in _broker_tests(tests, of_shares=True):
        functions = _functions(_source(tests, number))
        # A file also has the tests that use a mock cluster, under another main function.
        called = [f"main_{name}"]
        for caller in called:
            called += [each for each in functions if each not in called and f"{each}(" in functions[caller]]
        parts = [function for function in called if "SUB_TEST" in functions[function]]
        cases += [_case(f"librdkafka-share/{name}/{part}", "classic", number, scenario, f"{part}:") for part in parts]
    return [dataclasses.replace(case, may_skip=False) for case in cases]


@contextlib.contextmanager
def closed_port() -> Iterator[None]:
    """Keeps other programs from listening on the port."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", CLOSED_PORT))
        yield


def _cases(suite: str, protocol: str) -> Iterator[Case]:
    tests = install.librdkafka() / "tests"
    for number, scenario, name in _broker_tests(tests):
        source = _source(tests, number)
        if protocol == "consumer" and "subscribe" not in source:
            continue
        if number not in RUN_BY_FUNCTION:
            yield _case(f"{suite}/{name}", protocol, number, scenario, "")
            continue
        for function, body in _functions(source).items():
            if "SUB_TEST" not in body or "mock" in body:
                continue
            if protocol == "classic" or number != "0081" or "Group" in function:
                yield _case(f"{suite}/{name}/{function}", protocol, number, scenario, f"{function}:")


def _source(tests: Path, number: str) -> str:
    (source,) = (file.read_text() for file in tests.glob(f"{number}-*") if file.suffix in (".c", ".cpp"))
    return source


def _functions(source: str) -> dict[str, str]:
    """The body of each function, by name."""
    return dict(re.findall(r"^(?:static )?(?:void|int)\s+(\w+)\([^;{]*\{(.*?)^\}", source, re.S | re.M))


def _broker_tests(tests: Path, of_shares: bool = False) -> Iterator[tuple[str, str, str]]:
    """The number, scenario and name of each test. The runner selects by number, so a number's tests are one case."""
    table = (tests / "test.c").read_text().partition("struct test tests[] = {")[2].partition("{NULL}")[0]
    seen = set()
    for entry in table.split("_TEST(")[1:]:
        name = entry.partition(",")[0]
        number = name[:4]
        scenario = "noautocreate" if "noautocreate" in entry else "default"
        needs_broker = not re.search("TEST_F_LOCAL|TEST_F_MANUAL", entry) and number not in WITHOUT_BROKER
        if needs_broker and ("share" in name) == of_shares and (number, scenario) not in seen:
            seen.add((number, scenario))
            yield number, scenario, name


def _case(name: str, protocol: str, number: str, scenario: str, part: str) -> Case:
    home = install.librdkafka()

    def invocation(target: Target) -> Invocation:
        # 0053 reads a schema from `../src`.
        (target.scratch / "src").symlink_to(home / "src")
        directory = target.scratch / "tests"
        directory.mkdir()
        (directory / "test.conf").write_text(f"bootstrap.servers={target.bootstrap}\ntest.timeout.multiplier=2\n")
        # The tests call `make java`, which the link satisfies, and `java/run-class.sh`.
        (directory / "java").symlink_to(home / "tests" / "java")
        env = {
            "LD_LIBRARY_PATH": f"{home / 'src'}:{home / 'src-cpp'}",
            "KAFKA_PATH": str(install.apache_kafka()),
            "BROKERS": target.bootstrap,
            "TEST_KAFKA_VERSION": install.KAFKA_VERSION,
            "TEST_SCENARIO": scenario,
            "TEST_CONSUMER_GROUP_PROTOCOL": protocol,
            "TESTS": number,
            # As in librdkafka's own CI, the tests don't judge latencies.
            "CI": "true",
        }
        return Invocation([home / "tests" / "test-runner", "-L"], env | ({"SUBTESTS": part} if part else {}), directory)

    def ran(output: str) -> bool:
        started_part = not part or re.search(rf"\[ .*{re.escape(part)}", output)
        return bool(started_part and re.search(rf"Test {number}\w+ PASSED", output))

    settings = Settings(auto_create_topics=scenario == "default", spreads_leaders=part in NEED_SPREAD_LEADERS)
    if number == ON_ONE_NODE:
        settings = Settings(nodes=1)
    return Case(name, invocation, ran, settings, jobs_max=3 if number in BUSY else 16)

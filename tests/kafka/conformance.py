"""Runs test suites against Apache Kafka and against Busbar, and compares the results.

Results stay on disk. Without --side, Kafka runs only the cases that have no result or have failed just once.
The report counts first attempts, and then counts again with second attempts. The exit code follows the latter.
"""

import argparse
import signal
import sys
from collections.abc import Callable
from fnmatch import fnmatchcase
from pathlib import Path

import install
from cases import Case, Result, Results, Runner
from clusters import SIDES, Launcher
from report import known_failures, report
from suites import applications, authorizer, franz_go, kafka_python, librdkafka, mirroring, oracle, shares, transactions

SUITES: dict[str, Callable[[], list[Case]]] = {
    "librdkafka": librdkafka.classic_cases,
    "librdkafka-848": librdkafka.consumer_protocol_cases,
    "librdkafka-share": librdkafka.share_cases,
    "franz-go": franz_go.cases,
    "kafka-python": kafka_python.cases,
    "oracle": oracle.cases,
    "authorizer": authorizer.cases,
    "applications": applications.cases,
    "transactions": transactions.cases,
    "shares": shares.cases,
    "mirroring": mirroring.cases,
}
# The tests of the outside suites that use transactions.
TRANSACTION_TESTS = ["/0061", "/0098", "/0103", "/0129", "/0137*control_msgs", "/TestTxn", "/test_transactional"]
# The tests of share groups, by suite.
SHARE_TESTS = {"librdkafka-share": "", "franz-go": "*Share", "shares": "", "oracle": "*share_"}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("tests", nargs="*", metavar="TEST", help="only cases whose names contain this; may have wildcards")
    add("--suite", action="append", choices=SUITES, help="only this suite; may be repeated")
    add("--transactions", action="store_true", help="only the outside suites' tests of transactions, and any TEST")
    add("--shares", action="store_true", help="only the tests of share groups, and any TEST of their suites")
    add("--side", choices=SIDES, help="run only against this side")
    add("--failed", action="store_true", help="run only the cases without a result, and repeat those that failed")
    add("--once", action="store_true", help="give a failed case no second attempt")
    add("--report", action="store_true", help="run nothing, and report the stored results")
    add("--jobs", type=int, default=16, help="the most cases that run at a time (default: %(default)s)")
    add("--busbar", type=Path, default=install.TARGET / "release" / "busbar", help="the program under test")
    add("--bootstrap", metavar="HOST:PORT,...", help="use this running cluster as the --side")
    add("--base-port", type=int, default=19400, help="the first of 400 ports to use (default: %(default)s)")
    add("--results", type=Path, default=install.TARGET / "kafka-conformance", help="where results and logs are kept")
    arguments = parser.parse_args()
    if arguments.bootstrap and not arguments.side:
        parser.error("--bootstrap needs --side")
    if arguments.transactions:
        arguments.tests += TRANSACTION_TESTS
    if arguments.shares:
        arguments.suite = arguments.suite or list(SHARE_TESTS)
        arguments.tests += [f"{suite}/{pattern}" for suite, pattern in SHARE_TESTS.items()]
    return arguments


def is_final(result: Result | None) -> bool:
    return result is not None and (result.outcome != "failed" or result.repeated)


def run_side(arguments: argparse.Namespace, cases: list[Case], results: Results, kafka: Results) -> None:
    cases = [case for case in cases if results.side in case.sides]
    resume = arguments.failed or (results is kafka and not arguments.side)
    if arguments.failed:
        cases = [case for case in cases if results.outcome(case) in ("failed", None)]
    elif resume:
        cases = [case for case in cases if not is_final(kafka.get(case))]
    reasons = known_failures()

    def may_repeat(case: Case) -> bool:
        expected = results is not kafka and (reasons.of(case.name) or kafka.outcome(case) == "failed")
        return not arguments.once and not expected

    # The longest start first, so that the run does not end with one of them alone.
    cases = sorted(cases, key=lambda case: -result.seconds if (result := kafka.get(case)) else 0)
    launcher = Launcher(arguments.busbar.resolve(), arguments.base_port, results.root)
    Runner(launcher, results, arguments.jobs, may_repeat, arguments.bootstrap).run(cases, resume)


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cases = [case for suite in arguments.suite or SUITES for case in SUITES[suite]()]
    if arguments.tests:
        cases = [case for case in cases if any(fnmatchcase(case.name, f"*{test}*") for test in arguments.tests)]
    if not cases:
        sys.exit("no case has such a name")
    kafka, busbar = (Results(arguments.results.resolve(), side) for side in SIDES)
    if not arguments.report:
        with librdkafka.closed_port():
            for results in (kafka, busbar):
                if arguments.side in (results.side, None):
                    run_side(arguments, cases, results, kafka)
    return 0 if report(cases, kafka, busbar, judge_share=not arguments.tests and not arguments.suite) else 1


if __name__ == "__main__":
    sys.exit(main())

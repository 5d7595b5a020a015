"""Compares Busbar with Apache Kafka and NATS JetStream on this machine; docs/reference/BENCH.md has the method."""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Collection
from pathlib import Path

import brokers
import install
import programs
from loads import FAILURES
from plan import DEFAULT_ROWS, ROWS, SYSTEMS
from processes import output_of
from results import Results
from session import Plan, Session


def names_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def names(text: str) -> list[str]:
        if unknown := set(text.split(",")) - set(known):
            raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}; choose from {', '.join(known)}")
        return [name for name in known if name in text.split(",")]

    return names


def parse_arguments() -> argparse.Namespace:
    rows = "\n".join(f"  {name:12} {'; '.join(row.phases)}" for name, row in ROWS.items())
    parser = argparse.ArgumentParser(
        "benches/compare.sh",
        description=__doc__,
        epilog=f"{programs.__doc__}\nrows:\n{rows}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--rows", type=names_of(ROWS), default=DEFAULT_ROWS, help="comma-separated (default: those for Kafka)")
    add("--systems", type=names_of(SYSTEMS), help=f"run these on each row, instead of its own: {', '.join(SYSTEMS)}")
    add("--rounds", type=int, default=3, help="default: %(default)s")
    add("--seconds", type=float, default=4, help="the measured time of a run (default: %(default)s)")
    add("--warmup", type=float, default=1.5, help="seconds under load before that (default: %(default)s)")
    add("--jvm-warmup", type=float, default=600, help="the most seconds to warm Kafka up (default: %(default)s)")
    add("--linger", "--kafka-linger", type=int, metavar="MS", help="the producers' linger, instead of each row's own")
    add("--shared-client", action="store_true", help="let the Rust client's producers share connections")
    add("--time-limit", type=int, default=0, metavar="SECONDS", help="stop then, and print what has been measured")
    add("--kafka", default=os.environ.get("KAFKA"), metavar="HOST:PORT,...", help="use this running cluster")
    add("--base-port", type=int, default=18000, help="the first of 300 ports to use (default: %(default)s)")
    add("--out", type=Path, default=install.TARGET / "compare", help="for results and logs (default: %(default)s)")
    return parser.parse_args()


def plan_of(arguments: argparse.Namespace) -> Plan:
    absent = [name for name, system in SYSTEMS.items() if programs.BROKERS.get(system.broker) == ""]
    if missing := set(absent) & set(arguments.systems or ()):
        sys.exit(f"no program for {', '.join(missing)}: see --help")
    plan = {}
    for row in arguments.rows:
        wanted = arguments.systems or ROWS[row].default_systems
        plan[row] = [name for name in wanted if name not in absent and ROWS[row].runs_on(SYSTEMS[name])]
    return plan


def describe(used: set[str], arguments: argparse.Namespace) -> list[str]:
    """The lines above the table."""
    versions = [output_of([path, "--version"]).strip() for name, path in programs.BROKERS.items() if name in used]
    if "kafka" in used:
        versions.append(f"Kafka at {arguments.kafka}" if arguments.kafka else f"Apache Kafka {install.KAFKA_VERSION}")
    disk = output_of([programs.BUSBAR_BENCH, "disk", tempfile.gettempdir(), "--new", "--duration=2"]).strip()
    return [
        f"- Three nodes and three replicas each, on {os.cpu_count()} cores: {'; '.join(versions)}.",
        f"- Rounds: {arguments.rounds}, of {arguments.seconds:g} s after {arguments.warmup:g} s of warm-up.",
        "- CPU and memory are those of the three brokers together. A ratio above 1 favours Busbar.",
        f"- {disk}",
    ]


def compare(plan: Plan, arguments: argparse.Namespace, results: Results) -> None:
    logs = arguments.out / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    systems = [SYSTEMS[name] for names in plan.values() for name in names]
    if not all(system.target for system in systems):
        programs.kload()
    used = {system.broker for system in systems}
    results.setup += describe(used, arguments)
    with contextlib.ExitStack() as stack:
        kafka = brokers.Cluster(kafka_servers=arguments.kafka or "")
        if "kafka" in used and not arguments.kafka:
            kafka = stack.enter_context(brokers.kafka(arguments.base_port + 200, logs))
        session = Session(plan, arguments, brokers.Brokers(kafka, arguments.base_port), results)
        session.warm_kafka()
        session.measure()
        signal.alarm(0)


def main() -> int:
    arguments = parse_arguments()
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGALRM)

    def stop(*_: object) -> None:
        # A second signal must not interrupt the removal of the clusters.
        for number in signals:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    for number in signals:
        signal.signal(number, stop)
    signal.alarm(arguments.time_limit)
    results, is_complete = Results([]), True
    try:
        compare(plan_of(arguments), arguments, results)
    except KeyboardInterrupt:
        results.setup.append("- **Stopped early**, so some figures have fewer rounds.")
        is_complete = False
    except FAILURES as error:
        sys.exit(f"compare: {error}")
    results.write(arguments.out)
    print(results.markdown())
    print(f"written to {arguments.out}", file=sys.stderr)
    return int(results.has_failures() or not is_complete)


if __name__ == "__main__":
    sys.exit(main())

"""100 workers of three protocols share one partition of a queue. busbar-chaos kills, and busbar-checker judges."""

import argparse
import collections
import contextlib
import json
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from confluent_kafka import KafkaError, Message, Producer

import history
import install
import paced
import programs
from history import Delivery, History, Record
from processes import Command, Process, eventually, output_of, running
from queues import configure

TOPIC, GROUP = "jobs", "workers"
WORKERS = {"rust": 34, "kafka": 33, "http": 33}
LEASE_SECONDS = 6
KEYS = 1000
# Each value with its weight. The slow records are held across elections.
VALUES = {"20 ack": 94, "20 retry": 3, "20 reject": 1, "2500 ack": 2}
BUSBAR = programs.BROKERS["busbar"]
CHECKER = os.environ.get("BUSBAR_CHECKER", "busbar-checker")
ANOMALIES_SHOWN = 20


@dataclass(frozen=True)
class Run:
    cluster: paced.Chaos
    out: Path

    def addresses(self, kind: str) -> str:
        return ",".join(node[kind] for node in self.cluster.nodes)

    def lines(self, *command: str) -> list[dict[str, Any]]:
        output = output_of([BUSBAR, *command, f"--server={self.addresses('address')}", "--output=json"])
        return [json.loads(line) for line in output.splitlines()]

    def partition(self) -> dict[str, Any]:
        return dict(self.lines("topic", "describe", TOPIC)[0]["partitions"][0])

    def group(self) -> dict[str, Any]:
        return self.lines("group", "describe", GROUP)[0]

    def log(self, protocol: str) -> Path:
        return self.out / f"{protocol}.log"

    def deliveries(self) -> list[Delivery]:
        return history.read(map(self.log, WORKERS))

    def create(self, *, key_order: bool) -> None:
        for topic in (TOPIC, f"{TOPIC}.dlq"):
            self.lines("topic", "create", topic)
        settings = {
            "busbar.key.order": str(key_order).lower(),
            "share.record.lock.duration.ms": str(LEASE_SECONDS * 1000),
            "share.delivery.count.limit": "0",
            "errors.deadletterqueue.topic.name": f"{TOPIC}.dlq",
        }
        configure(self.addresses("kafka_address"), GROUP, settings)

    def command(self, protocol: str) -> Command:
        script = Path(__file__).with_name("http_workers.py")
        commands: dict[str, Command] = {
            "rust": [programs.BUSBAR_BENCH, "queue", "--history", f"--server={self.addresses('address')}"],
            "kafka": [programs.kload(), "queue", "-history", f"-b={self.addresses('kafka_address')}"],
            "http": [sys.executable, "-B", script, f"--nodes={self.addresses('http_address')}"],
        }
        return [*commands[protocol], f"--topic={TOPIC}", f"--group={GROUP}", f"--workers={WORKERS[protocol]}"]

    def wait_for_work(self, workers: Sequence[Process]) -> None:
        """Waits until the cluster is whole, and each protocol has had another record."""
        eventually("all replicas are in sync", lambda: len(self.partition()["in_sync"]) == len(self.cluster.nodes))
        sizes = {protocol: self.log(protocol).stat().st_size for protocol in WORKERS}

        def has_worked(protocol: str) -> bool:
            with self.log(protocol).open("rb") as log:
                log.seek(sizes[protocol])
                return b'"offset"' in log.read()

        def all_have_worked() -> bool:
            if any(process.poll() is not None for process in workers):
                raise RuntimeError(f"a worker has failed: see the logs in {self.out}")
            return all(map(has_worked, WORKERS))

        eventually("each protocol gets a record", all_have_worked, 60)

    def kill(self, number: int) -> list[str]:
        """Kills a node and starts it again. Returns what it led."""
        leaders = {"partition": self.partition()["leader"], "shard": self.group()["leader"]}
        anyone = random.randint(1, len(self.cluster.nodes))
        node = [leaders["partition"], leaders["shard"]][number % 2] if number % 5 else anyone
        roles = [role for role, leader in leaders.items() if leader == node]
        print(f"{time.time():.3f} kill {number}: node {node}, which leads: {', '.join(roles) or 'neither'}")
        self.cluster.kill(node)
        return roles

    def dead_letters(self) -> list[tuple[int, Record]]:
        def origin(letter: dict[str, Any]) -> int:
            return next(int(each["value"]) for each in letter["headers"] if each["name"] == "busbar-dlq-offset")

        letters = self.lines("sub", f"{TOPIC}.dlq", "--until=end")
        return [(origin(letter), Record(letter["key"], letter["value"])) for letter in letters]


@contextlib.contextmanager
def publishing(bootstrap: str, rate: int) -> Iterator[list[Record]]:
    """Publishes until the end of the block. Each record must be stored once, so its index is its offset."""
    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True, "log_level": 2})
    records: list[Record] = []
    errors: list[KafkaError] = []
    stop, start = threading.Event(), time.monotonic()

    def report(error: KafkaError | None, _: Message) -> None:
        errors.extend([error] if error else [])

    def publish() -> None:
        while not stop.wait(0.02):
            for value in random.choices(
                list(VALUES), list(VALUES.values()), k=int((time.monotonic() - start) * rate) - len(records)
            ):
                records.append(Record(f"key-{random.randrange(KEYS)}", value))
                producer.produce(TOPIC, value, records[-1].key, on_delivery=report)
            producer.poll(0)

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield records
    finally:
        stop.set()
        thread.join()
    if producer.flush(60) or errors:
        raise RuntimeError(f"not all records were stored: {errors[:3]}")


def record_history(run: Run, arguments: argparse.Namespace) -> tuple[History, collections.Counter[str]]:
    """Returns the history, and how often the leader of the partition and that of the shard were killed."""
    run.create(key_order=arguments.key_order)
    killed: collections.Counter[str] = collections.Counter()
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(running(run.command(protocol), run.log(protocol))) for protocol in WORKERS]
        with publishing(run.addresses("kafka_address"), arguments.rate) as records:
            for number in range(1, arguments.kills + 1):
                run.wait_for_work(workers)
                # The workers hold slow records again.
                time.sleep(0.5)
                killed.update(run.kill(number))
            run.wait_for_work(workers)
        eventually("the queue is done", lambda: run.group()["partitions"][0]["committed"] == len(records))
    stored = [Record(each["key"], each["value"]) for each in run.lines("sub", TOPIC, "--until=end")]
    if stored != records:
        raise RuntimeError("the topic does not have exactly the published records")
    return History(records, run.deliveries(), run.dead_letters()), killed


def gaps(recorded: History, killed: collections.Counter[str]) -> list[str]:
    """What makes a run void."""
    acks = [each for each in recorded.deliveries if each.action == "ack"]
    workers = len({(each.protocol, each.worker) for each in acks})
    confirmed = {each.protocol.partition("-")[0] for each in acks if each.confirmed}
    missing = [f"no kill of the {role}'s leader" for role in ("partition", "shard") if not killed[role]]
    missing += [f"no confirmed acknowledgement over {protocol}" for protocol in WORKERS.keys() - confirmed]
    missing += [f"only {workers} workers acknowledged a record"] if workers < sum(WORKERS.values()) else []
    return missing + ([] if recorded.dead_letters else ["no dead letter"])


def main() -> int:
    parser = argparse.ArgumentParser("make queue-chaos ARGS=", description=__doc__)
    add = parser.add_argument
    add("--kills", type=int, default=30, help="default: %(default)s")
    add("--rate", type=int, default=200, help="records per second (default: %(default)s)")
    add("--key-order", action=argparse.BooleanOptionalAction, default=True)
    add("--base-port", type=int, default=18400, help="the first of 200 ports to use (default: %(default)s)")
    add("--out", type=Path, default=install.TARGET / "queue-chaos", help="for the logs (default: %(default)s)")
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    programs.kload()
    with paced.cluster(BUSBAR, arguments.base_port, arguments.out) as cluster:
        run = Run(cluster, arguments.out)
        for protocol in WORKERS:
            run.log(protocol).write_text("")
        recorded, killed = record_history(run, arguments)
    protocols = collections.Counter(each.protocol for each in recorded.deliveries)
    print(f"{arguments.kills} kills: {killed['partition']} of the partition's leader, {killed['shard']} of the shard's")
    print(f"{len(recorded.records)} records, {len(recorded.dead_letters)} dead letters")
    print(
        f"{protocols.total()} deliveries: {', '.join(f'{count} {name}' for name, count in sorted(protocols.items()))}"
    )
    file = arguments.out / "history.json"
    file.write_text(recorded.to_json(key_order=arguments.key_order, lease=LEASE_SECONDS))
    checked = subprocess.run([CHECKER, "--queue", file], stdout=subprocess.PIPE, text=True, check=False)
    *anomalies, verdict = checked.stdout.splitlines() or ["void"]
    missing = gaps(recorded, killed)
    verdict = "void" if missing and verdict == "clean" else verdict
    print(*anomalies[:ANOMALIES_SHOWN], *missing, f"{verdict}; the logs are in {arguments.out}", sep="\n")
    return int(verdict != "clean")


if __name__ == "__main__":
    sys.exit(main())

"""Runs one row on one system, with the load tool or with Kafka's Java client."""

import contextlib
import json
import os
import subprocess
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import install
from plan import Row, System
from processes import output_of

# The load tool's JSON object, or {"failed": REASON}.
Report = dict[str, Any]
BUFFER_BYTES = 32 << 20
NATS_UNACKNOWLEDGED_DEFAULT = 5_000


@contextlib.contextmanager
def java_client(log: Path) -> Iterator["subprocess.Popen[str]"]:
    """Runs KafkaLoad.java until the end of the block."""
    command = [install.kafka_tool("kafka-run-class"), Path(__file__).with_name("KafkaLoad.java")]
    env = {**os.environ, "KAFKA_JVM_OPTIONS": "-Xms1g -Xmx1g -XX:+UseG1GC -XX:MaxGCPauseMillis=20"}
    pipe = subprocess.PIPE
    with log.open("w") as errors:
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, env=env, text=True) as java:
            try:
                yield java
            finally:
                java.kill()


@dataclass(frozen=True)
class Loads:
    # The bootstrap addresses by cluster.
    servers: dict[str, str]
    # The load tool by cluster.
    tools: dict[str, Path]
    java: "subprocess.Popen[str] | None"
    # Whether Busbar's producers share the connections of one client.
    shares_client: bool

    def run(self, row: Row, system: System, warmup: float, seconds: float) -> Report:
        """Loads a new topic, and deletes it."""
        options: dict[str, object] = {
            "--server": self.servers[system.cluster],
            "--topic": f"compare-{uuid.uuid4().hex[:12]}",
            "--partitions": row.partitions,
            "--producers": row.producers,
            "--size": row.size,
            "--linger": row.kafka_linger_ms if system.cluster == "kafka" else 0,
            "--warmup": warmup,
            "--duration": seconds,
        }
        if row.rate:
            options["--rate"] = row.rate
        words = [str(word) for option in options.items() for word in option]
        try:
            report: Report = json.loads(
                self._java(words) if system.client == "java" else self._tool(row, system, words)
            )
        except (RuntimeError, BrokenPipeError, subprocess.TimeoutExpired) as error:
            return {"failed": str(error).strip().splitlines()[-1]}
        wrong = [f"{report[key]} {key}" for key in ("lost", "duplicates", "reordered") if report[key]]
        if wrong or not report["ack_ms"]:
            return report | {"failed": ", ".join(wrong) or "no measured record was acknowledged"}
        return report

    def _tool(self, row: Row, system: System, words: list[str]) -> str:
        # The NATS client limits records, not bytes. Don't allow it more bytes than the other clients.
        unacknowledged = min(NATS_UNACKNOWLEDGED_DEFAULT, BUFFER_BYTES // row.size)
        more = [f"--target={system.client}", f"--durability={system.durability}", "--replicas=3", "--even"]
        more += [] if self.shares_client else ["--own-connections"]
        more += [f"--nats-unacknowledged={unacknowledged}", "--delete-topic", "--output=json"]
        return output_of([self.tools[system.cluster], *words, *more], seconds=3600)

    def _java(self, words: list[str]) -> str:
        assert self.java and self.java.stdin and self.java.stdout
        print(*words, file=self.java.stdin, flush=True)
        if not (line := self.java.stdout.readline()):
            raise RuntimeError("the Java client has exited; see its log")
        return line

"""The jobs' clients that are programs: busbar-bench for Rust, the command, push, and kload for Kafka's port."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import machine
import programs
from loads import Report
from processes import Command, eventually, running

from ..push import SERVICE_PORT
from .bench import Bench, Client, Used, Work
from .records import Tally, tally

# Of the loads that run for a time.
WARMUP_SECONDS = 1
SECONDS = 2


def _report(bench: Bench) -> Report:
    return dict(json.loads(bench.output.read_text()))


def _note_memory(used: Used, work: Work) -> Used:
    return replace(used, note=f"{used.peak_mib:.0f} MiB for {work.expected.bytes / (1 << 20):.0f} MiB of values")


def rust(call: str, *, tasks: int = 256) -> Client:
    def run(bench: Bench, work: Work) -> Used:
        if call in ("get", "history"):
            file = bench.file(f"{key}:\n" for key in work.records.shuffled_keys())
        else:
            file = bench.lines(work.records)[0]
        options = {"topic": work.topic, "group": work.group, "count": work.expected.records, "filter": work.filter}
        used = bench.run(work, bench.load_tool("calls", call, file=file, tasks=tasks, **options))
        work.check(Tally(**_report(bench)))
        return _note_memory(used, work) if call == "table" else used

    return run


def rust_read(bench: Bench, work: Work) -> Used:
    used = bench.run(work, bench.load_tool("read", topic=work.topic, duration=bench.seconds_max, output="json"))
    report = _report(bench)
    work.check(Tally(report["records"], report["bytes"]))
    return used


def rust_full_load(bench: Bench, work: Work) -> Used:
    """The load of the row `partitions-full`, whose consumer checks each record. The size is the partitions."""
    bench.nodes.create(work.topic, partitions=work.records.count)
    load = {"even": True, "producers": 2, "warmup": WARMUP_SECONDS, "duration": SECONDS, "drain": bench.seconds_max}
    used = bench.run(work, bench.load_tool(topic=work.topic, output="json", **load))
    report = _report(bench)
    if faults := [f"{report[key]:,} {key}" for key in ("errors", "unresolved", "backlog") if report[key]]:
        raise RuntimeError(", ".join(faults))
    # The CPU time is that of the whole run, and the rate that of the measured period.
    records = bench.nodes.total(work.topic, "high_watermark")
    # The replicas have many gigabytes.
    bench.busbar("topic", "delete", "--purge", work.topic)
    machine.settle()
    return replace(used, records=records, seconds=records / report["publish"]["records_per_second"])


def pub(**options: object) -> Client:
    def run(bench: Bench, work: Work) -> Used:
        file = bench.lines(work.records)[0]
        return bench.run(work, bench.nodes.command("pub", work.topic, file=file, key_separator=":", **options))

    return run


def pub_json(bench: Bench, work: Work) -> Used:
    file = bench.file(f'{{"key":"{key}","value":"{value}"}}\n' for key, value in work.records)
    return bench.run(work, bench.nodes.command("pub", work.topic, file=file, input="json"))


def pub_if_absent(bench: Bench, work: Work) -> Used:
    commands = [bench.nodes.command("pub", work.topic, value, key=key, if_absent=True) for key, value in work.records]
    return bench.run(work, *commands)


def _printing(bench: Bench, work: Work, *commands: Command) -> Used:
    used = bench.run(work, *commands)
    work.check(tally(bench.output.read_bytes().splitlines()))
    return used


def _note_writes(used: Used) -> Used:
    return replace(used, note=f"{used.write_calls:,} calls of `write`")


def sub_into_file(bench: Bench, work: Work) -> Used:
    options = {"filter": work.filter} if work.filter else {}
    return _note_writes(_printing(bench, work, bench.nodes.command("sub", work.topic, until="end", **options)))


def sub_into_pipe(bench: Bench, work: Work) -> Used:
    pipe = bench.directory / bench.name("pipe")
    os.mkfifo(pipe)
    with ThreadPoolExecutor(1) as pool:
        printed = pool.submit(pipe.read_bytes)
        # The reader ends when this closes, even if the command never starts.
        with pipe.open("wb"):
            used = bench.run(work, bench.nodes.command("sub", work.topic, until="end"), output=pipe)
    work.check(tally(printed.result().splitlines()))
    return _note_writes(used)


def sub_in_group(**options: object) -> Client:
    def run(bench: Bench, work: Work) -> Used:
        command = bench.nodes.command("sub", work.topic, group=work.group, count=work.expected.records, **options)
        return _printing(bench, work, command)

    return run


def sub_current(bench: Bench, work: Work) -> Used:
    return _note_memory(_printing(bench, work, bench.nodes.command("sub", work.topic, current=True)), work)


def sub_pattern(*, until_end: bool) -> Client:
    def run(bench: Bench, work: Work) -> Used:
        limit = {"until": "end"} if until_end else {"count": work.expected.records}
        used = _printing(bench, work, bench.nodes.command("sub", f"{work.topic}.*", **limit))
        return replace(used, note=f"{used.seconds:.2f} s")

    return run


def key(verb: str) -> Client:
    def run(bench: Bench, work: Work) -> Used:
        keys = work.records.shuffled_keys()
        return _printing(bench, work, *(bench.nodes.command("key", verb, work.topic, each) for each in keys))

    return run


def copy(bench: Bench, work: Work) -> Used:
    """The command compares each record with its copy."""
    target = bench.name("copy")
    used = bench.run(work, bench.nodes.command("topic", "copy", work.topic, target))
    work.check(tally(bench.busbar("sub", target, until="end").splitlines()))
    return used


def replay(bench: Bench, work: Work) -> Used:
    return bench.run(work, bench.nodes.command("dlq", "replay", f"{work.topic}.dlq", to_group=True))


def push(**options: object) -> Client:
    def run(bench: Bench, work: Work) -> Used:
        port = bench.nodes.lab.arguments.base_port + SERVICE_PORT
        script = Path(__file__).parent.with_name("push-service.mjs")
        log = bench.nodes.lab.logs / f"{work.group}-service.log"
        command = bench.nodes.command("push", work.topic, group=work.group, to=f"http://127.0.0.1:{port}/", **options)
        with running(["node", script, str(port)], log), bench.connection(f"127.0.0.1:{port}") as call:
            eventually("the service listens", lambda: "listening" in log.read_text(), bench.seconds_max)
            used = bench.run(work, command, until=lambda: call("/received")["records"] >= work.expected.records)
            work.check(Tally(**call("/received")))
        return used

    return run


def _kload(bench: Bench, *words: str, **options: object) -> Command:
    options["b"] = ",".join(node["kafka_address"] for node in bench.nodes.cluster.nodes())
    return [programs.kload(), *words, *(f"-{name}={value}" for name, value in options.items())]


def kafka_produce(bench: Bench, work: Work) -> Used:
    return bench.run(work, _kload(bench, "backlog", topic=work.topic, records=work.records.count))


def _kafka_phase(bench: Bench, work: Work, prefix: str, **options: object) -> Used:
    """kload writes and reads in one process, so only its own figures tell the phases apart."""
    pids = ",".join(map(str, bench.nodes.pids))
    bench.run(work, _kload(bench, prefix=work.topic, pids=pids, partitions=3, size=100, **options))
    report = _report(bench)
    return Used(records=1, seconds=1 / report[f"{prefix}rate"], brokers_us=report.get(f"{prefix}cpu_us", 0))


def kafka_fetch(bench: Bench, work: Work) -> Used:
    """Several reads, because kload counts the CPU time in steps of 10 ms."""
    return _kafka_phase(bench, work, "read_", records=work.records.count, readers=5)


def kafka_transactions(bench: Bench, work: Work) -> Used:
    """The size is the records of a transaction."""
    times = {"warmup": f"{WARMUP_SECONDS / 2}s", "d": f"{SECONDS / 2}s"}
    return _kafka_phase(bench, work, "", transaction=work.records.count, **times)


def kafka_share(bench: Bench, work: Work) -> Used:
    bench.busbar("group", "set", work.group, "--from=earliest")
    options = {"topic": work.topic, "group": work.group, "records": work.expected.records}
    return bench.run(work, _kload(bench, "queue", workers=1, **options))

"""The rows that only Busbar has. Each is a function that starts its own clusters and records its figures."""

import argparse
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from . import entry, erasure, keys, memory, neighbours, partitions, push, reads, remote, topics, width
from .lab import Lab


@dataclass(frozen=True)
class Experiment:
    title: str
    run: Callable[[Lab], None]
    # The default of `--seconds`.
    seconds: float = 5
    # Whether it runs in each round, or only in the first.
    repeats: bool = True


EXPERIMENTS = {
    "entry-cost": Experiment("the work for one Raft entry, under callgrind", entry.cost, seconds=10, repeats=False),
    "partitions-full": Experiment("even writes of 1 KiB at full load", partitions.full),
    "partitions-memory": Experiment("minutes of even writes of 100 B", partitions.memory, repeats=False),
    "partitions-restart": Experiment("create many partitions, kill a node and restart it", partitions.restart),
    "partitions-idle": Experiment("many idle partitions", partitions.idle, seconds=10, repeats=False),
    "partitions-trickle": Experiment("200 records/s over many partitions", partitions.trickle),
    "topics-many": Experiment("many small topics", topics.many, repeats=False),
    "keys-many": Experiment("a key index with many keys of 200 B", keys.many, seconds=3, repeats=False),
    "erase-alone": Experiment("erase 1,000 keys in 2 GB", erasure.alone, repeats=False),
    "erase-load": Experiment("the same beside half of full load", erasure.beside_publishers, seconds=60, repeats=False),
    "reads-tail": Experiment("tail subscribers of 1,000 records/s of 16 KiB", reads.tail, seconds=10),
    "reads-cold": Experiment("1,000 records/s beside a reader of a cold backlog", reads.cold, seconds=300),
    "reads-lag": Experiment("a cold reader of 16 partitions beside writes at 60 % of the peak", reads.lag),
    "reads-sparse": Experiment("a cold read of one partition of 100", reads.sparse, seconds=4),
    "reads-restart": Experiment("kill a node with a large log and restart it", reads.restart),
    "neighbours-storage": Experiment("1,000 records/s beside other work on the disk", neighbours.storage, seconds=8),
    "remote-publish": Experiment("full load of 16 KiB with uploads", remote.publish),
    "remote-read": Experiment("a reader of the bucket, against curl's download", remote.read),
    "remote-memory": Experiment("a long history in the bucket", remote.memory, repeats=False),
    "push-shed": Experiment("push to a service that refuses the excess", push.shed, seconds=10, repeats=False),
    "push-queue": Experiment("push to a service that queues the excess", push.queue, seconds=10, repeats=False),
    "push-instant": Experiment("push to a service that responds at once", push.instant, repeats=False),
    "memory-limit": Experiment("overload under a memory limit", memory.limit, seconds=24, repeats=False),
    "width-jobs": Experiment("each feature through each interface, at two sizes", width.run, repeats=False),
}


def counts(text: str) -> list[int]:
    return [int(word) for word in text.split(",")]


def add_options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options of the rows for Busbar alone").add_argument
    add("--partitions", type=counts, metavar="N,...", help="partitions-* (default: 1024,10000), topics-many (3)")
    add("--groups", type=counts, default=[1, 100], metavar="N,...", help="entry-cost: Raft groups (default: 1,100)")
    add("--idle", type=float, metavar="SECONDS", help="the rest in partitions-idle (default: 25), topics-many (45)")
    add("--apart", action="store_true", help="remote-*: give MinIO the last core, and everything else the others")
    add("--cgroup", type=Path, metavar="DIR", help="memory-limit: a memory cgroup in which you may create others")
    add("--io-cgroup", type=Path, metavar="DIR", help="neighbours-storage: the same for I/O, to slow a disk down")
    add("--serve-option", action="append", default=[], metavar="WORD", help="memory-limit: for `busbar serve`")
    add("--jobs", type=width.selection, default=width.NAMES, metavar="NAME,...", help="width-jobs: such as 'queue.*'")
    for option, default, meaning in (
        ("--consumers", 1, "partitions-full: consumers"),
        ("--minutes", 10.0, "partitions-memory: the time"),
        ("--rate", 5000, "partitions-memory: records per second"),
        ("--topics", 5000, "topics-many: topics"),
        ("--busy", 0, "topics-many: busy loops beside the failover and the restarts"),
        ("--keys", 10_000_000, "keys-many: keys, of which a hundredth is the base"),
        ("--backlog", 5.0, "reads-cold: GiB"),
        ("--stored", 20.0, "reads-restart: GiB"),
        ("--history", 512, "remote-read, remote-memory: MiB in the bucket"),
        ("--workers", 32, "push-shed, push-queue: the service's workers of 20 ms"),
        ("--limit-mib", 512, "memory-limit: each node's limit"),
        ("--raft-groups", 48, "memory-limit: for 1,000 partitions"),
        ("--large-mib", 8, "memory-limit: a large batch"),
        ("--clients", 16, "memory-limit: producers, and stalled consumers"),
        ("--seed", 1, "width-jobs: for the keys, sizes and counts"),
        ("--scale", 1.0, "width-jobs: a factor for the sizes"),
    ):
        add(option, type=type(default), default=default, metavar="N", help=f"{meaning} (default: {default:g})")

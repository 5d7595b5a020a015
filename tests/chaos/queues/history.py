"""The history of a queue's run, in the form that `busbar-checker --queue` judges.

A record's value tells a worker what to do: the milliseconds to take, then `ack`, `reject`, or `retry`, which fails the
first attempt. A worker prints a `Delivery` as a line of JSON before it settles the record, and again with the outcome.
All processes read one machine's clock. The queue has no limit of deliveries, so only a worker finishes a record.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Record:
    key: str
    value: str


@dataclass(frozen=True)
class Delivery:
    protocol: str
    worker: int
    offset: int
    # When the request for the record began, unless the client hides that.
    asked: float | None
    received: float
    # Just before the settlement was sent.
    finished: float
    # `ack`, `nack` or `reject`.
    action: str
    confirmed: float | None = None
    # The settlement is known to have had no effect.
    refused: bool = False


def read(files: Iterable[Path]) -> list[Delivery]:
    """The last line of each delivery. A line that is still being written is left out."""
    lines = (line for file in files for line in file.read_text().split("\n")[:-1] if line.startswith("{"))
    deliveries = (Delivery(**json.loads(line)) for line in lines)
    return list({(each.protocol, each.worker, each.received): each for each in deliveries}.values())


@dataclass(frozen=True)
class History:
    # The index is the offset.
    records: Sequence[Record]
    deliveries: Sequence[Delivery]
    # Each dead letter, with the offset of its origin.
    dead_letters: Sequence[tuple[int, Record]]

    def to_json(self, *, key_order: bool, lease: float) -> str:
        jobs = [{"offset": offset, "key": record.key} for offset, record in enumerate(self.records)]
        deliveries = [
            {
                "job": each.offset,
                "asked": each.asked or None,
                "received": each.received,
                "action": each.action,
                "finished": each.finished,
                "confirmed": None if each.action == "nack" else each.confirmed or None,
                "refused": each.refused,
            }
            for each in self.deliveries
        ]
        letters = [
            {"job": offset, "is_intact": offset < len(self.records) and letter == self.records[offset]}
            for offset, letter in self.dead_letters
        ]
        lists = {"jobs": jobs, "deliveries": deliveries, "dead_letters": letters}
        return json.dumps({"key_order": key_order, "lease": lease, **lists})

"""The history of a queue's run, and its judge.

A record's value tells a worker what to do: the milliseconds to take, then `ack`, `reject`, or `retry`, which fails the
first attempt. A worker prints a `Delivery` as a line of JSON before it settles the record, and again with the outcome.
All processes read one machine's clock. The queue has no limit of deliveries, so only a worker finishes a record.
"""

import collections
import itertools
import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Record:
    key: str
    value: str

    @property
    def is_poison(self) -> bool:
        return self.value.endswith("reject")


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

    @property
    def may_finish(self) -> bool:
        return self.action != "nack" and not self.refused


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

    def anomalies(self, *, key_order: bool, lease: float) -> list[str]:
        by_offset: dict[int, list[Delivery]] = collections.defaultdict(list)
        for delivery in self.deliveries:
            by_offset[delivery.offset].append(delivery)
        if foreign := [offset for offset in by_offset if offset >= len(self.records)]:
            return [f"never published: offsets {foreign}"]
        found = [*self._repeated(by_offset), *self._unfinished(by_offset)]
        return [*found, *self._out_of_order(by_offset), *self._overlapping(lease)] if key_order else found

    def _repeated(self, by_offset: Mapping[int, list[Delivery]]) -> Iterator[str]:
        for deliveries in by_offset.values():
            for done, again in itertools.permutations(deliveries, 2):
                if done.may_finish and done.confirmed and again.asked and again.asked > done.confirmed:
                    yield f"delivered after its confirmation: {again} after {done}"

    def _unfinished(self, by_offset: Mapping[int, list[Delivery]]) -> Iterator[str]:
        for offset, letter in self.dead_letters:
            if offset >= len(self.records) or letter != self.records[offset] or not letter.is_poison:
                yield f"wrong dead letter: offset {offset}, {letter}"
        dead = {offset for offset, _ in self.dead_letters}
        for offset, record in enumerate(self.records):
            is_settled = any(delivery.may_finish for delivery in by_offset[offset])
            if not is_settled or (record.is_poison and offset not in dead):
                yield f"lost: offset {offset}, {record}, dead letter: {offset in dead}, {by_offset[offset]}"

    def _out_of_order(self, by_offset: Mapping[int, list[Delivery]]) -> Iterator[str]:
        """These hold even for a worker that outlives its lease."""
        previous: dict[str, list[Delivery]] = {}
        # When a record of the key arrived first that follows the one at hand.
        overtaken: dict[str, float] = {}
        for offset, record in enumerate(self.records):
            if (earlier := previous.get(record.key)) is not None:
                done = min((each.finished for each in earlier if each.may_finish), default=math.inf)
                yield from (
                    f"before its key was free: {each} after {earlier}"
                    for each in by_offset[offset]
                    if each.received < done
                )
            previous[record.key] = by_offset[offset]
        for offset, record in reversed(list(enumerate(self.records))):
            later = overtaken.get(record.key, math.inf)
            yield from (f"after a later record of its key: {it}" for it in by_offset[offset] if (it.asked or 0) > later)
            overtaken[record.key] = min([later, *(each.received for each in by_offset[offset])])

    def _overlapping(self, lease: float) -> Iterator[str]:
        """A lease begins after its request. So it certainly runs until `lease` seconds after that."""
        holders: dict[str, tuple[float, Delivery]] = {}
        for delivery in sorted(self.deliveries, key=lambda each: each.received):
            key = self.records[delivery.offset].key
            until = min(delivery.finished, (delivery.asked or 0) + lease)
            if key in holders and delivery.received < holders[key][0]:
                yield f"overlap: {delivery} during {holders[key][1]}"
            if key not in holders or until > holders[key][0]:
                holders[key] = (until, delivery)

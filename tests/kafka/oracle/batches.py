"""Record batches, valid and damaged."""

import struct
from collections.abc import Sequence

from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.memory_records import MemoryRecords
from kafka.record.util import calc_crc32c

# Far enough from now that a time of the broker can't be taken for it, and within no topic's retention.
TIME = 1_700_000_000_000
GZIP = 1
# Positions in a batch's header.
MAGIC_AT, CRC_AT, ATTRIBUTES_AT, LAST_OFFSET_DELTA_AT, COUNT_AT = 16, 17, 21, 23, 57


def batch(
    times: Sequence[int] = (0,),
    key: bytes | None = b"key",
    value: bytes | None = b"value",
    compression: int = 0,
    producer: tuple[int, int, int] = (-1, -1, -1),
) -> bytes:
    """One record for each of `times`, which count from `TIME`. `producer` is an id, an epoch and a sequence number."""
    builder = DefaultRecordBatchBuilder(2, compression, False, *producer, 1 << 30)
    for offset, time in enumerate(times):
        builder.append(offset, TIME + time, key, value, [("header", b"1")])
    return bytes(builder.build())


def patched(valid: bytes, position: int, layout: str, value: int) -> bytes:
    """The batch with one field replaced. Unless that is the checksum, the checksum is correct."""
    changed = bytearray(valid)
    struct.pack_into(layout, changed, position, value)
    if position != CRC_AT:
        struct.pack_into(">I", changed, CRC_AT, calc_crc32c(bytes(changed[ATTRIBUTES_AT:])))
    return bytes(changed)


def describe(records: bytes) -> list[str]:
    """One line for each whole batch of a Fetch response."""
    lines = []
    batches = MemoryRecords(records)
    while batches.has_next():
        found = batches.next_batch()
        header = f"crc valid {found.validate_crc()}, compression {found.compression_type}"
        contents = [
            (record.offset, record.timestamp - TIME, record.key, record.value and record.value[:8], record.headers)
            for record in found
        ]
        lines.append(f"{header}: {contents}")
    return lines

"""Writes batches/*.hex: record batches made by an implementation that shares nothing with Busbar's.

Made with kafka-python 3.0.12, lz4 4.4.5, python-snappy 0.7.3 and zstandard 0.25.0 on Python 3.11:

    pip install kafka-python==3.0.12 lz4==4.4.5 python-snappy==0.7.3 zstandard==0.25.0
    python tests/golden/make_batches.py

proto/tests/proto/golden_batches.rs lists the expected content of each batch independently. Never regenerate a committed
vector to fix a failing test: the vector defines the format, so the code is wrong.
"""

from pathlib import Path
from unittest.mock import patch

import snappy
import zstandard
from kafka.record.default_records import DefaultRecordBatchBuilder

NONE, GZIP, SNAPPY, LZ4, ZSTD = range(5)
DIRECTORY = Path(__file__).parent / "batches"
PLAIN = [
    # timestamp (ms), key, value, headers
    (1_700_000_000_000, b"order-1", b"created", [("traceparent", b"00-ab-01"), ("retry", b"")]),
    (1_699_999_999_000, None, b"late: the timestamp is before the first", []),
    (1_700_000_000_250, b"order-1", None, [("null", None), ("gr\u00f6\u00dfe", b"\x00\xff")]),
    (1_700_000_086_400, b"", b"", []),
]
# The same without a null header value.
WRITABLE = [row[:3] + ([header for header in row[3] if header[1] is not None],) for row in PLAIN]
MANY = [(1_700_000_000_000 + at, b"%05d" % (at % 7), b"event number %d of a longer run " % at * 3, []) for at in range(300)]


def write(name, records, codec, producer=(-1, -1, -1), transactional=False):
    """One batch, as hexadecimal lines of 32 bytes."""
    identity, epoch, sequence = producer
    builder = DefaultRecordBatchBuilder(
        magic=2,
        compression_type=codec,
        is_transactional=transactional,
        producer_id=identity,
        producer_epoch=epoch,
        base_sequence=sequence,
        batch_size=1 << 20,
    )
    for offset, (timestamp, key, value, headers) in enumerate(records):
        assert builder.append(offset, timestamp, key, value, headers) is not None
    batch = bytes(builder.build())
    lines = [batch[at : at + 32].hex() for at in range(0, len(batch), 32)]
    (DIRECTORY / f"{name}.hex").write_text("\n".join(lines) + "\n")


def zstd_stream(data):
    """A frame without a content size, as Kafka's Java client writes it. At level 22 its window is 128 MiB."""
    stream = zstandard.ZstdCompressor(level=22).compressobj()
    frame = stream.compress(bytes(data)) + stream.flush()
    assert zstandard.get_frame_parameters(frame).window_size == 128 << 20
    return frame


if __name__ == "__main__":
    DIRECTORY.mkdir(exist_ok=True)
    write("plain", PLAIN, NONE)
    write("idempotent", WRITABLE, NONE, producer=(4_000_000_001, 12, 2_147_483_647))
    write("lz4", MANY, LZ4)
    write("zstd", MANY, ZSTD)
    write("gzip", MANY, GZIP)
    write("snappy-xerial", MANY, SNAPPY)
    with patch("kafka.record.default_records.snappy_encode", snappy.compress):
        write("snappy-raw", MANY, SNAPPY)
    with patch("kafka.record.default_records.zstd_encode", zstd_stream):
        write("zstd-level-22", MANY, ZSTD)
    write("transactional", PLAIN, NONE, producer=(9, 0, 0), transactional=True)

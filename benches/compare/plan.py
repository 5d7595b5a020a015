"""The systems to compare, and the rows to run on them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class System:
    title: str
    # Systems with the same cluster share its processes.
    cluster: str
    # The load tool's `--target`, or "java" for KafkaLoad.java.
    client: str
    durability: str
    color: str


SYSTEMS = {
    "busbar": System("Busbar, fsync", "busbar", "busbar", "fsync", "#1f77b4"),
    "baseline": System("Busbar baseline, fsync", "baseline", "busbar", "fsync", "#9ec5e0"),
    "kafka": System("Kafka, no fsync, librdkafka", "kafka", "kafka", "replicated", "#d65e00"),
    "kafka-java": System("Kafka, no fsync, Java client", "kafka", "java", "replicated", "#e6a23c"),
    "kafka-sync": System("Kafka, fsync, librdkafka", "kafka", "kafka", "fsync", "#8a3d00"),
    "nats": System("NATS, no fsync", "nats", "nats", "replicated", "#00875f"),
    "nats-sync": System("NATS, fsync", "nats-sync", "nats", "fsync", "#004d36"),
}

RATE, P50, P99 = "records/s", "ack p50, ms", "ack p99, ms"


@dataclass(frozen=True)
class Row:
    partitions: int
    producers: int
    # Records per second. None is full load.
    rate: int | None
    systems: tuple[str, ...]
    size: int = 1024
    # 5 ms is the default of both Kafka clients. Where no second record would come in that time, it is only a delay.
    kafka_linger_ms: int = 5

    @property
    def title(self) -> str:
        size = f"{self.size >> 10} KiB" if self.size >= 1024 else f"{self.size} B"
        load = f"{self.rate:,} records/s" if self.rate else "full load"
        return f"{_count(self.partitions, 'partition')}, {_count(self.producers, 'producer')}, {size}, {load}"

    @property
    def connect_seconds(self) -> int:
        """More warm-up, in which many producers open their connections."""
        return self.producers // 100

    @property
    def figures(self) -> tuple[str, ...]:
        """Latency at full load only measures the client's buffer."""
        return (P50, P99) if self.rate else (RATE,)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


_KAFKAS = ("kafka", "kafka-java")
_ALL = ("busbar", "baseline", "kafka", "nats")

# Rows at a constant rate come first, because the disk stays busy for a while after a full load.
ROWS = {
    "16x16": Row(16, 16, 5_000, ("busbar", *_KAFKAS, "nats"), kafka_linger_ms=0),
    "16x200": Row(16, 200, 5_000, ("busbar", *_KAFKAS, "nats"), kafka_linger_ms=0),
    "100x4": Row(100, 4, 20_000, ("busbar", *_KAFKAS)),
    "paced": Row(1, 1, 1_000, _ALL, kafka_linger_ms=0),
    "full16": Row(16, 2, None, ("busbar", "kafka", "kafka-sync")),
    "full100": Row(100, 2, None, ("busbar", "kafka", "kafka-sync")),
    "bulk": Row(1, 1, None, _ALL),
    "100B": Row(1, 1, None, _ALL, size=100),
    "16KiB": Row(1, 1, None, _ALL, size=16 << 10),
    "256KiB": Row(1, 1, None, _ALL, size=256 << 10),
}
DEFAULT_ROWS = [name for name, row in ROWS.items() if row.size == 1024]

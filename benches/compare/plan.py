"""The systems to compare, the rows to run on them, and Busbar's goals."""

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
class Goal:
    """A bound on Busbar's figure divided by a system's: the least for a rate, the most for a latency."""

    figure: str
    system: str
    ratio: float

    def is_met(self, ratio: float) -> bool:
        return ratio >= self.ratio if self.figure == RATE else ratio <= self.ratio


@dataclass(frozen=True)
class Row:
    partitions: int
    producers: int
    # Records per second. None is full load.
    rate: int | None
    systems: tuple[str, ...]
    goals: tuple[Goal, ...] = ()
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
_AS_QUICK_AS_KAFKA = tuple(Goal(figure, kafka, most) for kafka in _KAFKAS for figure, most in ((P50, 1), (P99, 2)))
_AS_QUICK_AS_BOTH = (*_AS_QUICK_AS_KAFKA, Goal(P50, "nats", 1))
_FASTER_THAN_KAFKA = (Goal(RATE, "kafka", 1.5), Goal(RATE, "kafka-sync", 3))
_ALL = ("busbar", "baseline", "kafka", "nats")

# Rows at a constant rate come first, because the disk stays busy for a while after a full load.
ROWS = {
    "16x16": Row(16, 16, 5_000, ("busbar", *_KAFKAS, "nats"), _AS_QUICK_AS_BOTH, kafka_linger_ms=0),
    "16x200": Row(16, 200, 5_000, ("busbar", *_KAFKAS, "nats"), _AS_QUICK_AS_BOTH, kafka_linger_ms=0),
    "100x4": Row(100, 4, 20_000, ("busbar", *_KAFKAS), _AS_QUICK_AS_KAFKA),
    "paced": Row(1, 1, 1_000, _ALL, (Goal(P50, "baseline", 1),), kafka_linger_ms=0),
    "full16": Row(16, 2, None, ("busbar", "kafka", "kafka-sync"), _FASTER_THAN_KAFKA),
    "full100": Row(100, 2, None, ("busbar", "kafka", "kafka-sync"), _FASTER_THAN_KAFKA),
    "bulk": Row(1, 1, None, _ALL, (Goal(RATE, "baseline", 1),)),
    "100B": Row(1, 1, None, _ALL, size=100),
    "16KiB": Row(1, 1, None, _ALL, size=16 << 10),
    "256KiB": Row(1, 1, None, _ALL, size=256 << 10),
}
DEFAULT_ROWS = [name for name, row in ROWS.items() if row.size == 1024]

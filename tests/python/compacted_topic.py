"""Writes or reads partition 0 of a compacted topic with confluent-kafka, and prints one JSON object.

    compacted_topic.py SERVERS TOPIC write|read

Records are printed as [offset, key, value]. Each has the timestamp 1,000 plus its offset, and a header without a value.
"""

import json
import sys
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
RECORDS_PER_CODEC = 1000
TIMEOUT_SECONDS = 60


def row(message: Message) -> list[int | str | None]:
    if message.error():
        raise KafkaException(message.error())
    return [message.offset(), *(None if part is None else part.decode() for part in (message.key(), message.value()))]


def write(servers: str, topic: str) -> dict[str, Any]:
    reports: list[Message] = []

    def report(_: KafkaError | None, message: Message) -> None:
        reports.append(message)

    for codec in CODECS:
        settings = {"compression.type": codec, "enable.idempotence": True, "linger.ms": 1000}
        producer = Producer({"bootstrap.servers": servers, **settings})
        start = len(reports)
        for number in range(RECORDS_PER_CODEC):
            key, value = f"{codec}-{number * number % 101}", None if number % 9 == 0 else f"value {number} " * 20
            producer.produce(
                topic, value, key, 0, on_delivery=report, timestamp=1000 + start + number, headers=[("empty", None)]
            )
        producer.flush(TIMEOUT_SECONDS)
    records = [row(message) for message in reports]

    producer = Producer({"bootstrap.servers": servers})
    producer.produce(topic, "no key", None, 0, on_delivery=report)
    producer.flush(TIMEOUT_SECONDS)
    error = reports[-1].error()
    return {"records": records, "keyless": error.name() if error else None}


def read(servers: str, topic: str) -> dict[str, Any]:
    settings = {"enable.partition.eof": True, "enable.auto.commit": False, "check.crcs": True}
    consumer = Consumer({"bootstrap.servers": servers, "group.id": "unused", **settings})
    consumer.assign([TopicPartition(topic, 0, 0)])
    records = []
    while True:
        message = consumer.poll(TIMEOUT_SECONDS)
        if message is None:
            raise TimeoutError("the end of the partition was not reached")
        error = message.error()
        if error and error.code() == KafkaError._PARTITION_EOF:
            break
        records.append(row(message))
    consumer.close()

    admin, partition = AdminClient({"bootstrap.servers": servers}), TopicPartition(topic, 0)

    def look_up(spec: OffsetSpec) -> list[int]:
        found = admin.list_offsets({partition: spec}, request_timeout=TIMEOUT_SECONDS)[partition].result()
        return [found.offset, found.timestamp]

    return {
        "records": records,
        "at_time_zero": look_up(OffsetSpec.for_timestamp(0)),
        "max_timestamp": look_up(OffsetSpec.max_timestamp()),
    }


if __name__ == "__main__":
    servers, topic, action = sys.argv[1:]
    print(json.dumps({"write": write, "read": read}[action](servers, topic)))

"""A librdkafka group member that reads each partition of a topic up to an offset, and commits that offset.

Usage: kafka_range.py SERVERS GROUP TOPIC START END

START is `committed`, an offset, or `@` and a timestamp. It prints the partition, offset, first word and length of each
record. A reset of its offset is an error.
"""

import sys

from confluent_kafka import Consumer, KafkaException, TopicPartition

TIMEOUT_SECONDS = 80


def main() -> None:
    servers, group, topic, start, end = sys.argv[1:]
    settings = {"auto.offset.reset": "error", "enable.auto.commit": False, "check.crcs": True}
    consumer = Consumer({"bootstrap.servers": servers, "group.id": group, **settings})
    assigned: set[int] = set()
    ended: set[int] = set()

    def seek(_: Consumer, partitions: list[TopicPartition]) -> None:
        assigned.update(each.partition for each in partitions)
        if start != "committed":
            partitions = [TopicPartition(topic, each.partition, int(start.lstrip("@"))) for each in partitions]
        if start.startswith("@"):
            partitions = consumer.offsets_for_times(partitions, TIMEOUT_SECONDS)
        consumer.assign(partitions)
        print("assigned", file=sys.stderr, flush=True)

    consumer.subscribe([topic], on_assign=seek)
    while not assigned or ended != assigned:
        message = consumer.poll(TIMEOUT_SECONDS)
        if message is None:
            raise TimeoutError("no record has arrived")
        if message.error():
            raise KafkaException(message.error())
        partition, offset, value = message.partition(), message.offset(), message.value()
        assert partition is not None and offset is not None and value is not None
        if offset < int(end):
            print(partition, offset, value.partition(b" ")[0].decode(), len(value))
        if offset + 1 == int(end):
            consumer.pause([TopicPartition(topic, partition)])
            consumer.commit(message=message, asynchronous=False)
            ended.add(partition)
    consumer.close()


if __name__ == "__main__":
    main()

"""aborted_transactions.py SERVER TOPIC..: writes interleaved transactions to partition 0 of each topic.

The committed values are `kept-1` to `kept-5`, in this order. The log ends with an aborted transaction.
"""

import sys

from confluent_kafka import Producer

# More than a partition remembers, so that readers have to find the first markers in the log.
ABORTS = 300
TIMEOUT = 60
SERVER, *TOPICS = sys.argv[1:]


def send(producer: Producer, value: str) -> None:
    for topic in TOPICS:
        producer.produce(topic, value, key=value, partition=0)
    assert producer.flush(TIMEOUT) == 0


def begin(producer: Producer, value: str) -> None:
    producer.begin_transaction()
    send(producer, value)


def connect(name: str, codec: str) -> Producer:
    producer = Producer({"bootstrap.servers": SERVER, "transactional.id": name, "compression.type": codec})
    producer.init_transactions(TIMEOUT)
    return producer


def main() -> None:
    first, second = connect("first", "none"), connect("second", "lz4")
    begin(first, "aborted")
    begin(second, "kept-1")
    send(Producer({"bootstrap.servers": SERVER}), "kept-2")
    send(first, "aborted")
    send(second, "kept-3")
    second.commit_transaction(TIMEOUT)
    first.abort_transaction(TIMEOUT)
    for value in ["kept-4", *["aborted"] * ABORTS, "kept-5", "aborted"]:
        begin(first, value)
        if value == "aborted":
            first.abort_transaction(TIMEOUT)
        else:
            first.commit_transaction(TIMEOUT)


main()

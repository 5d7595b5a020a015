"""A librdkafka group member that prints the values it reads, commits after each poll, and leaves when stdin ends.

Usage: kafka_member.py SERVERS GROUP TOPIC [SETTING=VALUE ...]
"""

import select
import sys

from confluent_kafka import Consumer, KafkaError, KafkaException


def main() -> None:
    servers, group, topic, *settings = sys.argv[1:]
    config = {"bootstrap.servers": servers, "group.id": group, "auto.offset.reset": "earliest"}
    config |= {"enable.auto.commit": "false"} | dict(setting.split("=", 1) for setting in settings)
    consumer = Consumer(config)
    consumer.subscribe([topic])
    must_commit = False
    while not select.select([sys.stdin], [], [], 0)[0]:
        for message in consumer.consume(100, 0.1):
            if value := None if message.error() else message.value():
                print(value.decode(), flush=True)
                must_commit = True
        try:
            if must_commit:
                consumer.commit(asynchronous=False)
            must_commit = False
        except KafkaException as error:
            must_commit = error.args[0].code() != KafkaError._NO_OFFSET
    consumer.close()


main()

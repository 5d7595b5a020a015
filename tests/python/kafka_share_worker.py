"""A librdkafka share consumer that prints each value with its delivery count, and ends after COUNT deliveries.

It releases the first delivery of a value that ends in 0, rejects a value that ends in 1, and accepts all others.

Usage: kafka_share_worker.py SERVERS GROUP TOPIC COUNT
"""

import sys

from confluent_kafka import AcknowledgeType, ShareConsumer


def main() -> None:
    servers, group, topic, count = sys.argv[1:]
    config = {"bootstrap.servers": servers, "group.id": group, "share.acknowledgement.mode": "explicit"}
    left = int(count)
    with ShareConsumer({**config, "fetch.wait.max.ms": 50}) as consumer:
        consumer.subscribe([topic])
        while left > 0:
            for message in consumer.poll(0.1):
                value, deliveries = (message.value() or b"").decode(), message.delivery_count()
                print(f"{value}/{deliveries}")
                if value.endswith("0") and deliveries == 1:
                    consumer.acknowledge(message, AcknowledgeType.RELEASE)
                else:
                    consumer.acknowledge(
                        message, AcknowledgeType.REJECT if value[-1] == "1" else AcknowledgeType.ACCEPT
                    )
                left -= 1
            if errors := [error for error in consumer.commit_sync().values() if error]:
                sys.exit(f"an acknowledgement failed: {errors}")


main()

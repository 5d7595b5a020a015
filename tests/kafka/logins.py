"""Logs in to a secure cluster with each SASL mechanism of librdkafka, and with Java's SCRAM.

Arguments: the bootstrap addresses, a user, a topic that the user may use, and one that the user may not.
BUSBAR_TOKEN and BUSBAR_TLS_CA hold the user's token and the CA's file.
"""

import os
import sys
import tempfile
import time
from typing import Any

from confluent_kafka import KafkaError, Producer

from applications import SECONDS_MAX, expect, tool
from processes import eventually

MECHANISMS = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"]


def publish(bootstrap: str, mechanism: str, user: str, token: str, topic: str) -> int | None:
    """Publishes the mechanism's name. Returns the error code of the login or of the delivery, if there is one."""
    outcomes: list[int | None] = []

    def on_error(error: KafkaError) -> None:
        if error.code() == KafkaError._AUTHENTICATION:
            outcomes.append(error.code())

    settings: dict[str, Any] = {
        "bootstrap.servers": bootstrap,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": os.environ["BUSBAR_TLS_CA"],
        "sasl.mechanism": mechanism,
        "enable.idempotence": True,
        "error_cb": on_error,
    }
    if mechanism == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (token, time.time() + 3600)
    else:
        settings |= {"sasl.username": user, "sasl.password": token}
    producer = Producer(settings)
    producer.produce(topic, mechanism, on_delivery=lambda error, _: outcomes.append(error.code() if error else None))

    def has_outcome() -> bool:
        producer.poll(0.2)
        return bool(outcomes)

    eventually("the record has an outcome", has_outcome, SECONDS_MAX)
    return outcomes[0]


def read_with_java(bootstrap: str, user: str, token: str, topic: str) -> list[str]:
    with tempfile.NamedTemporaryFile("w") as config:
        config.write(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\n"
            f"ssl.truststore.type=PEM\nssl.truststore.location={os.environ['BUSBAR_TLS_CA']}\n"
            "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required "
            f'username="{user}" password="{token}";\n'
        )
        config.flush()
        arguments = ["--topic", topic, "--group", user, "--from-beginning", "--max-messages", str(len(MECHANISMS))]
        lines = tool("kafka-console-consumer", bootstrap, "--command-config", config.name, *arguments).splitlines()
    return [line for line in lines if line in MECHANISMS]


def main() -> None:
    bootstrap, user, allowed, forbidden = sys.argv[1:]
    token = os.environ["BUSBAR_TOKEN"]
    wrong = token[:-1] + ("1" if token.endswith("0") else "0")
    for mechanism in MECHANISMS:
        expect(publish(bootstrap, mechanism, user, wrong, allowed), KafkaError._AUTHENTICATION)
        expect(publish(bootstrap, mechanism, user, token, allowed), None)
    expect(publish(bootstrap, "PLAIN", user, token, forbidden), KafkaError.TOPIC_AUTHORIZATION_FAILED)
    expect(read_with_java(bootstrap, user, token, allowed), MECHANISMS)


if __name__ == "__main__":
    main()

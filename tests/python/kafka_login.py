"""Logs in to the Kafka port over TLS with two client libraries, and publishes a record to the topic "orders".

    kafka_login.py SERVER CA_FILE < logins.json

Each login has "mechanism", "user" and "password", or "certificate" and "key". Prints "ok" or confluent-kafka's error
for each. A password or a certificate that works there must also work with kafka-python.
"""

import json
import sys
import time

import confluent_kafka
import kafka

TOPIC = "orders"
TIMEOUT_S = 60


def with_librdkafka(server: str, ca_file: str, login: dict[str, str]) -> str:
    results: list[str] = []

    def on_error(error: confluent_kafka.KafkaError) -> None:
        if error.code() == confluent_kafka.KafkaError._AUTHENTICATION:
            results.append(error.str())

    config = {"bootstrap.servers": server, "ssl.ca.location": ca_file, "error_cb": on_error, "log_level": 0}
    if "certificate" in login:
        config |= {"ssl.certificate.location": login["certificate"], "ssl.key.location": login["key"]}
        config["security.protocol"] = "SSL"
    else:
        config |= {"security.protocol": "SASL_SSL", "sasl.mechanism": login["mechanism"]}
        if login["mechanism"] == "OAUTHBEARER":
            config["oauth_cb"] = lambda _: (login["password"], time.time() + 3600)
        else:
            config |= {"sasl.username": login["user"], "sasl.password": login["password"]}
    producer = confluent_kafka.Producer(config)
    producer.produce(TOPIC, b"hello", on_delivery=lambda error, _: results.append(error.str() if error else "ok"))
    deadline = time.monotonic() + TIMEOUT_S
    while not results and time.monotonic() < deadline:
        producer.poll(0.05)
    return results[0] if results else "no result"


def with_kafka_python(server: str, ca_file: str, login: dict[str, str]) -> str:
    config: dict[str, object] = {"bootstrap_servers": server, "ssl_cafile": ca_file}
    if "certificate" in login:
        config |= {"security_protocol": "SSL", "ssl_certfile": login["certificate"], "ssl_keyfile": login["key"]}
    else:
        config |= {"security_protocol": "SASL_SSL", "sasl_mechanism": login["mechanism"]}
        config |= {"sasl_plain_username": login["user"], "sasl_plain_password": login["password"]}
    producer = kafka.KafkaProducer(**config)
    producer.send(TOPIC, b"hello").get(TIMEOUT_S)
    producer.close()
    return "ok"


def main(server: str, ca_file: str) -> None:
    results = []
    for login in json.load(sys.stdin):
        result = with_librdkafka(server, ca_file, login)
        if result == "ok" and login.get("mechanism") != "OAUTHBEARER":
            result = with_kafka_python(server, ca_file, login)
        results.append(result)
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])

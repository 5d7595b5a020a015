"""Runs Karapace on a new cluster of three nodes, with the settings and the example of the guide to schemas.

    busbar-python tests/kafka/schema_registry.py 127.0.0.1:9092 KARAPACE_PYTHON

That Python needs Karapace and `confluent-kafka[avro]`. Karapace is not on PyPI, so this is not part of `.ci/run`. It
passes with 6.2.0, run from its source with Apache's `avro` 1.11.3 and without the optional Protobuf formatter.
"""

import argparse
import contextlib
import json
import re
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

import install
from applications import SECONDS_MAX, expect, read_values, subscribed, topic_configs
from processes import eventually, output_of, running

GUIDE = (install.HERE.parent.parent / "docs" / "guides" / "SCHEMAS.md").read_text()
VERSIONS = "/subjects/orders-value/versions"
ID_FIELD = {"name": "id", "type": "long"}


def call(address: str, path: str, body: object = None) -> tuple[int, Any]:
    """The status, or 0 without a response, and the body of a success."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(urllib.request.Request(f"http://{address}{path}", data, headers), timeout=60) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, None
    except OSError:
        return 0, None


def register(address: str, *fields: dict[str, str]) -> int:
    schema = {"type": "record", "name": "Order", "fields": fields}
    return call(address, VERSIONS, {"schema": json.dumps(schema)})[0]


@contextlib.contextmanager
def karapace(python: Path, bootstrap: str, port: int) -> Iterator[str]:
    """Yields an instance's address. Kills it at the end of the block, and prints its log."""
    settings = dict(re.findall(r"^(KARAPACE_\w+)=(.*)$", GUIDE, re.M))
    settings |= {"KARAPACE_BOOTSTRAP_URI": bootstrap, "KARAPACE_PORT": str(port)}
    with tempfile.TemporaryDirectory() as scratch:
        log = Path(scratch) / "karapace.log"
        try:
            with running([python, "-m", "karapace"], log, settings, log.parent):
                yield f"127.0.0.1:{port}"
        finally:
            print(log.read_text())


def run_example(python: Path, bootstrap: str, registry: str) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", GUIDE, re.S)
    output_of([python, "-"], example.replace("127.0.0.1:9092", bootstrap).replace("127.0.0.1:8081", registry))
    with subscribed(bootstrap, "orders", "orders") as consumer:
        # Schema 1, and Avro's encoding of 7.
        expect(read_values(consumer, 1), ["\0\0\0\0\x01\x0e"])


def check(python: Path, bootstrap: str, port: int) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    admin.create_topics([NewTopic("orders", 1)])["orders"].result(SECONDS_MAX)
    with contextlib.ExitStack() as instances:
        # The instance with the lowest address becomes the primary.
        with karapace(python, bootstrap, port) as first:
            eventually("there is a primary", lambda: register(first, ID_FIELD) == 200)
            second = instances.enter_context(karapace(python, bootstrap, port + 1))
            eventually("a wrong type is refused", lambda: register(second, ID_FIELD | {"type": "string"}) == 409)
            run_example(python, bootstrap, second)
        note = {"name": "note", "type": "string", "default": ""}
        eventually("the second instance takes over", lambda: register(second, ID_FIELD, note) == 200)
    with karapace(python, bootstrap, port) as third:
        eventually("a new instance has both versions", lambda: call(third, VERSIONS) == (200, [1, 2]))
    expect(topic_configs(bootstrap, "_schemas")["cleanup.policy"], "compact")
    expect(len(admin.list_topics("_schemas", SECONDS_MAX).topics["_schemas"].partitions[0].replicas), 3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("bootstrap")
    parser.add_argument("python", type=Path, help="an interpreter with Karapace and confluent-kafka[avro]")
    parser.add_argument("--port", type=int, default=8081, help="the first of two for Karapace (default: %(default)s)")
    arguments = parser.parse_args()
    check(arguments.python.absolute(), arguments.bootstrap, arguments.port)


if __name__ == "__main__":
    main()

"""Runs schemathesis over every operation of a node's OpenAPI document. The node must have a topic `t`.

Usage: fuzz_openapi.py ORIGIN [OPTIONS OF `schemathesis run`]
"""

import json
import sys
from pathlib import Path

import schemathesis
from schemathesis.cli import schemathesis as command

CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "unsupported_method",
]


@schemathesis.serializer("application/x-ndjson")
def json_line(_: object, value: object) -> bytes:
    return value if isinstance(value, bytes) else json.dumps(value).encode() + b"\n"


@schemathesis.hook
def map_case(_: object, case: schemathesis.Case) -> schemathesis.Case:
    """Sends half of the requests to a topic and a group that exist and stay, and keeps all from waiting."""
    names = case.path_parameters or {}
    if case.method.upper() != "DELETE":
        for parameter, name in [("topic", "t"), ("group", "g")]:
            if parameter in names and len(str(names[parameter])) % 2 == 1:
                names[parameter] = name
    elif names.get("topic") == "t":
        names["topic"] = "other"
    if case.path.endswith("/pull") and isinstance(case.body, dict):
        case.body["wait_ms"] = 0
        if names["group"] == "g":
            case.body["topics"] = ["t"]
    if case.path.endswith("/records") and case.query and case.query.get("until") == "never":
        case.query["until"] = "end"
    return case


def main(origin: str, *options: str) -> None:
    fixed = ["--checks", ",".join(CHECKS), "--generation-database=none", "--suppress-health-check=all", "--no-color"]
    seeded = any(option.startswith("--seed") for option in options)
    config = [f"--config-file={Path(__file__).with_name('seeded.toml')}"] if seeded else []
    command([*config, "run", f"{origin}/openapi.json", "--request-timeout=60", "--no-shrink", *fixed, *options])


if __name__ == "__main__":
    main(*sys.argv[1:])

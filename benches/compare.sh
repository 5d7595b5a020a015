#!/bin/sh
# Compares Busbar with Apache Kafka and NATS JetStream on this machine. `--help` lists the rows and options.
# Needs Python, Go and Apache Kafka, which `make deps` installs.
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
PATH=$(cd "$root" && . ./.ci/env && echo "$PATH")
# The conformance tests' modules install and start Kafka.
PYTHONPATH="$root/tests/kafka" exec busbar-python -B "$root/benches/compare/main.py" "$@"

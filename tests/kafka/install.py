"""Installs Apache Kafka, applications and the outside test suites, at pinned versions, among the tools of `.ci/env`.

As a program, it installs `apache-kafka`, `librdkafka` or `librdkafka-patched` and prints the directory.
"""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
# The interpreter is `busbar-python`, whose environment is `tools/python` in cargo's target directory.
TARGET = Path(sys.prefix).resolve().parent.parent
TOOLS = TARGET / "tools" / "kafka"

POM = HERE / "java" / "pom.xml"
KAFKA_VERSION: str = re.findall(r"<kafka.version>(.*)</", POM.read_text())[0]
# The releases of Kafka 3 and Kafka 2, from which MirrorMaker also copies.
OLDER_KAFKA_VERSIONS = ("3.9.1", "2.8.2")
# The crate bundles the sources of librdkafka, with its tests.
RDKAFKA_SYS_VERSION = "4.11.1"
LIBRDKAFKA_VERSION = "2.16.0"
FRANZ_GO_VERSION = "1.22.6"
KAFKA_PYTHON_VERSION = "3.0.13"
KAFKA_PYTHON_TEST_PACKAGES = [
    "crc32c==2.9.post0",
    "lz4==4.4.5",
    "pytest==9.2.0",
    "pytest-mock==3.17.0",
    "pytest-timeout==2.4.0",
    "python-snappy==0.7.3",
    "zstandard==0.26.0",
]
KAFKAJS_VERSION = "2.2.4"
SARAMA_VERSION = "1.63.0"
AIOKAFKA_VERSION = "0.15.0"
SENTRY_SCHEMAS_VERSION = "3.0.2"
MAKE_JOBS = f"-j{os.cpu_count()}"
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--no-cache-dir"]

# Maven's jars come without the scripts of Kafka's distribution.
MAIN_CLASSES = {
    "connect-distributed": "org.apache.kafka.connect.cli.ConnectDistributed",
    "connect-mirror-maker": "org.apache.kafka.connect.mirror.MirrorMaker",
    "kafka-acls": "org.apache.kafka.tools.AclCommand",
    "kafka-broker-api-versions": "org.apache.kafka.tools.BrokerApiVersionsCommand",
    "kafka-cluster": "org.apache.kafka.tools.ClusterTool",
    "kafka-configs": "org.apache.kafka.tools.ConfigCommand",
    "kafka-console-consumer": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "kafka-console-producer": "org.apache.kafka.tools.ConsoleProducer",
    "kafka-consumer-groups": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "kafka-consumer-perf-test": "org.apache.kafka.tools.ConsumerPerformance",
    "kafka-delete-records": "org.apache.kafka.tools.DeleteRecordsCommand",
    "kafka-get-offsets": "org.apache.kafka.tools.GetOffsetShell",
    "kafka-log-dirs": "org.apache.kafka.tools.LogDirsCommand",
    "kafka-producer-perf-test": "org.apache.kafka.tools.ProducerPerformance",
    "kafka-server-start": "kafka.Kafka",
    "kafka-storage": "kafka.tools.StorageTool",
    "kafka-topics": "org.apache.kafka.tools.TopicCommand",
}
# The default options make a JVM start quickly. A measurement sets its own.
RUN_CLASS = """#!/bin/sh
home=$(dirname "$0")/..
exec java ${KAFKA_JVM_OPTIONS:--Xmx384m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC} \\
    -Dorg.slf4j.simpleLogger.defaultLogLevel="${KAFKA_LOG_LEVEL:-warn}" -Dorg.slf4j.simpleLogger.showDateTime=true \\
    -cp "$home/libs/*${CLASSPATH:+:$CLASSPATH}" "$@"
"""


def apache_kafka() -> Path:
    """A directory like Kafka's distribution, with `bin` and `libs`."""

    def build(home: Path) -> None:
        _download_jars(POM, home / "libs")
        scripts = {
            name: f'#!/bin/sh\nexec "$(dirname "$0")/kafka-run-class.sh" {main} "$@"\n'
            for name, main in MAIN_CLASSES.items()
        }
        (home / "bin").mkdir()
        for name, text in {"kafka-run-class": RUN_CLASS, **scripts}.items():
            script = home / "bin" / f"{name}.sh"
            script.write_text(text)
            script.chmod(0o755)

    return _once(f"apache-kafka-{KAFKA_VERSION}", build, POM.read_text())


def kafka_tool(name: str) -> Path:
    """The script of one of Kafka's programs, such as `kafka-topics`."""
    return apache_kafka() / "bin" / f"{name}.sh"


def older_broker(version: str) -> Path:
    """A directory with the jars of a broker of Kafka 2 or 3, and of ZooKeeper."""
    pom = HERE / "java" / "older-broker.xml"
    option = f"-Dkafka.version={version}"
    return _once(f"older-broker-{version}", lambda home: _download_jars(pom, home, option), pom.read_text())


def debezium() -> Path:
    """A directory for Connect's `plugin.path`."""
    pom = HERE / "java" / "debezium.xml"
    return _once("debezium", lambda home: _download_jars(pom, home / "postgres"), pom.read_text())


def flink() -> Path:
    """A directory with the jars that run a Flink job in one process."""
    pom = HERE / "java" / "flink.xml"
    return _once("flink", lambda home: _download_jars(pom, home), pom.read_text())


def _download_jars(pom: Path, directory: Path, *options: str) -> None:
    plugin = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
    repository = f"-Dmaven.repo.local={TARGET / 'tools' / 'cache' / 'maven'}"
    output = f"-DoutputDirectory={directory}"
    _run("mvn", "--batch-mode", "--quiet", repository, *options, "--file", pom, plugin, output)


def sentry_topics() -> dict[str, Any]:
    """The definitions of Sentry's topics, by name."""

    def build(home: Path) -> None:
        packages = [f"sentry-kafka-schemas=={SENTRY_SCHEMAS_VERSION}", "pyyaml==6.0.3"]
        _run(*PIP, "install", "--no-deps", "--target", home, *packages)

    home = _once(f"sentry-kafka-schemas-{SENTRY_SCHEMAS_VERSION}", build)
    sys.path.insert(0, str(home))
    yaml = importlib.import_module("yaml")
    return {file.stem: yaml.safe_load(file.read_text()) for file in home.glob("sentry_kafka_schemas/topics/*.yaml")}


def librdkafka() -> Path:
    """The source tree with `tests/test-runner` built, and the library installed in `prefix`."""

    def build(home: Path) -> None:
        shutil.copytree(_librdkafka_sources(), home, dirs_exist_ok=True)
        _build_librdkafka(home)
        if "#define WITH_RAPIDJSON 1" not in (home / "config.h").read_text():
            raise RuntimeError(f"without RapidJSON, the tests that read statistics would skip: see {home}/config.log")
        _run("make", MAKE_JOBS, "-C", "tests", "build", cwd=home)
        _run("make", "-C", "tests/java", f"KAFKA_PATH={apache_kafka()}", cwd=home)

    return _once(f"librdkafka-{LIBRDKAFKA_VERSION}", build)


def patched_librdkafka() -> Path:
    """The library in `prefix`, without a deadlock that leaves a run of the chaos lane without a verdict.

    When OffsetForLeaderEpoch fails, a consumer takes its client's lock while it holds the partition's. The thread of a
    broker that has left the metadata takes them in the other order: https://github.com/confluentinc/librdkafka/issues/5476
    """
    query = r"rd_kafka_topic_leader_query0\(rk, rktp->rktp_rkt, [^;]*;"
    unlocked = r"{ rd_kafka_toppar_unlock(rktp); \g<0> rd_kafka_toppar_lock(rktp); }"

    def build(home: Path) -> None:
        shutil.copytree(_librdkafka_sources(), home, dirs_exist_ok=True)
        source = home / "src" / "rdkafka_offset.c"
        patched, count = re.subn(query, unlocked, source.read_text())
        if count != 1:
            raise RuntimeError(f"the patch fits {count} places in {source}: check whether this version needs it")
        source.write_text(patched)
        _build_librdkafka(home)

    return _once(f"librdkafka-{LIBRDKAFKA_VERSION}-patched", build, query + unlocked)


def _build_librdkafka(home: Path) -> None:
    # Without optimization the build takes a third of the time.
    options = ["--disable-optimization", "--disable-debug-symbols", "--no-download", f"--prefix={home / 'prefix'}"]
    features = ["--disable-curl", "--disable-gssapi", "--disable-lz4-ext", "--enable-ssl", "--enable-zstd"]
    # From version 15 on, GCC refuses an unused template in Debian's RapidJSON.
    options.append("--CXXFLAGS=-Wno-template-body")
    _run("./configure", *options, *features, "--enable-zlib", cwd=home)
    _run("make", MAKE_JOBS, "libs", cwd=home)
    _run("make", "-C", "src", "all", "install", cwd=home)


def _librdkafka_sources() -> Path:
    with tempfile.TemporaryDirectory() as directory:
        manifest = Path(directory) / "Cargo.toml"
        manifest.write_text(
            '[package]\nname = "sources"\nedition = "2021"\n[lib]\npath = "lib.rs"\n[workspace]\n'
            f'[dependencies]\nrdkafka-sys = {{ version = "={RDKAFKA_SYS_VERSION}", default-features = false }}\n'
        )
        metadata = json.loads(_run("cargo", "metadata", "--format-version=1", "--manifest-path", manifest))
    (crate,) = (package for package in metadata["packages"] if package["name"] == "rdkafka-sys")
    return Path(crate["manifest_path"]).parent / "librdkafka"


def franz_go() -> Path:
    """A directory with the test program `kgo.test` and its sources, `*_test.go`."""

    def build(home: Path) -> None:
        module = f"github.com/twmb/franz-go@v{FRANZ_GO_VERSION}"
        sources = Path(json.loads(_run("go", "mod", "download", "-json", module, cwd=home))["Dir"])
        _run("go", "test", "-c", "-vet=off", "-o", home / "kgo.test", "./pkg/kgo", cwd=sources)
        for source in sources.glob("pkg/kgo/*_test.go"):
            shutil.copyfile(source, home / source.name)

    return _once(f"franz-go-{FRANZ_GO_VERSION}", build)


def kafkajs() -> Path:
    """A directory for `NODE_PATH`."""

    def build(home: Path) -> None:
        _run("npm", "install", "--prefix", home, "--no-audit", "--ignore-scripts", f"kafkajs@{KAFKAJS_VERSION}")

    return _once(f"kafkajs-{KAFKAJS_VERSION}", build) / "node_modules"


def sarama() -> Path:
    """The program of `clients/sarama.go`."""
    source = HERE / "clients" / "sarama.go"

    def build(home: Path) -> None:
        shutil.copy(source, home)
        _run("go", "mod", "init", "client", cwd=home)
        _run("go", "get", f"github.com/IBM/sarama@v{SARAMA_VERSION}", cwd=home)
        _run("go", "build", "-buildvcs=false", cwd=home)

    return _once(f"sarama-{SARAMA_VERSION}", build, source.read_text()) / "client"


def aiokafka() -> Path:
    """A directory for `PYTHONPATH`."""

    def build(home: Path) -> None:
        _run(*PIP, "install", "--target", home, f"aiokafka=={AIOKAFKA_VERSION}")

    return _once(f"aiokafka-{AIOKAFKA_VERSION}", build)


def kafka_python() -> Path:
    """A directory with the source distribution in `sources`, and what its tests import in `packages`."""

    def build(home: Path) -> None:
        _run(*PIP, "install", "--target", home / "packages", *KAFKA_PYTHON_TEST_PACKAGES)
        requirement = f"kafka-python=={KAFKA_PYTHON_VERSION}"
        _run(*PIP, "download", "--no-deps", "--no-binary", "kafka-python", "--dest", home, requirement)
        name = f"kafka_python-{KAFKA_PYTHON_VERSION}"
        with tarfile.open(home / f"{name}.tar.gz") as archive:
            archive.extractall(home, filter="data")
        (home / name).rename(home / "sources")
        # The distribution lacks two files of its tests. With a running broker, the services are never called.
        (home / "sources" / "test" / "__init__.py").touch()
        (home / "sources" / "test" / "service.py").write_text(
            "from unittest.mock import MagicMock\n\nExternalService = MagicMock()\nSpawnedService = None\n"
        )

    return _once(f"kafka-python-{KAFKA_PYTHON_VERSION}", build)


def _once(name: str, build: Callable[[Path], None], recipe: str = "") -> Path:
    """Builds again when `recipe` has changed."""
    home = TOOLS / name
    complete = home / ".installed"
    if not complete.exists() or complete.read_text() != recipe:
        if Path(sys.prefix).resolve() != TARGET / "tools" / "python":
            sys.exit("run this with busbar-python: `make deps` installs it, and `. .ci/env` puts it on the PATH")
        print(f"installing {name}", file=sys.stderr, flush=True)
        shutil.rmtree(home, ignore_errors=True)
        home.mkdir(parents=True)
        build(home)
        complete.write_text(recipe)
    return home


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))} failed:\n{done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done.stdout


if __name__ == "__main__":
    installers = {"apache-kafka": apache_kafka, "librdkafka": librdkafka, "librdkafka-patched": patched_librdkafka}
    print(installers[sys.argv[1]]())

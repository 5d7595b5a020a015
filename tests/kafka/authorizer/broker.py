"""One broker on loopback that knows its clients by their certificates. Its files are in the working directory."""

import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import install
from oracle.session import Session
from processes import Command, eventually, free_port, output_of, running

# Each client's subject as openssl takes it, and as Kafka names it.
SUBJECTS = {
    "admin": ("/CN=admin", "CN=admin"),
    "shop": ("/O=Acme/OU=Eng/CN=shop", "CN=shop,OU=Eng,O=Acme"),
    "namesake": (
        "/DC=org/C=DE/O=Müller, Inc./OU=a=b#+UID=7/CN=shop/emailAddress=a@b",
        r"1.2.840.113549.1.9.1=#1603614062,CN=shop,OU=a\=b\#+UID=7,O=Müller\, Inc.,C=DE,DC=org",
    ),
}


class Caller(Session):
    """A client with a certificate, at one loopback address."""

    def __init__(self, port: int, client: str, host: str = "127.0.0.1") -> None:
        self.label = f"{client} at {host}"
        self._host = host
        self._tls = ssl.create_default_context(cafile="certs/ca.pem")
        self._tls.load_cert_chain(f"{client}.pem")
        super().__init__(f"127.0.0.1:{port}", newest=True)

    def _connect(self, address: tuple[str, int]) -> socket.socket:
        connection = socket.create_connection(address, timeout=90, source_address=(self._host, 0))
        return self._tls.wrap_socket(connection, server_hostname=address[0])


@contextlib.contextmanager
def broker(side: str, busbar: Path, allows_by_default: bool, log: Path) -> Iterator[int]:
    """Runs the broker, and yields its port."""
    _issue_certificates(busbar)
    port = free_port()
    command = _kafka(port, allows_by_default) if side == "kafka" else _busbar(busbar, port, allows_by_default)
    with running(command, log, {"KAFKA_JVM_OPTIONS": "-Xmx512m -XX:TieredStopAtLevel=1 -XX:+UseSerialGC"}) as process:

        def responds() -> Caller | None:
            if process.poll() is not None:
                raise RuntimeError(f"the broker did not start:\n{log.read_text()[-3000:]}")
            with contextlib.suppress(OSError, KeyError):
                return Caller(port, "admin")
            return None

        eventually("the broker responds", responds, 300)
        yield port


def _issue_certificates(busbar: Path) -> None:
    output_of([busbar, "cert", "init"])
    output_of([busbar, "cert", "node", "localhost"])
    request = "openssl req -x509 -utf8 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout -"
    signer = "-CA certs/ca.pem -CAkey certs/ca.key"
    extensions = "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    for client, (subject, _) in SUBJECTS.items():
        Path(f"{client}.pem").write_text(output_of([*f"{request} {signer} {extensions}".split(), "-subj", subject]))


def _busbar(program: Path, port: int, allows_by_default: bool) -> Command:
    files = {"cert": "server.pem", "key": "server.key", "client_ca": "ca.pem"}
    files |= {"peer_cert": "peer.pem", "peer_key": "peer.key", "peer_ca": "peer-ca.pem"}
    return [
        program,
        "serve",
        "--node.data_dir=data",
        f"--listen.address=127.0.0.1:{free_port()}",
        f"--listen.peer_address=127.0.0.1:{free_port()}",
        f"--listen.kafka_address=127.0.0.1:{port}",
        "--security.admins=admin",
        "--kafka.consumer_session_timeout_ms=3600000",
        f"--security.mode={'open' if allows_by_default else 'enforced'}",
        *(["--kafka.enforce_acls=true"] if allows_by_default else []),
        *(f"--tls.{key}_file=certs/nodes/localhost/{name}" for key, name in files.items()),
    ]


def _kafka(port: int, allows_by_default: bool) -> Command:
    controller = f"127.0.0.1:{free_port()}"
    properties = {
        "node.id": 1,
        "process.roles": "broker,controller",
        "listeners": f"SSL://127.0.0.1:{port},CONTROLLER://{controller}",
        "listener.security.protocol.map": "SSL:SSL,CONTROLLER:SSL",
        "inter.broker.listener.name": "SSL",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{controller}",
        "log.dirs": "data",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": "admin.pem",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": "certs/ca.pem",
        "ssl.client.auth": "required",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": str(allows_by_default).lower(),
        "super.users": "User:CN=admin",
        "auto.create.topics.enable": "false",
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        "log.cleaner.dedupe.buffer.size": 16 << 20,
        "broker.session.timeout.ms": 60_000,
        # The one member of a group sends no heartbeats.
        "group.consumer.session.timeout.ms": 3_600_000,
        "group.consumer.max.session.timeout.ms": 3_600_000,
    }
    config = Path("kafka.properties")
    config.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    output_of([install.kafka_tool("kafka-storage"), "format", "-t", "authorizer-comparisonA", "-c", config])
    return [install.kafka_tool("kafka-server-start"), config]

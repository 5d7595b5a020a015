"""Kubernetes' real etcd, API server, controller manager and scheduler, with machines that are only objects."""

import contextlib
import http.client
import json
import secrets
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from pods import ZONE, Object
from processes import Process, eventually, running

NAMESPACE = "/api/v1/namespaces/default"
PORT = 6443
ETCD = "http://127.0.0.1:2379"
ZONES, MACHINES_PER_ZONE = ("a", "b", "c"), 2
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,disruption,serviceaccount,garbagecollector,"
    "persistentvolume-binder,pvc-protection,pv-protection"
)


@dataclass(frozen=True)
class Api:
    token: str
    tls: ssl.SSLContext

    def request(self, method: str, path: str, body: Object | None = None) -> tuple[int, bytes]:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        with contextlib.closing(http.client.HTTPSConnection("127.0.0.1", PORT, context=self.tls, timeout=60)) as server:
            server.request(method, path, json.dumps(body) if body else None, headers)
            response = server.getresponse()
            return response.status, response.read()

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        status, text = self.request(method, path, body)
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {text.decode()}")
        return dict(json.loads(text))

    def all(self, resource: str) -> dict[str, Object]:
        """The namespace's objects of one kind, by name."""
        return {each["metadata"]["name"]: each for each in self.call("GET", f"{NAMESPACE}/{resource}")["items"]}


@contextlib.contextmanager
def control_plane(programs: Path, state: Path, logs: Path) -> Iterator[Api]:
    """Writes the file `kubeconfig` into `state`. The ports are fixed, because the caller has its own network."""
    token, ca = secrets.token_hex(16), state / "apiserver.crt"
    _write_credentials(state, token, ca)
    client = [f"--kubeconfig={state}/kubeconfig", "--leader-elect=false", "--secure-port=0"]
    with contextlib.ExitStack() as stack:

        def start(name: str, *flags: str) -> Process:
            # They must end even if this process is killed.
            command = ["bwrap", "--die-with-parent", "--dev-bind", "/", "/", str(programs / name), *flags]
            return stack.enter_context(running(command, logs / f"{name}.log"))

        start(
            "etcd",
            f"--data-dir={state}/etcd",
            f"--listen-client-urls={ETCD}",
            f"--advertise-client-urls={ETCD}",
            "--listen-peer-urls=http://127.0.0.1:2380",
        )
        server = start(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            f"--cert-dir={state}",
            f"--secure-port={PORT}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--token-auth-file={state}/tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={state}/accounts.key",
            f"--service-account-signing-key-file={state}/accounts.key",
            # No controller would lift that taint.
            "--disable-admission-plugins=TaintNodesByCondition",
            # It is on by default from 1.35.
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )
        api = eventually("the API server is ready", lambda: _connect(server, token, ca))
        start("kube-controller-manager", *client, f"--controllers={CONTROLLERS}")
        start("kube-scheduler", *client)
        eventually("the controllers run", lambda: api.all("serviceaccounts"))
        _populate(api)
        yield api


def _write_credentials(state: Path, token: str, ca: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption())
    (state / "accounts.key").write_bytes(pem)
    (state / "tokens.csv").write_text(f"{token},test,test,system:masters\n")
    server = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority": str(ca)}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (state / "kubeconfig").touch(0o600)
    (state / "kubeconfig").write_text(json.dumps(config))


def _connect(server: Process, token: str, ca: Path) -> Api | None:
    if server.poll() is not None:
        raise RuntimeError("the API server has exited: see kube-apiserver.log")
    try:
        api = Api(token, ssl.create_default_context(cafile=ca))
        return api if api.request("GET", "/readyz")[0] == 200 else None
    except OSError:
        return None


def _populate(api: Api) -> None:
    api.call("PATCH", NAMESPACE, {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}})
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    storage = {
        "metadata": {"name": "directories", "annotations": default},
        "provisioner": "kubernetes.io/no-provisioner",
        "allowVolumeExpansion": True,
    }
    api.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
    capacity = {"cpu": "16", "memory": "64Gi", "pods": "110"}
    status = {"capacity": capacity, "allocatable": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
    for zone in ZONES:
        for name in (f"{zone}{number}" for number in range(MACHINES_PER_ZONE)):
            labels = {ZONE: zone, "kubernetes.io/hostname": name}
            api.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})

"""A stand-in for the kubelet, a volume provisioner and cluster DNS.

Each Pod gets a new address on loopback, and a process for its container with Busbar's image. Other containers do not
run. A claim is a directory. A Service's names lead straight to its pods, through the hosts file.
"""

import base64
import collections
import contextlib
import ipaddress
import shlex
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import pods
from container import Container, Probe, sandbox
from control_plane import NAMESPACE, Api
from pods import Object

TICK_SECONDS = 0.2
# The kubelet restarts a container at once the first time, and later after at least this long.
BACKOFF_SECONDS = 10
JOB_SECONDS_MAX = 120
PODS_MAX = 16
HOSTS_BYTES = 8192


@dataclass
class Pod:
    object: Object
    ip: str
    container: Container | None = None
    is_ready: bool = False
    starts: int = 0

    @property
    def name(self) -> str:
        return str(self.object["metadata"]["name"])

    @property
    def is_deleted(self) -> bool:
        return "deletionTimestamp" in self.object["metadata"]

    @property
    def is_running(self) -> bool:
        return self.container is not None and self.container.process.poll() is None


@dataclass
class Kubelet:
    api: Api
    program: Path
    # The program of the image whose tag is the latest release.
    released_program: Path
    state: Path
    logs: Path
    dns_delay: float
    # The pods that exist, by name.
    pods: dict[str, Pod] = field(default_factory=dict)
    # The names of pods whose containers don't start.
    held: set[str] = field(default_factory=set)
    # The name and the exit code of each node or sidecar that did not end with 0 after SIGTERM.
    failures: list[tuple[str, int]] = field(default_factory=list)
    _seen: set[str] = field(default_factory=set)
    _tasks: list[Future[None]] = field(default_factory=list)
    _stop: threading.Event = field(default_factory=threading.Event)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        (self.state / "exec").mkdir()
        with ThreadPoolExecutor(PODS_MAX) as threads:
            self._tasks.append(threads.submit(self._sync, threads))
            try:
                yield
            finally:
                self._stop.set()
                self.check()

    def check(self) -> None:
        """Raises the error of a thread that has failed."""
        for task in filter(Future.done, list(self._tasks)):
            task.result()

    def crash(self, name: str) -> None:
        """Kills a pod's container, which stays down while the name is in `held`."""
        self.held.add(name)
        if container := self.pods[name].container:
            container.send(signal.SIGKILL)
            container.process.wait()

    def _sync(self, threads: ThreadPoolExecutor) -> None:
        pending: collections.deque[tuple[float, str]] = collections.deque()
        published = ""
        while not self._stop.wait(TICK_SECONDS):
            for claim in self.api.all("persistentvolumeclaims").values():
                if self._is_new(claim):
                    self._provision(claim)
            for name, found in self.api.all("pods").items():
                if "nodeName" in found["spec"] and self._is_new(found):
                    self.pods[name] = Pod(found, str(ipaddress.IPv4Address("127.1.0.0") + len(self._seen)))
                    run = self._run_job if found["spec"]["restartPolicy"] == "Never" else self._run_pod
                    self._tasks.append(threads.submit(run, self.pods[name]))
                elif (pod := self.pods.get(name)) and pod.object["metadata"]["uid"] == found["metadata"]["uid"]:
                    pod.object = found
            services, names = self._hosts()
            pending.append((time.monotonic() + self.dns_delay, names))
            while pending and pending[0][0] <= time.monotonic():
                published = pending.popleft()[1]
            # The file is mounted, so it can't be replaced. With a fixed length, no reader finds it empty.
            with (self.state / "hosts").open("r+") as hosts:
                hosts.write((services + published).ljust(HOSTS_BYTES, "\n"))

    def _is_new(self, found: Object) -> bool:
        is_new = found["metadata"]["uid"] not in self._seen
        self._seen.add(found["metadata"]["uid"])
        return is_new

    def _provision(self, claim: Object) -> None:
        reference = {key: claim["metadata"][key] for key in ("namespace", "name", "uid")}
        spec = {
            "claimRef": reference,
            "capacity": claim["spec"]["resources"]["requests"],
            "accessModes": claim["spec"]["accessModes"],
            "storageClassName": claim["spec"]["storageClassName"],
            "hostPath": {"path": str(self.state / reference["uid"])},
        }
        (self.state / reference["uid"]).mkdir()
        self.api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": reference["uid"]}, "spec": spec})

    def _hosts(self) -> tuple[str, str]:
        """The lines for Services, whose real addresses never change, and those for the pods' own names."""
        services, names = "127.0.0.1 localhost\n", ""
        for name, service in self.api.all("services").items():
            spec, domain = service["spec"], f"{name}.default.svc.cluster.local"
            outside = service["metadata"].get("annotations", {}).get("external-dns.alpha.kubernetes.io/hostname", "")
            for pod in list(self.pods.values()):
                is_selected = (
                    "selector" in spec and spec["selector"].items() <= pod.object["metadata"]["labels"].items()
                )
                if is_selected and (spec.get("publishNotReadyAddresses") or (pod.is_ready and not pod.is_deleted)):
                    services += f"{pod.ip} {name} {domain} {outside}\n"
                    if pod.object["spec"].get("subdomain") == name:
                        names += f"{pod.ip} {pod.name}.{domain}\n"
        return services, names

    def _run_pod(self, pod: Pod) -> None:
        path, uid = f"{NAMESPACE}/pods/{pod.name}", pod.object["metadata"]["uid"]
        not_before = 0.0
        while not pod.is_deleted:
            if pod.name not in self.held and time.monotonic() >= not_before:
                self._run_container(pod)
                not_before = time.monotonic() + (BACKOFF_SECONDS if pod.starts > 1 else 0)
            if self._stop.wait(TICK_SECONDS):
                return
        del self.pods[pod.name]
        self.api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})

    def _run_job(self, pod: Pod) -> None:
        """Runs the containers in turn, until one fails."""
        spec = pod.object["spec"]
        status: Object = {"phase": "Succeeded"}
        containers = [(kind, each) for kind in ("initContainer", "container") for each in spec.get(f"{kind}s", [])]
        for kind, container in containers:
            alone = Pod({**pod.object, "spec": {**spec, "containers": [container]}}, pod.ip)
            running = Container(self._sandbox(alone), pods.arguments(alone.object, pod.ip), self.logs / "jobs.log")
            code = running.process.wait(JOB_SECONDS_MAX)
            ended = {"name": container["name"], "state": {"terminated": {"exitCode": code}}}
            status.setdefault(f"{kind}Statuses", []).append(ended)
            if code != 0:
                status["phase"] = "Failed"
                break
        # The API server deletes a finished pod without its kubelet.
        del self.pods[pod.name]
        self.api.call("PATCH", f"{NAMESPACE}/pods/{pod.name}/status", {"status": status})

    def _sandbox(self, pod: Pod) -> list[str]:
        config_maps = self.api.all("configmaps")
        variables = pods.variables(pod.object, pod.ip, config_maps)
        is_released = pods.busbar_container(pod.object)["image"].endswith(f":{pods.RELEASE_VERSION}")
        program = self.released_program if is_released else self.program
        return sandbox(pod.object, variables, program, dict(self._volumes(pod, config_maps)))

    def _run_container(self, pod: Pod) -> None:
        command = self._sandbox(pod)
        (self.state / "exec" / pod.name).write_text(f'exec {shlex.join(command)} "$@"\n')
        pod.container = Container(command, pods.arguments(pod.object, pod.ip), self.logs / f"{pod.name}.log")
        pod.starts += 1
        try:
            self._report(pod, is_ready=False)
            self._supervise(pod, pod.container)
        finally:
            pod.container.send(signal.SIGKILL)
            code = pod.container.process.wait()
        if code != 0 or not pod.is_deleted:
            self.failures.append((pod.name, code))
        self._report(pod, is_ready=False)

    def _supervise(self, pod: Pod, container: Container) -> None:
        """Returns when the container has exited or must be killed."""
        spec, deadline = pods.busbar_container(pod.object), None
        liveness = Probe(spec, "livenessProbe", pod.ip, passes=True)
        readiness = Probe(spec, "readinessProbe", pod.ip, passes=False)
        while pod.is_running and not self._stop.wait(TICK_SECONDS):
            if deadline is None and (pod.is_deleted or not liveness.passes):
                container.send(signal.SIGTERM)
                grace = pod.object["spec"]["terminationGracePeriodSeconds"]
                deadline = time.monotonic() + pod.object["metadata"].get("deletionGracePeriodSeconds", grace)
            if deadline is not None and time.monotonic() > deadline:
                return
            liveness.run_if_due()
            readiness.run_if_due()
            if readiness.passes != pod.is_ready:
                self._report(pod, is_ready=readiness.passes)

    def _volumes(self, pod: Pod, config_maps: dict[str, Object]) -> Iterator[tuple[str, Path]]:
        for volume in pod.object["spec"].get("volumes", []):
            if claim := volume.get("persistentVolumeClaim"):
                bound = self.api.call("GET", f"{NAMESPACE}/persistentvolumeclaims/{claim['claimName']}")
                yield volume["name"], self.state / bound["spec"]["volumeName"]
                continue
            if source := volume.get("configMap"):
                data = pods.config_data(source, config_maps)
            elif source := volume.get("downwardAPI"):
                data = pods.downward_files(pod.object, source)
            elif source := volume.get("secret"):
                encoded = self.api.call("GET", f"{NAMESPACE}/secrets/{source['secretName']}")["data"]
                data = {key: base64.b64decode(value).decode() for key, value in encoded.items()}
            else:
                continue
            directory = self.state / pod.object["metadata"]["uid"] / str(pod.starts) / volume["name"]
            directory.mkdir(parents=True, exist_ok=True)
            for key, text in data.items():
                (directory / key).write_text(text)
            yield volume["name"], directory

    def _report(self, pod: Pod, *, is_ready: bool) -> None:
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": pod.ip, "podIPs": [{"ip": pod.ip}], "conditions": [ready]}
        self.api.call("PATCH", f"{NAMESPACE}/pods/{pod.name}/status", {"status": status})
        pod.is_ready = is_ready

"""Runs `busbar` for a Pod as its image would, with bubblewrap: as process 1 and the Pod's user, with a read-only root
that has only the program, its libraries and the Pod's volumes. All containers share one network."""

import contextlib
import http.client
import json
import os
import re
import signal
import ssl
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path

import pods
from pods import Object
from processes import output_of

# For a Pod that names no user, as on OpenShift.
ASSIGNED_UID = 1_000_680_000


def sandbox(pod: Object, variables: Mapping[str, str], program: Path, volumes: Mapping[str, Path]) -> list[str]:
    """The command that runs its further arguments with the container's files and variables."""
    security = pod["spec"]["securityContext"]
    command = ["bwrap", "--die-with-parent", "--unshare-user", "--unshare-pid", "--as-pid-1", "--clearenv"]
    command += ["--uid", str(security.get("runAsUser", ASSIGNED_UID)), "--gid", str(security.get("runAsGroup", 0))]
    command += ["--ro-bind", str(program), "/usr/bin/busbar", "--dev", "/dev"]
    for path in ("/etc/hosts", "/proc", *re.findall(r"/\S+", output_of(["ldd", program]))):
        command += ["--ro-bind", path, path]
    for mount in pods.busbar_container(pod).get("volumeMounts", []):
        if mount["name"] in volumes:
            bind = "--ro-bind" if mount.get("readOnly") else "--bind"
            command += [bind, str(volumes[mount["name"]]), mount["mountPath"]]
    for name, value in variables.items():
        command += ["--setenv", name, value]
    return [*command, "--remount-ro", "/"]


class Container:
    """A running `busbar`. It is killed when the thread that started it ends."""

    def __init__(self, command: list[str], arguments: list[str], log: Path) -> None:
        reader, writer = os.pipe()
        with log.open("ab") as output:
            self.process = subprocess.Popen(
                [*command, "--info-fd", str(writer), "busbar", *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[writer],
                start_new_session=True,
            )
        os.close(writer)
        # bubblewrap passes no signal on.
        with os.fdopen(reader) as info:
            self._pid = int(json.load(info)["child-pid"])

    def send(self, number: signal.Signals) -> None:
        if self.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._pid, number)


class Probe:
    """An HTTP probe, with its period, timeout and threshold."""

    def __init__(self, container: Object, kind: str, ip: str, *, passes: bool) -> None:
        self._spec, self._ip, self.passes = container[kind], ip, passes
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        self._port = ports[self._spec["httpGet"]["port"]]
        self._due, self._failures = time.monotonic() + self._spec["periodSeconds"], 0

    def run_if_due(self) -> None:
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + self._spec["periodSeconds"]
        self._failures = 0 if self._succeeds() else self._failures + 1
        self.passes = self._failures == 0 or (self.passes and self._failures < self._spec["failureThreshold"])

    def _succeeds(self) -> bool:
        request, timeout = self._spec["httpGet"], self._spec["timeoutSeconds"]
        server = http.client.HTTPConnection(self._ip, self._port, timeout=timeout)
        if request["scheme"] == "HTTPS":
            # The kubelet does not verify certificates either.
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
            server = http.client.HTTPSConnection(self._ip, self._port, timeout=timeout, context=tls)
        with contextlib.closing(server), contextlib.suppress(OSError, http.client.HTTPException):
            server.request("GET", request["path"])
            return 200 <= server.getresponse().status < 400
        return False

"""Runs the commands of docs/operating/KUBERNETES.md under load, against Kubernetes' control plane and real brokers.

etcd, the API server, the controller manager and the scheduler are real, with six machines in three zones. kubelet.py
runs each pod with its rendered arguments, variables, volumes, probes and grace period, and a read-only root. Meanwhile
busbar-chaos publishes, reads and runs a consumer group. At the end it reads every replica, and checks the history. A
step's pause is the longest time between two acknowledgements of one partition. Before that, and without load, clusters
of the latest release's chart and program are upgraded. It needs micromamba and user namespaces.
"""

import argparse
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka.admin import AdminClient

import feature_level
import load
from control_plane import NAMESPACE, ZONES, control_plane
from feature_level import OLD_CHART, RELEASED, TOO_LOW
from install import TARGET
from kubelet import Kubelet
from pods import LATEST_LEVEL, LOWEST_LEVEL, RELEASE_LEVEL, RELEASE_VERSION, ROOT, Object
from processes import eventually, output_of

MANUAL = ROOT / "docs/operating/KUBERNETES.md"
PROGRAMS = TARGET / "tools/kubernetes/bin"
DOMAIN = "busbar.test"
# What differs from the chart's defaults. The feature level is lower, so that raising it is a real step.
VALUES: Object = {
    "security": {"mode": "open"},
    "allowedClients": [{"podSelector": {}}],
    "listenHost": "$(POD_IP)",
    "featureLevel": LOWEST_LEVEL,
    "openShift": True,
    "stopWaitSeconds": 45,
    "external": {"enabled": True, "type": "ClusterIP", "domain": DOMAIN},
    "config": {"log": {"journal_file_bytes": "16MiB"}},
    "healing": {"after": "30s"},
    "settings": {"file": {"topics": {"audit": {"partitions": 3}}}},
}
# `kubectl exec POD -- COMMAND` needs a real kubelet. The stand-in has a script for each pod.
PRELUDE = """kubectl() {
    if [ "$1" = exec ]; then pod=$2; shift 3; sh "exec/$pod" "$@"; else command kubectl "$@"; fi
}
"""
# How long a pod stays down during an upgrade, and how long the load runs on after each step.
DOWN_SECONDS, REST_SECONDS = 8, 2
HEALING_SECONDS = 300
UPGRADE = "helm upgrade busbar docker/helm/busbar --reuse-values"
KILLED = 128 + signal.SIGKILL


def expect(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise AssertionError(f"{what}: {actual}, expected {expected}")


@dataclass
class Lane:
    kubelet: Kubelet
    is_secure: bool

    def shell(self, script: str) -> str:
        log = self.kubelet.logs / "commands.log"
        with log.open("a") as output:
            print(time.strftime("%T", time.gmtime()), script, file=output, flush=True)
            done = subprocess.run(
                ["sh", "-ec", PRELUDE + script], stdout=subprocess.PIPE, stderr=output, text=True, check=False
            )
            output.write(done.stdout)
        if done.returncode != 0:
            raise RuntimeError(f"exit code {done.returncode}, see {log}:\n{script}")
        return done.stdout

    def follow(self, heading: str, block: int = 1) -> None:
        """Runs a block of commands under a heading of the manual."""
        section = re.split(rf"(?m)^#+ {heading}\n", MANUAL.read_text())[1]
        self.shell(section.split("```sh\n")[block].split("```")[0])

    def status(self) -> Object:
        return dict(json.loads(self.shell("kubectl exec busbar-0 -- busbar cluster status --output json")))

    def brokers(self) -> dict[str, str]:
        """The unique id of each broker's pod."""
        pods = self.kubelet.api.all("pods").items()
        return {name: pod["metadata"]["uid"] for name, pod in pods if re.fullmatch(r"busbar-\d+", name)}

    def wait_until_healthy(self, count: int) -> Object:
        def healthy() -> Object | None:
            self.kubelet.check()
            pods = [self.kubelet.pods.get(name) for name in self.brokers()]
            if len(pods) != count or not all(pod and pod.is_ready and not pod.is_deleted for pod in pods):
                return None
            status = self.status()
            is_whole = [(node["alive"], node["draining"]) for node in status["nodes"]] == [(True, False)] * count
            is_moving = any(partition["moving_to"] for partition in status["partitions"])
            return (
                status if is_whole and not (is_moving or status["under_replicated"] or status["leaderless"]) else None
            )

        return eventually(f"{count} healthy nodes", healthy)

    @contextlib.contextmanager
    def replacing(self, *ordinals: int) -> Iterator[None]:
        """Checks that exactly these of the first three pods are replaced."""
        before = self.brokers()
        yield
        after = self.brokers()
        replaced = tuple(each for each in range(3) if before[f"busbar-{each}"] != after.get(f"busbar-{each}"))
        expect(replaced, ordinals, "the replaced pods")

    def credentials(self) -> dict[str, str]:
        files = {"CA": "ca.pem", "CERT": "clients/admin.pem", "KEY": "clients/admin.key"} if self.is_secure else {}
        return {f"BUSBAR_TLS_{name}": f"certs/{file}" for name, file in files.items()}

    def create_secrets(self) -> None:
        self.follow("From Secrets")
        self.shell(f"""busbar cert node outside --host '*.{DOMAIN}'
            cd certs/nodes/outside && kubectl create secret tls outside --cert server.pem --key server.key
        """)

    def write_values(self) -> None:
        values = VALUES
        if self.is_secure:
            external = {**VALUES["external"], "tlsSecret": "outside"}
            values = {**VALUES, "tls": {"enabled": True}, "security": {"mode": "enforced"}, "external": external}
        Path("values.yaml").write_text(json.dumps(values))

    @contextlib.contextmanager
    def released_cluster(self, level: int | str) -> Iterator[None]:
        """Installs the latest release. Its record must outlast the block, and the cluster is then erased."""
        self.write_values()
        flags = f"--values values.yaml --set featureLevel={level},stopWaitSeconds=5"
        # The release's chart does not know the values that an upgrade from it must add.
        self.shell(f"helm install busbar {OLD_CHART} {flags} --skip-schema-validation --wait")
        self.shell("kubectl exec busbar-0 -- busbar pub audit kept")
        yield
        expect(self.shell("kubectl exec busbar-0 -- busbar sub audit --until end"), "kept\n", "the records")
        self.uninstall()
        self.shell("kubectl delete pvc,job,configmap --selector app.kubernetes.io/instance=busbar")
        self.expect_failures()

    def expect_version(self, version: str) -> None:
        expect({node["version"] for node in self.status()["nodes"]}, {version}, "the nodes' versions")

    def upgrade_from_the_release(self) -> None:
        with self.released_cluster("keep"):
            self.roll("Upgrade", RELEASE_LEVEL)
            self.expect_version(self.shell("busbar --version").split()[1])
            self.roll("Rollback", RELEASE_LEVEL)
            self.expect_version(RELEASE_VERSION)
            self.roll("Upgrade", RELEASE_LEVEL)
            self.roll("Raising the feature level", LATEST_LEVEL)

    def open_older_data(self) -> None:
        with self.released_cluster(TOO_LOW):
            # Without the recorded level, as under Argo CD, only the Job can find out.
            self.shell("kubectl delete configmap busbar-feature-level")
            self.expect_refusal("--set image.tag=new,featureLevel=keep", "busbar-check-config")
            is_named = f"feature level {TOO_LOW}" in (self.kubelet.logs / "jobs.log").read_text()
            expect(is_named, True, "the Job names the level")
            self.roll("Older data", LOWEST_LEVEL)

    def install(self) -> None:
        self.write_values()
        self.follow("Install")
        racks = sorted(node.get("rack") for node in self.wait_until_healthy(3)["nodes"])
        expect(racks, list(ZONES), "the racks")
        self.expect_partitions("audit", 3)
        self.check_listener("busbar", "busbar-nodes.default.svc.cluster.local", 9092)
        self.check_listener(f"busbar.{DOMAIN}", DOMAIN, 9094)

    def check_listener(self, host: str, domain: str, port: int) -> None:
        """A Kafka client must get the addresses of the listener that it asked."""
        files = zip(("ca", "certificate", "key"), self.credentials().values(), strict=False)
        config: Object = {f"ssl.{name}.location": file for name, file in files}
        config |= {"bootstrap.servers": f"{host}:{port}", "security.protocol": "ssl" if config else "plaintext"}
        brokers = AdminClient({**config, "log_level": 2}).list_topics(timeout=30).brokers.values()
        found = sorted(f"{broker.host}:{broker.port}" for broker in brokers)
        expect(found, [f"busbar-{each}.{domain}:{port}" for each in range(3)], f"the brokers at {host}")

    def roll(self, heading: str, level: int) -> None:
        with self.replacing(0, 1, 2):
            self.follow(heading)
        self.wait_until_healthy(3)
        eventually(f"feature level {level}", lambda: self.status()["feature_level"] == level)

    def upgrade_with_a_pod_down(self) -> None:
        self.kubelet.crash("busbar-1")
        eventually("the dead pod is not ready", lambda: not self.kubelet.pods["busbar-1"].is_ready)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "busbar-0"}}
        budget = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/busbar"
        eventually("no budget", lambda: self.kubelet.api.call("GET", budget)["status"]["disruptionsAllowed"] == 0)
        expect(self.kubelet.api.request("POST", f"{NAMESPACE}/pods/busbar-0/eviction", eviction)[0], 429, "an eviction")
        last = self.kubelet.pods["busbar-2"]
        with ThreadPoolExecutor() as threads:
            upgrade = threads.submit(self.roll, "Upgrade", LOWEST_LEVEL)
            try:
                eventually("the controller deletes a second pod", lambda: last.is_deleted or upgrade.done())
                time.sleep(DOWN_SECONDS)
                expect((last.is_deleted, last.is_running), (True, True), "the second pod is deleted, and runs")
            finally:
                self.kubelet.held.clear()
            upgrade.result()
        self.expect_failures(("busbar-1", KILLED))

    def expect_partitions(self, topic: str, count: int) -> None:
        found = [each for each in self.status()["partitions"] if each["topic"] == topic]
        expect(len(found), count, f"the partitions of {topic}")

    def expect_refusal(self, flags: str, job: str) -> None:
        """An upgrade fails in a Job, and replaces no pod."""
        with self.replacing():
            self.shell(f"! {UPGRADE} --wait {flags}")
        self.shell(f"kubectl wait job/{job} --for=condition=Failed")

    def apply_settings(self) -> None:
        self.expect_refusal("--set settings.file.topics.audit.partitons=4", "busbar-settings")
        Path("settings.yaml").write_text("topics: {audit: {partitions: 4}}")
        with self.replacing():
            self.follow("Settings from Git")
        self.expect_partitions("audit", 4)

    def upgrade_with_a_bad_key(self) -> None:
        bad_key = "--set config.log.segment_size=256MiB"
        self.expect_refusal(bad_key, "busbar-check-config")
        # Without the check it reaches the last pod, and an older one must still be able to restart.
        good = json.loads(self.shell("helm history busbar --output json"))[-2]["revision"]
        with self.replacing(2):
            self.shell(f"{UPGRADE} --no-hooks {bad_key}")
            eventually("the last pod refuses the key", lambda: ("busbar-2", 2) in self.kubelet.failures)
            older = self.kubelet.pods["busbar-1"]
            starts = older.starts
            self.kubelet.crash("busbar-1")
            self.kubelet.held.clear()
            eventually("the older pod is back", lambda: older.starts > starts and older.is_ready)
            self.shell(f"helm rollback busbar {good} --wait")
        self.wait_until_healthy(3)
        self.kubelet.failures[:] = set(self.kubelet.failures) - {("busbar-2", 2)}
        self.expect_failures(("busbar-1", KILLED))

    def stop_one_node(self) -> None:
        with self.replacing(1):
            self.follow("Stopping a node in its pod")
        self.wait_until_healthy(3)

    def heal(self) -> None:
        def replicas() -> int:
            return int(next(node for node in self.status()["nodes"] if "busbar-4." in node["address"])["replicas"])

        self.kubelet.crash("busbar-4")
        eventually("the others have rebuilt the dead node's replicas", lambda: replicas() == 0, HEALING_SECONDS)
        self.kubelet.held.clear()
        self.wait_until_healthy(5)
        self.expect_failures(("busbar-4", KILLED))

    def recover_from_a_lost_quorum(self) -> None:
        """This may lose records, so it runs after the load."""
        self.shell("kubectl exec busbar-0 -- busbar pub audit --partition 0 kept")
        self.wait_until_healthy(3)
        self.follow("A lost quorum")
        self.follow("A lost quorum", block=2)
        eventually("the partitions have three replicas", lambda: not self.status()["reduced"], HEALING_SECONDS)
        self.wait_until_healthy(3)
        expect(self.shell("kubectl exec busbar-0 -- busbar sub audit --until end"), "kept\n", "the records")
        self.expect_failures()

    def wipe_a_volume(self) -> None:
        before = {node["id"] for node in self.status()["nodes"]}
        self.kubelet.crash("busbar-1")
        dead = self.kubelet.pods["busbar-1"]
        with ThreadPoolExecutor() as threads, self.replacing(1):
            commands = threads.submit(self.follow, "A lost volume")
            eventually("the pod is deleted", lambda: dead.is_deleted or commands.done())
            self.kubelet.held.clear()
            commands.result()
        after = {node["id"] for node in self.wait_until_healthy(3)["nodes"]}
        expect(after - before, {max(before) + 1}, "the new nodes")
        self.expect_failures(("busbar-1", KILLED))

    def scale_up(self) -> None:
        with self.replacing():
            self.follow("Scaling up")
        self.wait_until_healthy(5)
        eventually(
            "each node has replicas", lambda: all(node["replicas"] for node in self.status()["nodes"]), HEALING_SECONDS
        )
        self.wait_until_healthy(5)

    def scale_down(self) -> None:
        with self.replacing():
            self.follow("Scaling down")
        self.wait_until_healthy(3)
        # A removed node exits with 1, at each start.
        self.kubelet.failures[:] = set(self.kubelet.failures) - {("busbar-3", 1), ("busbar-4", 1)}

    def grow_the_volumes(self) -> None:
        with self.replacing():
            self.follow("Growing the volumes")

    def run_the_sidecar(self) -> None:
        self.follow("The push sidecar")
        group = json.loads(self.shell("kubectl exec busbar-0 -- busbar group describe billing --output json"))
        expect(len(group["members"]), 2, "the sidecars in the group")
        self.shell("kubectl delete deployment billing --cascade=foreground")

    def uninstall(self) -> None:
        self.follow("Uninstall")
        eventually("all pods are gone", lambda: not self.brokers())
        expect(len(self.kubelet.api.all("persistentvolumeclaims")), 3, "the claims")

    def expect_failures(self, *expected: tuple[str, int]) -> None:
        expect(tuple(self.kubelet.failures), expected, "the containers that failed, with their exit codes")
        self.kubelet.failures.clear()

    def steps(self) -> dict[str, Callable[[], None]]:
        return {
            "no change": lambda: time.sleep(10),
            "upgrade": lambda: self.roll("Upgrade", LOWEST_LEVEL),
            "rollback": lambda: self.roll("Rollback", LOWEST_LEVEL),
            "upgrade with a pod down": self.upgrade_with_a_pod_down,
            "raise the feature level": lambda: self.roll("Raising the feature level", LATEST_LEVEL),
            "settings": self.apply_settings,
            "bad configuration": self.upgrade_with_a_bad_key,
            "maintenance": self.stop_one_node,
            "wiped volume": self.wipe_a_volume,
            "3 to 5 nodes": self.scale_up,
            "healing": self.heal,
            "5 to 3 nodes": self.scale_down,
            "grow the volumes": self.grow_the_volumes,
            # The example has no credentials.
            **({} if self.is_secure else {"sidecar": self.run_the_sidecar}),
            "uninstall": self.uninstall,
            "install again": lambda: self.follow("Install"),
        }


def run(lane: Lane, arguments: argparse.Namespace) -> int:
    if lane.is_secure:
        lane.create_secrets()
    print(f"upgrade from {RELEASE_VERSION}")
    lane.upgrade_from_the_release()
    print("older data")
    lane.open_older_data()
    if arguments.release_only:
        return 0
    print("install")
    lane.install()
    server = f"busbar.{DOMAIN}:7401" if arguments.secure else "busbar:7400"
    flags = [f"--attach={server}", f"--rate={arguments.rate}"]
    with load.loading(arguments.chaos, flags, lane.credentials(), arguments.out) as running:
        for name, step in lane.steps().items():
            print(name)
            running.begin(name)
            step()
            time.sleep(REST_SECONDS)
            lane.expect_failures()
        lane.wait_until_healthy(3)
        running.begin("end")
        code, report = running.finish()
    print(f"\n{'step':<26}{'seconds':>8}{'acknowledged':>14}{'not':>7}{'longest pause':>15}")
    with (arguments.out / "history.jsonl").open() as history:
        for each, following in itertools.pairwise(load.steps(history)):
            counts = f"{each.acknowledged:>14}{each.unacknowledged:>7}"
            print(f"{each.name:<26}{following.start - each.start:>8.0f}{counts}{each.pause:>13.2f} s")
    print(f"\n{report}", end="")
    print("\nlost quorum")
    lane.recover_from_a_lost_quorum()
    return code


def parse_arguments() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser("make kubernetes ARGS=", description=__doc__)
    add = parser.add_argument
    add("--secure", action="store_true", help="an enforced cluster, with the load on its external listener")
    add("--levels-only", action="store_true", help="only test which feature level the chart sets, without brokers")
    add("--release-only", action="store_true", help="end after the upgrades from the latest release")
    add("--rate", type=int, default=600, help="records per second (default: %(default)s)")
    add(
        "--dns-delay",
        type=float,
        default=0,
        metavar="SECONDS",
        help="how late the names of pods follow them (default: 0)",
    )
    add("--busbar", type=path, default=TARGET / "quick/busbar", help="the pods' program (default: %(default)s)")
    add("--chaos", type=path, default=TARGET / "quick/busbar-chaos", help="the load (default: %(default)s)")
    add("--out", type=path, default=TARGET / "kubernetes", help="for the logs (default: %(default)s)")
    add("--state", type=path, help=argparse.SUPPRESS)
    return parser.parse_args()


def run_isolated() -> int:
    """Runs this program again, with its own hosts file and a network that has only loopback."""
    with tempfile.TemporaryDirectory(prefix="busbar-kubernetes-") as state:
        Path(state, "hosts").write_text("127.0.0.1 localhost\n")
        Path(state, "host.conf").write_text("multi on\n")
        command = [f"{PROGRAMS}/bwrap", "--die-with-parent", "--unshare-user", "--unshare-net", "--dev-bind", "/", "/"]
        command += ["--ro-bind", f"{state}/hosts", "/etc/hosts", "--setenv", "RESOLV_HOST_CONF", f"{state}/host.conf"]
        # Ctrl-C ends the other run, and its files are removed after that.
        signal.signal(signal.SIGINT, lambda *_: None)
        return subprocess.call([*command, sys.executable, "-Bu", *sys.argv, f"--state={state}"])


def main() -> int:
    arguments = parse_arguments()
    state, logs = arguments.state, arguments.out
    if state is None:
        return run_isolated()
    logs.mkdir(parents=True, exist_ok=True)
    for log in logs.glob("*.log"):
        log.unlink()
    os.chdir(state)
    shutil.copytree(ROOT / "docker/helm", "docker/helm")
    Path("busbar").symlink_to(arguments.busbar)
    for name in [name for name in os.environ if name.startswith(("BUSBAR_", "HELM_", "KUBE", "XDG_"))]:
        del os.environ[name]
    os.environ.update(
        HOME=str(state), KUBECONFIG=f"{state}/kubeconfig", PATH=f"{state}:{PROGRAMS}:{os.environ['PATH']}"
    )
    print(output_of(["busbar", "--version"]) + output_of(["kube-apiserver", "--version"]) + f"logs: {logs}")
    with control_plane(PROGRAMS, state, logs) as api:
        levels = unittest.TextTestRunner().run(unittest.defaultTestLoader.loadTestsFromModule(feature_level))
        if not levels.wasSuccessful():
            return 1
        if arguments.levels_only:
            return 0
        kubelet = Kubelet(api, arguments.busbar, RELEASED / "busbar", state, logs, arguments.dns_delay)
        with kubelet.running():
            return run(Lane(kubelet, arguments.secure), arguments)


if __name__ == "__main__":
    sys.exit(main())

"""Lints the chart, and gives what it renders to `busbar check-config`. BUSBAR names the program."""

import functools
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml

import load
import pods
from pods import CHART, SIDECAR, ZONE, Object
from processes import output_of

BUSBAR = os.environ["BUSBAR"]
IP = "127.1.0.1"
IPV6 = "fd00:10:244::27"
NODES = "StatefulSet/shop-busbar"
CHECK = "Job/shop-busbar-check-config"
SETTINGS = {"topics": {"orders": {"partitions": 3}}}
OPEN: Object = {"security": {"mode": "open"}, "allowedClients": "anyone"}
EVERYTHING: Object = {
    "settings": {"file": SETTINGS},
    "security": {"mode": "enforced"},
    "allowedClients": [{"podSelector": {}}],
    "tls": {"enabled": True, "certManager": True},
    "external": {"enabled": True, "domain": "bus.example.com"},
    "monitoring": {"serviceMonitor": True, "alerts": True, "tokenSecret": "scraper", "labels": {"release": "main"}},
}
# What `busbar cert` calls the tls.crt, tls.key and ca.crt of each volume.
SECRETS = {
    "server": ("nodes/inside/server.pem", "nodes/inside/server.key", "ca.pem"),
    "external": ("nodes/outside/server.pem", "nodes/outside/server.key", "ca.pem"),
    "peer": ("nodes/inside/peer.pem", "nodes/inside/peer.key", "peer-ca.pem"),
    "admin": ("clients/admin.pem", "clients/admin.key", "ca.pem"),
}


@functools.cache
def helm_template(values: str, *flags: str) -> str:
    return output_of(["helm", "template", "shop", CHART, "--namespace=prod", "--values=-", *flags], values)


def render(values: Object, *flags: str) -> dict[str, Object]:
    """The objects of the release `shop`, by KIND/NAME. It is open unless the values say otherwise."""
    objects = yaml.load_all(helm_template(json.dumps(OPEN | values), *flags), yaml.CSafeLoader)
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in objects if each}


def first_pod(owner: Object, labels: Object) -> Object:
    template = owner["spec"]["template"]
    return {
        **template,
        "metadata": {**template["metadata"], "name": f"{owner['metadata']['name']}-0", "labels": labels},
    }


def node_toml(pod: Object) -> str:
    [source] = (volume["downwardAPI"] for volume in pod["spec"]["volumes"] if volume["name"] == "config")
    return pods.downward_files(pod, source)["node.toml"]


def check_config(objects: dict[str, Object], labels: Object, hosts: list[str], owner: str = NODES, ip: str = IP) -> str:
    """The effective configuration of the first pod, whose certificate has `hosts`. /etc/busbar is moved elsewhere."""
    pod = first_pod(objects[owner], labels)
    with tempfile.TemporaryDirectory() as root, socket.socket() as closed:
        # The Job asks the running nodes. This port stands in for them, and refuses connections.
        closed.bind(("127.0.0.1", 0))
        nodes = f"--server=127.0.0.1:{closed.getsockname()[1]}"

        def moved(text: str) -> str:
            return re.sub("^--server=.*", nodes, text).replace("/etc/busbar", root)

        if hosts:
            for command in (["init"], ["node", "inside", *(f"--host={host}" for host in hosts)]):
                output_of([BUSBAR, "cert", *command, f"--dir={root}/certs"])
            output_of([BUSBAR, "cert", "node", "outside", "--host=*.bus.example.com", f"--dir={root}/certs"])
        for mount in pods.busbar_container(pod)["volumeMounts"]:
            directory = Path(moved(mount["mountPath"]))
            if mount["name"] == "config":
                directory.mkdir()
                (directory / "node.toml").write_text(moved(node_toml(pod)))
            elif hosts and mount["name"] in SECRETS:
                directory.mkdir()
                for file, key in zip(SECRETS[mount["name"]], ("tls.crt", "tls.key", "ca.crt"), strict=True):
                    shutil.copy(f"{root}/certs/{file}", directory / key)
        env = {name: moved(value) for name, value in pods.variables(pod, ip, {}).items()}
        return output_of([BUSBAR, "check-config", *map(moved, pods.arguments(pod, ip)[1:])], env=env)


class Chart(unittest.TestCase):
    def assert_has(self, config: str, *parts: str) -> None:
        for part in parts:
            self.assertIn(part, config)

    def test_lint(self) -> None:
        for values in (OPEN, EVERYTHING):
            output_of(["helm", "lint", "--strict", CHART, "--values=-"], json.dumps(values))

    def test_versions_are_those_of_the_source(self) -> None:
        chart, version = yaml.safe_load((CHART / "Chart.yaml").read_text()), output_of([BUSBAR, "--version"]).split()[1]
        self.assertEqual((chart["version"], chart["appVersion"]), (version, version))
        self.assertIn(f"feature_level_max = {pods.LATEST_LEVEL}\n", node_toml(first_pod(render({})[NODES], {})))

    def test_the_lowest_level_is_that_of_the_source(self) -> None:
        config = check_config(render({"featureLevel": pods.LOWEST_LEVEL}), {}, [])
        self.assert_has(config, f"feature_level_max = {pods.LOWEST_LEVEL}")
        with self.assertRaisesRegex(RuntimeError, f"set featureLevel to {pods.LOWEST_LEVEL}"):
            render({"featureLevel": pods.LOWEST_LEVEL - 1})

    def test_the_nodes_keep_the_level_unless_the_values_name_one(self) -> None:
        cases: list[tuple[Object, str]] = [
            ({}, "true"),
            ({"featureLevel": pods.LATEST_LEVEL}, "false"),
            ({"featureLevel": None}, "false"),
        ]
        for values, keeps in cases:
            self.assertIn(f"keep_feature_level = {keeps}", check_config(render(values), {}, []), values)

    def test_defaults(self) -> None:
        objects = render({})
        host = "shop-busbar-0.shop-busbar-nodes.prod.svc.cluster.local"
        config = check_config(objects, {ZONE: "west-1"}, [])
        self.assert_has(
            config,
            'rack = "west-1"',
            f'advertise_peer = "{host}:7500"',
            "feature_level_max = ",
            'heal_after_ms = "10m"',
            '"[::]:7400"',
        )
        self.assertEqual(config.count(f'"{host}:7500"'), 2, "the first pod is a seed")
        self.assertNotIn("rack = ", check_config(objects, {}, []))

    def test_scaling_restarts_no_pod(self) -> None:
        three, five = (render({**EVERYTHING, "replicas": count}) for count in (3, 5))
        five["StatefulSet/shop-busbar"]["spec"]["replicas"] = 3
        del five["Service/shop-busbar-3-external"], five["Service/shop-busbar-4-external"]
        self.assertEqual(three, five)

    def test_one_node_with_other_keys(self) -> None:
        provider = {"jwks_url": "https://id.example.com/k", "issuer": "i", "audience": "a", "principal_prefix": "p:"}
        keys = {
            "node": {"rack": "mine"},
            "cluster": {"replace_dead_node": False},
            "log": {"segment_bytes": 268435456, "journal_files_max": 12},
            "jwt": {"providers": [provider]},
        }
        values = {"replicas": 1, "featureLevel": None, "kafka": {"enabled": False}, "listenHost": "[::]"}
        config = check_config(render({**values, "config": keys}), {ZONE: "west-1"}, [])
        self.assert_has(config, 'rack = "mine"', "replace_dead_node = false", 'segment_bytes = "256MiB"', '"p:"')
        for absent in ("feature_level_max = ", "kafka_address = ", "shop-busbar-1"):
            self.assertNotIn(absent, config)

    def test_cert_manager_covers_the_advertised_hosts(self) -> None:
        objects = render(EVERYTHING)
        server, peer = (objects[f"Certificate/shop-busbar-{role}"]["spec"] for role in ("server", "peer"))
        config = check_config(objects, {}, server["dnsNames"])
        self.assert_has(config, 'mode = "enforced"', '"shop-busbar-0.bus.example.com:9094"')
        self.assertNotEqual(server["issuerRef"], peer["issuerRef"])
        volumes = objects["StatefulSet/shop-busbar"]["spec"]["template"]["spec"]["volumes"]
        issued = {each["spec"]["secretName"] for each in objects.values() if each["kind"] == "Certificate"}
        self.assertLess({volume["secret"]["secretName"] for volume in volumes if "secret" in volume}, issued)
        alerts = yaml.safe_load((pods.ROOT / "docker/alerts.yml").read_text())
        self.assertEqual(objects["PrometheusRule/shop-busbar"]["spec"], alerts)

    def test_secrets_with_a_certificate_for_outside(self) -> None:
        external = {**EVERYTHING["external"], "tlsSecret": "public"}
        objects = render({"security": {"mode": "enforced"}, "tls": {"enabled": True}, "external": external})
        config = check_config(objects, {}, ["*.shop-busbar-nodes.prod.svc.cluster.local"])
        self.assert_has(config, "/external/tls.crt")

    def test_a_bucket(self) -> None:
        remote = {"url": "s3://b/p", "endpoint": "https://127.0.0.1:1", "credentialsSecret": "keys", "caSecret": "ca"}
        objects = render({"remote": remote, "serviceAccountName": "own", "config": {"remote": {"allow_http": True}}})
        config = check_config(objects, {}, [])
        self.assert_has(config, 'url = "s3://b/p"', "https://127.0.0.1:1", "/remote/ca.crt", "allow_http = true")
        pod = objects["StatefulSet/shop-busbar"]["spec"]["template"]
        self.assertEqual(pod["spec"]["serviceAccountName"], "own")
        self.assertEqual(pods.busbar_container(pod)["envFrom"], [{"secretRef": {"name": "keys"}}])
        self.assertIn({"name": "remote", "secret": {"secretName": "ca"}}, pod["spec"]["volumes"])

    def test_every_object_has_the_namespace(self) -> None:
        self.assertEqual({each["metadata"].get("namespace") for each in render(EVERYTHING).values()}, {"prod"})

    def test_ports_declare_their_protocols(self) -> None:
        mixed = {"tls": {"enabled": True}, "security": {"mode": "permissive"}}
        for values, expected in (({}, {"grpc", "http", "tcp"}), (mixed, {"tcp"}), (EVERYTHING, {"tls", "https"})):
            services = [each["spec"] for each in render(values).values() if each["kind"] == "Service"]
            self.assertEqual({port["appProtocol"] for each in services for port in each["ports"]}, expected)

    def test_a_mesh_is_told_which_ports_are_opaque(self) -> None:
        key = "config.linkerd.io/opaque-ports"
        for is_opaque, expected in ((False, {7500, 9092, 9094}), (True, {7400, 7401, 7500, 7600, 9092, 9094})):
            external = {**EVERYTHING["external"], "type": "ClusterIP"}
            objects = render({"opaquePorts": is_opaque, "external": external, "podAnnotations": {"own": "a"}})
            services = [each for each in objects.values() if each["kind"] == "Service"]
            for each in (*services, objects[NODES]["spec"]["template"]):
                self.assertEqual(set(map(int, each["metadata"]["annotations"][key].split(","))), expected)
            ports = [port for each in services for port in each["spec"]["ports"]]
            self.assertEqual({port["port"] for port in ports if port["appProtocol"] == "tcp"}, expected)

    def test_only_the_nodes_reach_the_peer_port(self) -> None:
        objects = render(EVERYTHING)
        policy = objects["NetworkPolicy/shop-busbar"]["spec"]
        nodes = objects[NODES]["spec"]["selector"]
        self.assertEqual((policy["podSelector"], policy["policyTypes"]), (nodes, ["Ingress"]))
        peers, others = policy["ingress"]
        self.assertEqual(peers, {"from": [{"podSelector": nodes}]})
        tcp = [each for each in others["ports"] if each["protocol"] == "TCP"]
        allowed = {port for each in tcp for port in range(each["port"], each.get("endPort", each["port"]) + 1)}
        self.assertEqual(set(range(1, 65536)) - allowed, {7500})
        services = [each["spec"] for each in objects.values() if each["kind"] == "Service"]
        served = {port["port"] for each in services for port in each["ports"]}
        self.assertEqual(served - {each["port"] for each in tcp}, {7500}, "a plugin may ignore endPort")

        self.assertIn("NetworkPolicy/shop-busbar", render({"networkPolicy": None}))
        self.assertNotIn("NetworkPolicy/shop-busbar", render({"networkPolicy": False, "allowedClients": None}))

    def test_only_the_stated_clients_and_the_jobs_are_admitted(self) -> None:
        def sources(clients: object) -> object:
            objects = render({**EVERYTHING, "allowedClients": clients})
            return objects["NetworkPolicy/shop-busbar"]["spec"]["ingress"][1].get("from")

        labels = {"app.kubernetes.io/name": "busbar-job", "app.kubernetes.io/instance": "shop"}
        jobs = [each for each in render(EVERYTHING).values() if each["kind"] == "Job"]
        self.assertEqual(
            [labels.items() <= job["spec"]["template"]["metadata"]["labels"].items() for job in jobs], [True] * 2
        )
        own = {"podSelector": {"matchLabels": labels}}
        stated: list[Object] = [{"podSelector": {}}, {"ipBlock": {"cidr": "192.0.2.0/24"}}]
        self.assertEqual(sources(stated), [own, *stated])
        self.assertEqual(sources([]), [own])
        self.assertIsNone(sources("anyone"))

    def test_openshift_assigns_the_ids_that_the_user_has_not_chosen(self) -> None:
        def ids(values: Object, *flags: str) -> set[int]:
            owners = [each for each in render(values, *flags).values() if each["kind"] in ("Job", "StatefulSet")]
            contexts = [each["spec"]["template"]["spec"]["securityContext"] for each in owners]
            return {each[key] for each in contexts for key in ("runAsUser", "runAsGroup", "fsGroup") if key in each}

        openshift = "--api-versions=security.openshift.io/v1"
        self.assertEqual(ids({}), {65532})
        self.assertEqual(ids(EVERYTHING, openshift), set())
        self.assertEqual(ids({"openShift": False}, openshift), {65532})
        self.assertEqual(ids({"openShift": True, "podSecurityContext": {"fsGroup": 7}}), {7})

    def test_the_check_before_an_upgrade_needs_no_certificates(self) -> None:
        objects = render({**EVERYTHING, "listenHost": "[$(POD_IP)]"})
        self.assert_has(check_config(objects, {}, [], CHECK, IPV6), 'mode = "enforced"', f"[{IPV6}]:9094")
        volumes = objects[CHECK]["spec"]["template"]["spec"]["volumes"]
        self.assertEqual([each["secret"]["optional"] for each in volumes if "secret" in each], [True, True])
        with self.assertRaisesRegex(RuntimeError, "segment_size"):
            check_config(render({"config": {"log": {"segment_size": "256MiB"}}}), {}, [], CHECK)

    def test_healing_and_the_check_can_be_turned_off(self) -> None:
        objects = render({"healing": {"enabled": False}, "jobs": {"checkConfig": False}})
        self.assertNotIn("heal_after", node_toml(first_pod(objects[NODES], {})))
        self.assertNotIn(CHECK, objects)

    def test_settings_are_applied_and_restart_no_pod(self) -> None:
        plain = render({})
        self.assertNotIn("Job/shop-busbar-settings", plain)
        forced = {"file": json.dumps(SETTINGS), "prune": True, "allowDataLoss": True}
        for settings, flags in (({"file": SETTINGS}, []), (forced, ["--prune", "--allow-data-loss"])):
            objects = render({"settings": settings})
            self.assertEqual(objects[NODES], plain[NODES])
            job = objects["Job/shop-busbar-settings"]
            pod = first_pod(job, job["spec"]["template"]["metadata"]["labels"])
            mounted = objects["ConfigMap/" + pod["spec"]["volumes"][0]["configMap"]["name"]]
            self.assertEqual(yaml.safe_load(mounted["data"]["settings.yaml"]), SETTINGS)
            self.assertEqual(pods.arguments(pod, IP)[3:], flags)
            self.assertIn("--dry-run", output_of([BUSBAR, *pods.arguments(pod, IP), "--help"]))
            selector = objects["Service/shop-busbar"]["spec"]["selector"]
            self.assertFalse(selector.items() <= pod["metadata"]["labels"].items())

    def test_bad_values_are_refused(self) -> None:
        cases: list[tuple[Object, str]] = [
            ({"replica": 5}, "replica"),
            ({"replicas": 0}, "replicas"),
            ({"featureLevel": "latest"}, "featureLevel"),
            ({"storage": {"size": "20GB"}}, "size"),
            ({"security": {"mode": "strict"}}, "mode"),
            ({"security": {}}, "set security.mode.*`open` keeps.*through `permissive`"),
            ({"security": {}, "tls": {"enabled": True}}, "set security.mode"),
            ({"allowedClients": None}, "set allowedClients"),
            ({"allowedClients": ""}, "set allowedClients"),
            ({"allowedClients": "all"}, "allowedClients"),
            ({"allowedClients": [{}]}, "allowedClients"),
            ({"allowedClients": [{"podSelector": {"app": "shop"}}]}, "allowedClients"),
            ({"allowedClients": [], "networkPolicy": False}, "keeps nobody out"),
            ({"config": {"node": {"id": 1}}}, "config.node"),
            ({"config": {"cluster": {"initial_nodes": []}}}, "config.cluster"),
            ({"remote": {"region": "eu-west-1"}}, "set remote.url"),
            ({"remote": {"url": "s3://key:secret@b"}}, "use remote.credentialsSecret"),
            ({"healing": {"after": "soon"}}, "after"),
            ({"fullnameOverride": "a" * 49}, "at most 48"),
            ({"security": {"mode": "enforced"}}, "set tls.enabled"),
            ({"external": {"enabled": True}}, "set external.domain"),
            ({"external": EVERYTHING["external"]}, "could do anything"),
            ({**EVERYTHING, "monitoring": {"serviceMonitor": True}}, "set monitoring.tokenSecret"),
        ]
        for values, message in cases:
            command = ["helm", "template", str(CHART), "--values=-"]
            text = json.dumps(OPEN | values)
            done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
            self.assertNotEqual(done.returncode, 0, values)
            self.assertRegex(done.stderr, message)

    def test_the_sidecar_has_valid_flags(self) -> None:
        # The flags before --help are parsed. `make kubernetes` runs the sidecar.
        pod = first_pod(yaml.safe_load(SIDECAR.read_text()), {})
        for ip in (IP, IPV6):
            self.assertIn("--drain-timeout", output_of([BUSBAR, *pods.arguments(pod, ip), "--help"]))


class Pauses(unittest.TestCase):
    def test_a_pause_of_one_partition_counts_for_the_step_in_which_it_began(self) -> None:
        events = [(0, "fault", "one"), (1, "send", "a"), (2, "send", "b"), (3, "fault", "two"), (4, "send", "b")]
        events += [(5, "send", "b"), (6, "send", "a")]
        lines = (json.dumps({"time": s * 1e9, "type": "ok", "f": f, "name": n, "key": n}) for s, f, n in events)
        self.assertEqual([(step.name, step.pause) for step in load.steps(lines)], [("one", 5), ("two", 1)])


if __name__ == "__main__":
    unittest.main()

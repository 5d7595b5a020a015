"""What a kubelet derives from a Pod for its container: the variables, the arguments and files."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

Object = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "docker/helm/busbar"
SIDECAR = ROOT / "docker/helm/push-sidecar.yaml"
_LEVELS = (ROOT / "broker/machine/src/catalog/feature_level.rs").read_text()
LOWEST_LEVEL = int(re.findall(r"const FLOOR: Self = Self::V(\d+)", _LEVELS)[0])
LATEST_LEVEL = int(re.findall(r"const LATEST: Self = Self::V(\d+)", _LEVELS)[0])
_RELEASE = dict(re.findall(r"(?m)^release_(\w+)=(.*)", (ROOT / "tests/released/latest.sh").read_text()))
RELEASE_VERSION = _RELEASE["version"]
RELEASE_LEVEL = int(_RELEASE["level"])
ZONE = "topology.kubernetes.io/zone"


def busbar_container(pod: Object) -> Object:
    """The one container with Busbar's image."""
    [container] = (each for each in pod["spec"]["containers"] if re.search(r"(^|/)busbar:", each["image"]))
    return dict(container)


def variables(pod: Object, ip: str, config_maps: Mapping[str, Object]) -> dict[str, str]:
    """The image's variables, and then the container's."""
    found = dict(re.findall(r"\b(PATH|BUSBAR_\w+)=(\S+)", (ROOT / "docker/Dockerfile").read_text()))
    fields = {
        "metadata.name": pod["metadata"]["name"],
        f"metadata.labels['{ZONE}']": pod["metadata"]["labels"].get(ZONE, ""),
        "status.podIP": ip,
    }
    for each in busbar_container(pod).get("env", []):
        source = each.get("valueFrom", {})
        if reference := source.get("configMapKeyRef"):
            if (value := config_data(reference, config_maps).get(reference["key"])) is not None:
                found[each["name"]] = value
        else:
            found[each["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else _expand(each["value"], found)
    return found


def arguments(pod: Object, ip: str) -> list[str]:
    known = variables(pod, ip, {})
    return [_expand(argument, known) for argument in busbar_container(pod)["args"]]


def downward_files(pod: Object, source: Object) -> dict[str, str]:
    """The files of a volume of the downward API."""
    fields = {f"metadata.annotations['{name}']": text for name, text in pod["metadata"]["annotations"].items()}
    return {item["path"]: fields[item["fieldRef"]["fieldPath"]] for item in source["items"]}


def config_data(reference: Object, config_maps: Mapping[str, Object]) -> dict[str, str]:
    """The keys of a ConfigMap. Only an optional one may be missing."""
    if reference.get("optional") and reference["name"] not in config_maps:
        return {}
    return dict(config_maps[reference["name"]]["data"])


def _expand(text: str, known: Mapping[str, str]) -> str:
    """Kubernetes leaves an unknown variable in place. Here it is an error."""
    return re.sub(r"\$\((\w+)\)", lambda reference: known[reference[1]], text)

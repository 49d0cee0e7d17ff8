"""Reads API objects in their JSON form."""

import time
from typing import Any

Json = dict[str, Any]

HOSTNAME = "kubernetes.io/hostname"
ZONE = "topology.kubernetes.io/zone"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def field(item: Json, path: str, default: Any = None) -> Any:
    """Returns the value at a dotted path, or the default if it is absent or null."""
    value: Any = item
    for key in path.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return default if value is None else value


def timestamp(seconds_ago: float = 0) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - seconds_ago))


def name(item: Json) -> str:
    return str(field(item, "metadata.name"))


def uid(item: Json) -> str:
    return str(field(item, "metadata.uid"))


def owner_kinds(item: Json) -> str:
    return ",".join(sorted(owner["kind"] for owner in field(item, "metadata.ownerReferences", [])))


def condition(item: Json, kind: str) -> Json:
    conditions: list[Json] = field(item, "status.conditions", [])
    return next((found for found in conditions if found["type"] == kind), {})


def image(item: Json) -> str:
    """Returns the image of a pod, or of a workload's template."""
    spec = field(item, "spec.template.spec", item["spec"])
    return str(spec["containers"][0]["image"])


def is_terminating(item: Json) -> bool:
    return "deletionTimestamp" in item["metadata"]


def is_ready(pod: Json) -> bool:
    return condition(pod, "Ready").get("status") == "True"


def has_ended(pod: Json) -> bool:
    return field(pod, "status.phase") in ("Succeeded", "Failed")


def is_active(pod: Json) -> bool:
    return not is_terminating(pod) and not has_ended(pod)


def is_running(pod: Json) -> bool:
    return not is_terminating(pod) and field(pod, "status.phase") == "Running"


def node_of(pod: Json) -> str:
    """Returns the name of a pod's node without the prefix of its world, or an empty string if it has no node."""
    return str(field(pod, "spec.nodeName", "")).removeprefix(field(pod, "metadata.namespace") + "-")


def identity(pod: Json) -> str:
    """Returns what both control planes call a pod: its fixed name, its index or the node of a daemon. May be empty."""
    is_stateful = "statefulset.kubernetes.io/pod-name" in field(pod, "metadata.labels", {})
    if is_stateful or not field(pod, "metadata.generateName"):
        return name(pod)

    index: str = field(pod, "metadata.annotations", {}).get("batch.kubernetes.io/job-completion-index", "")
    return index or daemon_node(pod)


def daemon_node(pod: Json) -> str:
    """Returns the node that a DaemonSet has made a pod for, or an empty string for other pods."""
    for term in field(pod, f"spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms", []):
        for requirement in term.get("matchFields", []):
            return str(requirement["values"][0]).removeprefix(field(pod, "metadata.namespace") + "-")
    return ""


def describe(pod: Json) -> str:
    """Describes a pod without what chance decides, such as a generated name."""
    return f"{identity(pod)} {image(pod)} {describe_state(pod)} {condition(pod, 'DisruptionTarget').get('reason', '')}".strip()


def describe_state(pod: Json) -> str:
    flags = {
        "unbound": not node_of(pod),
        "ready": is_ready(pod),
        "terminating": is_terminating(pod),
        "nominated": not node_of(pod) and field(pod, "status.nominatedNodeName"),
        "unlabelled": "app" not in field(pod, "metadata.labels", {}),
    }
    words = [owner_kinds(pod) or "ownerless", field(pod, "status.phase", "")]
    return " ".join(words + [flag for flag, is_set in flags.items() if is_set])

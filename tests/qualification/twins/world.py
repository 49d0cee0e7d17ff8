"""A world is one namespace on one control plane, with nodes of its own that exist only as objects."""

from collections.abc import Callable, Sequence
from typing import Any

from qualification.lab import Failure, wait_for
from qualification.twins.objects import HOSTNAME, Json, describe, field, is_active, name, timestamp
from qualification.twins.plane import KINDS, WORLD_LABEL, Plane, collection

# How long a control plane may take for something that it certainly does.
TIMEOUT_SECONDS = 300

IMAGE_BYTES = 150 << 20

# The kinds that could disturb other worlds if they were left behind, each before what it owns.
CLEANED_UP = (
    "horizontalpodautoscalers",
    "deployments",
    "replicasets",
    "statefulsets",
    "daemonsets",
    "jobs",
    "pods",
    "nodes",
)


class World:
    def __init__(self, plane: Plane, namespace: str) -> None:
        self.plane = plane
        self.namespace = namespace
        # The outcomes of the current step's requests, which both control planes must agree on.
        self.responses: list[str] = []

        self.create("namespaces", namespace)
        self.wait_for("the default ServiceAccount", lambda: bool(self.items("serviceaccounts")))

    def close(self) -> None:
        for plural in CLEANED_UP:
            for item in self.items(plural):
                self.delete(plural, name(item), gracePeriodSeconds=0, propagationPolicy="Background")

    def items(self, plural: str) -> list[Json]:
        return self.plane.items(self.namespace, plural)

    def pods(self, is_wanted: Callable[[Json], bool] = is_active) -> list[Json]:
        """Returns pods in an order that is the same on both control planes."""
        return sorted(filter(is_wanted, self.items("pods")), key=describe)

    def event_count(self) -> int:
        return self.plane.event_counts[self.namespace]

    def wait_for(self, what: str, condition: Callable[[], bool]) -> None:
        wait_for(f"{what} in {self.namespace} on {self.plane.label}", condition, TIMEOUT_SECONDS)

    def call(self, method: str, plural: str, path: str, body: Json, content_type: str = "json") -> tuple[int, Json]:
        """Sends a request whose outcome is not compared."""
        return self.plane.call(method, f"{collection(plural, self.namespace)}/{path}".rstrip("/"), body, content_type)

    def send(self, method: str, plural: str, path: str, body: Json, content_type: str = "json") -> None:
        """Sends a request and records its outcome."""
        code, response = self.call(method, plural, path, body, content_type)

        # A story that both control planes reject as malformed would compare nothing.
        if code in (400, 401, 415) or (code == 422 and method == "POST"):
            raise Failure(f"{self.plane.label} rejected {method} of {plural}: {response.get('message')}")

        self.responses.append("done" if code < 300 else str(code))

    def create(self, plural: str, called: str, metadata: Json | None = None, **fields: Any) -> None:
        kind = KINDS[plural]
        item = {"apiVersion": kind.api_version, "kind": kind.name, "metadata": {"name": called, **(metadata or {})}}
        self.send("POST", plural, "", {**item, **fields})

    def patch(self, plural: str, called: str, **fields: Any) -> None:
        self.send("PATCH", plural, called, fields, "merge-patch+json")

    def strategic_patch(self, plural: str, called: str, **fields: Any) -> None:
        self.send("PATCH", plural, called, fields, "strategic-merge-patch+json")

    def delete(self, plural: str, called: str, **options: Any) -> None:
        self.send("DELETE", plural, called, {"apiVersion": "v1", "kind": "DeleteOptions", **options})

    def evict(self, pod: Json) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name(pod)}}
        self.send("POST", "pods", f"{name(pod)}/eviction", eviction)

    def node_name(self, short_name: str) -> str:
        return f"{self.namespace}-{short_name}"

    def add_node(
        self,
        short_name: str,
        cpu: str = "4",
        memory: str = "8Gi",
        labels: dict[str, str] | None = None,
        taints: Sequence[Json] = (),
        images: Sequence[str] = (),
    ) -> None:
        """Adds a Ready node. It is the only one that has the resource `example.org/SHORT_NAME`."""
        node = self.node_name(short_name)
        capacity = {"cpu": cpu, "memory": memory, "pods": "110", f"example.org/{short_name}": "1000"}
        ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": timestamp(), "lastTransitionTime": timestamp()}
        status = {
            "capacity": capacity,
            "allocatable": capacity,
            "images": [{"names": [image], "sizeBytes": IMAGE_BYTES} for image in images],
            "conditions": [ready],
        }
        metadata = {"labels": {WORLD_LABEL: self.namespace, HOSTNAME: node, **(labels or {})}}
        self.create("nodes", node, metadata, spec={"taints": list(taints)}, status=status)

        # Kubernetes gives a new node the taint not-ready, and removes it a moment later.
        def is_usable(found: Json) -> bool:
            return name(found) == node and len(field(found, "spec.taints", [])) == len(taints)

        self.wait_for(f"node {short_name}", lambda: any(map(is_usable, self.items("nodes"))))

    def pod_spec(self, image: str = "v1", requests: Json | None = None, **fields: Any) -> Json:
        return {
            "nodeSelector": {WORLD_LABEL: self.namespace},
            "automountServiceAccountToken": False,
            "containers": [{"name": "c", "image": image, "resources": {"requests": requests or {}}}],
            **fields,
        }

    def template(self, app: str, image: str = "v1", requests: Json | None = None, **fields: Any) -> Json:
        # Without the annotation, Copepod counts a pod without probes as available only after five seconds.
        metadata = {"labels": {"app": app}, "annotations": {"copepod.io/min-uptime-seconds": "0"}}
        return {"metadata": metadata, "spec": self.pod_spec(image, requests, **fields)}

    def add_workload(self, plural: str, app: str, template: Json, **spec: Any) -> None:
        self.create(plural, app, spec={"selector": {"matchLabels": {"app": app}}, "template": template, **spec})

"""A client of one control plane, which follows the objects of all worlds through watches."""

import http.client
import json
import ssl
import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from qualification.control_plane import ControlPlane
from qualification.lab import Failure
from qualification.speed.api_client import TIMEOUT_SECONDS, ApiClient
from qualification.twins.objects import Json, field, name


class Kind(NamedTuple):
    name: str
    api_version: str
    is_namespaced: bool = True


KINDS = {
    "apiservices": Kind("APIService", "apiregistration.k8s.io/v1", is_namespaced=False),
    "configmaps": Kind("ConfigMap", "v1"),
    "controllerrevisions": Kind("ControllerRevision", "apps/v1"),
    "daemonsets": Kind("DaemonSet", "apps/v1"),
    "deployments": Kind("Deployment", "apps/v1"),
    "endpointslices": Kind("EndpointSlice", "discovery.k8s.io/v1"),
    "horizontalpodautoscalers": Kind("HorizontalPodAutoscaler", "autoscaling/v2"),
    "jobs": Kind("Job", "batch/v1"),
    "namespaces": Kind("Namespace", "v1", is_namespaced=False),
    "nodes": Kind("Node", "v1", is_namespaced=False),
    "persistentvolumeclaims": Kind("PersistentVolumeClaim", "v1"),
    "poddisruptionbudgets": Kind("PodDisruptionBudget", "policy/v1"),
    "pods": Kind("Pod", "v1"),
    "priorityclasses": Kind("PriorityClass", "scheduling.k8s.io/v1", is_namespaced=False),
    "replicasets": Kind("ReplicaSet", "apps/v1"),
    "resourcequotas": Kind("ResourceQuota", "v1"),
    "serviceaccounts": Kind("ServiceAccount", "v1"),
    "services": Kind("Service", "v1"),
    "statefulsets": Kind("StatefulSet", "apps/v1"),
}

WATCHED = [plural for plural, kind in KINDS.items() if kind.is_namespaced or plural == "nodes"]

# A node belongs to the world that this label specifies.
WORLD_LABEL = "world"


def collection(plural: str, namespace: str | None = None) -> str:
    kind = KINDS[plural]
    root = "api" if kind.api_version == "v1" else "apis"
    scope = f"/namespaces/{namespace}" if namespace and kind.is_namespaced else ""
    return f"/{root}/{kind.api_version}{scope}/{plural}"


class Plane:
    def __init__(self, label: str, connect: Callable[[], http.client.HTTPConnection], headers: dict[str, str]) -> None:
        self.label = label
        self.connect = connect
        self.headers = headers
        self.of_thread = threading.local()
        self.stopping = threading.Event()

        self.lock = threading.Lock()
        self.objects: dict[tuple[str, str], dict[str, Json]] = defaultdict(dict)
        self.event_counts: Counter[str] = Counter()
        self.watch_error: str | None = None

        for plural in WATCHED:
            threading.Thread(target=self.follow, args=(plural,), daemon=True).start()

    @staticmethod
    def of_copepod(kubeconfig: Path) -> "Plane":
        return Plane("Copepod", ApiClient(kubeconfig).connect, {})

    @staticmethod
    def of_kubernetes(peer: ControlPlane) -> "Plane":
        tls = ssl.create_default_context(cafile=peer.certificate)

        def connect() -> http.client.HTTPConnection:
            return http.client.HTTPSConnection(peer.address, context=tls, timeout=TIMEOUT_SECONDS)

        return Plane("Kubernetes", connect, {"Authorization": f"Bearer {peer.admin_token}"})

    def close(self) -> None:
        self.stopping.set()

    def items(self, world: str, plural: str) -> list[Json]:
        """Returns a world's objects of one kind, as the watch last reported them."""
        if self.watch_error:
            raise Failure(self.watch_error)

        with self.lock:
            return list(self.objects[world, plural].values())

    def call(self, method: str, path: str, body: Json | None, content_type: str = "json") -> tuple[int, Json]:
        """Sends a request, and returns the status code and the body of the response."""
        try:
            return self.exchange(method, path, body, content_type)
        except (ConnectionError, ssl.SSLEOFError, http.client.NotConnected):
            # A server closes a connection that has been idle.
            self.of_thread.connection = self.connect()
            return self.exchange(method, path, body, content_type)

    def exchange(self, method: str, path: str, body: Json | None, content_type: str) -> tuple[int, Json]:
        if not hasattr(self.of_thread, "connection"):
            self.of_thread.connection = self.connect()

        connection = self.of_thread.connection
        headers = {**self.headers, "Content-Type": f"application/{content_type}"}
        connection.request(method, path, json.dumps(body).encode() if body else None, headers)
        response = connection.getresponse()
        return response.status, json.load(response)

    def follow(self, plural: str) -> None:
        """Keeps the objects of one kind up to date, until the plane is closed."""
        version = "0"
        try:
            while not self.stopping.is_set():
                version = self.watch(plural, version)
        except (Failure, OSError, ValueError, http.client.HTTPException) as error:
            self.watch_error = f"the watch of {plural} on {self.label} failed: {error}"

    def watch(self, plural: str, version: str) -> str:
        """Applies the events of one watch, and returns the version to continue from."""
        query = f"watch=true&allowWatchBookmarks=true&timeoutSeconds={TIMEOUT_SECONDS // 2}&resourceVersion={version}"
        connection = self.connect()
        connection.request("GET", f"{collection(plural)}?{query}", headers=self.headers)

        for line in connection.getresponse():
            event = json.loads(line)
            if event.get("type") not in ("ADDED", "MODIFIED", "DELETED", "BOOKMARK"):
                raise Failure(line.decode())

            version = field(event, "object.metadata.resourceVersion")
            if event["type"] != "BOOKMARK":
                self.apply(plural, event["type"], event["object"])

        connection.close()
        return version

    def apply(self, plural: str, event_type: str, item: Json) -> None:
        world = field(item, "metadata.namespace") or field(item, f"metadata.labels.{WORLD_LABEL}", "")
        item["metadata"].pop("managedFields", None)

        with self.lock:
            self.event_counts[world] += 1
            if event_type == "DELETED":
                self.objects[world, plural].pop(name(item), None)
            else:
                self.objects[world, plural][name(item)] = item

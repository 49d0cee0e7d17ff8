"""Serves the external metric `queue` to the autoscalers of both control planes."""

import http.server
import json
import re
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from qualification.lab import Lab, compile_hello
from qualification.speed.processes import network
from qualification.twins.objects import Json, condition, timestamp
from qualification.twins.plane import collection
from qualification.twins.world import World

GROUP = "external.metrics.k8s.io"
VERSION = "v1beta1"
METRIC = "queue"
IMAGE = "copepod.local/adapter:1"


class Adapter(http.server.ThreadingHTTPServer):
    """The adapter of one control plane."""

    def __init__(self, address: str, tls: ssl.SSLContext) -> None:
        super().__init__((address, 0), Handler)
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        # The value for each namespace. None makes the query fail.
        self.values: dict[str, int | None] = {}
        # The value that each namespace's autoscaler was last given.
        self.served: dict[str, int | None] = {}

    def server_bind(self) -> None:
        # HTTPServer would look up the address's host name.
        self.socket.bind(self.server_address)
        self.server_port = self.socket.getsockname()[1]

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores clients that close their connection without a TLS shutdown."""

    def respond(self, path: str) -> Json | None:
        api_version = f"{GROUP}/{VERSION}"
        if path == f"/apis/{api_version}":
            resource = {"name": METRIC, "namespaced": True, "kind": "ExternalMetricValueList", "verbs": ["get"]}
            return {"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": api_version, "resources": [resource]}

        query = re.search(f"/namespaces/([^/]+)/{METRIC}$", path)
        if not query:
            return None

        value = self.values.get(query[1])
        self.served[query[1]] = value
        if value is None:
            return None

        item = {"metricName": METRIC, "metricLabels": {}, "timestamp": timestamp(), "value": str(value)}
        return {"apiVersion": api_version, "kind": "ExternalMetricValueList", "metadata": {}, "items": [item]}


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Adapter

    def do_GET(self) -> None:
        response = self.server.respond(self.path.partition("?")[0])
        body = json.dumps(response or {}).encode()

        self.send_response(200 if response else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def adapters(lab: Lab, work: Path, kubernetes: World, copepod: World) -> Iterator[dict[str, Adapter]]:
    """Starts an adapter for each control plane on the cluster's node, and yields them by the plane's label."""
    tls = self_signed_tls(work)
    address = lab.addresses()["n1"]
    with network(lab.network_of("n1")):
        started = {world.plane.label: Adapter(address, tls) for world in (kubernetes, copepod)}

    for adapter in started.values():
        threading.Thread(target=adapter.serve_forever, daemon=True).start()

    try:
        kubernetes.create("services", "adapter", spec={"type": "ExternalName", "externalName": address})
        add_stand_in_pod(lab, work, copepod, started[copepod.plane.label].server_port)
        for world in (kubernetes, copepod):
            register(world, started[world.plane.label].server_port)

        yield started
    finally:
        for adapter in started.values():
            adapter.shutdown()
            adapter.server_close()


def self_signed_tls(work: Path) -> ssl.SSLContext:
    key = work / "adapter.key"
    certificate = work / "adapter.crt"
    request = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=adapter"]
    subprocess.run([*request, "-keyout", key, "-out", certificate], check=True, capture_output=True)

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    return tls


def add_stand_in_pod(lab: Lab, work: Path, world: World, port: int) -> None:
    """Gives the adapter a pod in the node's network, because Copepod reaches an APIService only through a pod."""
    lab.run("image", "build", IMAGE, f"--file=/hello={compile_hello(work)}", "--entrypoint=/hello")

    spec = {"nodeName": "n1", "hostNetwork": True, "containers": [{"name": "c", "image": IMAGE}]}
    world.create("pods", "adapter", {"labels": {"app": "adapter"}}, spec=spec)
    world.create("services", "adapter", spec={"selector": {"app": "adapter"}, "ports": [{"port": port}]})


def register(world: World, port: int) -> None:
    spec = {
        "group": GROUP,
        "version": VERSION,
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "insecureSkipTLSVerify": True,
        "service": {"namespace": world.namespace, "name": "adapter", "port": port},
    }
    world.create("apiservices", f"{VERSION}.{GROUP}", spec=spec)

    def is_available() -> bool:
        _, api_service = world.plane.call("GET", f"{collection('apiservices')}/{VERSION}.{GROUP}", None)
        return condition(api_service, "Available").get("status") == "True"

    world.wait_for("the metrics adapter", is_available)

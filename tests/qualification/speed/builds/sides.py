"""The commands with which a user of each product deploys a checkout."""

import json
import os
import re
import socket
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.engine import Engine
from qualification.docker.images import ADDRESS
from qualification.docker.images import REGISTRY as BASE_REGISTRY
from qualification.lab import Failure, Lab, cluster, wait_for
from qualification.part import Context
from qualification.speed.api_client import ApiClient
from qualification.speed.builds.application import EDITED, Checkout
from qualification.speed.builds.link import Link, Slowness, link
from qualification.speed.processes import network, running
from qualification.speed.waits.projects import CHECK
from qualification.speed.waits.run import time_when_up
from qualification.speed.waits.sides import Docker

REGISTRY = "127.0.0.1:5000"


@dataclass(frozen=True)
class CopepodDeploys:
    lab: Lab
    engine: Engine
    # The network namespace in which the client runs.
    laptop: Path
    link: Link
    kubeconfig: Path

    def deploy(self, checkout: Checkout) -> None:
        self.run(
            "apply", "-f", str(checkout.directory), "--build", "--wait", *self.scope(checkout), "--create-namespace"
        )

    def check(self, checkout: Checkout) -> None:
        for service in checkout.services:
            if self.read(checkout, service, EDITED) != checkout.version:
                raise Failure(f"{service} of {checkout.name} does not run the edit")

    def read(self, checkout: Checkout, service: str, file: str) -> str:
        return self.run("exec", *self.scope(checkout), service, "--", "cat", f"/{file}")

    def scope(self, checkout: Checkout) -> list[str]:
        return ["--namespace", checkout.name]

    def run(self, *arguments: str) -> str:
        environment = {**os.environ, **self.engine.environment, "KUBECONFIG": str(self.kubeconfig)}
        with network(self.laptop):
            command = [str(self.lab.copepod), *arguments]
            done = subprocess.run(command, input="", env=environment, capture_output=True, text=True, timeout=900)
        if done.returncode != 0:
            raise Failure(f"copepod {' '.join(arguments)}: {done.stderr.strip()[-1000:]}")
        return done.stdout


@contextmanager
def new_network() -> Iterator[Path]:
    """Yields a new network namespace that has only loopback."""
    with network():
        namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        yield Path(f"/proc/{os.getpid()}/fd/{namespace}")
    finally:
        os.close(namespace)


@contextmanager
def new_cluster(context: Context, *more_flags: str) -> Iterator[tuple[Lab, Path]]:
    """Yields a cluster of one node without images, and the network namespace from which it is reached."""
    flags = ["--servers=1", "--nodes=1", "--separate-images", *more_flags]
    with new_network() as site, network(site), cluster(context.copepod, context.effort.lab("qbuild"), *flags) as lab:
        yield lab, site


@contextmanager
def copepod_deploys(
    lab: Lab, site: Path, engine: Engine, laptop: Path, slowness: Slowness | None = None
) -> Iterator[CopepodDeploys]:
    original = lab.directory / "kubeconfig"
    with network(site):
        server = ApiClient(original).server

    with link(laptop, site, server, slowness) as uplink, tempfile.TemporaryDirectory() as directory:
        kubeconfig = Path(directory, "kubeconfig")
        without_name = re.sub(r" *tls-server-name: .*\n", "", original.read_text())
        fields = rf"\1server: https://{uplink.address}\n\1tls-server-name: copepod"
        kubeconfig.write_text(re.sub(r"( +)server: \S+", fields, without_name))
        yield CopepodDeploys(lab, engine, laptop, uplink, kubeconfig)


@contextmanager
def registry(namespace: Path, log: Path) -> Iterator[None]:
    """Runs an empty registry of the Distribution project at `REGISTRY`."""
    with (
        tempfile.TemporaryDirectory(prefix="registry-", dir="/var/tmp") as directory,
        serve_registry(namespace, REGISTRY, Path(directory), log),
    ):
        yield


@contextmanager
def base_registry(namespace: Path, directory: Path, log: Path) -> Iterator[None]:
    """Stands in for a public registry. Every network namespace gets a server with the same address and files."""
    add_address(namespace)
    directory.mkdir(exist_ok=True)
    with serve_registry(namespace, BASE_REGISTRY, directory, log):
        yield


@contextmanager
def serve_registry(namespace: Path, address: str, directory: Path, log: Path) -> Iterator[None]:
    storage = {"filesystem": {"rootdirectory": str(directory)}}
    settings = directory / "config.yml"
    settings.write_text(json.dumps({"version": "0.1", "storage": storage, "http": {"addr": address}}))

    def is_listening() -> bool:
        host, _, port = address.partition(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    with network(namespace), running(["docker-registry", "serve", settings], log):
        wait_for("the registry", is_listening)
        yield


def add_address(namespace: Path) -> None:
    with network(namespace):
        subprocess.run(["ip", "address", "replace", f"{ADDRESS}/32", "dev", "lo"], check=True)


def init_swarm(engine: Engine) -> None:
    add_address(engine.network)
    engine.run("swarm", "init", "--advertise-addr", ADDRESS, "--listen-addr", ADDRESS)


def wait_for_update(engine: Engine, service: str) -> None:
    state = ["service", "inspect", "--format={{.UpdateStatus.State}}", service]
    wait_for("Swarm's update", lambda: engine.run(*state).strip() == "completed")


@dataclass(frozen=True)
class RemoteSwarm:
    """Swarm and its registry share a machine. Only the push crosses the link."""

    laptop: Engine
    server: Engine
    link: Link

    def push(self, image: str) -> str:
        """Returns the name by which the server pulls the laptop's image."""
        name = f"web:{uuid.uuid4().hex}"
        self.laptop.run("tag", image, f"{self.link.address}/{name}")
        self.laptop.run("push", f"{self.link.address}/{name}")
        return f"{REGISTRY}/{name}"

    def create(self, image: str) -> None:
        check = [f"--health-cmd={' '.join(CHECK['test'][1:])}", f"--health-interval={CHECK['interval']}"]
        self.until_healthy("create", "--name=web", "--update-order=start-first", *check, self.push(image))

    def update(self, image: str) -> None:
        self.until_healthy("update", f"--image={self.push(image)}", "web")

    def until_healthy(self, verb: str, *arguments: str) -> None:
        """Swarm's own command would monitor the container for five more seconds."""
        healthy = Docker(self.server, self.server.directory).watch(has_checks=True)
        self.server.run("service", verb, "--detach", *arguments)
        time_when_up(healthy, set(), 1)


@dataclass(frozen=True)
class RegistryDeploys:
    engine: Engine
    link: Link

    def build_and_push(self, checkout: Checkout) -> str:
        """Returns the image's name without the registry."""
        image = f"{checkout.name}:{checkout.version}"
        self.engine.run("build", "--tag", f"{self.link.address}/{image}", checkout.directory)
        self.engine.run("push", f"{self.link.address}/{image}")
        return image

    def create_service(self, checkout: Checkout) -> None:
        image = f"{self.link.address}/{self.build_and_push(checkout)}"
        service = {"image": image, "healthcheck": CHECK}
        # Swarm's virtual addresses need IPVS, which not every kernel has.
        deploy = {"endpoint_mode": "dnsrr", "update_config": {"order": "start-first"}}
        stack = checkout.directory.with_suffix(".stack.yaml")
        stack.write_text(json.dumps({"version": "3.8", "services": {"web": {**service, "deploy": deploy}}}))
        self.engine.run("stack", "deploy", "--detach=false", "--compose-file", stack, "swarm")

    def update_service(self, checkout: Checkout) -> None:
        """Returns when the new container is healthy. Swarm's own command would monitor it for five more seconds."""
        docker = Docker(self.engine, checkout.directory)
        healthy = docker.watch(has_checks=True)

        image = f"{self.link.address}/{self.build_and_push(checkout)}"
        self.engine.run("service", "update", "--detach", "--image", image, "swarm_web")
        time_when_up(healthy, set(), 1)


def compose_up(engine: Engine, checkout: Checkout) -> None:
    engine.run("compose", "--project-directory", checkout.directory, "up", "--build", "--wait")

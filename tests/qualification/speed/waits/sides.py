"""The commands that a user of each product types, and how each product reports that a container is up."""

import http.client
import json
import socket
import subprocess
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.engine import Engine
from qualification.lab import Failure, Lab, wait_for
from qualification.speed.api_client import PODS, TIMEOUT_SECONDS, ApiClient
from qualification.speed.waits.projects import Project


@dataclass(frozen=True)
class Copepod:
    lab: Lab
    directory: Path

    def deploy(self, project: Project) -> None:
        self.lab.run("apply", "-f", project.write(self.directory), "--wait")

    def update(self, project: Project) -> None:
        self.deploy(project)

    def roll_back(self, project: Project) -> None:
        self.lab.run("rollback", project.name, "--yes")

    def scale(self, project: Project, replicas: int) -> None:
        self.lab.run("scale", f"web={replicas}")

    def remove(self, project: Project) -> None:
        self.lab.run("delete", "-f", project.write(self.directory))

    def visits(self) -> list[str]:
        return self.lab.run("logs", "deployment/visitor").splitlines()

    def containers(self) -> set[str]:
        pods = ApiClient(self.lab.directory / "kubeconfig").send("GET", PODS)["items"]
        return {pod["metadata"]["uid"] for pod in pods}

    def watch(self, has_checks: bool) -> Iterator[str]:
        """Returns the IDs of pods as they become healthy, or start if they have no check. The watch is already open."""
        changes = ApiClient(self.lab.directory / "kubeconfig").watch(PODS, f"timeoutSeconds={TIMEOUT_SECONDS}")
        return (
            pod["metadata"]["uid"]
            for pod in changes
            for container in pod["status"].get("containerStatuses", [])
            if (container["ready"] if has_checks else "running" in container["state"])
        )


@dataclass(frozen=True)
class Docker:
    engine: Engine
    directory: Path

    def containers(self) -> set[str]:
        return set(self.engine.run("ps", "--quiet", "--no-trunc").split())

    def watch(self, has_checks: bool) -> Iterator[str]:
        """Does the same as `Copepod.watch`, with the events of the engine."""
        connection = http.client.HTTPConnection("docker")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(self.engine.host.removeprefix("unix://"))

        filters = {"type": ["container"], "event": ["start", "health_status"]}
        connection.request("GET", f"/events?filters={urllib.parse.quote(json.dumps(filters))}")
        response = connection.getresponse()
        if response.status != 200:
            raise Failure(f"Docker answered a request for its events with status {response.status}")

        action = "health_status: healthy" if has_checks else "start"
        return (event["Actor"]["ID"] for event in map(json.loads, response) if event["Action"] == action)


class Compose(Docker):
    def deploy(self, project: Project) -> None:
        self.run(project, "up", "--wait")

    def remove(self, project: Project) -> None:
        self.run(project, "down")

    def run(self, project: Project, *arguments: str) -> None:
        command = [*self.engine.command, "compose", "-f", str(project.write(self.directory)), *arguments]
        done = subprocess.run(
            command, input="", env=self.engine.environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS
        )
        if done.returncode != 0:
            raise Failure(f"docker compose {' '.join(arguments)}: {done.stderr.strip()}")


class Swarm(Docker):
    def deploy(self, project: Project) -> None:
        services = {}
        for name, service in project.services.items():
            # Swarm's virtual addresses need IPVS, which not every kernel has.
            deploy = {"replicas": 1, "endpoint_mode": "dnsrr", **service.get("deploy", {})}
            # Copepod rolls back as it updates, whereas Swarm would stop the containers first.
            if "update_config" in deploy:
                deploy["rollback_config"] = deploy["update_config"]
            services[name] = {**service, "deploy": deploy}

        file = Project(project.name, services).write(self.directory, version="3.8")
        self.engine.run("stack", "deploy", "--detach", "--compose-file", file, project.name)

        replicas = sum(service["deploy"]["replicas"] for service in services.values())
        states = ["stack", "ps", "--format={{.CurrentState}}", project.name]
        wait_for("Swarm's containers to start", lambda: len(self.containers()) == replicas)
        wait_for("Swarm's tasks to run", lambda: self.engine.run(*states).count("Running") == replicas)

    def update(self, project: Project) -> None:
        self.engine.run("service", "update", "--image", project.services["web"]["image"], f"{project.name}_web")

    def roll_back(self, project: Project) -> None:
        self.engine.run("service", "rollback", f"{project.name}_web")

    def scale(self, project: Project, replicas: int) -> None:
        self.engine.run("service", "scale", "--detach", f"{project.name}_web={replicas}")

    def remove(self, project: Project) -> None:
        self.engine.run("stack", "rm", project.name)

    def visits(self) -> list[str]:
        visitor = self.engine.run("ps", "--quiet", "--filter=name=_visitor").strip()
        return self.engine.run("logs", visitor).splitlines()

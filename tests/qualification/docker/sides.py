"""The commands with which a user of Docker and a user of Copepod take each step of a scenario."""

import json

from qualification.docker.comparison import Intentional
from qualification.docker.images import PRIVATE_REGISTRY, USER
from qualification.docker.project import TIMEOUT_SECONDS, Project

SERVICE_LABEL = "compose.copepod.io/service"


class DockerProject(Project):
    def cli(self, *arguments: str) -> str:
        return self.call(*self.machine.command, "compose", *arguments)

    def prepare(self) -> None:
        """Does nothing, because Compose separates projects by the names of their directories."""

    def up(self, *flags: str, wait: int | None = TIMEOUT_SECONDS, pull: bool = False, prune: bool = False) -> None:
        if pull:
            self.cli("pull")

        options = ["--wait", f"--wait-timeout={wait}"] if wait else []
        if prune:
            options.append("--remove-orphans")
        self.cli(*flags, "up", "--detach", *options)

    def force_up(self) -> None:
        self.up()

    def up_without_a_path(self) -> None:
        self.up()

    def preview_without_a_path(self) -> None:
        self.cli("--dry-run", "up", "--no-start")

    def roll_back(self) -> None:
        self.call("git", "checkout", "--quiet", "HEAD~")
        self.up()

    def down(self, volumes: bool = False) -> None:
        self.cli("--profile=*", "down", *(["--volumes"] if volumes else []))

    def restart(self, service: str) -> None:
        self.cli("restart", service)

    def stop(self, service: str) -> None:
        self.cli("stop", service)

    def start(self, service: str) -> None:
        self.cli("start", service)

    def exec(self, service: str, script: str) -> str:
        return self.cli("exec", "-T", service, "sh", "-c", script)

    def one_off(self, service: str, script: str) -> str:
        return self.cli("run", "--rm", "-T", service, "sh", "-c", script)

    def logs(self, service: str) -> str:
        return self.cli("logs", "--no-log-prefix", service)

    def running(self) -> str:
        return " ".join(sorted(self.cli("ps", "--status=running", "--format={{.Service}}").split()))

    def listed(self) -> str:
        return " ".join(sorted(self.cli("ps", "--format={{.Service}}").split()))

    def log_in(self, password: str) -> None:
        arguments = ["login", PRIVATE_REGISTRY, f"--username={USER}", "--password-stdin"]
        self.call(*self.machine.command, *arguments, stdin=password)

    def gpu_request(self) -> str:
        """Specifies the CDI device, because Docker 28 passes `gpus` to NVIDIA's own hook, which needs a real card."""
        return "devices: [nvidia.com/gpu=all]"

    def create_volume(self, name: str) -> None:
        self.call(*self.machine.command, "volume", "create", name)

    def create_network(self, name: str) -> None:
        self.call(*self.machine.command, "network", "create", name)

    def own_value(self, difference: Intentional) -> str:
        return difference.docker


class CopepodProject(Project):
    def cli(self, *arguments: str) -> str:
        return self.call(*self.machine.command, "--namespace", self.name, *arguments)

    def prepare(self) -> None:
        self.cli("create", "namespace", self.name)

    def up(self, *flags: str, wait: int | None = TIMEOUT_SECONDS, pull: bool = False, prune: bool = False) -> None:
        options = [f"--timeout={wait}s"] if wait else ["--no-wait"]
        if pull:
            options.append("--pull")
        if prune:
            options.append("--prune")
        directory = [] if "-f" in flags else ["-f", "."]
        self.cli("apply", *directory, *flags, *options)

    def force_up(self) -> None:
        self.up("--force", f"--accept=loses-writes:{self.name}/app/data")

    def up_without_a_path(self) -> None:
        self.cli("apply", f"--timeout={TIMEOUT_SECONDS}s")

    def preview_without_a_path(self) -> None:
        self.cli("plan")

    def roll_back(self) -> None:
        self.cli("rollback", f"--timeout={TIMEOUT_SECONDS}s")

    def down(self, volumes: bool = False) -> None:
        self.cli("delete", "-f", ".", "--ignore-not-found")
        if volumes:
            for claim in self.cli("get", "pvc", "-o", "jsonpath={.items[*].metadata.name}").split():
                self.cli("delete", "pvc", claim)

    def restart(self, service: str) -> None:
        self.cli("restart", service, f"--timeout={TIMEOUT_SECONDS}s")

    def stop(self, service: str) -> None:
        self.cli("stop", service)

    def start(self, service: str) -> None:
        self.cli("start", service)

    def exec(self, service: str, script: str) -> str:
        return self.cli("exec", f"deployment/{service}", f"--container={service}", "--", "sh", "-c", script)

    def one_off(self, service: str, script: str) -> str:
        return self.cli("run", "-T", service, "--", "sh", "-c", script)

    def logs(self, service: str) -> str:
        return self.cli("logs", f"deployment/{service}")

    def running(self) -> str:
        pods = json.loads(self.cli("get", "pods", "-l", SERVICE_LABEL, "-o", "json"))["items"]
        containers = [container for pod in pods for container in pod["status"].get("containerStatuses", [])]
        return " ".join(sorted(container["name"] for container in containers if "running" in container["state"]))

    def listed(self) -> str:
        rows = self.cli("ps").splitlines()[1:]
        return " ".join(sorted(row.split()[0] for row in rows))

    def log_in(self, password: str) -> None:
        arguments = ["image", "login", PRIVATE_REGISTRY, f"--username={USER}", "--password-stdin"]
        self.call(*self.machine.command, "--namespace", self.name, *arguments, stdin=password)

    def gpu_request(self) -> str:
        return "gpus: all"

    def create_volume(self, name: str) -> None:
        self.cli("create", "volume", name)

    def create_network(self, name: str) -> None:
        """Does nothing, because an external network exists as soon as it has a member."""

    def own_value(self, difference: Intentional) -> str:
        return difference.copepod

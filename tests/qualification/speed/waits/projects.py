"""The images and Compose projects that both sides run."""

import io
import json
import subprocess
import tarfile
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.images import REGISTRY, Registry, add_entry
from qualification.lab import compile_hello
from qualification.speed.api_client import Json

# Each version is an image, whose server begins its answers with the version's name.
OLD = "old"
NEW = "new"

REPLICAS = 3

CHECK = {"test": ["CMD", "wget", "-qO-", "http://127.0.0.1:8080/healthz"], "interval": "1s"}

DEPENDENCIES = {"db": [], "cache": [], "api": ["db", "cache"], "worker": ["db", "cache"], "web": ["api"]}


@dataclass(frozen=True)
class Project:
    name: str
    services: Json

    def write(self, parent: Path, **top_level: str) -> Path:
        """Writes the Compose file into a directory with the project's name, and returns the file."""
        file = parent / self.name / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({**top_level, "services": self.services}, indent=2))
        return file


def compile_layer(work: Path) -> bytes:
    """Returns an archive with the server `hello` and its client `visitor`."""
    flags = ["--edition", "2024", "-O", "-C", "target-feature=+crt-static", "-C", "strip=symbols"]
    subprocess.run(["rustc", *flags, "-o", work / "visitor", Path(__file__).parent / "visitor/main.rs"], check=True)

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for program in (compile_hello(work), work / "visitor"):
            add_entry(archive, program.name, 0o755, program.read_bytes())
    return buffer.getvalue()


def push_images(registry: Registry, layer: bytes) -> None:
    for version in (OLD, NEW):
        registry.push(version, {"Cmd": ["/hello"], "Env": ["PATH=/bin", f"GREETING={version}"]}, layer)


def server(version: str, has_check: bool) -> Json:
    service: Json = {"image": f"{REGISTRY}/{version}", "expose": ["8080"]}
    if has_check:
        service["healthcheck"] = CHECK
    return service


def warm_up() -> Project:
    """Runs both images, so that no measurement includes a pull."""
    return Project("warm", {version: server(version, has_check=True) for version in (OLD, NEW)})


def five_services(has_checks: bool) -> Project:
    condition = {"condition": "service_healthy" if has_checks else "service_started"}
    services = {
        name: {**server(OLD, has_checks), "depends_on": dict.fromkeys(dependencies, condition)}
        for name, dependencies in DEPENDENCIES.items()
    }
    return Project("checked" if has_checks else "plain", services)


def visited_replicas(version: str) -> Project:
    deploy = {"replicas": REPLICAS, "update_config": {"order": "start-first", "parallelism": 1}}
    visitor = {"image": f"{REGISTRY}/{OLD}", "command": ["/visitor"], "stop_grace_period": "1s"}
    return Project("site", {"web": {**server(version, has_check=True), "deploy": deploy}, "visitor": visitor})


def one_replica() -> Project:
    return Project("scaled", {"web": server(OLD, has_check=False)})

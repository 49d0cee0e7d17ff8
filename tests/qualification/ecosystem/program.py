"""What a program of this part is, and the namespace that it gets."""

import json
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from qualification.lab import Failure, Lab

# This machine's busybox. The pod `visitor` runs it, and makes HTTP requests from within the cluster.
BUSYBOX = "copepod.local/busybox:1"
# It is never switched off, so clients run there.
STEADY_NODE = "n4"


@dataclass(frozen=True)
class Site:
    lab: Lab
    # Of the program, its namespace and its folder.
    name: str
    # The suite's folder `ecosystem/`.
    suite: Path
    work: Path

    @property
    def folder(self) -> Path:
        return self.suite / self.name

    @property
    def image(self) -> str:
        return f"copepod.local/{self.name}:1"

    def run(self, *command: str | Path, text: str = "") -> str:
        """The output of a program of this machine, which must succeed."""
        environment = {**self.lab.environment, "KUBECONFIG": str(self.work / "kubeconfig"), "HOME": str(self.work)}
        done = subprocess.run(command, input=text, env=environment, capture_output=True, text=True, timeout=900)
        if done.returncode != 0:
            raise Failure(f"{' '.join(map(str, command))}: {done.stdout[-3000:]}{done.stderr[-3000:]}")
        return done.stdout

    def copepod(self, verb: str, *arguments: str | Path, text: str = "") -> str:
        return self.run(self.lab.copepod, f"--namespace={self.name}", verb, *arguments, text=text)

    def get(self, *what: str) -> Any:
        return json.loads(self.copepod("get", *what, "--output=json"))

    def apply(self, *objects: object) -> None:
        self.copepod("apply", "--filename=-", "--wait", text="\n---\n".join(json.dumps(it) for it in objects))

    def execute(self, pod: str, *command: str, text: str = "") -> str:
        return self.copepod("exec", *(["--stdin"] if text else []), pod, "--", *command, text=text)

    def fetch(self, url: str, *options: str) -> str:
        wget = ["timeout", "60", "wget", "-q", "-O", "-", *options, url]
        return self.run(self.lab.copepod, "exec", "--namespace=default", "visitor", "--", *wget)

    def build_image(self, *options: str) -> None:
        self.lab.run("image", "build", self.image, f"--directory={self.folder}/root", *options)

    def install_chart(self, values: object) -> None:
        options = [f"--namespace={self.name}", "--values=-", "--wait", "--timeout=10m"]
        self.run(self.suite / "helm", "install", self.name, self.folder / "chart", *options, text=json.dumps(values))


@dataclass(frozen=True)
class Program:
    name: str
    # For the manual.
    job: str
    # What its folder must have, besides `VERSION`.
    files: tuple[str, ...]
    install: Callable[[Site], None]
    # Does the job once, and raises `Failure` if the result is wrong. The word is new in each call.
    work: Callable[[Site, str], None]


def require(part: str, output: object) -> None:
    if part not in str(output):
        raise Failure(f"expected {part!r} in: {str(output)[-2000:]}")


def expect(part: str, output: Callable[[], object], seconds: float = 180) -> None:
    """Waits until the output contains the part. Until then, commands may fail."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            last = str(output())
            if part in last:
                return
        except Failure as failure:
            last = str(failure)
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds:.0f} s for {part!r}; the last output was: {last[-2000:]}")
        time.sleep(2)


def resource(api_version: str, kind: str, name: str, **fields: object) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def pod(name: str, image: str, command: list[str], **spec: object) -> dict[str, Any]:
    container = {"name": "main", "image": image, "command": command}
    return resource("v1", "Pod", name, spec={"containers": [container], "terminationGracePeriodSeconds": 1, **spec})


def web_server(name: str, page: str, path: str = "index.html") -> list[dict[str, Any]]:
    """A pod that serves one page, and its Service on port 80."""
    script = f"mkdir -p /site/{Path(path).parent}; echo {page} > /site/{path}; httpd -f -h /site"
    server = pod(name, BUSYBOX, ["/bin/sh", "-c", script])
    server["metadata"]["labels"] = {"server": name}
    return [server, resource("v1", "Service", name, spec={"selector": {"server": name}, "ports": [{"port": 80}]})]


def grant(site: Site, role: str, kind: str = "RoleBinding") -> None:
    """Binds a ClusterRole to the namespace's default ServiceAccount."""
    reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role}
    subject = {"kind": "ServiceAccount", "name": "default", "namespace": site.name}
    site.apply(
        resource("rbac.authorization.k8s.io/v1", kind, f"{site.name}-{role}", roleRef=reference, subjects=[subject])
    )

"""What a program of this part is, and the namespace that it gets."""

import json
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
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

    def static_image(self, program: str, directory: str = "") -> str:
        """Builds an image with nothing but one file of `programs/`. Returns its repository; the tag is 1."""
        repository = f"copepod.local/{self.name}/{program}"
        path = f"{directory}/{program}"
        file = f"--file={path}={self.folder}/programs/{program}"
        self.lab.run("image", "build", f"{repository}:1", file, f"--entrypoint={path}", "--user=65532")
        return repository

    def install_chart(self, values: object, *files: Path) -> None:
        """The values override those in the files."""
        options = [f"--namespace={self.name}", *(f"--values={it}" for it in (*files, "-")), "--wait", "--timeout=10m"]
        self.run(self.suite / "helm", "install", self.name, self.folder / "chart", *options, text=json.dumps(values))

    def uninstall_chart(self) -> None:
        self.run(self.suite / "helm", "uninstall", self.name, f"--namespace={self.name}", "--ignore-not-found")

    def install_manifests(self, replacements: Mapping[str, str]) -> None:
        """Applies `manifests.yaml`, with each pattern replaced."""
        text = (self.folder / "manifests.yaml").read_text()
        for pattern, replacement in replacements.items():
            text, count = re.subn(pattern, replacement, text)
            if count == 0:
                raise Failure(f"{self.folder}/manifests.yaml has no {pattern}")
        (self.work / f"{self.name}.yaml").write_text(text)
        self.run(self.lab.copepod, "apply", "--filename", self.work / f"{self.name}.yaml", "--wait")

    def uninstall_manifests(self) -> None:
        self.run(self.lab.copepod, "delete", "--filename", self.work / f"{self.name}.yaml", "--ignore-not-found")

    @contextmanager
    def customer(self, name: str) -> Iterator["Site"]:
        """A namespace for one job, as many operators leave their own alone. Its label `customer-of` names the program."""
        customer = replace(self, name=name)
        namespace = resource("v1", "Namespace", name)
        namespace["metadata"]["labels"] = {"customer-of": self.name}
        customer.apply_when_admitted(namespace)
        yield customer
        customer.delete_namespace()

    def apply_when_admitted(self, *objects: object) -> None:
        """A webhook may start to serve after its pod is Ready. Does not wait for the objects."""
        text = "\n---\n".join(json.dumps(it) for it in objects)
        expect("", lambda: self.copepod("apply", "--filename=-", text=text))

    def delete_namespace(self) -> None:
        """Tries again if the leader changes meanwhile."""
        flags = ["--ignore-not-found", f"--accept=deletes-data:{self.name}"]
        expect("", lambda: self.run(self.lab.copepod, "delete", "namespace", self.name, *flags))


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
    # Removes what lies outside the namespace and would be in the way without it: webhooks and APIServices.
    uninstall: Callable[[Site], None] | None = None
    # A trial that switches nodes off. It runs after the programs without one have left, and may return a measurement.
    disturb: Callable[[Site], str | None] | None = None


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


def deployment(name: str, template: dict[str, Any], replicas: int = 1) -> dict[str, Any]:
    """A Deployment of a pod, with the label `app`."""
    labels = {"app": name}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": template["spec"]}}
    return resource("apps/v1", "Deployment", name, spec={"replicas": replicas, **spec})


def ingress(name: str, host: str, **spec: object) -> dict[str, Any]:
    """Sends all requests for the host to the Service of the same name."""
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
    rules = [{"host": host, "http": {"paths": [path]}}]
    return resource("networking.k8s.io/v1", "Ingress", name, spec={"rules": rules, **spec})


def mount(server: dict[str, Any], path: str, **source: object) -> None:
    """Adds a volume to a pod with one container."""
    name = Path(path).name
    server["spec"].setdefault("volumes", []).append({"name": name, **source})
    server["spec"]["containers"][0].setdefault("volumeMounts", []).append({"name": name, "mountPath": path})


def conditions(status_of: Mapping[str, Any]) -> list[str]:
    """Those of an object, such as `Ready=True: it is up to date`."""
    found = status_of.get("status", {}).get("conditions") or []
    return [f"{it['type']}={it['status']}: {it.get('message', '')}" for it in found]


def grant(site: Site, role: str, kind: str = "RoleBinding") -> None:
    """Binds a ClusterRole to the namespace's default ServiceAccount."""
    reference = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role}
    subject = {"kind": "ServiceAccount", "name": "default", "namespace": site.name}
    site.apply(
        resource("rbac.authorization.k8s.io/v1", kind, f"{site.name}-{role}", roleRef=reference, subjects=[subject])
    )

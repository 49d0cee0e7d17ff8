"""What pods cost a node: the time until they are Ready."""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.lab import Lab, cluster, compile_hello
from qualification.part import Context, NotRun, Result, table
from qualification.speed import crun
from qualification.speed.api_client import PODS, ApiClient
from qualification.speed.figures import Figure, Figures, compared, in_turn, median, printed_figures
from qualification.speed.processes import cluster_cpu_seconds, version_of

IMAGE = "copepod.local/hello:1"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"

STARTED_PODS = 60

# Those of `copepod bench` that no other part has.
CLUSTER_FIGURES = (
    "up: 3 servers + 3 nodes, all ready",
    "node off → its pods Ready elsewhere",
    "leader off → next write accepted",
    "pod create → Running, one at a time, p50",
    "pod create → Running, one at a time, p99",
    "pod deleted → object gone, p50",
)


def pods(context: Context) -> Result:
    measured = printed_figures(context, context.copepod, "bench", "--hello", compile_hello(context.work))
    return Result(True, table(["Measurement", "Result"], ((what, measured[what]) for what in CLUSTER_FIGURES)))


@contextmanager
def one_machine(context: Context, name: str, hello: Path) -> Iterator[Lab]:
    with cluster(context.copepod, context.effort.lab(name), "--servers=1", "--nodes=1") as lab:
        lab.run("image", "build", IMAGE, f"--file=/hello={hello}", "--entrypoint=/hello")
        yield lab


def seconds_until_ready(client: ApiClient, app: str, replicas: int, probe_seconds: int) -> float:
    probe = {"httpGet": {"path": "/healthz", "port": 8080}, "periodSeconds": probe_seconds}
    pod = {"containers": [{"name": "hello", "image": IMAGE, "readinessProbe": probe}]}
    template = {"metadata": {"labels": {"app": app}}, "spec": pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": app}}, "template": template}
    changes = client.watch(PODS, f"labelSelector=app%3D{app}&timeoutSeconds=300")
    began = time.monotonic()
    client.send(
        "POST", DEPLOYMENTS, {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": app}, "spec": spec}
    )
    ready: dict[str, bool] = {}
    while sum(ready.values()) < replicas:
        changed = next(changes)
        conditions = changed["status"].get("conditions", [])
        ready[changed["metadata"]["name"]] = any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)
    return time.monotonic() - began


def starts(context: Context) -> Result:
    if not shutil.which("crun"):
        raise NotRun("it needs the package crun")
    hello = compile_hello(context.work)
    n_pods = context.effort.scaled(STARTED_PODS)

    def of_copepod() -> Figures:
        with one_machine(context, "qstart", hello) as lab:
            client = ApiClient(lab.directory / "kubeconfig")
            # It unpacks the image, which crun is given as a directory.
            seconds_until_ready(client, "first", 1, probe_seconds=1)
            before = cluster_cpu_seconds(lab)
            took = seconds_until_ready(client, "many", n_pods, probe_seconds=1)
            return {"time": Figure(took, "s"), "CPU": Figure((cluster_cpu_seconds(lab) - before) / n_pods * 1e3, "ms")}

    def of_crun() -> Figures:
        if not context.effort.has_peers:
            return {}
        return {"time": Figure(crun.seconds_to_start(hello, n_pods, context.work), "s")}

    own, peer = in_turn(context, of_copepod, of_crun)
    head = ["Work", "Copepod", f"crun {version_of('crun', '--version')}", "Ratio", "Copepod's CPU per pod"]
    return Result(True, table(head, [[f"{n_pods} pods Ready", *compared(own, peer, "time"), median(own, "CPU")]]))

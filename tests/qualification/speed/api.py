"""The API of one server beside Kubernetes' control plane, and beside an earlier Copepod if there is one."""

import shutil
import subprocess
import time
from pathlib import Path

from qualification.control_plane import PROGRAMS
from qualification.lab import Failure, cluster, status_kib
from qualification.part import Context, NotRun, Result, table
from qualification.speed import kubernetes
from qualification.speed.figures import Figure, Figures, compared, in_turn, printed_figures, ratio
from qualification.speed.processes import cpu_seconds, version_of

# By then a server has compressed its idle objects.
REST_SECONDS = 15
# For work that a server does some seconds after a write, which the next workload should not be charged with.
PAUSE_SECONDS = 7

# The rows that kubectl itself requests, and their flags. The server does other work for it than for Copepod's client.
KUBECTL_LISTS = {"LIST of 5 MB, `kubectl get`": [], "LIST of 5 MB, `kubectl get -o json`": ["--output=json"]}
KUBECTL_RUNS = 10

# A row, and the name of its measurement.
ROWS = {
    "create": "create ConfigMaps, 64 in flight",
    "create, one at a time": "create, one at a time",
    "GET of one object": "GET, 64 in flight",
    "GET of different objects": "GET of different objects, 64 in flight",
    "LIST of 5 MB, Copepod's client": "LIST of 5 MB",
    **{row: row for row in KUBECTL_LISTS},
    "a write reaches 200 watchers": "watch fan-out, 200 watchers, write → delivered",
    "create and bind 5,000 pods": "create + bind 5000 pods on 1000 nodes",
    "bind a Deployment of 5,000": "Deployment of 5000, created → all bound",
    "RSS at rest": "RSS at rest",
}


def kubectl_lists(context: Context, kubeconfig: Path, pids: list[int]) -> Figures:
    """Lists the ConfigMaps of the workload `create` with kubectl."""
    command = ["kubectl", f"--kubeconfig={kubeconfig}", f"--cache-dir={context.work}/kubectl", "get", "configmaps"]

    # The first run also fills the cache of discovery.
    first = subprocess.run(command, capture_output=True, text=True)
    if first.returncode != 0 or "bench-4999" not in first.stdout:
        raise Failure(f"kubectl does not list the ConfigMaps of the benchmark: {first.stderr[-300:]}")

    measured = {}
    for row, flags in KUBECTL_LISTS.items():
        before = sum(map(cpu_seconds, pids))
        began = time.monotonic()
        for _ in range(KUBECTL_RUNS):
            subprocess.run([*command, *flags], check=True, stdout=subprocess.DEVNULL)
        seconds = time.monotonic() - began
        after = sum(map(cpu_seconds, pids))

        # kubectl spends most of its time printing. What the servers use at rest meanwhile is no cost of the list.
        time.sleep(seconds)
        at_rest = sum(map(cpu_seconds, pids)) - after
        if at_rest >= after - before:
            raise Failure(f"the servers were too busy with other work to measure: {row}")

        measured[row] = Figure(seconds / KUBECTL_RUNS, "s")
        measured[f"{row}, server CPU"] = Figure((after - before - at_rest) * 1e6 / KUBECTL_RUNS, "µs")
    return measured


def measure(context: Context, kubeconfig: Path, pids: list[int]) -> Figures:
    wanted = context.effort.selected("rest", "watch", "create", "read", "bind", "deployment")
    time.sleep(REST_SECONDS if "rest" in wanted else 3)
    measured = {}
    if "rest" in wanted:
        measured["RSS at rest"] = Figure(sum(status_kib(pid, "VmRSS") for pid in pids) / 1024, "MiB")
    if "read" in wanted:
        wanted.append("create")
    if "deployment" in wanted:
        wanted.append("bind")
    flags = [f"--against={kubeconfig}", *(f"--server-pid={pid}" for pid in pids)]
    for group in (("watch", "create"), ("read", "bind", "deployment")):
        if workloads := [name for name in group if name in wanted]:
            time.sleep(PAUSE_SECONDS if ROWS["create"] in measured else 0)
            if "read" in workloads:
                measured |= kubectl_lists(context, kubeconfig, pids)
            measured |= printed_figures(context, context.copepod, "bench", *flags, f"--only={','.join(workloads)}")
    watch = ROWS["a write reaches 200 watchers"]
    if f"{watch}, p50" in measured:
        measured[watch] = measured[f"{watch}, p50"]
    return measured


def api(context: Context) -> Result:
    if not shutil.which("kubectl"):
        raise NotRun("it needs kubectl in PATH")

    name = context.effort.lab("qapi")
    programs = context.peer("control-plane", *PROGRAMS)
    earlier = context.suites / "earlier/copepod" if context.suites else None

    def of_copepod(program: Path) -> Figures:
        with cluster(program, name, "--servers=1", "--nodes=0") as lab:
            return measure(context, lab.directory / "kubeconfig", [server.pid for server in lab.processes()])

    def of_kubernetes() -> Figures:
        if not programs:
            return {}
        with (
            cluster(context.copepod, name, "--servers=1", "--nodes=0") as lab,
            kubernetes.in_place_of_server(lab, programs, context.work) as (kubeconfig, pids),
        ):
            return measure(context, kubeconfig, pids)

    def of_earlier() -> Figures:
        return of_copepod(earlier) if earlier and earlier.exists() else {}

    own, peer, former = in_turn(context, lambda: of_copepod(context.copepod), of_kubernetes, of_earlier)
    rows = {row: what for row, what in ROWS.items() if what in own[0]}
    peer_name = f"Kubernetes {version_of(programs / 'kube-apiserver', '--version')}" if programs else "Kubernetes"
    head = ["Workload", "Copepod", peer_name, "Ratio", "CPU: Copepod", "Kubernetes", "Ratio"]
    cells = (
        [row, *compared(own, peer, what), *compared(own, peer, f"{what}, server CPU")] for row, what in rows.items()
    )
    text = table(head, cells)
    if earlier and former[0]:
        changes = (
            [row, ratio(own, former, what), ratio(own, former, f"{what}, server CPU")] for row, what in rows.items()
        )
        # For whoever qualifies the release, not for the manual.
        print(table([f"Beside {earlier}", "Ratio", "Ratio of CPU"], changes), end="\n\n", flush=True)
    return Result(True, text)

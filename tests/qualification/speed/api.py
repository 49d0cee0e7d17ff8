"""The API of one server beside Kubernetes' control plane, and beside an earlier Copepod if there is one."""

import time
from pathlib import Path

from qualification.control_plane import PROGRAMS
from qualification.lab import cluster, status_kib
from qualification.part import Context, Result, table
from qualification.speed import kubernetes
from qualification.speed.figures import Figure, Figures, compared, in_turn, printed_figures, ratio
from qualification.speed.processes import version_of

# By then a server has compressed its idle objects and released the code that it ran at startup.
REST_SECONDS = 15
# For work that a server does some seconds after a write, which the next workload should not be charged with.
PAUSE_SECONDS = 7

# A row, and its name in `copepod bench`.
ROWS = {
    "create": "create ConfigMaps, 64 in flight",
    "create, one at a time": "create, one at a time",
    "GET of one object": "GET, 64 in flight",
    "GET of different objects": "GET of different objects, 64 in flight",
    "LIST of 5 MB": "LIST of 5 MB",
    "a write reaches 200 watchers": "watch fan-out, 200 watchers, write → delivered",
    "create and bind 5,000 pods": "create + bind 5000 pods on 1000 nodes",
    "bind a Deployment of 5,000": "Deployment of 5000, created → all bound",
    "RSS at rest": "RSS at rest",
}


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
            measured |= printed_figures(context, context.copepod, "bench", *flags, f"--only={','.join(workloads)}")
    watch = ROWS["a write reaches 200 watchers"]
    if f"{watch}, p50" in measured:
        measured[watch] = measured[f"{watch}, p50"]
    return measured


def api(context: Context) -> Result:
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

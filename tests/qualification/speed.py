"""The parts that measure. They pass if they run to their end: a figure has no verdict."""

import json
import os
import secrets
import shutil
import ssl
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from qualification import crun
from qualification.lab import Failure, cluster, compile_hello, status_kib, wait_for
from qualification.part import Context, NotRun, Result, number, table

ROUNDS = 3
PEER_PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
PEER_ADDRESS = "127.0.65.1"
# By then a server has compressed its idle objects and released the code that it ran at startup.
REST_SECONDS = 15
NODES = (1000, 10000)

# By the name of the measurement, its value and unit.
Figures = dict[str, tuple[float, str]]


def figures(context: Context, *command: str | Path, **variables: str) -> Figures:
    passed, output = context.run([*command, "--json"], {**os.environ, **variables})
    lines = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    if not passed or not lines or "\nerror: " in f"\n{output}":
        raise Failure(f"the benchmark failed: {output.strip()[-300:]}")
    return {line["what"]: (line["value"], line["unit"]) for line in lines}


def listed(measured: Figures) -> Result:
    rows = ((what, f"{number(value)} {unit}") for what, (value, unit) in measured.items())
    return Result(True, table(["Measurement", "Result"], rows))


@contextmanager
def kubernetes(programs: Path, work: Path) -> Iterator[tuple[Path, list[int]]]:
    """Starts Kubernetes' control plane on loopback, without client-side rate limits. Yields its kubeconfig and PIDs."""
    pids = []
    with ExitStack() as stack:
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=work)))
        token, key, kubeconfig = secrets.token_hex(), data / "key", data / "kubeconfig"
        etcd, api = f"http://{PEER_ADDRESS}:12379", f"https://{PEER_ADDRESS}:16443"

        def start(program: str, *flags: str) -> None:
            log = stack.enter_context((work / f"{program}.log").open("w"))
            process = stack.enter_context(subprocess.Popen([programs / program, *flags], stdout=log, stderr=log))
            stack.callback(process.kill)
            pids.append(process.pid)

        def is_ready() -> bool:
            try:
                request = urllib.request.Request(f"{api}/readyz", headers={"Authorization": f"Bearer {token}"})
                https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=data / "apiserver.crt"))
                urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=5).close()
            except OSError:
                return False
            return True

        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        (data / "tokens").write_text(f"{token},admin,1,system:masters\n")
        kubeconfig.write_text(
            f"apiVersion: v1\nkind: Config\ncurrent-context: peer\nusers: [{{name: peer, user: {{token: '{token}'}}}}]\n"
            f"clusters: [{{name: peer, cluster: {{server: '{api}', certificate-authority: {data}/apiserver.crt}}}}]\n"
            "contexts: [{name: peer, context: {cluster: peer, user: peer}}]\n"
        )
        urls = [f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"]
        start("etcd", f"--data-dir={data}/etcd", f"--listen-peer-urls=http://{PEER_ADDRESS}:12380", *urls)
        start(
            "kube-apiserver",
            *(f"--etcd-servers={etcd}", f"--cert-dir={data}", f"--token-auth-file={data}/tokens"),
            *(f"--bind-address={PEER_ADDRESS}", f"--advertise-address={PEER_ADDRESS}", "--secure-port=16443"),
            *("--endpoint-reconciler-type=none", "--authorization-mode=RBAC", f"--service-account-issuer={api}"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
            "--service-cluster-ip-range=10.96.0.0/16",
            # Streaming lists need a newer etcd than Debian and conda-forge have.
            "--feature-gates=WatchList=false",
        )
        wait_for("kube-apiserver", is_ready)
        client = [f"--kubeconfig={kubeconfig}", "--secure-port=0", "--leader-elect=false"]
        client += ["--kube-api-qps=100000", "--kube-api-burst=100000"]
        start("kube-controller-manager", *client, "--controllers=deployment,replicaset,serviceaccount")
        start("kube-scheduler", *client)
        yield kubeconfig, pids


def api_figures(context: Context, kubeconfig: Path, pids: Iterable[int]) -> Figures:
    time.sleep(REST_SECONDS)
    at_rest = sum(status_kib(pid, "VmRSS") for pid in pids) / 1024
    return {**figures(context, context.copepod, "bench", "--against", kubeconfig), "RSS at rest": (at_rest, "MiB")}


def api(context: Context) -> Result:
    programs = context.suite("control-plane", *PEER_PROGRAMS)
    rounds = []
    for _ in range(ROUNDS):
        with cluster(context.copepod, "qapi", "--servers=1", "--nodes=0") as lab:
            ours = api_figures(context, lab.directory / "kubeconfig", [server.pid for server in lab.processes()])
        with kubernetes(programs, context.work) as (kubeconfig, pids):
            theirs = api_figures(context, kubeconfig, pids)
        # The names differ where they have a measured size.
        rounds.append([(own, peer) for (own, _), (peer, _) in zip(ours.values(), theirs.values(), strict=True)])
    rows = []
    for (what, (_, unit)), pairs in zip(ours.items(), zip(*rounds, strict=True), strict=True):
        ratio = statistics.median(own / peer if unit == "/s" else peer / own for own, peer in pairs)
        medians = (f"{number(statistics.median(side))} {unit}" for side in zip(*pairs, strict=True))
        rows.append([what, *medians, f"{ratio:.1f} ×"])
    peer_version = subprocess.check_output([programs / "kube-apiserver", "--version"], text=True).strip()
    return Result(True, table(["Workload", "Copepod", peer_version, "Copepod is better by"], rows))


def pods(context: Context) -> Result:
    if not shutil.which("crun"):
        raise NotRun("it needs the package crun")
    hello = compile_hello(context.work)
    measured = figures(context, context.copepod, "bench", "--hello", hello)
    # The rows before the first cluster with nodes repeat the part `api`.
    names = list(measured)
    first = next(place for place, what in enumerate(names) if what.startswith("up: 3 servers"))
    measured = {what: measured[what] for what in names[first:]}
    peer = statistics.median(crun.seconds_to_start(hello, 60, context.work) for _ in range(ROUNDS))
    measured["60 containers started by crun alone"] = (peer, "s")
    return listed(measured)


def nodes(context: Context) -> Result:
    bench = context.built("copepod-bench", "copepod-bench")
    # The agents' directories are in memory: so many would keep one disk busy.
    sizes = [figures(context, bench, "nodes", COPEPOD_BENCH_NODES=str(size), TMPDIR="/dev/shm") for size in NODES]
    rows = (
        [what.partition(": ")[2], *(f"{number(value)} {unit}".strip() for value, unit in values)]
        for what, values in zip(sizes[0], zip(*(size.values() for size in sizes), strict=True), strict=True)
    )
    return Result(True, table(["Measurement", *(f"{size:,} nodes" for size in NODES)], rows))


def scheduler(context: Context) -> Result:
    measured = figures(context, context.built("copepod-bench", "copepod-bench"), "scheduler")
    rates = {what.removeprefix("scheduler: "): figure for what, figure in measured.items() if figure[1] == "/s"}
    return listed(rates)


def wireguard(context: Context) -> Result:
    if not all(map(shutil.which, ["wg", "iperf3", "tcpdump", "busybox"])):
        raise NotRun("it needs the packages wireguard-tools, wireguard-go, iperf3, tcpdump and busybox-static")
    passed, output = context.run(["./tests/bench/wireguard", context.copepod])
    return Result(passed, "".join(f"Pod to pod, the {line}." for line in output.splitlines() if "median ratio" in line))


def gateway(context: Context) -> Result:
    if not all(map(shutil.which, ["nginx", "haproxy", "h2load"])):
        raise NotRun("it needs the packages nginx-light, haproxy and nghttp2-client")
    passed, output = context.run(["./tests/bench/gateway", context.copepod])
    rows = [words for words in map(str.split, output.splitlines()) if len(words) > 7 and ":" in words[0]]
    cells = ([case, *(number(float(rate)) for rate in rest[0:6:2]), rest[6]] for case, *rest in rows if passed)
    return Result(passed, table(["Case and connections", "nginx", "HAProxy", "Copepod", "Ratio"], cells))

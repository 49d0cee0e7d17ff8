"""The instructions that one operation takes in the binary under test. Unlike times, they do not depend on the load.

Requests come one at a time, over TLS, to a server with its defaults. Its timers run meanwhile, and more of them on a busy
machine. So what an idle server takes in the same time is subtracted. Rarer work, such as compressing idle objects, is left
out: operations are counted in batches, and the result is the batch at the lower quartile.
"""

import http.client
import http.server
import itertools
import json
import platform
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.lab import Failure, wait_for
from qualification.part import Context, NotRun, Result, number, table
from qualification.speed.api_client import PODS, ApiClient, Json
from qualification.speed.callgrind import Counted, counted
from qualification.speed.processes import network, tell

RECORDED = Path(__file__).with_name("counts.json")
GROWTH_MAX = 0.05

CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
BATCH_SIZES = {"create": 25, "get": 60, "watch": 6, "binding": 10}
GATEWAY_REQUESTS = 2000
BATCHES = 12
# The audit log sums up what follows the tenth read of an object.
OBJECTS = 100
WATCHERS = 50
NODES = 20

# Until a new server has compressed the objects that every cluster has.
SETTLE_SECONDS = 12

# Does an operation with this number.
Operation = Callable[[int], object]


def idle_rate(program: Counted) -> float:
    """Instructions per second."""
    readings = []
    for _ in range(4):
        readings.append((program.instructions(), time.monotonic()))
        time.sleep(0.5)
    return min((count - before) / (now - then) for (before, then), (count, now) in itertools.pairwise(readings))


def instructions_each(program: Counted, row: str, operation: Operation, work: Path) -> int:
    numbers = itertools.count()
    idle = idle_rate(program)
    program.reset()
    readings = [(program.instructions(), time.monotonic())]
    for _ in range(BATCHES):
        for _ in range(BATCH_SIZES[row]):
            operation(next(numbers))
        readings.append((program.instructions(), time.monotonic()))
    program.save_profile(work / f"{row}.callgrind")
    batches = [
        round((count - before - idle * (now - then)) / BATCH_SIZES[row])
        for (before, then), (count, now) in itertools.pairwise(readings)
    ]
    (work / f"{row}.batches").write_text(f"{batches}, without {idle:.0f} for each second\n")
    return sorted(batches)[BATCHES // 4]


def config_map(name: str) -> Json:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"payload": "x" * 512}}


def create(client: ApiClient) -> Operation:
    return lambda number: client.send("POST", CONFIG_MAPS, config_map(f"created-{number:05}"))


def get(client: ApiClient) -> Operation:
    for place in range(OBJECTS):
        client.send("POST", CONFIG_MAPS, config_map(f"read-{place:05}"))
    return lambda number: client.send("GET", f"{CONFIG_MAPS}/read-{number % OBJECTS:05}")


def watch(client: ApiClient) -> Operation:
    revision = client.send("POST", CONFIG_MAPS, config_map("watched"))["metadata"]["resourceVersion"]
    query = f"resourceVersion={revision}&fieldSelector=metadata.name%3Dwatched"
    watches = [client.watch(CONFIG_MAPS, query) for _ in range(WATCHERS)]

    def write(number: int) -> None:
        client.send("PATCH", f"{CONFIG_MAPS}/watched", {"data": {"at": f"{number:05}"}})
        if any(next(changes)["data"]["at"] != f"{number:05}" for changes in watches):
            raise Failure("a watcher has missed a write")

    return write


def binding(client: ApiClient) -> Operation:
    amount = {"cpu": "64", "memory": "256Gi", "pods": "500"}
    status = {"capacity": amount, "allocatable": amount, "conditions": [{"type": "Ready", "status": "True"}]}
    for name in (f"node-{place}" for place in range(NODES)):
        client.send(
            "POST", "/api/v1/nodes", {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status}
        )
        client.send("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": []}})
    changes = client.watch(PODS, "fieldSelector=spec.nodeName!%3D")
    spec = {"containers": [{"name": "c", "image": "none", "resources": {"requests": {"cpu": "10m", "memory": "8Mi"}}}]}

    def bind(number: int) -> None:
        name = f"pod-{number:05}"
        client.send("POST", PODS, {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
        while next(changes)["metadata"]["name"] != name:
            pass

    return bind


@contextmanager
def server(context: Context, scratch: Path) -> Iterator[tuple[Counted, ApiClient]]:
    address = "127.0.0.1:6443"
    flags = [
        "--name=s1",
        f"--data-dir={scratch}/data",
        f"--listen={address}",
        f"--advertise={address}",
        "--config=/dev/null",
    ]
    kubeconfig = scratch / "data/admin.kubeconfig"

    def is_ready() -> bool:
        try:
            ApiClient(kubeconfig).send("GET", "/api/v1/namespaces/default/serviceaccounts/default")
        except (OSError, KeyError, Failure):
            return False
        return True

    with counted([context.copepod, "server", *flags], scratch, context.work / "server.log") as program:
        wait_for("the server", is_ready, 600)
        time.sleep(SETTLE_SECONDS)
        yield program, ApiClient(kubeconfig)


class Pod(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 1024\r\n\r\n" + b"x" * 1024)


def gateway_in_all(context: Context, scratch: Path, n_requests: int) -> int:
    """From its start to its end, with requests in HTTP/1.1 for a route as an Ingress has it."""
    action = {
        "route": "web",
        "log_owner": "counts",
        "backends": [{"backend": "web", "weight": 1}],
        "pod_timeouts": {"send": 60, "read": 60},
    }
    routes = {
        "ports": {":8080": {"listeners": {"": [{"name": "plain"}]}}},
        "hosts": {"plain ": {"matches": [{"action": 0}], "actions": [action]}},
        "backends": {"web": {"endpoints": ["127.0.0.1:9000"], "pod_names": {"127.0.0.1": "web-2kthmc765n-dx2lg"}}},
    }
    paths = [scratch / name for name in ("socket", "log", "spool", "request-logs")]
    command: list[str | Path] = [context.copepod, "gateway", *paths]
    with (
        http.server.ThreadingHTTPServer(("127.0.0.1", 9000), Pod) as pod,
        counted(command, scratch, context.work / "gateway.log", from_start=True) as program,
        tell(scratch / "socket", routes),
    ):
        # The gateway has become nobody, and so has Valgrind within it.
        for file in (scratch, *scratch.glob("profile*")):
            shutil.chown(file, "nobody")
        threading.Thread(target=pod.serve_forever, daemon=True).start()
        connection = http.client.HTTPConnection("127.0.0.1:8080", timeout=300)
        try:
            for _ in range(n_requests):
                connection.request("GET", "/")
                if len(connection.getresponse().read()) != 1024:
                    raise Failure("the gateway has not passed on the pod's answer")
            return program.end(context.work / "gateway.callgrind")
        finally:
            pod.shutdown()


OF_THE_SERVER = {"create": create, "get": get, "watch": watch, "binding": binding}


@contextmanager
def isolated() -> Iterator[Path]:
    """A network, and a directory in memory, so that no disk decides how writes are grouped."""
    with network(), tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


def measure(context: Context, rows: list[str]) -> dict[str, int]:
    measured = {}
    if of_the_server := [row for row in rows if row in OF_THE_SERVER]:
        with isolated() as scratch, server(context, scratch) as (program, client):
            program.begin()
            for row in of_the_server:
                measured[row] = instructions_each(program, row, OF_THE_SERVER[row](client), context.work)
    if "watch" in measured:
        measured["watch"] //= WATCHERS
    if "gateway" in rows:
        # It has hardly any timers, so the difference of two runs will do.
        totals = []
        for n_requests in (100, 100 + GATEWAY_REQUESTS):
            with isolated() as scratch:
                totals.append(gateway_in_all(context, scratch, n_requests))
        measured["gateway"] = (totals[1] - totals[0]) // GATEWAY_REQUESTS
    return measured


def counts(context: Context) -> Result:
    if not shutil.which("valgrind"):
        raise NotRun("it needs the package valgrind")
    measured = measure(context, context.effort.selected(*OF_THE_SERVER, "gateway"))
    (context.work / "counts.json").write_text(json.dumps(measured))
    recorded = json.loads(RECORDED.read_text()).get(platform.machine(), {})
    problems = []
    for row, count in measured.items():
        if row not in recorded:
            problems.append(f"\n- `{row}` has no recorded count for {platform.machine()}.")
        elif count > recorded[row] * (1 + GROWTH_MAX):
            problems.append(f"\n- `{row}` is {count / recorded[row] - 1:.1%} above its recorded count.")
    rows = ([row, number(count), number(recorded.get(row, 0))] for row, count in measured.items())
    text = table(["Operation", "Instructions", "Recorded"], rows)
    return Result(not problems, f"{text}\n{''.join(problems)}".strip())


def record(work: Path) -> int:
    if not (work / "counts.json").exists():
        print("error: run the part `counts` with this binary first", file=sys.stderr)
        return 1
    recorded = json.loads(RECORDED.read_text())
    recorded[platform.machine()] = json.loads((work / "counts.json").read_text())
    RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")
    return 0

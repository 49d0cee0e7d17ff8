"""The soak: a cluster with all features in use, whose memory, descriptors and disk must level off."""

import http.client
import http.server
import itertools
import json
import os
import shutil
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from qualification.lab import ROOT, Failure, Lab, cluster, compile_hello
from qualification.part import Context, NotRun, Result, table

# The log of watch events can grow for two hours, so a shorter run cannot show that usage levels off.
MINUTES = 150

# Far below the defaults, so that the soak reaches them.
SETTINGS = "server:\n  auditLogSize: 16Mi\n  historySize: 16Mi\n"

# The logs of deleted pods and of requests have limits of their own, which the soak is too short to reach.
KEPT_LOGS = ("kept-logs", "request-logs")

# Memory and disk are in MiB. RSS is only reported, because it includes code, which the kernel maps and reclaims at will.
BOUNDS: dict[tuple[str, str], int | None] = {
    ("server", "RSS"): None,
    ("server", "anonymous memory"): 192,
    ("server", "descriptors"): 256,
    ("server", "disk"): 128,
    ("agent", "RSS"): None,
    ("agent", "anonymous memory"): 20,
    ("agent", "descriptors"): 64,
    ("agent", "disk"): 16,
    ("agent", "kept logs"): None,
    ("gateway", "RSS"): None,
    ("gateway", "anonymous memory"): 8,
    ("gateway", "descriptors"): 64,
}

# By how much the peak of the last quarter may exceed all earlier ones.
GROWTH_MAX = 0.05

Sample = dict[str, dict[str, float]]


class Activity:
    """Repeats work in threads, and counts how it ends."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.errors: list[str] = []
        self.stopping = threading.Event()
        self.threads: list[threading.Thread] = []

    def every(self, seconds: float, name: str, work: Callable[[], object]) -> None:
        def repeat() -> None:
            while not self.stopping.wait(seconds):
                try:
                    work()
                    self.counts[name] += 1
                except (Failure, OSError, http.client.HTTPException, subprocess.SubprocessError) as error:
                    self.errors.append(f"{time.strftime('%T')} {name}: {error}")
                    print(self.errors[-1], flush=True)

        self.threads.append(threading.Thread(target=repeat, daemon=True))
        self.threads[-1].start()

    def stop(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()


def receive_alerts(address: str, counts: Counter[str]) -> str:
    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            counts["alert messages"] += 1
            self.send_response(204)
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = http.server.HTTPServer((address, 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://{address}:{server.server_port}/"


def request(address: str) -> None:
    connection = http.client.HTTPConnection(address, timeout=30)
    try:
        connection.request("GET", "/", headers={"Host": "hello.example.org"})
        if (status := connection.getresponse().status) != 200:
            raise Failure(f"{address} answered {status}")
    finally:
        connection.close()


def start(lab: Lab, work: Path, activity: Activity) -> None:
    lab.run("image", "build", "copepod.local/hello:1", f"--file=/hello={compile_hello(work)}", "--entrypoint=/hello")
    lab.run("image", "build", "copepod.local/busybox:1", "--file", f"/busybox={shutil.which('busybox')}")
    lab.run("apply", "--wait", "-f", ROOT / "manifests/hello.yaml", "-f", ROOT / "manifests/stateful.yaml")
    lab.run("apply", "-f", Path(__file__).with_name("soak.yaml"))
    lab.run("alerts", "add-receiver", "soak", receive_alerts(lab.host_address, activity.counts), "--format", "webhook")
    (work / "backups").mkdir()
    lab.run("rollout", "status", "deployment/writing")
    retention = ("--keep=3", "--keep-hourly=0", "--keep-daily=0", "--keep-weekly=0")
    repository = (f"{work}/backups/", "--no-password")
    lab.run("backup", "schedule", "soak", *repository, "--cron=*/5 * * * *", "--volumes=all", *retention)
    nodes = itertools.cycle(address for name, address in lab.addresses().items() if name.startswith("n"))
    numbers = itertools.count()

    def roll_out() -> None:
        lab.run("rollout", "restart", "deployment/hello")
        lab.run("rollout", "status", "deployment/hello")

    def change_secret() -> None:
        data = {"number": str(next(numbers)), "filling": os.urandom(2048).hex()}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "changing"}, "stringData": data}
        lab.run("apply", "-f", "-", text=json.dumps(secret))

    def look() -> None:
        lab.run("logs", "deployment/writing", "--tail=5")
        lab.run("exec", "deployment/writing", "--", "/busybox", "true")
        lab.run("alerts")
        lab.run("history")

    activity.every(0.05, "requests", lambda: request(next(nodes)))
    activity.every(8, "rollouts", roll_out)
    activity.every(1, "changes of a Secret", change_secret)
    activity.every(20, "rounds of logs, exec, alerts and history", look)


def disk_mib(*directories: Path) -> float:
    # `du` complains of files that are deleted meanwhile, and still prints the sum.
    du = subprocess.run(["du", "-skx", *directories], capture_output=True, text=True)
    return sum(int(line.split()[0]) for line in du.stdout.splitlines()) / 1024


def sample(lab: Lab) -> Sample:
    """What each process uses now, by `MACHINE ROLE`. The disk is that of its data directory, without the kept logs."""
    found = {}
    for process in lab.processes():
        used = {"pid": process.pid, "RSS": process.kib("VmRSS") / 1024}
        used["anonymous memory"] = process.kib("RssAnon") / 1024
        used["descriptors"] = len(os.listdir(f"/proc/{process.pid}/fd"))
        if process.role in ("server", "agent"):
            data = lab.directory / process.machine
            used["kept logs"] = disk_mib(*(data / name for name in KEPT_LOGS))
            used["disk"] = disk_mib(data) - used["kept logs"]
        found[f"{process.machine} {process.role}"] = used
    return found


def measure(copepod: Path, name: str, work: Path, minutes: int) -> tuple[list[Sample], Activity]:
    """A sample for each minute. They are also in `samples.jsonl`, to be watched while the soak runs."""
    (work / "config.yaml").write_text(SETTINGS)
    activity, samples = Activity(), []
    with cluster(copepod, name, "--config", work / "config.yaml") as lab, (work / "samples.jsonl").open("w") as log:
        try:
            start(lab, work, activity)
            began = time.monotonic()
            for minute in range(1, minutes + 1):
                time.sleep(max(0, began + minute * 60 - time.monotonic()))
                samples.append(sample(lab))
                print(json.dumps(samples[-1]), file=log, flush=True)
        finally:
            activity.stop()
            shutil.copytree(lab.directory / "log", work / "log", dirs_exist_ok=True)
        lab.run("backup", "verify", f"{work}/backups/")
        activity.counts["kept backups"] = len(lab.run("backup", "list", f"{work}/backups/").splitlines()) - 1
    return samples, activity


def judge(samples: list[Sample]) -> tuple[list[list[str]], list[str]]:
    """A row for each role and resource, and what is wrong."""
    problems = [
        f"{name} did not run all the time"
        for name in sorted({name for sample in samples for name in sample})
        if len({sample.get(name, {}).get("pid") for sample in samples}) > 1
    ]
    rows, quarter = [], len(samples) // 4
    for (role, resource), bound in BOUNDS.items():
        # Whoever leads uses most, so the processes of a role are taken together.
        peaks = [max(used[resource] for name, used in sample.items() if name.endswith(role)) for sample in samples]
        before, last = max(peaks[:-quarter]), max(peaks[-quarter:])
        if bound and max(peaks) > bound:
            problems.append(f"{role} {resource}: {max(peaks):.0f} is above the bound")
        if bound and len(samples) >= MINUTES and last > before * (1 + GROWTH_MAX) + 1:
            problems.append(f"{role} {resource}: still grows, from {before:.0f} to {last:.0f}")
        unit = "" if resource == "descriptors" else ", MiB"
        figures = [f"{value:.0f}" for value in (peaks[0], before, last)]
        rows.append([f"{role} {resource}{unit}", *figures, str(bound or "none")])
    return rows, problems


def soak(context: Context) -> Result:
    if not shutil.which("busybox"):
        raise NotRun("it needs the package busybox-static")
    # A sample for each quarter.
    minutes = max(4, context.effort.scaled(int(os.environ.get("COPEPOD_SOAK_MINUTES", MINUTES))))
    samples, activity = measure(context.copepod, context.effort.lab("qsoak"), context.work, minutes)
    rows, problems = judge(samples)
    problems += [f"no {name}" for name in ("alert messages", "kept backups") if activity.counts[name] < 1]
    done = ", ".join(f"{count:,} {name}" for name, count in activity.counts.items())
    head = ["Highest of all processes", "First minute", "First three quarters", "Last quarter", "Bound"]
    lines = [f"{minutes} minutes: {done}; {len(activity.errors)} errors.", "", table(head, rows), ""]
    if minutes < MINUTES:
        lines += ["This run is too short to show whether usage levels off, so growth was not checked.", ""]
    return Result(not problems and not activity.errors, "\n".join(lines + [f"- {it}" for it in problems]).strip())

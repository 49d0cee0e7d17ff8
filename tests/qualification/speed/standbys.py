"""The pauses and the real interval of a standby whose PostgreSQL of 1 GB gets random updates."""

import itertools
import json
import os
import re
import shutil
import statistics
import subprocess
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from qualification.lab import Failure, Lab, cluster, wait_for
from qualification.part import Context, NotRun, Result, number, table
from qualification.speed.processes import cpu_seconds_with_children
from qualification.speed.sample_files import MIB

MINUTES = 60
INTERVAL_SECONDS = 15
TRANSACTIONS_PER_SECOND = 50

# Each row takes about 250 bytes, including its index entry.
ROWS = 4_000_000

POSTGRES = Path("/usr/lib/postgresql/15/bin")
NOBODY = 65534

# Checkpoints are ten times as frequent as usual, so the table's files are being written during almost every round.
START = (
    "initdb -D /data/pg -A trust -k -N --no-locale && "
    "exec postgres -D /data/pg -k /data -c jit=off -c wal_level=minimal -c max_wal_senders=0 -c checkpoint_timeout=30s"
)
TRANSACTION = """\\set id random(1, {n_rows})
BEGIN;
UPDATE accounts SET balance = balance + 1 WHERE id = :id;
INSERT INTO history VALUES (:id);
COMMIT;
"""
PSQL = ["exec", "-i", "db", "--", "psql", "-qAt", "-vON_ERROR_STOP=1"]

LOGGED_PAUSE = re.compile(r"^(\S+) .*paused pods to copy .* pause=([\d.]+)(µs|ms|s) n_bytes_read=(\d+)", re.MULTILINE)
MILLISECONDS = {"µs": 0.001, "ms": 1, "s": 1000}


@dataclass(frozen=True)
class Pause:
    ended: float
    milliseconds: float
    n_bytes_read: int


def start_database(lab: Lab) -> None:
    lab.run("image", "build", "copepod.local/shell:1", "--file", f"/bin/sh={shutil.which('busybox')}")
    paths = {"usr": "/usr", "lib": "/lib", "lib64": "/lib64", "passwd": "/etc/passwd"}
    mounts = [{"name": name, "mountPath": path, "readOnly": True} for name, path in paths.items()]
    volumes = [{"name": name, "hostPath": {"path": path}} for name, path in paths.items()]
    variables = {"PATH": f"{POSTGRES}:/usr/bin", "PGHOST": "/data", "PGDATABASE": "postgres"}
    container = {
        "name": "db",
        "image": "copepod.local/shell:1",
        "command": ["/bin/sh", "-c", START],
        "env": [{"name": name, "value": value} for name, value in variables.items()],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}, *mounts],
        "startupProbe": {"exec": {"command": ["pg_isready"]}, "periodSeconds": 1, "failureThreshold": 300},
    }
    pod = {
        "securityContext": {"runAsUser": NOBODY, "runAsGroup": NOBODY},
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}, *volumes],
        "containers": [container],
    }
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}}
    objects = [("PersistentVolumeClaim", "data", claim), ("Pod", "db", pod)]
    manifests = [{"apiVersion": "v1", "kind": it[0], "metadata": {"name": it[1]}, "spec": it[2]} for it in objects]
    lab.run("apply", "--wait", "-f", "-", text="\n---\n".join(map(json.dumps, manifests)))


def fill(lab: Lab, n_rows: int) -> None:
    rows = f"SELECT id, 0 AS balance, repeat(md5(id::text), 6) AS note FROM generate_series(1, {n_rows}) id"
    tables = f"CREATE TABLE accounts AS {rows}; ALTER TABLE accounts ADD PRIMARY KEY (id);"
    lab.run(*PSQL, text=f"{tables} CREATE TABLE history (id integer);\nVACUUM (FREEZE, ANALYZE);\nCHECKPOINT;")


def condition(lab: Lab, field: str) -> str:
    return lab.run("get", "pvc", "data", "-o", f'jsonpath={{.status.conditions[?(@.type=="Standby")].{field}}}')


def own_cpu_seconds(lab: Lab) -> float:
    return sum(cpu_seconds_with_children(it.pid) for it in lab.processes() if it.role in ("server", "agent"))


def logged_pauses(log: Path) -> list[Pause]:
    return [
        Pause(datetime.fromisoformat(time).timestamp(), float(length) * MILLISECONDS[unit], int(n_bytes))
        for time, length, unit, n_bytes in LOGGED_PAUSE.findall(log.read_text(errors="replace"))
    ]


def row(what: str, values: list[float], unit: str, goal: str = "") -> list[str]:
    figures = [statistics.median(values), statistics.quantiles(values, n=20, method="inclusive")[-1], max(values)]
    return [what, *(f"{number(figure)} {unit}" for figure in figures), goal]


def standby(context: Context) -> Result:
    if not POSTGRES.exists():
        raise NotRun("it needs PostgreSQL 15; run it through `tests/programs run tests`")
    seconds = round(float(os.environ.get("COPEPOD_STANDBY_MINUTES", MINUTES)) * 60)
    n_rows = context.effort.scaled(ROWS)

    with cluster(context.copepod, context.effort.lab("qstand"), "--servers=1", "--nodes=2") as lab:
        start_database(lab)
        fill(lab, n_rows)
        size = int(lab.run(*PSQL, text="SELECT pg_database_size('postgres');"))
        lab.run("annotate", "pvc/data", f"copepod.io/standby={INTERVAL_SECONDS}s")
        wait_for("the first copy", lambda: condition(lab, "status") == "True", 900)

        log = lab.directory / "log" / f"{lab.run('get', 'pod', 'db', '-o', 'jsonpath={.spec.nodeName}')}.log"
        n_earlier = len(logged_pauses(log))
        cpu_before = own_cpu_seconds(lab)
        pgbench = ["pgbench", "-n", "-c2", "-f-", f"--rate={TRANSACTIONS_PER_SECOND}", f"--time={seconds}"]
        command: list[str | Path] = [lab.copepod, "exec", "-i", "db", "--", *pgbench]
        subprocess.run(command, input=TRANSACTION.format(n_rows=n_rows), text=True, env=lab.environment, check=True)

        cpu_seconds = own_cpu_seconds(lab) - cpu_before
        pauses = logged_pauses(log)[n_earlier:]
        shutil.copy(log, context.work)
        print(condition(lab, "message"))

    if len(pauses) < 3:
        raise Failure(f"there were only {len(pauses)} pauses; raise COPEPOD_STANDBY_MINUTES")
    intervals = [later.ended - earlier.ended for earlier, later in itertools.pairwise(pauses)]
    lines = [
        row("Pause", [pause.milliseconds for pause in pauses], "ms", "25 ms"),
        row("Read during the pause", [pause.n_bytes_read / MIB for pause in pauses], "MiB"),
        row("Interval", intervals, "s", f"{INTERVAL_SECONDS} s"),
    ]
    title = f"{len(pauses)} rounds in {seconds / 60:.0f} minutes, {size / 1e6:,.0f} MB"
    cost = f"The server and both agents together took {number(cpu_seconds / len(pauses))} s of CPU time per round."
    return Result(True, f"{table([title, 'Median', '95th percentile', 'Maximum', 'Goal'], lines)}\n\n{cost}")

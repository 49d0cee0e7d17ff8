"""The recipe in `manifests/patroni/`, installed by the admin of one namespace, loses primaries under writes."""

import os
import secrets
import subprocess
import time
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median

from qualification.ecosystem import debian
from qualification.ecosystem.program import STEADY_NODE, Program, Site, expect, pod, resource
from qualification.lab import ROOT, Failure

# What the recipe's Dockerfile installs, and what it has from its base image.
PACKAGES = ("postgresql-15", "postgresql-client-15", "patroni", "python3-psycopg2", "dash", "libc-bin", "tzdata")
IMAGE = "patroni:15"
PAUSE_SECONDS_MAX = 45

# Prints the number of each row whose commit was acknowledged, and the time. A failed number is not used again.
WRITER = """
import itertools, sys, time, psycopg2
connection = None
for number in itertools.count():
    try:
        if connection is None:
            connection = psycopg2.connect(sys.argv[1])
            connection.autocommit = True
            connection.cursor().execute("create table if not exists written (number bigint primary key)")
        connection.cursor().execute("insert into written values (%s)", [number])
        print("acknowledged", number, time.time(), flush=True)
        time.sleep(0.05)
    except psycopg2.Error:
        connection = None
        time.sleep(0.5)
"""
# As in the manual. Without keepalives, a client that awaits the answer of a dead primary waits for two hours.
CONNECTION = (
    "host=postgres user=postgres target_session_attrs=read-write connect_timeout=3 "
    "keepalives_idle=5 keepalives_interval=2 tcp_user_timeout=10000"
)


@dataclass(frozen=True)
class Acknowledgement:
    number: int
    time: float


def version() -> str:
    debian.require(PACKAGES)
    patroni, postgresql = (debian.field(it, "source:Upstream-Version") for it in ("patroni", "postgresql-15"))
    return f"Patroni {patroni}, PostgreSQL {postgresql}"


def build_image(site: Site, root: Path) -> None:
    debian.make_root(root, PACKAGES)
    (root / "etc/passwd").write_text("postgres:x:999:999::/var/lib/postgresql:/bin/sh\n")
    # An image keeps no modification times, by which Python would find its bytecode outdated at every start.
    compile_all = ["/usr/bin/python3", "-m", "compileall", "-qq", "--invalidation-mode=unchecked-hash"]
    subprocess.run([*compile_all, root / "usr/lib"], check=True)
    site.lab.run("image", "build", IMAGE, f"--directory={root}", "--env=PATH=/usr/lib/postgresql/15/bin:/usr/bin")
    subprocess.run(["rm", "-r", root], check=True)


def install(site: Site) -> None:
    build_image(site, site.work / "patroni-root")
    namespace = resource("v1", "Namespace", site.name)
    namespace["metadata"]["labels"] = {"pod-security.kubernetes.io/enforce": "restricted"}
    site.apply(namespace)
    kubeconfig = site.work / "patroni.kubeconfig"
    site.copepod("user", "add", "dba", "--role=admin,image-pusher", f"--kubeconfig-out={kubeconfig}")
    as_admin = f"--kubeconfig={kubeconfig}"
    site.copepod("image", "push", IMAGE, "--from=store", as_admin)
    passwords = {key: secrets.token_hex(16) for key in ("superuser", "replication", "patroni")}
    site.apply(resource("v1", "Secret", "postgres", stringData=passwords))
    site.lab.run("cordon", STEADY_NODE)
    try:
        site.copepod("apply", "--filename", ROOT / "manifests/patroni/postgres.yaml", "--wait", as_admin)
    finally:
        site.lab.run("uncordon", STEADY_NODE)
    start_writer(site)


def start_writer(site: Site) -> None:
    user = {"runAsNonRoot": True, "runAsUser": 999, "seccompProfile": {"type": "RuntimeDefault"}}
    command = ["python3", "-c", WRITER, CONNECTION]
    writer = pod("writer", IMAGE, command, nodeName=STEADY_NODE, restartPolicy="Never", securityContext=user)
    restricted = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    password = {"name": "PGPASSWORD", "valueFrom": {"secretKeyRef": {"name": "postgres", "key": "superuser"}}}
    writer["spec"]["containers"][0].update(securityContext=restricted, env=[password])
    site.apply(writer)


def acknowledged(site: Site, *options: str) -> list[Acknowledgement]:
    lines = (line.split() for line in site.copepod("logs", "writer", *options).splitlines())
    return [Acknowledgement(int(words[1]), float(words[2])) for words in lines if words[:1] == ["acknowledged"]]


def wait_for_a_write(site: Site) -> None:
    start = time.time()
    expect("True", lambda: any(it.time > start for it in acknowledged(site, "--tail=1")))


def settled_primary(site: Site) -> str:
    """The name of the primary, once both replicas stream from it and Patroni has recorded one as synchronous."""

    def primary() -> str:
        return str(site.get("configmap", "postgres-leader")["metadata"].get("annotations", {}).get("leader"))

    def replicas() -> str:
        query = (
            "select string_agg(sync_state, ',' order by sync_state) from pg_stat_replication where state = 'streaming'"
        )
        return site.execute(primary(), "psql", "-Atc", query)

    expect("async,sync", replicas, 300)
    expect("'sync_standby': 'postgres-", lambda: site.get("configmap", "postgres-sync")["metadata"]["annotations"])
    return primary()


def check_rows(site: Site) -> int:
    """The number of acknowledged rows, all of which the primary must have."""
    promised = {it.number for it in acknowledged(site)}
    stored = site.execute("writer", "psql", CONNECTION, "-Atc", "table written")
    if lost := promised - set(map(int, stored.split())):
        raise Failure(f"{len(lost)} acknowledged rows are lost, the first is {min(lost)}")
    return len(promised)


def work(site: Site, _: str) -> None:
    wait_for_a_write(site)
    check_rows(site)


def lose_primary(site: Site) -> float:
    """Switches the primary's node off until writes have resumed. Returns their longest pause in seconds."""
    node = site.get("pod", settled_primary(site))["spec"]["nodeName"]
    wait_for_a_write(site)
    first = acknowledged(site, "--tail=1")[0].number
    site.lab.run("lab", "stop", node)
    try:
        wait_for_a_write(site)
        check_rows(site)
        times = [it.time for it in acknowledged(site) if it.number >= first]
    finally:
        site.lab.run("lab", "heal", node)
    return max(later - earlier for earlier, later in pairwise(times))


def lose_primaries(site: Site) -> str:
    pauses = []
    for round_number in range(1, int(os.environ.get("COPEPOD_PATRONI_ROUNDS", "20")) + 1):
        pauses.append(lose_primary(site))
        print(f"patroni: dead primary {round_number}: writes paused for {pauses[-1]:.1f} s", flush=True)
    settled_primary(site)
    if max(pauses) > PAUSE_SECONDS_MAX:
        raise Failure(f"writes paused for {max(pauses):.0f} s, and the limit is {PAUSE_SECONDS_MAX} s")
    return (
        f"Dead Patroni primaries: {len(pauses)}. None of {check_rows(site):,} acknowledged rows was lost. "
        f"Writes paused for {median(pauses):.0f} s at the median, and for {max(pauses):.0f} s at most."
    )


PROGRAM = Program("patroni", "synchronous replication and failover", (), install, work, disturb=lose_primaries)

"""The first apply of a preview whose parent has a PostgreSQL database of 1 GB that is being written to."""

import itertools
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from qualification.lab import ROOT, Failure, Lab, cluster
from qualification.part import Context, NotRun, Result, table
from qualification.speed.figures import Figure, Figures, in_turn, median

# Each row takes about 250 bytes, including its index entry.
ROWS = 4_000_000

AFTER_BUILD = "From the end of the build until the preview is live"
COMMAND = "The whole command"
PAUSE = "The longest time between two commits in the parent"
SIZE = "The database"
GOALS = {AFTER_BUILD: "30 s"}

PROJECT = """
name: shop
x-app: &app {build: ., image: shop, environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD: "${PASSWORD:?}"}}
services:
  web:
    <<: *app
    command: [busybox, httpd, -f]
    stop_grace_period: 0s
    expose: [80]
    x-copepod: {host: "${PREVIEW_HOST:-staging.test}"}
    healthcheck: {test: [CMD, pg_isready, -h, db], interval: 1s, retries: 300}
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    <<: *app
    command: [sh, -c, 'PGPASSWORD=$$POSTGRES_PASSWORD psql -h db -U shop -c "CREATE TABLE v$$(cat /version) ()"']
    depends_on: {db: {condition: service_healthy}}
  db:
    <<: *app
    command: [entrypoint, postgres]
    stop_signal: SIGINT
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 300}
volumes: {db: }
"""

DOCKERFILE = "FROM scratch\nCOPY postgres /\nENV PATH=/usr/local/bin:/bin\nCOPY version /\n"

# Buildah, which also records when a build has ended.
BUILDER = """#!/bin/sh
{buildah} "$@" || exit
case $1 in build | bud) touch {mark} ;; esac
"""

PSQL = ["exec", "-i", "db", "--", "psql", "-Ushop", "-qAt", "-vON_ERROR_STOP=1"]


class Checkout:
    def __init__(self, directory: Path, buildah: str) -> None:
        self.directory = directory / "shop"
        self.tools = directory / "tools"
        self.built = directory / "built"
        for made in (self.directory, self.tools):
            made.mkdir()

        subprocess.run([ROOT / "tests/src/cluster/workloads/django/images.sh", self.tools], check=True)
        (self.tools / "postgres").rename(self.directory / "postgres")
        (self.directory / "compose.yaml").write_text(PROJECT)
        (self.directory / "Dockerfile").write_text(DOCKERFILE)
        (self.tools / "buildah").write_text(BUILDER.format(buildah=buildah, mark=self.built))
        (self.tools / "buildah").chmod(0o755)
        storage = f"[storage]\ndriver = 'vfs'\ngraphroot = '{self.tools}/graph'\nrunroot = '{self.tools}/run'\n"
        (self.tools / "storage.conf").write_text(storage)

    def apply(self, context: Context, lab: Lab, version: int, *flags: str | Path) -> None:
        (self.directory / "version").write_text(str(version))
        environment = {**lab.environment, "CONTAINERS_STORAGE_CONF": str(self.tools / "storage.conf")}
        environment["PATH"] = f"{self.tools}:{environment['PATH']}"

        command: list[str | Path] = [lab.copepod, "-n", "staging", "apply", "--build", "--builder=buildah", *flags]
        passed, output = context.run(command, environment, self.directory)
        if not passed:
            raise Failure(f"the apply failed: {output.strip()[-300:]}")


@contextmanager
def writing(lab: Lab) -> Iterator[None]:
    """Commits a row with the time of day to the parent's table `ticks`, about a hundred times a second."""
    psql = subprocess.Popen(
        [lab.copepod, "-n", "staging", *PSQL], env=lab.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    has_ended = threading.Event()

    def tick() -> None:
        assert psql.stdin and psql.stdout
        psql.stdin.write(b"INSERT INTO ticks VALUES (clock_timestamp()) RETURNING 1;\n")
        psql.stdin.flush()
        psql.stdout.readline()

    def keep_ticking() -> None:
        while not has_ended.wait(0.01):
            tick()

    tick()
    writer = threading.Thread(target=keep_ticking)
    writer.start()
    try:
        yield
    finally:
        has_ended.set()
        writer.join()
        psql.communicate()
    if psql.returncode != 0:
        raise Failure("the parent's database has failed during the copy")


def measure(context: Context, lab: Lab, checkout: Checkout, number: int) -> Figures:
    def sql(namespace: str, text: str) -> str:
        return lab.run("-n", namespace, *PSQL, text=text).strip()

    sql("staging", "TRUNCATE ticks; CHECKPOINT;")
    credentials = ["--kubeconfig", str(context.work / "ci.kubeconfig")]
    with writing(lab):
        began = time.time()
        checkout.apply(context, lab, number, *credentials, f"--preview=pr-{number}")
        ended = time.time()

    preview = f"staging-pr-{number}"
    summary = "SELECT count(*), sum(hashtext(note)) FROM orders;"
    if sql(preview, f"TABLE v{number}; {summary}") != sql("staging", summary):
        raise Failure("the preview has other rows than its parent")
    lab.run(*credentials, "delete", "namespace", preview)

    gaps = "SELECT at - lag(at) OVER (ORDER BY at) AS gap FROM ticks"
    return {
        SIZE: Figure(int(sql("staging", "SELECT pg_database_size('shop');")) / 1e6, "MB"),
        AFTER_BUILD: Figure(ended - checkout.built.stat().st_mtime, "s"),
        COMMAND: Figure(ended - began, "s"),
        PAUSE: Figure(float(sql("staging", f"SELECT extract(epoch FROM max(gap)) FROM ({gaps}) AS gaps;")), "s"),
    }


def preview(context: Context) -> Result:
    buildah = shutil.which("buildah")
    if not buildah or not Path("/usr/lib/postgresql").exists():
        raise NotRun("it needs Buildah and PostgreSQL; run it through `tests/programs run tests`")

    with cluster(context.copepod, context.effort.lab("qprev"), "--servers=1", "--nodes=1") as lab:
        checkout = Checkout(lab.directory, buildah)
        lab.run("create", "namespace", "staging")
        lab.run("annotate", "namespace/staging", "copepod.io/previews=preview.test")
        credentials = f"--kubeconfig-out={context.work}/ci.kubeconfig"
        lab.run("-n", "staging", "user", "add", "ci", "--role=previewer", credentials)
        lab.run("-n", "staging", "env", "set", "--project-name=shop", "PASSWORD=unused")
        checkout.apply(context, lab, 0)

        rows = f"SELECT id, repeat(md5(id::text), 6) AS note FROM generate_series(1, {context.effort.scaled(ROWS)}) id"
        tables = f"CREATE TABLE orders AS {rows}; ALTER TABLE orders ADD PRIMARY KEY (id); VACUUM FREEZE orders;"
        lab.run("-n", "staging", *PSQL, text=f"{tables} CREATE TABLE ticks (at timestamptz);")

        numbers = itertools.count(1)
        [rounds] = in_turn(context, lambda: measure(context, lab, checkout, next(numbers)))

    lines = [[what, median(rounds, what), GOALS.get(what, "")] for what in (AFTER_BUILD, COMMAND, PAUSE)]
    return Result(True, table([f"A database of {median(rounds, SIZE)}", "Copepod", "Goal"], lines))

"""Backups and restores of a local volume, beside restic with the same files. Both repositories are encrypted."""

import json
import os
import secrets
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from qualification.lab import Failure, Lab, compile_hello
from qualification.part import Context, Result, table
from qualification.speed import sample_files
from qualification.speed.figures import NOT_MEASURED, Figure, Figures, compared, in_turn
from qualification.speed.pods import IMAGE, one_machine
from qualification.speed.processes import cluster_cpu_seconds, version_of, waited_cpu_seconds
from qualification.speed.sample_files import MIB

VOLUME_MIB = 1126

FIRST = "first backup"
UNCHANGED = "nothing changed"
RESTORE = "restore"

# How many times as fast as restic each should be. The part does not fail for missing a goal.
GOALS = {FIRST: "2 ×", UNCHANGED: "2 ×", RESTORE: "2 ×", "repository": NOT_MEASURED}

# A backup cannot trust the times of files that were written a moment ago.
AGE_SECONDS = 5


def volume_of(lab: Lab, claim: str) -> Path:
    return lab.directory / "n1/storage" / lab.run("get", "pvc", claim, "-o", "jsonpath={.spec.volumeName}").strip()


def fill_volume(lab: Lab, files: list[Path]) -> Path:
    """The PVC `data`, which a running pod has mounted."""
    named = {"apiVersion": "v1", "metadata": {"name": "data"}}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}}}
    container = {"name": "hello", "image": IMAGE, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    pod = {"containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    objects = [{**named, "kind": "PersistentVolumeClaim", "spec": claim}, {**named, "kind": "Pod", "spec": pod}]
    lab.run("apply", "--wait", "-f", "-", text="\n---\n".join(map(json.dumps, objects)))
    volume = volume_of(lab, "data")
    names = b"\0".join(map(os.fsencode, files))
    subprocess.run(["xargs", "-0", "cp", "--parents", "--reflink=never", "-t", volume], input=names, check=True)
    time.sleep(AGE_SECONDS)
    return volume


def timed(what: str, work: Callable[[], object], cpu_seconds: Callable[[], float]) -> Figures:
    """Until the data is on the disk."""
    os.sync()
    before = cpu_seconds()
    began = time.monotonic()
    work()
    os.sync()
    return {what: Figure(time.monotonic() - began, "s"), f"{what}, CPU": Figure(cpu_seconds() - before, "s")}


def check_equal(volume: Path, restored: Path) -> None:
    differences = subprocess.run(["diff", "--recursive", "--brief", volume, restored], capture_output=True, text=True)
    if differences.returncode != 0:
        raise Failure(f"the restored files differ: {(differences.stdout + differences.stderr)[:300]}")


def of_copepod(lab: Lab, volume: Path, password: Path) -> Figures:
    repository = lab.directory / "repository"
    flags = [f"{repository}/", f"--password-file={password}", "--volumes=metadata.name=data"]

    def cpu_seconds() -> float:
        return cluster_cpu_seconds(lab) + waited_cpu_seconds()

    measured = timed(FIRST, lambda: lab.run("backup", *flags, "--no-images"), cpu_seconds)
    measured |= timed(UNCHANGED, lambda: lab.run("backup", *flags, "--no-images"), cpu_seconds)
    measured |= timed(RESTORE, lambda: lab.run("restore", *flags, "--to-claim=restored"), cpu_seconds)
    check_equal(volume, volume_of(lab, "restored"))
    return measured | size_of(repository)


def of_restic(program: Path, scratch: Path, volume: Path, password: Path) -> Figures:
    def restic(*arguments: str | Path) -> None:
        flags = [f"--repo={scratch}/repository", f"--cache-dir={scratch}/cache", f"--password-file={password}"]
        subprocess.run([program, "--quiet", *flags, *arguments], cwd=volume, check=True, stdout=subprocess.DEVNULL)

    restic("init")
    measured = timed(FIRST, lambda: restic("backup", "."), waited_cpu_seconds)
    measured |= timed(UNCHANGED, lambda: restic("backup", "."), waited_cpu_seconds)
    measured |= timed(RESTORE, lambda: restic("restore", "latest", f"--target={scratch}/restored"), waited_cpu_seconds)
    check_equal(volume, scratch / "restored")
    return measured | size_of(scratch / "repository")


def size_of(repository: Path) -> Figures:
    return {"repository": Figure(sum(file.stat().st_size for file in repository.rglob("*")) / MIB, "MiB")}


def backup(context: Context) -> Result:
    programs = context.peer("restic", "restic")
    hello = compile_hello(context.work)
    n_mib = context.effort.scaled(VOLUME_MIB)
    files = [file for file, _ in sample_files.sample(n_mib * MIB)]
    password = context.work / "password"
    password.write_text(secrets.token_hex())

    def measure(side: Callable[[Lab, Path], Figures]) -> Figures:
        with one_machine(context, "qback", hello) as lab:
            return side(lab, fill_volume(lab, files))

    def of_peer() -> Figures:
        if not programs:
            return {}
        return measure(lambda lab, volume: of_restic(programs / "restic", lab.directory / "restic", volume, password))

    own, peer = in_turn(context, lambda: measure(lambda lab, volume: of_copepod(lab, volume, password)), of_peer)
    name = f"restic {version_of(programs / 'restic', 'version')}" if programs else "restic"
    head = [f"{n_mib:,} MiB in {len(files):,} files", "Copepod", name, "Ratio", "CPU: Copepod", "restic", "Ratio"]
    rows = (
        [what, *compared(own, peer, what), *compared(own, peer, f"{what}, CPU"), goal] for what, goal in GOALS.items()
    )
    return Result(True, table([*head, "Goal"], rows))

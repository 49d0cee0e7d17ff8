"""A move of a local volume between two nodes, beside a `tar` pipe that copies the same files on one disk."""

import subprocess
from collections.abc import Callable
from pathlib import Path

from qualification.lab import Lab, cluster, compile_hello
from qualification.part import Context, Result, table
from qualification.speed import sample_files
from qualification.speed.backups import check_equal, fill_volume, timed
from qualification.speed.figures import Figures, compared, in_turn
from qualification.speed.pods import IMAGE
from qualification.speed.processes import cluster_cpu_seconds, waited_cpu_seconds
from qualification.speed.sample_files import MIB

VOLUME_MIB = 900
VOLUME_FILES = 42_000

MOVE = "move"

# The pipe neither compresses, encrypts nor verifies, so it is the limit. The part does not fail for missing the goal.
GOAL = "0.5 ×"


def of_copepod(lab: Lab, volume: Path) -> Figures:
    def cpu_seconds() -> float:
        return cluster_cpu_seconds(lab) + waited_cpu_seconds()

    # The pod has no controller, so the time does not include starting and monitoring a replacement.
    measured = timed(MOVE, lambda: lab.run("volume", "move", "data", "--to=n2", "--force"), cpu_seconds)
    check_equal(volume.parent / ".old" / volume.name, lab.directory / "n2/storage" / volume.name)
    return measured


def of_tar(lab: Lab, volume: Path) -> Figures:
    copy = lab.directory / "copy"
    copy.mkdir()
    pipe = ["bash", "-o", "pipefail", "-c", 'tar -C "$1" -cf - . | tar -C "$2" -xf -', "-", str(volume), str(copy)]
    measured = timed(MOVE, lambda: subprocess.run(pipe, check=True), waited_cpu_seconds)
    check_equal(volume, copy)
    return measured


def move(context: Context) -> Result:
    hello = compile_hello(context.work)
    files = sample_files.counted_sample(context.effort.scaled(VOLUME_MIB) * MIB, context.effort.scaled(VOLUME_FILES))

    def measure(side: Callable[[Lab, Path], Figures]) -> Figures:
        with cluster(context.copepod, context.effort.lab("qmove"), "--servers=1", "--nodes=2") as lab:
            lab.run("image", "build", IMAGE, f"--file=/hello={hello}", "--entrypoint=/hello")
            lab.run("cordon", "n2")
            volume = fill_volume(lab, [file for file, _ in files])
            lab.run("uncordon", "n2")
            return side(lab, volume)

    def of_peer() -> Figures:
        return measure(of_tar) if context.effort.has_peers else {}

    own, peer = in_turn(context, lambda: measure(of_copepod), of_peer)
    size = f"{sum(size for _, size in files) // MIB:,} MiB in {len(files):,} files"
    head = [size, "Copepod", "A local tar pipe", "Ratio", "CPU: Copepod", "tar", "Ratio", "Goal"]
    return Result(True, table(head, [[MOVE, *compared(own, peer, MOVE), *compared(own, peer, f"{MOVE}, CPU"), GOAL]]))

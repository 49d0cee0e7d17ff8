"""The part `streams`: moves one large file through `exec` and `cp`, beside Docker over TLS."""

import filecmp
import os
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.engine import TLS_ADDRESS, Engine, engine, require_programs
from qualification.lab import Failure, compile_hello
from qualification.part import Context, Result, table
from qualification.speed.builds import sides
from qualification.speed.builds.application import Checkout, import_base
from qualification.speed.builds.comparison import Comparison, timed
from qualification.speed.figures import Figure, Figures, compared, in_turn
from qualification.speed.processes import cluster_cpu_seconds, cpu_seconds_with_children, network, waited_cpu_seconds
from qualification.speed.sample_files import MIB

FILE_MIB = 500
# The least ratio of the times that passes.
GOAL = 1
ROWS = ("`cp` into a container", "`cp` out of a container", "`exec` with input", "`exec` with output")


@dataclass(frozen=True)
class Client:
    """Both clients take the same arguments, and call the container `web`."""

    program: str | Path
    environment: Mapping[str, str]
    network: Path
    # Of all processes on the other side, including those in the container.
    server_cpu_seconds: Callable[[], float]

    def transfers(self, file: Path) -> Figures:
        copy = file.with_suffix(".copy")
        measured = (
            self.measure("cp", file, "web:/file"),
            self.measure("cp", "web:/file", copy),
            self.measure("exec", "-i", "web", "dd", "of=/dev/null", "bs=1M", source=file),
            self.measure("exec", "web", "dd", "if=/file", "bs=1M"),
        )
        self.check("cp", file, copy)

        # The timed commands discard their data, so they would also succeed if it was lost.
        self.run("exec", "-i", "web", "dd", "of=/file", "bs=1M", source=file)
        self.run("exec", "web", "dd", "if=/file", "bs=1M", sink=copy)
        self.check("exec", file, copy)

        rows = zip(ROWS, measured, strict=True)
        return {f"{row} {what}": figure for row, figures in rows for what, figure in figures.items()}

    def check(self, verb: str, file: Path, copy: Path) -> None:
        """Compares the file with the copy that came back, and removes both copies."""
        if not filecmp.cmp(file, copy, shallow=False):
            raise Failure(f"{self.program} {verb} has changed the file")
        copy.unlink()
        self.run("exec", "web", "rm", "/file")

    def measure(self, *arguments: str | Path, source: Path = Path(os.devnull)) -> Figures:
        before = self.server_cpu_seconds() + waited_cpu_seconds()
        figures = timed(lambda: self.run(*arguments, source=source))
        return {**figures, "CPU": Figure(self.server_cpu_seconds() + waited_cpu_seconds() - before, "s")}

    def run(self, *arguments: str | Path, source: Path = Path(os.devnull), sink: Path = Path(os.devnull)) -> None:
        command = [self.program, *arguments]
        with network(self.network), source.open("rb") as stdin, sink.open("wb") as stdout:
            done = subprocess.run(
                command, env=self.environment, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, text=True
            )
        if done.returncode != 0:
            raise Failure(f"{' '.join(map(str, command))}: {done.stderr.strip()}")


def streams(context: Context) -> Result:
    require_programs("busybox", "openssl")
    n_mib = context.effort.scaled(FILE_MIB)

    with (
        tempfile.TemporaryDirectory(prefix="streams-", dir="/var/tmp") as directory,
        engine(context.work / "dockerd.log", certificates=create_certificates(Path(directory))) as daemon,
        sides.new_cluster(context) as (lab, site),
    ):
        file = Path(directory, "file")
        with file.open("wb") as opened:
            opened.writelines(os.urandom(MIB) for _ in range(n_mib))

        import_base(daemon, "base", compile_hello(context.work), 0)
        checkout = Checkout.create(Path(directory, "default"), "base")
        with sides.copepod_deploys(lab, site, daemon, daemon.network) as side:
            side.deploy(checkout)
        daemon.run("run", "--detach", "--name=web", "--network=none", "base", "/hello")

        over_tls = {"DOCKER_HOST": f"tcp://{TLS_ADDRESS}", "DOCKER_TLS_VERIFY": "1", "DOCKER_CERT_PATH": directory}
        docker = Client("docker", daemon.environment | over_tls, daemon.network, lambda: engine_cpu_seconds(daemon))
        copepod = Client(lab.copepod, lab.environment, site, lambda: cluster_cpu_seconds(lab))
        own, peer = in_turn(context, lambda: copepod.transfers(file), lambda: docker.transfers(file))
        head = [f"{n_mib} MiB", "Copepod", f"Docker {daemon.version()}", "Ratio", "Goal"]

    head += ["CPU: Copepod", "Docker", "Ratio"]
    rows = (
        [row, *compared(own, peer, f"{row} time"), f"{GOAL:.2f} ×", *compared(own, peer, f"{row} CPU")] for row in ROWS
    )
    is_met = all(Comparison(row, "Docker", own, peer, GOAL, f"{row} time").is_met for row in ROWS)
    return Result(is_met, table(head, rows))


def create_certificates(directory: Path) -> Path:
    """One self-signed certificate serves as the CA, the engine's certificate and the client's."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "key.pem"]
    names = ["-subj", "/CN=docker", "-addext", f"subjectAltName=IP:{TLS_ADDRESS.partition(':')[0]}"]
    command = ["openssl", "req", "-x509", *key, *names, "-out", "cert.pem"]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)
    (directory / "ca.pem").symlink_to("cert.pem")
    return directory


def engine_cpu_seconds(daemon: Engine) -> float:
    """All processes of the engine and its containers descend from the one that owns its namespaces."""
    total = 0.0
    pids = [daemon.pid]
    while pids:
        pid = pids.pop()
        with suppress(OSError, Failure):
            total += cpu_seconds_with_children(pid)
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                pids += map(int, children.read_text().split())
    return total

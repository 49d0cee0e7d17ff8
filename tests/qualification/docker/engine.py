"""A disposable Docker Engine that shares nothing with one that the machine may already run.

It has its own network, mount and PID namespaces, data root, socket, containerd and cgroup. Its network has no route to
the outside, so it cannot pull a public image. All of its processes end with its PID namespace.
"""

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from qualification.lab import Failure, wait_for
from qualification.part import NotRun
from qualification.speed.processes import running, version_of

# Where `tests/programs run docker` provides the Docker of Debian unstable.
NEWEST = Path("/usr/lib/newest-docker")
# The scenarios and benchmarks describe current Docker, which differs from the 20.10 of Debian 12.
MIN_MAJOR_VERSION = 28
ADVICE = "run `tests/programs unpack docker`, and put `tests/programs run docker` before this command"

PROGRAMS = ("docker", "dockerd", "docker-init", "containerd", "runc", "iptables", "ip")
CGROUPS = Path("/sys/fs/cgroup")

# In the engine's own network namespace.
TLS_ADDRESS = "127.0.0.1:2376"

UNSHARE = ("unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child")

# Plugins and containerd's shims have fixed paths in /run, so the engine gets an empty one.
START = """
mount -t tmpfs engine /run
ip link set lo up
containerd --config "$1/containerd.toml" &
exec dockerd --config-file "$1/daemon.json"
"""

CONTAINERD_CONFIG = """
version = 2
root = "{directory}/containerd"
state = "/run/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
grpc.address = "{directory}/containerd.sock"
"""


@dataclass(frozen=True)
class Engine:
    directory: Path
    # The process that has created the engine's namespaces.
    pid: int

    @property
    def network(self) -> Path:
        """The network namespace in which the engine pulls images and publishes ports."""
        return Path(f"/proc/{self.pid}/ns/net")

    @property
    def host(self) -> str:
        return f"unix://{self.directory}/docker.sock"

    @property
    def command(self) -> tuple[str, ...]:
        return ("docker", "--host", self.host)

    @property
    def environment(self) -> dict[str, str]:
        """Points `docker` and Compose to this engine, and hides the user's contexts and logins from them."""
        return {"PATH": os.environ["PATH"], "DOCKER_HOST": self.host, "DOCKER_CONFIG": str(self.directory / "client")}

    def run(self, *arguments: str | Path) -> str:
        """Returns the output of a command of `docker`, which must succeed."""
        command = [*self.command, *arguments]
        done = subprocess.run(command, input="", env=self.environment, capture_output=True, text=True, timeout=600)
        if done.returncode != 0:
            raise Failure(f"docker {' '.join(map(str, arguments))}: {done.stderr.strip()}")
        return done.stdout

    def version(self) -> str:
        return self.run("version", "--format", "{{.Server.Version}}").strip().partition("+")[0]


def require_programs(*others: str) -> None:
    """Puts the newest Docker in PATH, and checks that a current engine and these other programs can be found."""
    if str(NEWEST) not in os.get_exec_path():
        os.environ["PATH"] = f"{NEWEST}:{os.environ['PATH']}"

    if missing := [program for program in (*PROGRAMS, *others) if not shutil.which(program)]:
        raise NotRun(f"it needs {', '.join(missing)}; {ADVICE}")

    version = version_of("dockerd", "--version")
    if int(version.partition(".")[0]) < MIN_MAJOR_VERSION:
        raise NotRun(f"it needs Docker Engine {MIN_MAJOR_VERSION} or later, but found {version}; {ADVICE}")


@contextmanager
def engine(
    log: Path, *http_registries: str, has_containerd_store: bool = False, certificates: Path | None = None
) -> Iterator[Engine]:
    """Starts an engine, and afterwards removes it with all its containers and data.

    With `certificates`, a directory like Docker's `DOCKER_CERT_PATH`, it also listens at `TLS_ADDRESS`.
    """
    require_programs()

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="docker-", dir="/var/tmp")))
        write_configuration(directory, http_registries, has_containerd_store, certificates)
        stack.callback(wait_for, "Docker's containers to end", lambda: remove_cgroups(directory.name))

        process = stack.enter_context(running([*UNSHARE, "docker-init", "--", "sh", "-ec", START, "-", directory], log))
        started = Engine(directory, process.pid)
        wait_for("Docker's socket", lambda: process.poll() is not None or (directory / "docker.sock").exists())

        # The socket exists early, and this request waits until the daemon serves it.
        try:
            started.version()
        except Failure as error:
            raise Failure(f"Docker did not start; see {log}") from error
        yield started


def write_configuration(
    directory: Path, http_registries: tuple[str, ...], has_containerd_store: bool, certificates: Path | None
) -> None:
    hosts = [f"unix://{directory}/docker.sock"]
    daemon: dict[str, object] = {
        "hosts": hosts,
        "group": "root",
        "data-root": f"{directory}/data",
        "exec-root": f"{directory}/exec",
        "pidfile": f"{directory}/docker.pid",
        "containerd": f"{directory}/containerd.sock",
        "cgroup-parent": f"/{directory.name}",
        "exec-opts": ["native.cgroupdriver=cgroupfs"],
        "insecure-registries": http_registries,
        "features": {"containerd-snapshotter": has_containerd_store},
        # The default pools have room for only about 30 networks.
        "default-address-pools": [{"base": "172.20.0.0/16", "size": 24}],
    }
    if certificates:
        hosts.append(f"tcp://{TLS_ADDRESS}")
        files = {"tlscacert": "ca.pem", "tlscert": "cert.pem", "tlskey": "key.pem"}
        daemon |= {"tlsverify": True, **{key: str(certificates / file) for key, file in files.items()}}
    (directory / "daemon.json").write_text(json.dumps(daemon))
    (directory / "containerd.toml").write_text(CONTAINERD_CONFIG.format(directory=directory))

    (directory / "client").mkdir()
    (directory / "client/config.json").write_text(json.dumps({"cliPluginsExtraDirs": [f"{NEWEST}/cli-plugins"]}))


def remove_cgroups(name: str) -> bool:
    """Removes a cgroup and its children from all hierarchies. Returns false while one still has processes."""
    roots = [CGROUPS / name, *CGROUPS.glob(f"*/{name}")]
    for root in roots:
        for cgroup, _, _ in os.walk(root, topdown=False):
            with suppress(OSError):
                os.rmdir(cgroup)

    return not any(root.exists() for root in roots)

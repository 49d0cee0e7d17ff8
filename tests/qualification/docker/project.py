"""What a scenario can do with a Compose project, and how it records what it sees."""

import shlex
import subprocess
import textwrap
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from qualification.docker.comparison import Expected, Intentional, Observation, Transcript
from qualification.docker.images import PRIVATE_REGISTRY, REGISTRY, Registry
from qualification.lab import Failure

# How long to wait for a release or an expected value. Only a scenario that fails waits this long.
TIMEOUT_SECONDS = 90
MAX_POLL_SECONDS = 5

GIT_SETTINGS = ("-c", "user.name=Developer", "-c", "user.email=developer@example.org", "-c", "commit.gpgSign=false")


class CommandFailed(Failure):
    def __init__(self, status: int, stderr: str) -> None:
        lines = stderr.strip().split("\n")
        reason = next((line for line in lines if line.startswith("error")), lines[-1])
        super().__init__(f"status {status}: {reason}")
        self.status = status


@dataclass(frozen=True)
class Machine:
    """The machine of one side, with the command line that manages its containers."""

    command: tuple[str | Path, ...]
    environment: Mapping[str, str]
    network: Path
    registry: Registry


@dataclass
class Project(ABC):
    machine: Machine
    directory: Path
    log: Path
    transcript: Transcript = field(default_factory=Transcript)
    # The other projects of the same scenario.
    neighbours: list["Project"] = field(default_factory=list)

    @abstractmethod
    def cli(self, *arguments: str) -> str:
        """Runs this side's command line for the project."""

    @abstractmethod
    def prepare(self) -> None: ...

    @abstractmethod
    def up(self, *flags: str, wait: int | None = TIMEOUT_SECONDS, pull: bool = False, prune: bool = False) -> None:
        """Creates or updates the project. `flags` are those that both sides share, such as `--profile`."""

    @abstractmethod
    def force_up(self) -> None:
        """Updates the project, even if that replaces a file that a container changed, or removes one from `/data`."""

    @abstractmethod
    def up_without_a_path(self) -> None:
        """Creates or updates the project with a command that has to find the Compose file."""

    @abstractmethod
    def preview_without_a_path(self) -> None:
        """Prints what `up_without_a_path` would do."""

    @abstractmethod
    def roll_back(self) -> None:
        """Returns to the previous deploy, which must be that of the previous commit."""

    @abstractmethod
    def down(self, volumes: bool = False) -> None: ...

    @abstractmethod
    def restart(self, service: str) -> None: ...

    @abstractmethod
    def stop(self, service: str) -> None: ...

    @abstractmethod
    def start(self, service: str) -> None: ...

    @abstractmethod
    def exec(self, service: str, script: str) -> str: ...

    @abstractmethod
    def one_off(self, service: str, script: str) -> str: ...

    @abstractmethod
    def logs(self, service: str) -> str: ...

    @abstractmethod
    def running(self) -> str:
        """Returns the service of each running container, sorted and separated by spaces."""

    @abstractmethod
    def listed(self) -> str:
        """Returns the services that `ps` shows, sorted and separated by spaces."""

    @abstractmethod
    def log_in(self, password: str) -> None:
        """Stores a login for `PRIVATE_REGISTRY`."""

    @abstractmethod
    def gpu_request(self) -> str:
        """Returns the key and value with which a service gets all GPUs."""

    @abstractmethod
    def create_volume(self, name: str) -> None: ...

    @abstractmethod
    def create_network(self, name: str) -> None: ...

    @abstractmethod
    def own_value(self, difference: Intentional) -> str: ...

    @property
    def name(self) -> str:
        return self.directory.name

    def neighbour(self, suffix: str) -> Self:
        """Returns another project on this side, whose observations count for the same scenario."""
        other = replace(self, directory=self.directory.with_name(f"{self.name}-{suffix}"), neighbours=[])
        other.directory.mkdir()
        other.prepare()
        self.neighbours.append(other)
        return other

    def define(self, text: str) -> None:
        """Writes the Compose file.

        The image `BOX` is plain busybox, `OWN` is the one from `push`, and `PRIVATE` is `OWN` behind a login.
        """
        text = text.replace("image: PRIVATE", f'image: "{PRIVATE_REGISTRY}/{self.name}"')
        text = text.replace("image: BOX", f'image: "{REGISTRY}/box"')
        text = text.replace("image: OWN", f'image: "{REGISTRY}/{self.name}"')
        self.write("compose.yaml", textwrap.dedent(text))

    def deploy(self, text: str, wait: int | None = TIMEOUT_SECONDS) -> None:
        self.define(text)
        self.up(wait=wait)

    def edit(self, old: str, new: str) -> None:
        text = (self.directory / "compose.yaml").read_text()
        if old not in text:
            raise Failure(f"the Compose file does not contain {old!r}")
        self.write("compose.yaml", text.replace(old, new))

    def write(self, name: str, text: str, mode: int = 0o644) -> None:
        file = self.directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text + "\n")
        file.chmod(mode)

    def track(self, *paths: str) -> None:
        """Commits the current state of these paths."""
        self.call("git", "init", "--quiet")
        self.call("git", "add", *paths)
        self.call("git", *GIT_SETTINGS, "commit", "--quiet", "--message=Change the project")

    def push(self, **settings: object) -> None:
        self.machine.registry.push(self.name, settings)

    def call(self, *command: str | Path, stdin: str = "") -> str:
        """Runs a command in the project's directory, logs it, and returns its output."""
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=self.machine.environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=3 * TIMEOUT_SECONDS,
        )
        with self.log.open("a") as log:
            print(time.strftime("%T"), shlex.join(map(str, command)), f"(status {done.returncode})", file=log)
            print(done.stdout + done.stderr, file=log)

        if done.returncode != 0:
            raise CommandFailed(done.returncode, done.stderr)
        return done.stdout.strip()

    def fetch(self, address: str) -> str:
        """Returns what an HTTP client on the machine gets from an address."""
        curl = ["curl", "--silent", "--fail", "--noproxy", "*", "--max-time", "5", f"http://{address}/"]
        try:
            return self.call("nsenter", f"--net={self.machine.network}", *curl)
        except CommandFailed:
            return "unreachable"

    def shell(self, service: str, script: str) -> str:
        """Runs a script once the service has reached `serve`, and returns its output on one line."""
        guarded = f"[ -s /tmp/run ] || exit 1; ({script}) 2>&1 || echo '(failed)'"
        return " ".join(poll(lambda: self.exec(service, guarded), lambda _: True).split())

    def do(self, service: str, script: str) -> str:
        """Runs a script that must succeed."""
        output = self.shell(service, script)
        if output.endswith("(failed)"):
            raise Failure(f"`{script}` in {service}: {output}")
        return output

    def run_id(self, service: str) -> str:
        """Returns a value that changes whenever the service's program starts."""
        return self.do(service, "cat /tmp/run")

    def crash(self, service: str) -> None:
        """Makes the service's program fail, and waits until it runs again."""
        before = self.run_id(service)
        # The container may end before the command does.
        with suppress(CommandFailed):
            self.exec(service, "kill -USR1 1")

        if poll(lambda: self.run_id(service), lambda now: now != before) == before:
            raise Failure(f"{service} did not crash")

    def observe(self, subject: str, value: str | bool, expected: Expected) -> None:
        if isinstance(value, bool):
            value = "yes" if value else "no"
        self.transcript.observations.append(Observation(subject, value, expected))

    def observe_soon(self, subject: str, read: Callable[[], str], expected: str | Intentional) -> None:
        """Records a value as soon as it is the expected one, or else at the timeout."""
        wanted = self.own_value(expected) if isinstance(expected, Intentional) else expected
        self.observe(subject, poll(read, lambda value: value == wanted), expected)

    def sees(self, service: str, script: str, expected: str | Intentional) -> None:
        self.observe(f"{service}: {script}", self.shell(service, script), expected)

    def sees_soon(self, service: str, script: str, expected: str | Intentional) -> None:
        self.observe_soon(f"{service}: {script}", lambda: self.shell(service, script), expected)

    def sees_the_same(self, service: str, script: str) -> None:
        self.observe(f"{service}: {script}", self.do(service, script), None)


Scenario = Callable[[Project], None]


def status_of(action: Callable[[], object]) -> str:
    """Returns the exit status of the command that an action runs."""
    try:
        action()
    except CommandFailed as error:
        return str(error.status)
    return "0"


def poll(read: Callable[[], str], is_final: Callable[[str], bool]) -> str:
    """Reads at growing intervals, and returns the first final value, or the last value at the timeout."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    pause = 0.5
    while time.monotonic() < deadline:
        with suppress(CommandFailed):
            value = read()
            if is_final(value):
                return value

        time.sleep(pause)
        pause = min(2 * pause, MAX_POLL_SECONDS)

    return read()

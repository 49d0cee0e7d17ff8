"""The machines of a story: members of a local cluster, each with a disk and a clock of its own."""

import json
import math
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from qualification.lab import Failure, Lab, wait_for
from qualification.stories import interruption
from qualification.stories.mounts import NotOwnMount, own_mount
from qualification.stories.shell import Outcome, Shell

DISK_SIZE = "4G"

# The nodes keep their images on the host's disk, which may have little free space whatever happens in a story.
HOST_DISK_ALERT = "NodeFilesystemAlmostOutOfSpace"
NODES = 3

# As in the systemd units.
RESTART_SECONDS = 2


@dataclass
class Machine:
    name: str
    address: str
    directory: Path
    disk: Path
    # The installed binary.
    program: Path
    is_on: bool = True
    # Whether the operator counts on it. Otherwise it is lost, was removed, or was left out of a recovery.
    is_member: bool = True
    # The variables that it joins with.
    ticket: dict[str, str] = field(default_factory=dict)
    started: float = -math.inf
    # The older disk has everything that was synced before this time.
    copied: float = -math.inf

    @property
    def is_server(self) -> bool:
        return self.name.startswith("s")

    @property
    def endpoint(self) -> str:
        return f"{self.address}:6443"

    @property
    def clock(self) -> Path:
        return self.disk.with_suffix(".clock")

    @property
    def older_disk(self) -> Path:
        return self.disk.with_suffix(".older")


class Machines:
    def __init__(self, lab: Lab, shell: Shell, disks: Path, clock_library: Path | None) -> None:
        self.lab = lab
        self.shell = shell
        self.disks = disks
        self.clock_library = clock_library
        self.all: list[Machine] = []
        self.host_address = ""
        # The output of successful commands on servers, until the operator has read it.
        self.printed: list[str] = []
        # The commands of a local cluster share one file.
        self.lock = threading.RLock()

    def up(self, servers: int, program: Path) -> None:
        names = [f"s{number + 1}" for number in range(servers)] + [f"n{number + 1}" for number in range(NODES)]
        self.all = [self.with_new_disk(name, "", program) for name in names]
        self.shell.must(program, "up", "--servers", str(servers), "--nodes", str(NODES))
        addresses = self.lab.addresses()
        self.host_address = self.lab.host_address
        for machine in self.all:
            machine.address = addresses[machine.name]
            if self.clock_library:
                self.kill(machine)
                self.start(machine)

    def with_new_disk(self, name: str, address: str, program: Path) -> Machine:
        machine = Machine(name, address, self.lab.directory / name, self.disks / f"{name}.disk", program)
        self.shell.must("mkdir", "-p", machine.directory)
        self.format(machine)
        return machine

    def add(self, role: str, program: Path) -> Machine:
        """A further machine, which is off. `role` is "servers" or "nodes"."""
        with self.lock:
            file = self.lab.directory / "ledger.json"
            ledger = json.loads(file.read_text())
            ledger[role] += 1
            name = f"{role[0]}{ledger[role]}"
            self.shell.note(f'in {file}, set "{role}" to {ledger[role]}')
            file.with_suffix(".next").write_text(json.dumps(ledger))
            file.with_suffix(".next").replace(file)
            machine = self.with_new_disk(name, self.lab.addresses()[name], program)
            machine.is_on = machine.is_member = False
            self.all.append(machine)
        return machine

    def servers(self) -> list[Machine]:
        return [machine for machine in self.all if machine.is_member and machine.is_server]

    def nodes(self) -> list[Machine]:
        return [machine for machine in self.all if machine.is_member and not machine.is_server]

    def process(self, machine: Machine) -> int | None:
        """The server or agent of a machine, if it runs."""
        entry = json.loads((self.lab.directory / "ledger.json").read_text())["processes"].get(machine.name)
        return entry["pid"] if entry and started_at(entry["pid"]) == entry["start_ticks"] else None

    def last_words(self, machine: Machine, lines: int = 6) -> str:
        log = self.lab.directory / "log" / f"{machine.name}.log"
        return "\n".join(log.read_text(errors="replace").splitlines()[-lines:]) if log.exists() else ""

    @interruption.deferred()
    def start(self, machine: Machine) -> None:
        with self.lock:
            clock = {"LD_PRELOAD": str(self.clock_library), "COPEPOD_TEST_CLOCK": str(machine.clock)}
            variables = {**machine.ticket, **(clock if self.clock_library else {})}
            machine.is_on = True
            machine.started = time.time()
            self.shell.run([machine.program, "lab", "heal", machine.name], variables)

    def restart_what_has_exited(self) -> None:
        with self.lock:
            for machine in self.all:
                if machine.is_on and time.time() > machine.started + RESTART_SECONDS and not self.process(machine):
                    self.start(machine)

    def kill(self, machine: Machine) -> None:
        """Ends the server or agent. Containers go on."""
        if pid := self.process(machine):
            self.shell.run(["kill", "-KILL", str(pid)])
            wait_for(f"the end of {machine.name}", lambda: self.process(machine) != pid)

    def power_off(self, *machines: Machine) -> None:
        """Loses what was not synced. The disks can be read again afterwards."""
        with self.lock:
            for machine in machines:
                machine.is_on = False
            # Nothing leaves a machine once its disk has stopped, as a program that sees I/O errors might tell others.
            self.shell.must(self.lab.copepod, "lab", "partition", *(machine.name for machine in machines))
            for machine in machines:
                # This fails for a disk that has stopped before.
                self.shut_down_disk(machine)
            self.shell.must(self.lab.copepod, "lab", "stop", *(machine.name for machine in machines))
            for machine in machines:
                self.unmount(machine)
                self.mount(machine)
                self.forget_rules(machine)

    def forget_rules(self, machine: Machine) -> None:
        """The network namespace outlives a power cut. Its rules would lead a host port to the next pod of an address."""
        for table in self.in_network_of(machine, "nft", "list tables").splitlines():
            # These tables hold the story's own partitions.
            if not table.startswith("table inet story"):
                self.in_network_of(machine, "nft", f"delete {table}")

    def unmount(self, machine: Machine) -> None:
        run_directory = Path("/run/copepod", self.lab.name, machine.name)
        points = [Path(line.split()[1]) for line in Path("/proc/mounts").read_text().splitlines()]
        own = [it for it in points if it.is_relative_to(machine.directory) or it.is_relative_to(run_directory)]
        self.shell.note(f"unmount {machine.directory}, with all below it and below {run_directory}")
        self.shell.ask(["umount", "--lazy", *reversed(own)])
        self.shell.must("rm", "-rf", "--one-file-system", run_directory)

    def mount(self, machine: Machine) -> None:
        # A new loop device: another mount namespace may still hold the former one, whose file system has stopped.
        device = self.shell.must("losetup", "--find", "--show", machine.disk)
        try:
            self.shell.must("mount", device, machine.directory)
        finally:
            self.shell.must("losetup", "--detach", device)

    def format(self, machine: Machine) -> None:
        machine.disk.unlink(missing_ok=True)
        machine.older_disk.unlink(missing_ok=True)
        self.shell.must(
            "mkfs.ext4", "-q", "-m", "0", "-J", "size=16", "-E", "lazy_itable_init", machine.disk, DISK_SIZE
        )
        self.mount(machine)
        (machine.directory / "lost+found").rmdir()

    def wipe(self, machine: Machine) -> None:
        """Leaves the machine off, with an empty disk."""
        with self.lock:
            self.power_off(machine)
            self.unmount(machine)
            self.format(machine)

    def shut_down_disk(self, machine: Machine) -> Outcome:
        """Makes every access fail, and discards what was not synced."""
        with own_mount(machine.directory, machine.disk) as mount:
            self.shell.note(f"xfs_io -x -c shutdown {machine.directory}")
            return self.shell.ask(["xfs_io", "-x", "-c", "shutdown", mount])

    @contextmanager
    def frozen_disk(self, machine: Machine) -> Iterator[None]:
        with own_mount(machine.directory, machine.disk) as mount:
            try:
                outcome = self.shell.ask(["fsfreeze", "--freeze", mount])
                if not outcome.ok:
                    raise Failure(f"the disk of {machine.name} cannot be frozen: {outcome.text.strip()}")
                yield
            finally:
                with interruption.deferred():
                    self.shell.ask(["fsfreeze", "--unfreeze", mount])

    def copy_disk(self, machine: Machine) -> None:
        self.shell.note(f"fsfreeze {machine.directory} while it is copied")
        machine.copied = time.time() - 1
        with self.frozen_disk(machine):
            self.shell.must("cp", "--sparse=always", machine.disk, machine.older_disk)

    def put_older_disk_back(self, machine: Machine) -> None:
        with self.lock:
            self.power_off(machine)
            self.unmount(machine)
            self.shell.must("cp", "--sparse=always", "--remove-destination", machine.older_disk, machine.disk)
            self.mount(machine)

    def run_on(self, machine: Machine, *arguments: str | Path, seconds: float | None = None) -> Outcome:
        """A command that works on the files of a server."""
        place = {"DATA_DIR": str(machine.directory), "NAME": machine.name, "ADVERTISE": machine.endpoint}
        variables = {f"COPEPOD_{name}": value for name, value in {**place, "CONFIG": os.devnull}.items()}
        outcome = self.shell.run([machine.program, *arguments], variables, seconds)
        if outcome.ok:
            self.printed.append(outcome.output)
        return outcome

    def in_network_of(self, machine: Machine, *command: str) -> str:
        return self.shell.must("nsenter", f"--net=/run/netns/copepod-{self.lab.name}-{machine.name}", *command)

    @interruption.deferred()
    def down(self) -> None:
        with self.lock:
            for machine in self.all:
                machine.is_on = False
                with suppress(NotOwnMount), own_mount(machine.directory, machine.disk) as mount:
                    self.shell.ask(["fsfreeze", "--unfreeze", mount])
                self.kill(machine)
            self.shell.must(self.lab.copepod, "down", "--yes")


def started_at(pid: int) -> int | None:
    """When a process started, in ticks. None if it has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    is_over = fields[0] == "Z" and fields[17] == "1"
    return None if is_over else int(fields[19])

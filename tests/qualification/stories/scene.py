"""What the steps of a story share: the cluster, the operator's tools, and what the operator knows."""

import json
import math
import random
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from qualification.stories import application
from qualification.stories.machines import Machine, Machines
from qualification.stories.plot import Step
from qualification.stories.shell import Outcome
from qualification.stories.witnesses import Revoked, Witnesses


class NotPossible(Exception):
    """A step does not fit the present state, or the manual tells people not to take it now."""


@dataclass(frozen=True)
class Violation:
    rule: int
    # The same for the same fault in another run.
    kind: str
    details: str


@dataclass
class Period:
    begins: float
    ends: float = math.inf
    # None for all machines.
    machine: str | None = None

    def covers(self, at: float, machine: str) -> bool:
        return self.begins <= at <= self.ends and self.machine in (None, machine)


@dataclass
class Excuses:
    """What the story itself explains."""

    lost_rows: list[Period] = field(default_factory=list)
    lost_objects: list[Period] = field(default_factory=list)
    # Until when nodes have lost what they had. For ever, if they were given up.
    emptied: dict[str, float] = field(default_factory=dict)
    # When which node was started although it had been given up.
    returns: list[tuple[str, float]] = field(default_factory=list)
    # The team deleted its PVC, so a new database may have taken rows until the old one was back.
    new_database: bool = False
    # Whatever runs on a node may end.
    ended_pods: list[Period] = field(default_factory=list)
    # A node is silent, so its stateless pods may be replaced.
    silences: list[Period] = field(default_factory=list)


@dataclass(frozen=True)
class Programs:
    tested: Path
    # What `copepod upgrade` installs.
    upgraded: Path
    released: Path | None
    image_root: Path
    clock_library: Path


class Scene:
    def __init__(self, machines: Machines, witnesses: Witnesses, programs: Programs, files: Path) -> None:
        self.machines = machines
        self.shell = machines.shell
        self.witnesses = witnesses
        self.record = witnesses.record
        self.programs = programs
        self.files = files
        self.repository = f"{files}/backups/"
        self.excuses = Excuses()
        self.violations: list[Violation] = []
        # The binary for new machines.
        self.program = machines.all[0].program
        self.team_token = ""
        self.version = 0
        # When the last backup began that is known to be good.
        self.backed_up = -math.inf
        self.backup_id = ""
        # When the machines' older disks were copied.
        self.copied = -math.inf
        # The server that was then the only one.
        self.copied_alone: str | None = None
        # The times at which the state went back.
        self.setbacks: list[float] = []
        self.wrong_clocks: list[Period] = []
        # What the operator has begun, and will repeat until it succeeds.
        self.chores: dict[str, Callable[[], bool]] = {}
        # What failed commands have said.
        self.errors: list[str] = []
        self.claimed: set[str] = set()
        # Counts the steps that have begun, so that one can tell whether it was alone.
        self.steps_begun = 0
        self.steps_running = 0
        self.lock = threading.Lock()

    def kubeconfig(self) -> Path:
        """That of the server that is most likely to answer."""

        def trouble(server: Machine) -> tuple[bool, ...]:
            has_joined = (server.directory / "admin.kubeconfig").exists()
            return not has_joined, not self.machines.process(server), server.name in self.claimed, server.started > 0

        return min(self.machines.servers(), key=trouble).directory / "admin.kubeconfig"

    def command(self, arguments: Sequence[str | Path]) -> list[str | Path]:
        return [self.programs.tested, "--kubeconfig", self.kubeconfig(), *arguments]

    def admin(self, *arguments: str | Path, seconds: float | None = None) -> Outcome:
        began = time.time()
        outcome = self.shell.run(self.command(arguments), seconds=seconds)
        self.excuse_announced_loss(arguments, outcome, began)
        if not outcome.ok:
            self.errors.append(outcome.errors)
        return outcome

    def team(self, *arguments: str | Path, seconds: float | None = None) -> Outcome:
        """As the user who has only the shop's namespace."""
        return self.admin("--token", self.team_token, "-n", "shop", *arguments, seconds=seconds)

    def look(self, *arguments: str | Path) -> Outcome:
        return self.shell.ask(self.command(arguments), seconds=15)

    def get(self, *arguments: str) -> dict[str, Any]:
        """Empty if there is no such object, or no answer."""
        outcome = self.look("get", *arguments, "-o", "json")
        found: dict[str, Any] = json.loads(outcome.output) if outcome.ok else {}
        return found

    def excuse_announced_loss(self, arguments: Sequence[str | Path], outcome: Outcome, began: float) -> None:
        """Only a command that needs consent may give rows up, and only those after the time that it names."""
        if "--yes" not in arguments and "--overwrite" not in arguments:
            return
        lines = [line for line in outcome.text.splitlines() if application.CLAIM in line]
        for text in re.findall(r"\d{4}-\d\d-\d\dT[\d:.]+Z", " ".join(lines)):
            # The times have whole seconds, and one that a wrong clock has written says only that it was wrong then.
            stated = datetime.fromisoformat(text).timestamp() - 1
            stated = stated if stated < time.time() else min((it.begins for it in self.wrong_clocks), default=began)
            self.excuses.lost_rows.append(Period(stated, time.time()))

    def destroyed(self, node: Machine, since: float) -> None:
        """What only this node had, and wrote after that time, is gone."""
        self.excuses.emptied[node.name] = time.time()
        # Not only the last row, as a node that was given up may be writing too.
        if any(row.machine == node.name for row in self.record.rows[-10:]) or self.node_of_database() == node.name:
            self.excuses.lost_rows.append(Period(since, time.time(), node.name))

    def state_went_back(self, to: float) -> None:
        self.excuses.lost_objects.append(Period(to, time.time()))
        self.setbacks.append(time.time())
        self.chores["apply what Git has"] = self.apply_shop
        # The manual: withdraw again every credential that was removed since.
        for revoked in [it for it in self.record.revoked if it.at > to]:
            self.record.revoked.remove(revoked)
            self.chores[f"remove {revoked.user}"] = partial(self.remove_user, revoked.user, revoked.token)

    def go_on_alone(self, server: Machine, state_of: float) -> None:
        """Starts a server that was recovered or restored. The others are given up."""
        for other in self.machines.servers():
            other.is_member = other is server
        self.state_went_back(state_of)
        server.ticket = {}
        server.older_disk.unlink(missing_ok=True)
        self.machines.start(server)

    def add_user(self, user: str, role: str) -> str | None:
        """The token of a new user of the shop's namespace."""
        kubeconfig = self.files / f"{user}.kubeconfig"
        added = self.admin("user", "add", user, "--role", role, "-n", "shop")
        login: list[str | Path] = [self.programs.tested, "--kubeconfig", kubeconfig, "login", added.output.strip()]
        if added.ok and self.shell.run(login, seconds=20).ok:
            return kubeconfig.read_text().partition("token:")[2].split()[0]
        return None

    def remove_user(self, user: str, token: str) -> bool:
        removed = self.admin("user", "remove", user).ok
        if removed:
            self.record.revoked.append(Revoked(user, token, time.time()))
        listed = self.look("user", "list")
        return removed or listed.ok and user not in listed.output.split()

    def node_of_database(self) -> str | None:
        volume = self.get("pvc", application.CLAIM, "-n", "shop").get("spec", {}).get("volumeName")
        affinity = self.get("pv", volume).get("spec", {}).get("nodeAffinity") if volume else None
        return next((it.name for it in self.machines.all if f'"{it.name}"' in json.dumps(affinity)), None)

    def compose_file(self, version: str, rolls_back: bool = False) -> Path:
        file = self.files / f"release-{version}{'-guarded' * rolls_back}" / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(application.compose_file(version, rolls_back))
        return file

    def apply_database(self) -> bool:
        return self.team("apply", "-f", self.files / "shop.yaml", "--set", "data", "--prune", "--force").ok

    def apply_shop(self) -> bool:
        self.version += 1
        return self.apply_database() and self.team("apply", "-f", self.compose_file(f"v{self.version}"), "--force").ok

    def back_up(self, seconds: float | None = None) -> bool:
        began = time.time()
        outcome = self.admin("backup", self.repository, "--volumes", "all", seconds=seconds)
        if outcome.ok:
            self.backed_up = began
            self.backup_id = outcome.text.rpartition(" backup ")[2].partition(":")[0]
        return outcome.ok

    def join(self, machine: Machine) -> bool:
        """Starts a machine with a new join token."""
        kubeconfig = self.kubeconfig()
        created = self.admin("token", "create", "--role", "server" if machine.is_server else "node")
        if created.ok:
            server = next(it for it in self.machines.all if it.directory == kubeconfig.parent)
            variable = "COPEPOD_JOIN" if machine.is_server else "COPEPOD_SERVER"
            with self.machines.lock:
                machine.ticket = {"COPEPOD_TOKEN": created.output.strip(), variable: server.endpoint}
                machine.is_member = True
                self.machines.kill(machine)
                self.machines.start(machine)
        return created.ok

    def insist(self, what: str, chore: Callable[[], bool]) -> None:
        if not chore():
            self.chores[what] = chore

    def do_chores(self) -> None:
        for what in list(self.chores):
            if (chore := self.chores.get(what)) and chore():
                self.chores.pop(what, None)

    @contextmanager
    def claim(self, *names: str) -> Iterator[None]:
        """Keeps other steps away from machines, or from a task that one person would not do twice at once."""
        with self.lock:
            if self.claimed.intersection(names):
                raise NotPossible(f"another step has {', '.join(sorted(self.claimed.intersection(names)))}")
            self.claimed.update(names)
        try:
            yield
        finally:
            self.claimed.difference_update(names)

    @contextmanager
    def explaining(self, periods: list[Period], *machines: Machine) -> Iterator[None]:
        added = [Period(time.time(), machine=machine.name) for machine in machines]
        periods += added
        try:
            yield
        finally:
            for period in added:
                period.ends = time.time()

    def violate(self, rule: int, kind: str, details: str) -> None:
        self.shell.note(f"RULE {rule} IS BROKEN: {kind}: {details}")
        self.violations.append(Violation(rule, kind, details))


class Turn:
    """One step while it runs."""

    def __init__(self, scene: Scene, step: Step) -> None:
        self.scene = scene
        self.step = step
        self.dice = random.Random(step.seed)
        # For the step's main command.
        self.seconds = step.interrupted_after
        self.is_holding = threading.Event()
        self.may_end = threading.Event()
        self.number = scene.steps_begun
        self.began_alone = scene.steps_running == 0 and not scene.chores

    def was_alone(self) -> bool:
        return self.began_alone and self.scene.steps_begun == self.number

    def pick(self, machines: Sequence[Machine]) -> Machine:
        free = [machine for machine in machines if machine.is_on and machine.name not in self.scene.claimed]
        if not free:
            raise NotPossible("no machine is free")
        return self.dice.choice(free)

    def pick_node(self) -> Machine:
        """Half of the time that of the database, where most is at stake."""
        nodes, rows = self.scene.machines.nodes(), self.scene.record.rows
        own = [it for it in nodes if it.name == rows[-1].machine and it.is_on and it.name not in self.scene.claimed]
        return self.pick(own if self.dice.random() < 0.5 and own else nodes)

    def pick_machine(self) -> Machine:
        return self.pick_node() if self.dice.random() < 0.5 else self.pick(self.scene.machines.servers())

    def hold(self) -> None:
        """Lets a fault last, while later steps begin."""
        self.is_holding.set()
        time.sleep(self.step.seconds)
        self.may_end.wait()

    def expect(self, kind: str, condition: Callable[[], bool], details: str) -> None:
        """What a command that exited with 0 has claimed, unless another step may have changed it."""
        if not within(20, lambda: not self.was_alone() or condition()):
            self.scene.violate(3, kind, details)


def within(seconds: float, condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.5)
    return True


@dataclass(frozen=True)
class StepKind:
    # How often it is drawn.
    weight: int
    run: Callable[[Scene, Turn], None]

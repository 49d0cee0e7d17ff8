"""What the steps of a story share: the cluster, the operator's tools, and what the operator knows."""

import json
import math
import random
import shlex
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from qualification.stories import application, consent, hints, interruption
from qualification.stories.copies import CONTINUATION_SECONDS, Copies
from qualification.stories.history import (
    BACKUPS,
    DATABASE,
    POSTS,
    Abandonment,
    Copy,
    Destruction,
    History,
    Period,
    Volume,
)
from qualification.stories.machines import Machine, Machines
from qualification.stories.plot import INTERRUPTION_SECONDS_MAX, Step
from qualification.stories.shell import COMMAND_SECONDS, Outcome
from qualification.stories.tally import Check
from qualification.stories.witnesses import Revoked, Witnesses, Work

VERIFIED_SUCCESSES = Check(3, "successful commands whose effect was verified")

# More machines than this take the CPU that the story needs.
MACHINES_MAX = 9


class NotPossible(Exception):
    """A step does not fit the present state, or the manual tells people not to take it now."""


@dataclass(frozen=True)
class Violation:
    rule: int
    # The same for the same fault in another run.
    kind: str
    details: str


@dataclass
class Excuses:
    """What the story itself explains."""

    lost_objects: list[Period] = field(default_factory=list)
    # When which node was started although it had been given up.
    returns: list[tuple[str, float]] = field(default_factory=list)
    # The team deleted its PVC, so a new database may have taken rows until the old one was back.
    new_database: bool = False
    # Whatever runs on a node may end.
    ended_pods: list[Period] = field(default_factory=list)
    # The operator repairs the second team's volume, so its pod may end.
    repairs: list[Period] = field(default_factory=list)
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
    def __init__(
        self, machines: Machines, witnesses: Witnesses, programs: Programs, files: Path, slowness: float
    ) -> None:
        self.machines = machines
        self.shell = machines.shell
        self.witnesses = witnesses
        self.record = witnesses.record
        self.programs = programs
        self.files = files
        # The factor by which timeouts are lengthened for a busy machine.
        self.slowness = slowness
        self.repository = f"{files}/backups/"
        self.excuses = Excuses()
        self.history = History()
        # The latest suspension of the backup schedule by a restore of the state.
        self.suspension = Period(-math.inf, -math.inf)
        # When the team last started the database again, after it had removed it.
        self.database_restarted = -math.inf
        self.has_requested_standby = False
        # The machines that the story has joined, drained or given up. Only these may be missing or cordoned.
        self.changed_machines: set[str] = set()
        self.violations: list[Violation] = []
        # The binary for new machines.
        self.program = machines.all[0].program
        self.team_token = ""
        self.version = 0
        # When the last backup began that is known to be good.
        self.backed_up = -math.inf
        self.backup_id = ""
        # The server that was the only one when the older disks were copied.
        self.copied_alone: str | None = None
        # The times at which the state went back.
        self.setbacks: list[float] = []
        # When commands are expected to fail.
        self.disruptions: list[Period] = []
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

    def admin(self, *arguments: str | Path, seconds: float | None = None, is_advised: bool = False) -> Outcome:
        began = time.time()
        running = Period(began)
        if arguments[0] in consent.OPERATIONS:
            self.history.operations.append(running)
        if arguments[0] in consent.MOVES:
            self.history.moves.append(running)
        if {"drain", "delete", "promote", "--lost-node"}.intersection(arguments):
            self.changed_machines.update(it.name for it in self.machines.all if it.name in arguments)
        if seconds is None or seconds > INTERRUPTION_SECONDS_MAX:
            seconds = (seconds or COMMAND_SECONDS) * self.slowness

        outcome = self.shell.run(self.command(arguments), seconds=seconds)
        self.record_command([str(it) for it in arguments], outcome, running, is_advised)
        self.count_command([str(it) for it in arguments], outcome, began, seconds, is_advised)
        if not outcome.ok:
            self.errors.append(outcome.errors)
        return outcome

    def team(self, *arguments: str | Path, seconds: float | None = None) -> Outcome:
        """As the user who has only the shop's namespace."""
        return self.admin("--token", self.team_token, "-n", "shop", *arguments, seconds=seconds)

    def look(self, *arguments: str | Path) -> Outcome:
        return self.shell.ask(self.command(arguments), seconds=15 * self.slowness)

    def get(self, *arguments: str) -> dict[str, Any]:
        """Empty if there is no such object, or no answer."""
        outcome = self.look("get", *arguments, "-o", "json")
        found: dict[str, Any] = json.loads(outcome.output) if outcome.ok else {}
        return found

    def count_command(
        self, words: list[str], outcome: Outcome, began: float, seconds: float | None, is_advised: bool = False
    ) -> None:
        """Counts a command that has just ended. Its failure is unexpected unless the story explains it."""
        is_killed = outcome.status is None
        is_interrupted = is_killed and seconds is not None and seconds <= INTERRUPTION_SECONDS_MAX
        # A step accepts the harm that it intends, so only the refusal of an advised command is expected.
        asks_for_consent = is_advised and bool(consent.accept_flags(outcome.errors))
        is_disrupted = any(it.overlaps(began, time.time()) for it in self.disruptions)
        # A machine that is lost or given up stays away after its step has ended.
        absent = {it.name for it in self.machines.all if not it.is_on or not it.is_member}
        needs_absent_node = hints.blames_only(outcome.errors, absent)

        command = shlex.join(words[2:] if words[0] == "--token" else words)
        error = "it timed out" if is_killed else outcome.errors
        is_malformed = "\nUsage: " in outcome.errors
        may_fail = not is_malformed and (is_interrupted or asks_for_consent or is_disrupted or needs_absent_node)
        self.shell.tally.count_command(command, None if outcome.ok else error, may_fail)

    def record_command(self, words: list[str], outcome: Outcome, running: Period, is_advised: bool) -> None:
        """Records what a command that has just ended may have done to the volumes."""
        running.ends = time.time()
        given = consent.consents(words, outcome, running, self.backup_id)
        self.history.consents += [replace(it, is_advised=is_advised) for it in given]
        if outcome.status is None:
            running.ends += CONTINUATION_SECONDS

        if outcome.ok and words[:2] == ["backup", "resume"]:
            self.suspension.ends = min(self.suspension.ends, running.ends)

        if consent.replaces_volumes(words) and POSTS in consent.selected_volumes(words) and self.posts_need_repair():
            # The repair stops the pod that uses the volume.
            nodes = self.machines.nodes()
            self.excuses.repairs += [Period(running.begins, running.ends, node.name) for node in nodes]

    def posts_need_repair(self) -> bool:
        """Whether the second team's volume was damaged, or a restored state may specify the wrong copy of it."""
        has_moved = len({it.machine for it in self.record.posts}) > 1
        return bool(self.copies(POSTS).destructions()) or (has_moved and bool(self.setbacks))

    def copies(self, volume: Volume) -> Copies:
        return Copies(
            volume,
            self.history,
            writes=list(self.record.rows if volume == DATABASE else self.record.posts),
            objects=list(self.record.objects),
            faults=self.excuses.ended_pods + self.excuses.silences,
            departed={it.name for it in self.machines.all if not it.is_member},
        )

    def newest_state(self) -> float:
        """Returns the time of the newest backup that should exist."""
        return self.copies(DATABASE).newest(BACKUPS, time.time())

    def destroyed(self, node: Machine, snapshot: float | None = None) -> None:
        self.history.destructions.append(Destruction(node.name, time.time(), snapshot))

    def abandoned(self, node: Machine) -> None:
        self.history.abandonments.append(Abandonment(node.name, time.time()))

    def state_went_back(self, to: float) -> None:
        self.excuses.lost_objects.append(Period(to, time.time()))
        self.setbacks.append(time.time())
        self.history.standby_lapses.append(time.time())
        if self.suspension.ends < math.inf:
            self.suspension = Period(time.time())
            self.history.suspensions.append(self.suspension)
        if self.database_restarted > to:
            # Copepod cannot know that the team wants the database back.
            self.chores["apply the database"] = self.restart_database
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
        added = self.admin("user", "add", user, "--role", role, "-n", "shop", "--pod-security=privileged")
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

    def compose_file(self, version: str, rolls_back: bool = False) -> Path:
        file = self.files / f"release-{version}{'-guarded' * rolls_back}" / "compose.yaml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(application.compose_file(version, rolls_back))
        return file

    def apply_database(self) -> bool:
        return self.team("apply", "-f", self.files / "shop.yaml", "--set", "data", "--prune", "--force").ok

    def restart_database(self) -> bool:
        is_applied = self.apply_database()
        self.database_restarted = time.time()
        return is_applied

    def apply_shop(self) -> bool:
        self.version += 1
        file = self.compose_file(f"v{self.version}")
        return self.apply_database() and self.team("apply", "-f", file, "--force", "--no-wait").ok

    def back_up(self, seconds: float | None = None) -> bool:
        began = time.time()
        outcome = self.admin("backup", self.repository, "--volumes", "all", "--no-password", seconds=seconds)
        if outcome.ok:
            self.backed_up = began
            self.history.manual_backups.append(Copy(began, time.time()))
            self.backup_id = outcome.text.rpartition(" backup ")[2].partition(":")[0]
        for volume in consent.saved_despite_failure(outcome.text):
            self.history.partial_backups.append((volume, Copy(began, time.time())))
        return outcome.ok

    def join(self, machine: Machine) -> bool:
        """Starts a machine with a new join token."""
        self.changed_machines.add(machine.name)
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

    def add_machine(self, role: str) -> Machine:
        """Starts a new machine, which is a member if it got a join token. `role` is "servers" or "nodes"."""
        if sum(machine.is_on for machine in self.machines.all) >= MACHINES_MAX:
            raise NotPossible("there are enough machines")

        # A server that an earlier step has just started cannot create a token yet.
        asked = time.time()
        if not within(15 * self.slowness, lambda: self.record.objects[-1].began > asked):
            raise NotPossible("no machine can join, because the API takes no writes")

        machine = self.machines.add(role, self.program)
        if not machine.is_server:
            self.witnesses.attend(machine)
        with self.claim(machine.name):
            self.join(machine)
        return machine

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

        servers = {machine.name for machine in self.machines.all if machine.is_server}
        begun = [Work(name, name in servers, time.time()) for name in names]
        self.record.work.extend(begun)
        try:
            yield
        finally:
            self.claimed.difference_update(names)
            for work in begun:
                work.ended = time.time()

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

    def pick_node(self, database_chance: float = 0.5) -> Machine:
        """Prefers the node of the database, where most is at stake."""
        nodes, rows = self.scene.machines.nodes(), self.scene.record.rows
        own = [it for it in nodes if it.name == rows[-1].machine and it.is_on and it.name not in self.scene.claimed]
        return self.pick(own if self.dice.random() < database_chance and own else nodes)

    def pick_machine(self) -> Machine:
        servers = [it for it in self.scene.machines.servers() if it.is_on and it.name not in self.scene.claimed]
        return self.pick_node() if self.dice.random() < 0.5 or not servers else self.pick(servers)

    def hold(self) -> None:
        """Lets a fault last, while later steps begin."""
        self.is_holding.set()
        interruption.check(wait_seconds=self.step.seconds)
        self.may_end.wait()

    def expect(self, kind: str, condition: Callable[[], bool], details: str) -> None:
        """What a command that exited with 0 has claimed, unless another step may have changed it."""
        if not within(20 * self.scene.slowness, lambda: not self.was_alone() or condition()):
            self.scene.violate(3, kind, details)
        if self.was_alone():
            self.scene.shell.tally.exercise(VERIFIED_SUCCESSES)


def within(seconds: float, condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        interruption.check(wait_seconds=0.5)
    return True


@dataclass(frozen=True)
class StepKind:
    # How often it is drawn.
    weight: int
    run: Callable[[Scene, Turn], None]

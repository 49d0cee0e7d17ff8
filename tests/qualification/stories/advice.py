"""The operator after the faults, who follows what Copepod prints, in the printed order."""

import itertools
import json
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from qualification.stories import consent, hints
from qualification.stories.application import CLAIM
from qualification.stories.cluster_steps import says_ready
from qualification.stories.data_steps import is_ready
from qualification.stories.hints import Inventory, Repair
from qualification.stories.machines import HOST_DISK_ALERT, Machine
from qualification.stories.scene import Scene
from qualification.stories.tally import Check

FOLLOWED_HINTS = Check(4, "printed fixes that were followed")
CHECKS = (FOLLOWED_HINTS,)

# The objects that the teams have created.
ASKED = [
    ("shop", "deployment/web"),
    ("shop", "statefulset/db"),
    ("shop", f"pvc/{CLAIM}"),
    ("shop", "cronjob/report"),
    ("blog", "deployment/posts"),
    ("blog", "deployment/front"),
    ("default", "backupschedule/minutely"),
]

# Commands whose output may have further hints.
READING = ("why", "server list", "volume list", "upgrade status", "ca status")

# Commands that change the cluster through its API. Others, such as `uninstall`, would change the lab's host.
API_CHANGE = re.compile(
    r"(annotate|backup resume|delete|encryption|patch|restore .* --(lost-node|volumes)|rollback|rollout"
    r"|server remove|start|uncordon|undo|upgrade|volume)\b"
)

# A row of `backup list` that has all volumes.
COMPLETE_BACKUP = r" (\d+)/\1 "

# Its column TAKEN.
TIME_TAKEN = r" (\d{4}-\d\d-\d\dT\S+)"

# Without a write for so long, the control plane was away.
GAP_SECONDS = 10

# How often a command is tried before the next printed one, and how often in all.
TRIES_IN_A_ROW = 2
TRIES_MAX = 4

# An alert ends or changes this long after its cause, so it may still have a hint that has done its work.
ALERT_LAG_SECONDS = 45

# How long a server or an agent gets to start before the operator reads its log.
START_SECONDS = 8

# The state of a ready server is at most this old.
READY_SECONDS = 6

# The repository stands for a share, but is a directory of the machine that runs the lab, and is reported as such.
LOCAL_REPOSITORY = "on the same machine as the cluster"


@dataclass(frozen=True)
class Statement:
    """What Copepod says of the cluster."""

    problems: list[dict[str, Any]]
    alerts: list[dict[str, Any]]
    diagnoses: list[str]
    has_answered: bool

    @property
    def is_all_clear(self) -> bool:
        return self.has_answered and not self.text

    @property
    def text(self) -> str:
        lines = dict.fromkeys(f"{it['name']}: {it['message']}; {it['cure']}" for it in self.problems + self.alerts)
        return "\n".join([*lines, *(it.strip() for it in self.diagnoses if "no known problem" not in it)])


class Operator:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.tries: Counter[str] = Counter()
        self.succeeded: dict[str, float] = {}
        self.failing_since: dict[str, float] = {}
        self.last_error = ""
        # The errors from the time of the faults describe a cluster that has changed since.
        scene.errors.clear()

    def alerts(self) -> list[dict[str, Any]] | None:
        outcome = self.scene.look("alerts", "-o", "json")
        if not outcome.ok:
            return None
        return [it for it in json.loads(outcome.output)["alerts"] if "ended" not in it and not self.is_expected(it)]

    def is_expected(self, alert: dict[str, Any]) -> bool:
        """Returns whether a healthy lab has this alert too."""
        if alert["name"] == "ControlPlaneWasDown":
            # It reports an outage that is over, and the API's writer knows whether there was one.
            times = [it.ended for it in self.scene.record.objects]
            had_gap = any(later - earlier > GAP_SECONDS for earlier, later in itertools.pairwise(times))
            return had_gap or bool(self.scene.setbacks)

        return alert["name"] == HOST_DISK_ALERT or LOCAL_REPOSITORY in alert["message"]

    def inquire(self) -> Statement:
        alerts = self.alerts()
        if alerts is None:
            return Statement([], [], [self.scene.look("server", "list").text], has_answered=False)

        status = json.loads(self.scene.look("status", "-o", "json").output or "{}")
        problems = [it for it in status.get("problems", []) if not self.is_expected(it)]
        diagnoses = [self.scene.look("why", name, "-n", namespace).text for namespace, name in ASKED]
        diagnoses = [it for it in diagnoses if not is_only_about_the_repository(it)]
        return Statement(problems, alerts, diagnoses, has_answered=True)

    def follow(self, statement: Statement) -> bool:
        """Follows the first hint that applies, and returns whether there was one."""
        scene = self.scene
        if any(self.repair(machine) for machine in self.failing_machines()):
            return True

        # A command that has failed may ask for another one first.
        text = "\n".join([self.last_error, statement.text, *scene.errors])
        self.last_error = ""
        scene.errors.clear()
        inventory = replace(self.inventory(), newest_backup=self.newest_backup(COMPLETE_BACKUP))
        fixes = [it for it in self.fixes_in(text, inventory, set()) if self.tries[it] < TRIES_MAX]
        if not fixes:
            return False

        scene.shell.note(f"Copepod says:\n{text.strip()}")
        self.run(min(fixes, key=lambda it: self.tries[it] // TRIES_IN_A_ROW))
        return True

    def follow_next_steps(self) -> None:
        """Resumes the users and applies the manifests, if a restore or a recovery has listed those next steps."""
        printed = self.scene.machines.printed
        lines = [line for text in printed for line in text.splitlines()]
        printed.clear()

        if any("`copepod user resume --all`" in line for line in lines):
            self.scene.insist("resume the users", lambda: self.scene.admin("user", "resume", "--all").ok)
        if any(hints.APPLY in hints.commands_in(line, self.inventory()) for line in lines):
            self.scene.insist("apply the manifests, as Copepod has asked", self.scene.apply_shop)

    def inventory(self) -> Inventory:
        machines = self.scene.machines
        names = frozenset(machine.name for machine in machines.all if machine.is_member)
        return Inventory(
            names, tuple(server.endpoint for server in machines.servers()), repository=self.scene.repository
        )

    def fixes_in(self, text: str, inventory: Inventory, read: set[str]) -> Iterator[str]:
        """Yields the fixes in a text. A command that only shows something is replaced by the fixes in its output."""
        for line in text.splitlines():
            commands = list(hints.commands_in(line, inventory))
            # The other commands of the line are alternatives to the one that has just succeeded.
            if any(time.time() < self.succeeded.get(it, 0) + ALERT_LAG_SECONDS for it in commands):
                continue

            for command in commands:
                if command.startswith(READING):
                    if command not in read:
                        read.add(command)
                        yield from self.fixes_in(self.scene.look(*shlex.split(command)).text, inventory, read)
                elif command == hints.APPLY or API_CHANGE.match(command):
                    yield command

    def run(self, command: str) -> None:
        self.tries[command] += 1

        if command == hints.APPLY:
            if self.scene.apply_shop():
                self.record_success(command)
            return

        words = shlex.split(command)
        outcome = self.scene.admin(*words, seconds=45, is_advised=True)
        if flags := consent.accept_flags(outcome.errors):
            outcome = self.scene.admin(*words, *flags, seconds=45, is_advised=True)

        if outcome.ok:
            self.record_success(command)
            self.scene.errors.clear()
        else:
            # A refused plan has its reasons and their fixes on standard output.
            self.last_error = outcome.text

    def record_success(self, command: str) -> None:
        if command not in self.succeeded:
            self.scene.shell.tally.exercise(FOLLOWED_HINTS)
        self.succeeded[command] = time.time()

    def failing_machines(self) -> list[Machine]:
        """Returns the machines that are on, and that Copepod has not reported as ready for a while."""
        machines = self.scene.machines
        ready = {it["metadata"]["name"] for it in self.scene.get("nodes").get("items", []) if is_ready(it)}
        ready |= {server.name for server in machines.servers() if says_ready(server)}
        wanted = [it for it in machines.all if it.is_on and (it.is_member or not it.is_server)]
        failing = [it for it in wanted if it.name not in ready]

        now = time.time()
        self.failing_since = {it.name: self.failing_since.get(it.name, now) for it in failing}
        return [it for it in failing if now > self.failing_since[it.name] + START_SECONDS]

    def repair(self, machine: Machine) -> bool:
        """Follows the first instruction that applies at the end of a machine's log, if there is one."""
        scene = self.scene
        inventory = self.inventory()
        if machine.is_server:
            has_quorum = any(map(says_ready, scene.machines.servers()))
            inventory = replace(inventory, has_quorum=has_quorum, newest_backup=self.newest_backup())

        for line in scene.machines.last_words(machine, lines=3).splitlines():
            if repair := next(hints.repairs_in(line, inventory), None):
                scene.shell.note(f"{machine.name} says: {line}")
                scene.shell.tally.exercise(FOLLOWED_HINTS)
                self.carry_out(repair, machine)
                self.failing_since.clear()
                return True
        return False

    def newest_backup(self, pattern: str = "") -> float:
        """Returns the time of the newest backup whose row in `backup list` matches."""
        listed = self.scene.shell.ask([self.scene.programs.tested, "backup", "list", self.scene.repository]).output
        times = [re.findall(TIME_TAKEN, row)[0] for row in listed.splitlines()[1:] if re.search(pattern, row)]
        return max((datetime.fromisoformat(it).timestamp() for it in times), default=0)

    def carry_out(self, repair: Repair, machine: Machine) -> None:
        scene = self.scene
        if repair.deleted_file:
            scene.shell.must("rm", "-f", machine.directory / repair.deleted_file)
        if repair.empties_directory:
            scene.machines.wipe(machine)

        if repair.command and repair.is_for_intact_server:
            self.stop(machine)
            self.run_on(next(it for it in scene.machines.servers() if it is not machine), repair.command)
        elif repair.command:
            self.run_on(machine, repair.command)
        elif repair.needs_token:
            scene.insist(f"join {machine.name}", lambda: scene.join(machine))
        elif repair.needs_address:
            self.stop(machine)
            machine.ticket = {"COPEPOD_SERVER": scene.machines.servers()[0].endpoint}
            scene.machines.start(machine)

    def stop(self, machine: Machine) -> None:
        with self.scene.machines.lock:
            machine.is_on = False
            self.scene.machines.kill(machine)

    def run_on(self, server: Machine, command: str) -> None:
        """Restores or recovers a server, and starts it."""
        scene = self.scene
        words = shlex.split(command)
        if command == "restore":
            # The newest backup may be of the cluster that an earlier step has restored.
            words += [scene.repository, "--yes"]

        self.stop(server)
        if not scene.machines.run_on(server, *words).ok:
            scene.machines.start(server)
        elif command == "restore" or "--accept-data-loss" in words:
            scene.go_on_alone(server, scene.newest_state())
        else:
            scene.go_on_alone(server, time.time() - READY_SECONDS)


def rescue(scene: Scene) -> None:
    """Restores what is missing after the advice has failed, so that the other rules can still be judged."""
    nodes = {it["metadata"]["name"] for it in scene.get("nodes").get("items", [])}
    for lost in sorted(nodes - {machine.name for machine in scene.machines.nodes()}):
        scene.admin("restore", scene.repository, "--lost-node", lost, "--yes", seconds=45)
    scene.admin("restore", scene.repository, "--volumes", "all", seconds=45)


def is_only_about_the_repository(diagnosis: str) -> bool:
    present = diagnosis.split(", earlier, at ", maxsplit=1)[0].splitlines()
    findings = [line for line in present if line.startswith("  ") and not line.startswith(("  hint:", "  note:"))]
    return bool(findings) and all(LOCAL_REPOSITORY in line for line in findings)

"""The operator after the faults, who runs only the commands that Copepod names."""

import itertools
import json
import math
import re
import shlex
import time
from collections import Counter
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from qualification.stories.application import CLAIM
from qualification.stories.data_steps import is_ready
from qualification.stories.machines import HOST_DISK_ALERT, Machine
from qualification.stories.scene import Period, Scene

ASKED = [
    ("shop", "deployment/web"),
    ("shop", "statefulset/db"),
    ("shop", f"pvc/{CLAIM}"),
    ("shop", "cronjob/report"),
    ("blog", "deployment/posts"),
    ("blog", "deployment/front"),
    ("default", "backupschedule/minutely"),
]

# Commands whose output may name further ones.
READING = ("why", "server list", "volume list", "upgrade status", "ca status")

# The commands that the operator will run, those that lose least first. The others give up data or only show something.
CURES = (
    "uncordon",
    "backup resume",
    "volume adopt",
    "volume promote",
    "restore",
    "delete node",
    "server remove",
    "delete pod",
    "delete job",
    "rollout restart",
    "rollout undo",
    "rollback",
    "undo",
    "encryption rotate",
    "upgrade",
    "volume delete",
)

# Cures that are for machines that are gone for good. Only the operator knows which are.
GIVING_UP = re.compile(r"(?:--lost-node|promote.*--node|delete node|server remove)[ /]([sn]\d+)")

# What an agent asks to be deleted when it has missed a change of the CA.
MEMBERSHIP = "identity/membership.json"

PLACEHOLDER = re.compile(r"\b[A-Z]{2,}\b")

# Without a write for so long, the control plane was away.
GAP_SECONDS = 10

# A command that has not helped is not tried for ever.
TRIES_MAX = 3

# An alert ends or changes this long after its cause, so it may still name a command that has done its work.
ALERT_LAG_SECONDS = 60

# The repository stands for a share, but is a directory of the machine that runs the lab, and is reported as such.
LOCAL_REPOSITORY = "on the same machine as the cluster"


@dataclass(frozen=True)
class Statement:
    """What Copepod says of the cluster."""

    alerts: list[dict[str, Any]]
    diagnoses: list[str]
    has_answered: bool

    @property
    def is_all_clear(self) -> bool:
        return self.has_answered and not self.alerts and all("no known problem" in it for it in self.diagnoses)

    @property
    def text(self) -> str:
        alerts = [f"{it['name']}: {it['message']}; {it['cure']}" for it in self.alerts]
        return "\n".join(alerts + [it.strip() for it in self.diagnoses if "no known problem" not in it])


def commands_in(text: str) -> list[str]:
    return [" ".join(found.split()) for found in re.findall(r"`copepod ([^`]+)`", text)]


def time_of_recovery(advice: str) -> float:
    """Of the state that a recovery says it would keep. The time has whole seconds."""
    stated = re.findall(r"keeps the state of (\S+Z)", advice)
    return datetime.fromisoformat(stated[-1]).timestamp() - 1 if stated else -math.inf


class Operator:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.tries: Counter[str] = Counter()
        self.succeeded: dict[str, float] = {}
        self.mended: dict[str, float] = {}

    def alerts(self) -> list[dict[str, Any]] | None:
        outcome = self.scene.look("alerts", "-o", "json")
        if not outcome.ok:
            return None
        alerts = [it for it in json.loads(outcome.output)["alerts"] if "ended" not in it]
        alerts = [it for it in alerts if it["name"] != HOST_DISK_ALERT]
        alerts = [it for it in alerts if it["name"] != "VolumeNotBackedUp" or LOCAL_REPOSITORY not in it["message"]]
        # This one reports an outage that is over, and the API's writer knows whether there was one.
        times = [it.ended for it in self.scene.record.objects]
        had_gap = any(later - earlier > GAP_SECONDS for earlier, later in itertools.pairwise(times))
        return [it for it in alerts if it["name"] != "ControlPlaneWasDown" or not (had_gap or self.scene.setbacks)]

    def inquire(self) -> Statement:
        alerts = self.alerts()
        if alerts is None:
            return Statement([], [self.scene.look("server", "list").text], has_answered=False)
        unready = [it["metadata"]["name"] for it in self.scene.get("nodes").get("items", []) if not is_ready(it)]
        asked = ASKED + [("default", f"node/{name}") for name in unready]
        diagnoses = [self.scene.look("why", name, "-n", namespace).text for namespace, name in asked]
        diagnoses = [it for it in diagnoses if not is_only_about_the_repository(it)]
        return Statement(alerts, diagnoses, has_answered=True)

    def follow(self, statement: Statement, has_all_data: bool) -> bool:
        """Runs one cure. False if there is none."""
        scene = self.scene
        if any(self.mend(machine) for machine in scene.machines.all if machine.is_on):
            return True
        named = commands_in("\n".join([statement.text, scene.look("server", "list").text, *scene.errors]))
        scene.errors.clear()
        for reading in {it for it in named if it.startswith(READING) and not PLACEHOLDER.search(it)}:
            named += commands_in(scene.look(*shlex.split(reading)).text)
        wanted = [it for cure in CURES for it in named if it.startswith(cure) and self.is_wanted(it, has_all_data)]
        if wanted:
            scene.shell.note(f"Copepod says:\n{statement.text}")
            # One that has failed may need another one first.
            self.run(min(wanted, key=lambda it: self.tries[it]))
        return bool(wanted)

    def is_wanted(self, command: str, has_all_data: bool) -> bool:
        members = {machine.name for machine in self.scene.machines.all if machine.is_member}
        return (
            self.tries[command] < TRIES_MAX
            and time.time() > self.succeeded.get(command, 0) + ALERT_LAG_SECONDS
            and not PLACEHOLDER.search(command)
            and not members.intersection(GIVING_UP.findall(command))
            and not command.startswith(("volume adopt", "restore") if has_all_data else "volume delete")
            and "--claim" not in command
            and not (command.startswith("volume promote") and "--node" not in command and self.has_all_nodes())
        )

    def has_all_nodes(self) -> bool:
        """No node has lost its data or was given up, so nothing calls for an older copy."""
        nodes = [machine for machine in self.scene.machines.all if not machine.is_server]
        return all(node.is_member for node in nodes) and not self.scene.excuses.lost_rows

    def run(self, command: str) -> None:
        self.tries[command] += 1
        words = shlex.split(command)
        began = time.time()
        # Without a terminal, a command names the flag that answers its question.
        outcome = self.scene.admin(*words, seconds=45)
        if "--yes" in outcome.errors:
            outcome = self.scene.admin(*words, "--yes", seconds=45)
        if "PVC blog/posts: waiting for pod" in outcome.text:
            # The operator has stopped it, to mend the second team's own volume.
            nodes = self.scene.machines.nodes()
            self.scene.excuses.ended_pods += [Period(began, time.time(), node.name) for node in nodes]
        if outcome.ok:
            self.succeeded[command] = time.time()

    def rescue(self) -> None:
        """Restores what is missing without advice, so that the other rules can still be judged."""
        scene = self.scene
        nodes = {it["metadata"]["name"] for it in scene.get("nodes").get("items", [])}
        for lost in sorted(nodes - {machine.name for machine in scene.machines.nodes()}):
            scene.admin("restore", scene.repository, "--lost-node", lost, "--yes", seconds=45)
        scene.admin("restore", scene.repository, "--volumes", "all", seconds=45)

    def mend(self, machine: Machine) -> bool:
        """Does what a server or agent that cannot work says in its log. The operator knows where the backups are."""
        scene, machines = self.scene, self.scene.machines
        last_words = machines.last_words(machine, lines=3)
        named = commands_in(last_words)
        if time.time() < self.mended.get(machine.name, 0) + 20:
            return False
        endpoints = [server.endpoint for server in machines.servers()]
        knows_a_server = any(it in last_words for it in endpoints)
        knows_no_server = "with --server" in last_words and not knows_a_server
        is_alone = machine.is_server and machine.is_member and len(machines.servers()) < 3
        recoveries = [it for it in named if it.startswith("server recover")]
        kept = time_of_recovery(last_words) if "--accept-data-loss" in last_words else time.time() - 6
        # The manual: restore a backup that is newer than what a recovery keeps.
        if is_alone and recoveries and kept >= scene.backed_up:
            machine.is_on = False
            machines.kill(machine)
            machines.run_on(machine, *shlex.split(recoveries[0]))
            scene.go_on_alone(machine, kept if kept < time.time() else -1)
        elif is_alone and "restore" in named:
            machines.wipe(machine)
            machines.run_on(machine, "restore", scene.repository)
            scene.go_on_alone(machine, scene.backed_up)
        elif any(it.startswith("token create") for it in named) and (machine.is_member or not machine.is_server):
            if machine.is_server:
                machines.wipe(machine)
            scene.insist(f"join {machine.name}", lambda: scene.join(machine))
        elif f"delete {MEMBERSHIP}" in last_words and not machine.is_server:
            (machine.directory / MEMBERSHIP).unlink(missing_ok=True)
            scene.insist(f"join {machine.name}", lambda: scene.join(machine))
        elif "failed to join" in last_words and not knows_a_server and machine.is_member and not machine.is_server:
            # Its server was given up before it had joined.
            scene.insist(f"join {machine.name}", lambda: scene.join(machine))
        elif knows_no_server and machine.is_member and not machine.is_server:
            with machines.lock:
                machine.ticket = {"COPEPOD_SERVER": endpoints[0]}
                machines.kill(machine)
                machines.start(machine)
        else:
            return False
        self.mended[machine.name] = time.time()
        return True


def is_only_about_the_repository(diagnosis: str) -> bool:
    present = diagnosis.split(", earlier, at ", maxsplit=1)[0].splitlines()
    findings = [line for line in present if line.startswith("  ") and not line.startswith(("  hint:", "  note:"))]
    return bool(findings) and all(LOCAL_REPOSITORY in line for line in findings)

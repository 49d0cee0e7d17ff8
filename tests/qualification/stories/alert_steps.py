"""Faults that last until their alert reaches the receiver, or is overdue."""

import json
import math
import time
from pathlib import Path

from qualification.stories import alert_rules, world_steps
from qualification.stories.alert_rules import DATABASE, SITE
from qualification.stories.cluster_steps import names, require_all_servers
from qualification.stories.history import Period
from qualification.stories.scene import NotPossible, Scene, StepKind, Turn, within
from qualification.stories.witnesses import Fault


def await_alert(scene: Scene, turn: Turn) -> None:
    """Causes one fault, which the step's seed selects. Faults with quick alerts are more frequent."""
    require_all_servers(scene)
    faults = [full_server_disk, hanging_server_disk, full_node_disk] * 2
    faults += [stopped_agent, crashing_database, missing_service, missing_repository]
    if len(scene.machines.servers()) >= 3:
        faults += [stopped_server, lost_quorum]

    faults[turn.step.seed % len(faults)](scene, turn)


def await_alerts_of_outages(scene: Scene) -> None:
    """Leaves the present outages alone until each has its alert, or that is overdue."""

    def is_settled() -> bool:
        now = time.time()
        outages = [it for it in alert_rules.observed_outages(scene.record, now) if it.ended == now]
        return all(is_decided(scene, outage) for outage in outages)

    time.sleep(alert_rules.GAP_SECONDS)
    within(max(alert_rules.WAIT_SECONDS.values()) + alert_rules.DELIVERY_SECONDS, is_settled)


def is_decided(scene: Scene, fault: Fault) -> bool:
    due = alert_rules.deadline(fault, scene.record, time.time())
    return min(alert_rules.arrival(fault, scene.record), due) < math.inf


def hold(scene: Scene, fault: Fault) -> None:
    fault.is_awaited = True
    with scene.record.during(fault):
        # An interruption moves the deadline.
        within(2 * alert_rules.allowed_seconds(fault), lambda: is_decided(scene, fault))

    delay = alert_rules.arrival(fault, scene.record) - fault.began
    outcome = f"arrived after {delay:.1f} s" if delay < math.inf else "has not arrived"
    scene.shell.note(f"the alert for {fault.description} {outcome}")


def full_server_disk(scene: Scene, turn: Turn) -> None:
    server = turn.pick(scene.machines.servers())
    with world_steps.filled_disk(scene, server):
        hold(scene, Fault.full_disk(server))


def full_node_disk(scene: Scene, turn: Turn) -> None:
    node = turn.pick_node()
    with world_steps.filled_disk(scene, node):
        hold(scene, Fault.full_disk(node))


def hanging_server_disk(scene: Scene, turn: Turn) -> None:
    server = turn.pick(scene.machines.servers())
    with world_steps.silenced(scene, server), scene.machines.frozen_disk(server):
        scene.shell.note(f"fsfreeze {server.directory}")
        hold(scene, Fault.of(server, "a hanging disk", "ServerStalled"))


def stopped_agent(scene: Scene, turn: Turn) -> None:
    node = turn.pick_node()
    with world_steps.killed(scene, node):
        hold(scene, Fault.down(node))


def stopped_server(scene: Scene, turn: Turn) -> None:
    server = turn.pick(scene.machines.servers())
    with world_steps.killed(scene, server):
        hold(scene, Fault.down(server))


def lost_quorum(scene: Scene, turn: Turn) -> None:
    survivor = turn.pick(scene.machines.servers())
    others = [it for it in scene.machines.servers() if it is not survivor]
    with world_steps.killed(scene, *others):
        hold(scene, Fault("a lost quorum", {("QuorumLost", f"server/{survivor.name}")}, machines=names(others)))


def crashing_database(scene: Scene, turn: Turn) -> None:
    pod = {"containers": [{"name": "db", "command": ["sh", "-c", "exit 1"]}]}
    if not scene.team("patch", "statefulset/db", "-p", json.dumps({"spec": {"template": {"spec": pod}}})).ok:
        raise NotPossible("the database cannot be changed")

    hold(scene, Fault("a crashing database", {("KubePodCrashLooping", DATABASE)}))
    # As in Kubernetes, a StatefulSet does not replace a pod that never became ready.
    scene.insist("fix the database", lambda: scene.apply_database() and scene.team("delete", "pod/db-0").ok)
    fixed = time.time()
    within(20 * scene.slowness, lambda: scene.record.rows[-1].began > fixed)


def missing_service(scene: Scene, turn: Turn) -> None:
    if not scene.team("delete", "service/web").ok:
        raise NotPossible("the Service cannot be deleted")

    hold(scene, Fault("a site that is down", {("SiteDown", SITE)}))
    scene.insist("apply what Git has", scene.apply_shop)


def missing_repository(scene: Scene, turn: Turn) -> None:
    """Puts a file in the place of the repository, so that no backup can be written."""
    repository = Path(scene.repository)
    aside = repository.with_suffix(".aside")
    scene.shell.note(f"mv {repository} {aside} && touch {repository}")
    suspension = Period(time.time())
    scene.history.suspensions.append(suspension)
    repository.rename(aside)
    repository.touch()
    try:
        hold(scene, Fault("failing backups", {("BackupFailed", "backupschedule/minutely")}))
    finally:
        scene.shell.must("rm", "-r", repository)
        scene.shell.must("mv", aside, repository)
        suspension.ends = time.time()

    scene.back_up()


# It is not drawn, because every story begins with it.
STEPS = {"await-alert": StepKind(0, await_alert)}

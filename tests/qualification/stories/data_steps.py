"""What an operator does with volumes and backups."""

import math
import os
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from qualification.stories import application
from qualification.stories.application import CLAIM, LOG_CLAIM
from qualification.stories.copies import (
    CONTINUATION_SECONDS,
    COPY_SECONDS,
    SCHEDULE_SECONDS,
    SETTLE_SECONDS,
    STANDBY_SECONDS,
)
from qualification.stories.history import DATABASE, Copy, Period
from qualification.stories.machines import Machine
from qualification.stories.rules import CONTACT_SECONDS
from qualification.stories.scene import NotPossible, Scene, StepKind, Turn, within
from qualification.stories.tally import Check

STANDBYS = Check(1, "requested standbys that were looked for on the disks")
STANDBY_UPDATES = Check(1, "updates of a standby that were awaited on the disks")
LIVE_PROMOTIONS = Check(2, "promotions while the old database still ran")

# Until this chore is done, the newest backup may lack the database or the present CA.
NEW_BACKUP = "take a new backup"

# A step risks the database only if at most this many rows are in no backup. The client writes up to five a second.
EXPOSED_ROWS_MAX = 5 * SCHEDULE_SECONDS

# A step waits at most this long for the update of a standby. One that is due later is not checked.
STANDBY_WAIT_SECONDS = 300


def require_backup(scene: Scene) -> None:
    if NEW_BACKUP in scene.chores or "deletion" in scene.claimed:
        raise NotPossible("no backup is known to fit the cluster")


def require_spare_node(scene: Scene) -> None:
    """Adds a node if fewer than two would be left."""
    if len(scene.machines.nodes()) >= 3:
        return

    node = scene.add_machine("nodes")
    if not node.is_member or not within(15 * scene.slowness, lambda: is_ready(scene.get("node", node.name))):
        raise NotPossible(f"too few nodes would be left, because {node.name} has not joined")


def maybe_back_up(scene: Scene, turn: Turn) -> None:
    """Takes a backup before a loss unless a recent one should exist, so that few rows may be lost."""
    require_backup(scene)
    relies_on_schedule = turn.dice.random() < 0.5 and scene.copies(DATABASE).has_recent_scheduled_backup(time.time())
    if not relies_on_schedule and time.time() > scene.backed_up + 10:
        scene.back_up(20)

    if scene.copies(DATABASE).writes_without_backup(time.time()) > EXPOSED_ROWS_MAX:
        raise NotPossible("the backup has failed, so a loss would excuse too many rows")


def expect_writes(turn: Turn, command: str, node: str | None = None) -> None:
    done, rows = time.time(), turn.scene.record.rows

    def takes_writes() -> bool:
        return rows[-1].began > done and node in (None, rows[-1].machine)

    turn.expect(f"the database takes no writes after `{command}`", takes_writes, f"on {node or 'any node'}")


def delete_claim(scene: Scene, turn: Turn) -> None:
    """A mistake. The team notices it some steps later, and follows the advice to get the data back."""
    with scene.claim("deletion", "database"):
        volume = scene.get("pvc", CLAIM, "-n", "shop").get("spec", {}).get("volumeName")
        if not volume or NEW_BACKUP in scene.chores:
            raise NotPossible("the PVC is not as it should be")
        scene.excuses.new_database = True
        scene.history.standby_lapses.append(time.time())
        deletion = Period(time.time())
        scene.history.operations.append(deletion)
        scene.history.moves.append(deletion)
        scene.history.deletions.append(deletion)

        def is_back() -> bool:
            claim, row = scene.get("pvc", CLAIM, "-n", "shop"), scene.record.rows[-1]
            is_kept = bool(claim) and "deletionTimestamp" not in claim["metadata"]
            return is_kept and time.time() < row.ended + 1 and not row.is_in_new_database

        def take_back() -> bool:
            if not is_back():
                adoption = scene.admin("volume", "adopt", volume, "--yes", seconds=45)
                # Only a node that lost its disk excuses that the files are gone.
                is_destroyed = scene.copies(DATABASE).destructions() and "no node that answers has" in adoption.errors
                if not adoption.ok and not (
                    is_destroyed and overwrite_database(scene, 45, *restore_command(scene), "--id", scene.backup_id)
                ):
                    return False
            if not within(10 * scene.slowness, is_back):
                return False
            deletion.ends = time.time()
            return scene.back_up()

        scene.team("delete", "pvc", CLAIM, "--no-wait", seconds=turn.seconds)
        turn.hold()
        scene.insist(NEW_BACKUP, take_back)


def prune(scene: Scene, turn: Turn) -> None:
    """The database's manifest is left out by mistake."""
    with scene.claim("deletion", "database"):
        file = application.write_manifests(scene.files / "pruned.yaml", [application.cron_job(scene.witnesses.url)])
        pruned = scene.team("apply", "-f", file, "--set", "data", "--prune", "--force", seconds=turn.seconds).ok
        turn.hold()
        if pruned and turn.was_alone() and scene.team("undo", "last", "--yes").ok:
            turn.expect("an undone prune leaves no StatefulSet", lambda: bool(scene.get("sts/db", "-n", "shop")), "db")
        scene.insist("apply the database", scene.restart_database)


def drain(scene: Scene, turn: Turn) -> None:
    node = turn.pick_node()
    if not set(schedulable_nodes(scene)) - {node.name}:
        raise NotPossible("no other node would take the pods")
    moves = ["--move-volumes"] * (turn.dice.random() < 0.7)
    with scene.explaining(scene.excuses.ended_pods, node):
        drained = run_drain(scene, turn, node, *moves)
        if drained:
            turn.expect("a drained node has pods", lambda: not pods_on(scene, node), node.name)
        turn.hold()
    # After a failed drain with moves, the manual promises that the pods run without this.
    if drained or not moves:
        scene.insist(f"uncordon {node.name}", lambda: uncordon(scene, node))


def run_drain(scene: Scene, turn: Turn, node: Machine, *flags: str) -> bool:
    command = ("drain", node.name, *flags, "--yes", "--timeout", "40s")
    outcome = scene.admin(*command, seconds=turn.seconds or 50)
    if outcome.status is None and turn.seconds:
        # The leader continues the drain, and the same command follows it again.
        outcome = scene.admin(*command, seconds=50)
    return outcome.ok


def uncordon(scene: Scene, node: Machine) -> bool:
    return not node.is_member or scene.admin("uncordon", node.name).ok


def pods_on(scene: Scene, node: Machine) -> list[str]:
    pods = [pod for pod in scene.get("pods", "-A").get("items", []) if pod["spec"].get("nodeName") == node.name]
    return [pod["metadata"]["name"] for pod in pods if pod["status"]["phase"] == "Running"]


def move(scene: Scene, turn: Turn) -> None:
    target = turn.pick([it for it in scene.machines.nodes() if it.name != scene.record.rows[-1].machine])
    outcome = scene.admin("volume", "move", CLAIM, "-n", "shop", "--to", target.name, seconds=turn.seconds or 45)
    if outcome.ok:
        expect_writes(turn, "volume move", target.name)
    elif outcome.status is None and turn.dice.random() < 0.5:
        # Otherwise the leader continues the move during the next steps.
        if scene.admin("volume", "cancel", CLAIM, "-n", "shop", seconds=30).ok:
            expect_writes(turn, "volume cancel")


def back_up(scene: Scene, turn: Turn) -> None:
    require_backup(scene)
    if scene.back_up(turn.seconds or 45):
        turn.expect("a backup cannot be restored", lambda: scene.look("restore", scene.repository, "--check").ok, "")


def restore_volume(scene: Scene, turn: Turn) -> None:
    command = restore_command(scene)
    if turn.dice.random() < 0.5:
        # The leader carries this one out, from the schedule's repository.
        command = ("volume", "restore", *database_claims(scene))

    with scene.claim("database"):
        maybe_back_up(scene, turn)
        if overwrite_database(scene, turn.seconds or 45, *command):
            expect_writes(turn, "restore")


def database_claims(scene: Scene) -> tuple[str, ...]:
    return (CLAIM, LOG_CLAIM) if scene.witnesses.has_two_volumes else (CLAIM,)


def restore_command(scene: Scene) -> tuple[str, ...]:
    selector = "app=db" if scene.witnesses.has_two_volumes else f"metadata.name={CLAIM}"
    return "restore", scene.repository, "--volumes", selector


def overwrite_database(scene: Scene, seconds: float, *command: str) -> bool:
    """The command stops and starts the database itself."""
    return scene.admin(*command, "-n", "shop", "--overwrite", "--in-use", seconds=seconds).ok


def lost_node(scene: Scene) -> Machine | None:
    """Returns a node that is gone, but that the cluster still lists."""
    names = {it["metadata"]["name"] for it in scene.get("nodes").get("items", [])}
    return next((it for it in scene.machines.all if not it.is_member and not it.is_on and it.name in names), None)


def give_up(scene: Scene, turn: Turn, *command: str) -> None:
    """Gives up a node that is lost, or else one that has just failed. That one may come back."""
    require_backup(scene)
    node = lost_node(scene)
    if node is None:
        require_spare_node(scene)
        node = turn.pick_node(database_chance=0.8)

    with scene.claim(node.name, "database"), scene.explaining(scene.excuses.ended_pods, node):
        if node.is_member:
            scene.machines.power_off(node)
            node.is_member = False
        scene.abandoned(node)
        within(15 * scene.slowness, lambda: not is_ready(scene.get("node", node.name)))
        scene.admin(*command, node.name, "--yes", seconds=turn.seconds or 45)


def restore_node(scene: Scene, turn: Turn) -> None:
    if not lost_node(scene):
        maybe_back_up(scene, turn)
    give_up(scene, turn, "restore", scene.repository, "--lost-node")


def prepare_promotion(scene: Scene, turn: Turn) -> None:
    """Makes a recent copy: usually a standby for the first promotion, and a backup for later ones."""
    require_backup(scene)
    if not scene.has_requested_standby and turn.dice.random() < 0.85:
        # A later fault may take the standby, and must not excuse all rows.
        maybe_back_up(scene, turn)
        request_standby(scene)
    elif not scene.history.first_standby or time.time() > scene.history.first_standby.complete + COPY_SECONDS:
        maybe_back_up(scene, turn)


def promote(scene: Scene, turn: Turn) -> None:
    if not lost_node(scene):
        prepare_promotion(scene, turn)
    give_up(scene, turn, "volume", "promote", "--node")


def promote_cut_off(scene: Scene, turn: Turn) -> None:
    """Promotes the volumes of a node whose pods keep running. The node must stop them when it is connected again."""
    require_spare_node(scene)
    prepare_promotion(scene, turn)
    node = turn.pick_node(database_chance=1)
    with scene.claim(node.name, "database"), scene.explaining(scene.excuses.ended_pods, node), ExitStack() as fences:
        last = scene.record.rows[-1]
        was_running = last.machine == node.name and time.time() < last.ended + 2

        # The manual: make sure that clients cannot reach the node.
        fences.enter_context(blocked(scene, node, "story_clients", scene.machines.host_address))
        with blocked(scene, node, "story_machines", "0.0.0.0/0"):
            within(20 * scene.slowness, lambda: not is_ready(scene.get("node", node.name)))
            scene.abandoned(node)
            promoted = scene.admin("volume", "promote", "--node", node.name, "--yes", seconds=turn.seconds or 45).ok

        if not has_found_server(scene):
            # The old pods may still run, so the operator switches the node off before clients can reach it.
            scene.machines.power_off(node)
            node.is_member = False
        elif promoted and was_running:
            scene.shell.tally.exercise(LIVE_PROMOTIONS)


def has_found_server(scene: Scene) -> bool:
    """Waits until a node that was connected again must have learnt what it missed. False if a fault interferes."""
    began = time.time()
    if not within(2 * CONTACT_SECONDS, lambda: sum(it.began > began for it in scene.record.objects) >= CONTACT_SECONDS):
        return False

    servers = {it.name for it in scene.machines.all if it.is_server}
    faults = scene.excuses.ended_pods + scene.excuses.silences
    is_disturbed = any(it.machine in servers and it.ends > began for it in faults)
    return not is_disturbed and not any(at > began - CONTINUATION_SECONDS for at in scene.setbacks)


@contextmanager
def blocked(scene: Scene, node: Machine, table: str, addresses: str) -> Iterator[None]:
    """Drops the packets between the addresses and a node, including its pods."""
    incoming = f'type filter hook prerouting priority -300; iifname "eth0" ip saddr {addresses} drop;'
    outgoing = f'type filter hook postrouting priority 300; oifname "eth0" ip daddr {addresses} drop;'
    chains = f"chain incoming {{ {incoming} }}; chain outgoing {{ {outgoing} }};"
    scene.machines.in_network_of(node, "nft", f"table inet {table} {{ {chains} }}")
    try:
        yield
    finally:
        scene.machines.in_network_of(node, "nft", f"delete table inet {table}")


def ask_for_standby(scene: Scene, turn: Turn) -> None:
    request_standby(scene)
    await_standby_update(scene)
    turn.hold()


def request_standby(scene: Scene) -> None:
    """Asks for a standby. After the first request, it waits until the standby is due and looks for its files."""
    claim = application.manifest("v1", "PersistentVolumeClaim", CLAIM)
    claim["metadata"]["annotations"] = {"copepod.io/standby": f"{STANDBY_SECONDS}s"}
    file = application.write_manifests(scene.files / "standby.yaml", [claim])

    began = time.time()
    with scene.claim("standby request"):
        is_first = not scene.has_requested_standby
        scene.has_requested_standby = True
        if not scene.team("apply", "-f", file).ok or not is_first:
            return

    def is_reported() -> bool:
        return bool(re.search(r"\(\w+ old\b", scene.look("get", "pvc", CLAIM, "-n", "shop").output))

    def is_unhindered() -> bool:
        return scene.copies(DATABASE).was_calm(min(began + SETTLE_SECONDS, time.time()), time.time())

    def is_decided() -> bool:
        return is_reported() or (time.time() > began + SETTLE_SECONDS and not is_unhindered())

    # Copepod's report can only make the standby due earlier.
    within(SETTLE_SECONDS + COPY_SECONDS, is_decided)
    unchanged = {it.name for it in scene.machines.nodes()} - scene.changed_machines
    has_second_node = len(unchanged.union(schedulable_nodes(scene))) > 1
    if not is_reported() and not (is_unhindered() and has_second_node):
        return
    scene.history.first_standby = Copy(began, time.time())

    nodes = [it.name for it in scene.machines.nodes() if has_database_files(it)]
    if not any(it.ends > began for it in scene.excuses.ended_pods):
        scene.shell.tally.exercise(STANDBYS)
        if len(nodes) < 2:
            scene.violate(1, "a requested standby is not made", f"the database's files are only on {', '.join(nodes)}")


def await_standby_update(scene: Scene) -> None:
    """Waits until the standby's files on the disks change, unless something happens that may prevent an update."""
    began = time.time()
    updated = standby_time(scene)
    if updated is None:
        return

    def is_owed() -> bool:
        copies, now = scene.copies(DATABASE), time.time()
        is_calm = now < began + SETTLE_SECONDS or copies.was_calm(began + SETTLE_SECONDS, now)
        return is_calm and copies.standby(now) > -math.inf

    def is_updated() -> bool:
        return (standby_time(scene) or updated) > updated

    def is_overdue() -> bool:
        due = scene.copies(DATABASE).next_standby_update(updated)
        return time.time() > max(due, began + SETTLE_SECONDS + COPY_SECONDS)

    within(STANDBY_WAIT_SECONDS * scene.slowness, lambda: is_updated() or is_overdue() or not is_owed())
    if is_owed() and (is_updated() or is_overdue()):
        scene.shell.tally.exercise(STANDBY_UPDATES)
        if not is_updated():
            details = f"its newest write is from {updated - scene.shell.began:.1f} s"
            scene.violate(1, "a standby is not updated", details)


def standby_time(scene: Scene) -> float | None:
    """Returns the time of the last write that has reached another node. Copies keep the modification times of files."""
    others = [it for it in scene.machines.nodes() if it.name != scene.record.rows[-1].machine]
    times = []
    for node in others:
        for folder, _, files in os.walk(node.directory / "storage" / ".standby"):
            if folder.endswith("/pg/pg_wal"):
                # An update may replace the files meanwhile.
                with suppress(OSError):
                    times += [Path(folder, name).stat().st_mtime for name in files]
    return max(times, default=None)


def has_database_files(node: Machine) -> bool:
    # This ignores folders that vanish or cannot be read.
    return any(folder.endswith("/pg/global") and "pg_control" in files for folder, _, files in os.walk(node.directory))


def schedulable_nodes(scene: Scene) -> list[str]:
    nodes = scene.get("nodes").get("items", [])
    return [it["metadata"]["name"] for it in nodes if is_ready(it) and not it["spec"].get("unschedulable")]


def is_ready(found: dict[str, dict[str, list[dict[str, str]]]]) -> bool:
    conditions = found.get("status", {}).get("conditions", [])
    return any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)


STEPS = {
    "delete-claim": StepKind(2, delete_claim),
    "prune": StepKind(1, prune),
    "drain": StepKind(4, drain),
    "move": StepKind(5, move),
    "backup": StepKind(3, back_up),
    "restore-volume": StepKind(2, restore_volume),
    "restore-node": StepKind(3, restore_node),
    "standby": StepKind(2, ask_for_standby),
    "promote": StepKind(4, promote),
    "promote-cut-off": StepKind(4, promote_cut_off),
}

"""Runs one story on a local cluster."""

import math
import shutil
import tempfile
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

from qualification.lab import Failure, Lab, wait_for
from qualification.stories import (
    alert_rules,
    alert_steps,
    application,
    cluster_steps,
    data_steps,
    interruption,
    losses,
    rules,
    team_steps,
    world_steps,
)
from qualification.stories.advice import Operator, rescue
from qualification.stories.health import Health, backups, outages
from qualification.stories.history import Period
from qualification.stories.kinds import Setting, Verdict
from qualification.stories.machines import Machines
from qualification.stories.plot import Step, Story
from qualification.stories.scene import NotPossible, Scene, Turn, within
from qualification.stories.shell import Shell
from qualification.stories.witnesses import Witnesses

STEPS = team_steps.STEPS | data_steps.STEPS | cluster_steps.STEPS | world_steps.STEPS | alert_steps.STEPS

# Commands are expected to fail during these steps, and shortly afterwards.
DISRUPTIVE_STEPS = {
    *world_steps.STEPS,
    *alert_steps.STEPS,
    "bad-release",
    "delete-claim",
    "restore-state",
    "recover-quorum",
    "replace-server",
    "replace-node",
}
AFTER_DISRUPTION_SECONDS = 15

# How long each stage of the setup may take.
SETUP_SECONDS = 120

# From the end of the faults until everything works. Then the schedules need their next minute, and alerts end after 30 s.
RECOVERY_SECONDS = 120
CALMING_SECONDS = 100

# Steps check little while the database is down. After this many steps and seconds without a row, the operator repairs it.
OUTAGE_STEPS = 4
OUTAGE_SECONDS = 20
REPAIR_SECONDS = 40

# A node aborts a connection after 15 s of silence, and then the subscriber connects again.
RECONNECT_SECONDS = 30

# Disks are files in memory, so that the machine's own disk does not slow them.
DISKS = "/dev/shm"


def tell(story: Story, setting: Setting) -> Verdict:
    programs, directory = setting.programs, setting.directory
    lab = Lab(programs.tested, setting.lab)
    shell = Shell(lab.environment, directory / "commands.sh")
    shell.write(f"export COPEPOD_LAB={lab.name}\n")
    has_clocks = any(step.name == "wrong-clock" for step in story.steps)
    with tempfile.TemporaryDirectory(dir=DISKS, prefix="story-") as disks:
        machines = Machines(lab, shell, Path(disks), programs.clock_library if has_clocks else None)
        try:
            machines.up(story.servers, (story.begins_released and programs.released) or programs.tested)
            witnesses = Witnesses(machines, story.has_two_volumes)
            try:
                slowness = max(1, setting.recovery_seconds / RECOVERY_SECONDS)
                scene = Scene(machines, witnesses, programs, directory, slowness)
                play(scene, story, setting.recovery_seconds)
            finally:
                witnesses.end()
        finally:
            if (lab.directory / "log").exists():
                shutil.copytree(lab.directory / "log", directory / "logs")
            machines.down()
    return Verdict(scene.violations, shell.tally)


def play(scene: Scene, story: Story, recovery_seconds: float) -> None:
    set_up(scene)
    began = time.time()
    if story.begins_released:
        scene.program = scene.programs.upgraded
        scene.insist("upgrade again", lambda: scene.admin("upgrade", scene.program, "--hold", seconds=300).ok)
        scene.insist(data_steps.NEW_BACKUP, scene.back_up)
    if any(step.name == "older-copy" for step in story.steps):
        scene.copied_alone = "s1" if story.servers == 1 else None
        for machine in scene.machines.all:
            scene.machines.copy_disk(machine)
    take_steps(scene, story.steps)
    scene.shell.note("the faults have ended")
    faults_ended = time.time()
    # An outage that the team has caused, and has yet to end, may have no alert.
    if story.waits_for_alert and not scene.chores and not scene.machines.printed:
        alert_steps.await_alerts_of_outages(scene)
    recover(scene, recovery_seconds)
    check_subscription(scene)
    if scene.witnesses.crashes:
        raise scene.witnesses.crashes[0]

    alerts = alert_rules.judge(scene.record, scene.shell.began, time.time())
    scene.shell.tally.exercise(alert_rules.OWED_ALERTS, alerts.judged)
    record, zero = scene.record, scene.shell.began
    for violation in (
        *losses.judge(scene, began, faults_ended),
        *rules.stale_watches(record, zero),
        *alerts.violations,
    ):
        scene.violate(violation.rule, violation.kind, violation.details)


def set_up(scene: Scene) -> None:
    def must(*arguments: str | Path) -> str:
        return scene.shell.must(*scene.command(arguments))

    timeout = SETUP_SECONDS * scene.slowness
    wait_for("the servers", lambda: cluster_steps.all_vote(scene), timeout)
    must("image", "build", application.IMAGE, "--directory", scene.programs.image_root, "--env", "PATH=/bin")
    for namespace in ("shop", "blog", "robot"):
        must("create", "namespace", namespace)
    must("create", "serviceaccount", "robot", "-n", "robot")
    must("create", "rolebinding", "robot", "--clusterrole", "edit", "--serviceaccount", "robot:robot", "-n", "robot")
    must("alerts", "add-receiver", "inbox", f"{scene.witnesses.url}/alerts", "--format", "webhook")
    must("apply", "-n", "blog", "-f", application.write_manifests(scene.files / "blog.yaml", application.blog()))
    database = application.database(scene.witnesses.has_two_volumes)
    application.write_manifests(scene.files / "shop.yaml", [database, application.cron_job(scene.witnesses.url)])
    scene.team_token = scene.add_user("ada", "edit") or ""
    if not scene.team_token or not scene.apply_shop():
        raise Failure(f"the shop was not deployed: {scene.errors}")
    scene.witnesses.begin(must("create", "token", "robot", "-n", "robot", "--duration", "8760h"))
    record = scene.record
    wait_for(
        "the application",
        lambda: bool(record.rows and record.posts and record.visits and record.objects) and not outages(scene),
        timeout,
    )
    wait_for("the blog's subscription", scene.witnesses.is_subscribed, timeout)
    wait_for("a backup", scene.back_up, timeout)
    must("backup", "schedule", "minutely", scene.repository, "--cron", "* * * * *", "--volumes", "all", "--no-password")
    wait_for("a scheduled backup", lambda: bool(backups(scene)), timeout)
    # On a busy machine, a scheduled backup may take any time.
    if scene.slowness == 1:
        scene.history.scheduled = time.time()
    scene.errors.clear()


def take_steps(scene: Scene, steps: tuple[Step, ...]) -> None:
    taken = scene.shell.tally.taken
    running: list[tuple[int, Turn, Future[None]]] = []

    def attempt(turn: Turn) -> None:
        """Runs a step. If earlier steps are in its way, it lets them end and tries once more."""
        earlier = [(other, future) for _, other, future in running if other.number < turn.number and not future.done()]
        try:
            STEPS[turn.step.name].run(scene, turn)
        except NotPossible as why:
            if not earlier:
                raise
            scene.shell.note(f"{turn.step.name} waits for the earlier steps: {why}")
            for other, _ in earlier:
                other.may_end.set()
            wait([future for _, future in earlier], timeout=45)
            # The earlier steps may have only just started their machines.
            ended = time.time()
            within(10 * scene.slowness, lambda: is_serving_since(scene, ended))
            STEPS[turn.step.name].run(scene, turn)

    def take(turn: Turn) -> None:
        position = len(taken)
        taken.append(turn.step.name)
        disruption = Period(time.time())
        if turn.step.name in DISRUPTIVE_STEPS:
            scene.disruptions.append(disruption)
        try:
            attempt(turn)
            disruption.ends = time.time() + AFTER_DISRUPTION_SECONDS
        except NotPossible as why:
            scene.shell.note(f"{turn.step.name} is left out: {why}")
            scene.shell.tally.skipped.append((turn.step.name, str(why)))
            taken[position] = ""
            disruption.ends = disruption.begins
        finally:
            with scene.lock:
                scene.steps_running -= 1
            turn.is_holding.set()

    def end_those_before(position: float) -> None:
        due = [it for it in running if it[0] < position]
        for _, turn, _ in due:
            turn.may_end.set()
        for entry in due:
            entry[2].result()
            running.remove(entry)

    step_starts: list[float] = []
    with ThreadPoolExecutor(len(steps) + 1) as threads:
        try:
            for position, step in enumerate(steps):
                interruption.check()
                end_those_before(position)
                if is_long_outage(scene.record.rows[-1].ended, step_starts, time.time()):
                    end_those_before(math.inf)
                    repair_database(scene)
                    step_starts.clear()
                step_starts.append(time.time())

                if not running:
                    scene.do_chores()
                scene.shell.note(f"STEP {position + 1}: {step.name}")
                with scene.lock:
                    scene.steps_begun += 1
                    turn = Turn(scene, step)
                    scene.steps_running += 1
                running.append((position + step.outlasts, turn, threads.submit(take, turn)))
                turn.is_holding.wait(step.head_start if step.outlasts else None)
        finally:
            for _, turn, _ in running:
                turn.may_end.set()
        end_those_before(math.inf)
    taken[:] = filter(None, taken)


def is_serving_since(scene: Scene, since: float) -> bool:
    """Whether the API has taken a write, and all nodes that are on are ready."""
    if scene.record.objects[-1].began <= since:
        return False

    ready = {it["metadata"]["name"] for it in scene.get("nodes").get("items", []) if data_steps.is_ready(it)}
    return all(node.name in ready for node in scene.machines.nodes() if node.is_on)


def is_long_outage(last_row: float, step_starts: list[float], now: float) -> bool:
    return now > last_row + OUTAGE_SECONDS and sum(it > last_row for it in step_starts) >= OUTAGE_STEPS


def repair_database(scene: Scene) -> None:
    """Follows the advice between two steps. If that does not help, the story continues and `recover` judges it."""
    scene.shell.note("the operator repairs the database before the next step")
    operator = Operator(scene)
    began = time.time()
    deadline = began + REPAIR_SECONDS * scene.slowness
    while not within(4, lambda: scene.record.rows[-1].began > began) and time.time() < deadline:
        operator.follow_next_steps()
        scene.do_chores()
        operator.follow(operator.inquire())


def check_subscription(scene: Scene) -> None:
    """No hint tells anybody to restart a client that hangs, so it must have reconnected without help."""
    if not outages(scene) and not within(RECONNECT_SECONDS * scene.slowness, scene.witnesses.is_subscribed):
        scene.violate(4, "a long-lived connection hangs", "the blog's front is not connected to its current posts")


def recover(scene: Scene, recovery_seconds: float) -> None:
    """Follows the advice until everything works and no alert fires."""
    health, operator = Health(scene), Operator(scene)
    deadline = time.time() + recovery_seconds
    has_worked = False
    while True:
        operator.follow_next_steps()
        scene.do_chores()
        present = health.present_troubles()
        troubles = present or health.missed_schedules()
        if not present and not has_worked:
            has_worked = True
            deadline = max(deadline, time.time() + CALMING_SECONDS * scene.slowness)
        if not troubles and operator.alerts() == []:
            return
        statement = operator.inquire()
        if time.time() > deadline:
            break
        has_acted = operator.follow(statement)
        time.sleep(3 if has_acted else 6)
    scene.shell.run(scene.command(["get", "nodes,pods,pvc,pv,backupschedules", "-A", "-o", "wide"]), seconds=15)
    details = f"{', '.join(troubles)}\n{statement.text}"
    if not troubles:
        names = sorted({alert["name"] for alert in statement.alerts})
        scene.violate(3, f"a calm cluster has the alert {', '.join(names)}", details)
    elif statement.is_all_clear:
        scene.violate(3, f"no problem is known of {troubles[0]}", details)
    else:
        scene.violate(4, f"the advice does not mend {troubles[0]}", details)
    if outages(scene):
        rescue(scene)
        within(30 * scene.slowness, lambda: not outages(scene))

"""Runs one story on a local cluster."""

import math
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from qualification.lab import Failure, Lab, wait_for
from qualification.stories import application, clients, cluster_steps, data_steps, rules, team_steps, world_steps
from qualification.stories.advice import Operator
from qualification.stories.health import Health, backups, outages
from qualification.stories.machines import Machines
from qualification.stories.plot import Step, Story
from qualification.stories.scene import NotPossible, Programs, Scene, Turn, Violation, within
from qualification.stories.shell import Shell
from qualification.stories.witnesses import Witnesses

STEPS = team_steps.STEPS | data_steps.STEPS | cluster_steps.STEPS | world_steps.STEPS

# From the end of the faults until everything works. Then the schedules need their next minute, and alerts end after 30 s.
RECOVERY_SECONDS = 120
CALMING_SECONDS = 100

# Disks are files in memory, so that the machine's own disk does not slow them.
DISKS = "/dev/shm"


@dataclass
class Telling:
    story: Story
    # Its logs, its files and `commands.sh`.
    directory: Path
    violations: list[Violation] = field(default_factory=list)
    # The names of the steps that were possible, in order.
    taken: list[str] = field(default_factory=list)
    rows: int = 0


def tell(story: Story, programs: Programs, lab_name: str, directory: Path, recovery_seconds: float) -> Telling:
    lab = Lab(programs.tested, lab_name)
    if lab.directory.exists():
        raise Failure(f"the local cluster {lab_name} exists; remove it with `COPEPOD_LAB={lab_name} copepod down`")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    (directory / "story.json").write_text(story.to_json())
    shell = Shell(lab.environment, directory / "commands.sh")
    shell.write(f"export COPEPOD_LAB={lab_name}\n")
    telling = Telling(story, directory)
    has_clocks = any(step.name == "wrong-clock" for step in story.steps)
    with tempfile.TemporaryDirectory(dir=DISKS, prefix="story-") as disks:
        machines = Machines(lab, shell, Path(disks), programs.clock_library if has_clocks else None)
        try:
            machines.up(story.servers, (story.begins_released and programs.released) or programs.tested)
            witnesses = Witnesses(machines)
            try:
                play(Scene(machines, witnesses, programs, directory), telling, recovery_seconds)
            finally:
                witnesses.end()
        finally:
            if (lab.directory / "log").exists():
                shutil.copytree(lab.directory / "log", directory / "logs")
            machines.down()
    return telling


def play(scene: Scene, telling: Telling, recovery_seconds: float) -> None:
    story = telling.story
    set_up(scene)
    began = time.time()
    if story.begins_released:
        scene.program = scene.programs.upgraded
        scene.insist("upgrade again", lambda: scene.admin("upgrade", scene.program, "--hold", seconds=300).ok)
        scene.insist(data_steps.NEW_BACKUP, scene.back_up)
    if any(step.name == "older-copy" for step in story.steps):
        scene.copied = time.time() - 1
        scene.copied_alone = "s1" if story.servers == 1 else None
        for machine in scene.machines.all:
            scene.machines.copy_disk(machine)
    take_steps(scene, story.steps, telling.taken)
    scene.shell.note("the faults have ended")
    if story.waits_for_alert:
        ended = time.time()
        within(rules.ALERT_SECONDS + 20, lambda: not outages(scene) or any(at > ended for at, _ in scene.record.alerts))
    recover(scene, recovery_seconds)
    if scene.witnesses.crashes:
        raise scene.witnesses.crashes[0]
    record, zero, now = scene.record, scene.shell.began, time.time()
    for violation in (
        *lost_writes(scene),
        *rules.twins(rules.guaranteed_rows(record, scene.excuses), zero),
        *rules.readmissions(record, zero),
        *rules.stale_watches(record, zero),
        *rules.silent_outages(record, zero, now),
        *rules.second_team(record, scene.excuses, scene.setbacks, began, zero, now),
    ):
        scene.violate(violation.rule, violation.kind, violation.details)
    telling.violations = scene.violations
    telling.rows = len(record.rows)


def set_up(scene: Scene) -> None:
    def must(*arguments: str | Path) -> str:
        return scene.shell.must(*scene.command(arguments))

    wait_for("the servers", lambda: cluster_steps.all_vote(scene))
    must("image", "build", application.IMAGE, "--directory", scene.programs.image_root, "--env", "PATH=/bin")
    for namespace in ("shop", "blog", "robot"):
        must("create", "namespace", namespace)
    must("create", "serviceaccount", "robot", "-n", "robot")
    must("create", "rolebinding", "robot", "--clusterrole", "edit", "--serviceaccount", "robot:robot", "-n", "robot")
    must("alerts", "add-receiver", "inbox", f"{scene.witnesses.url}/alerts", "--format", "webhook")
    must("apply", "-n", "blog", "-f", application.write_manifests(scene.files / "blog.yaml", application.blog()))
    application.write_manifests(
        scene.files / "shop.yaml", [application.database(), application.cron_job(scene.witnesses.url)]
    )
    scene.team_token = scene.add_user("ada", "edit") or ""
    if not scene.team_token or not scene.apply_shop():
        raise Failure(f"the shop was not deployed: {scene.errors}")
    scene.witnesses.begin(must("create", "token", "robot", "-n", "robot", "--duration", "8760h"))
    record = scene.record
    wait_for("the application", lambda: bool(record.rows and record.visits and record.objects) and not outages(scene))
    wait_for("a backup", scene.back_up)
    must("backup", "schedule", "minutely", scene.repository, "--cron", "* * * * *", "--volumes", "all")
    wait_for("a scheduled backup", lambda: bool(backups(scene)))
    scene.errors.clear()


def take_steps(scene: Scene, steps: tuple[Step, ...], taken: list[str]) -> None:
    running: list[tuple[int, Turn, Future[None]]] = []

    def take(turn: Turn) -> None:
        position = len(taken)
        taken.append(turn.step.name)
        try:
            STEPS[turn.step.name].run(scene, turn)
        except NotPossible as why:
            scene.shell.note(f"{turn.step.name} is left out: {why}")
            taken[position] = ""
        finally:
            with scene.lock:
                scene.steps_running -= 1
            turn.is_holding.set()

    def end_those_before(position: int) -> None:
        due = [it for it in running if it[0] < position]
        for _, turn, _ in due:
            turn.may_end.set()
        for entry in due:
            entry[2].result()
            running.remove(entry)

    with ThreadPoolExecutor(len(steps) + 1) as threads:
        try:
            for position, step in enumerate(steps):
                end_those_before(position)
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
        end_those_before(2 * len(steps) + 4)
    taken[:] = filter(None, taken)


def lost_writes(scene: Scene) -> list[Violation]:
    """Of the database and the API, as far as they answer."""
    record, witnesses, zero = scene.record, scene.witnesses, scene.shell.began
    rows, objects = rules.guaranteed_rows(record, scene.excuses), list(record.objects)
    scene.excuses.emptied |= {it.name: math.inf for it in scene.machines.all if not it.is_member}
    lost: list[Violation] = []
    if (stored := answer_of(witnesses.stored_rows)) is not None:
        lost += rules.losses("rows", rules.lost_rows(rows, stored, scene.excuses), zero)
    elif not scene.violations:
        lost.append(Violation(1, "the rows cannot be read", ""))
    if (stored := answer_of(witnesses.stored_objects)) is not None:
        lost += rules.losses("objects", rules.missing(objects, stored, scene.excuses.lost_objects), zero)
    elif not scene.violations:
        lost.append(Violation(1, "the objects cannot be read", ""))
    return lost


def answer_of(question: Callable[[], set[int]]) -> set[int] | None:
    for _ in range(3):
        try:
            return question()
        except clients.UNANSWERED:
            time.sleep(2)
    return None


def recover(scene: Scene, recovery_seconds: float) -> None:
    """Follows the advice until everything works and no alert fires."""
    health, operator = Health(scene), Operator(scene)
    deadline = time.time() + recovery_seconds
    has_worked = False
    while True:
        scene.do_chores()
        present = health.present_troubles()
        troubles = present or health.missed_schedules()
        if not present and not has_worked:
            has_worked = True
            deadline = max(deadline, time.time() + CALMING_SECONDS)
        if not troubles and operator.alerts() == []:
            return
        statement = operator.inquire()
        if time.time() > deadline:
            break
        has_acted = operator.follow(statement, has_all_data=not present and not lost_writes(scene))
        time.sleep(3 if has_acted else 8)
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
        operator.rescue()
        within(30, lambda: not outages(scene))

"""What the shop's team does with its application, as a user of one namespace."""

import time

from qualification.stories.scene import Scene, StepKind, Turn

WAIT = ("--force", "--timeout", "30s")


def served_since(scene: Scene, since: float) -> set[str]:
    return {version for at, version in scene.record.visits if at > since}


def release(scene: Scene, turn: Turn) -> None:
    scene.version += 1
    version = f"v{scene.version}"
    if scene.team("apply", "-f", scene.compose_file(version), *WAIT, seconds=turn.seconds).ok:
        done = time.time()
        turn.expect("a ready release is not served", lambda: version in served_since(scene, done), version)


def bad_release(scene: Scene, turn: Turn) -> None:
    file = scene.compose_file("bad", rolls_back=turn.dice.random() < 0.5)
    if scene.team("apply", "-f", file, *WAIT, seconds=turn.seconds).ok and turn.was_alone():
        scene.violate(3, "a release that crashes is called ready", str(file))
    turn.hold()
    scene.insist("apply what Git has", scene.apply_shop)


def go_back(scene: Scene, turn: Turn, *command: str) -> None:
    scene.team(*command, seconds=turn.seconds or 30)
    turn.hold()
    # It may have gone back to a bad release, or to a database that was stopped.
    scene.insist("apply what Git has", scene.apply_shop)


def undo(scene: Scene, turn: Turn) -> None:
    # Undoing the database's creation would delete it, which is another step. Nor may it undo a standby's request.
    with scene.claim("database", "standby request"):
        scene.version += 1
        if scene.team("apply", "-f", scene.compose_file(f"v{scene.version}"), "--force", "--no-wait").ok:
            go_back(scene, turn, "undo", "last", "--yes")


def roll_back_release(scene: Scene, turn: Turn) -> None:
    if scene.version < 2:
        release(scene, turn)
    go_back(scene, turn, "rollback", "shop", "--yes")


def set_variable(scene: Scene, turn: Turn) -> None:
    scene.team("env", "set", f"SETTING={turn.step.seed}", "--project-name", "shop", seconds=turn.seconds or 30)


def run_once(scene: Scene, turn: Turn) -> None:
    outcome = scene.team("run", "web", "--", "sh", "-c", "echo has run; exit 0", seconds=turn.seconds or 30)
    if outcome.ok and "has run" not in outcome.output:
        scene.violate(3, "a one-off command succeeds without its output", outcome.text)


def scale(scene: Scene, turn: Turn) -> None:
    replicas = turn.dice.choice((1, 2, 3, 4))
    if scene.team("scale", "deployment/web", "--replicas", str(replicas), seconds=turn.seconds).ok:

        def is_stored() -> bool:
            return bool(scene.get("deployment/web", "-n", "shop").get("spec", {}).get("replicas") == replicas)

        turn.expect("a scaled Deployment has other replicas", is_stored, str(replicas))


def restart(scene: Scene, turn: Turn) -> None:
    scene.team("rollout", "restart", turn.dice.choice(("statefulset/db", "deployment/web")), seconds=turn.seconds)


STEPS = {
    "release": StepKind(3, release),
    "bad-release": StepKind(2, bad_release),
    "undo": StepKind(2, undo),
    "roll-back-release": StepKind(2, roll_back_release),
    "set-variable": StepKind(1, set_variable),
    "run-once": StepKind(1, run_once),
    "scale": StepKind(1, scale),
    "restart": StepKind(3, restart),
}

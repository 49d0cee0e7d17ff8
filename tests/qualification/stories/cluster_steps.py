"""What an administrator does with the cluster itself: its machines, its state, its keys and its version."""

import time
from functools import partial

from qualification.stories import clients
from qualification.stories.data_steps import NEW_BACKUP, maybe_back_up, require_backup, require_spare_node, run_drain
from qualification.stories.machines import Machine
from qualification.stories.scene import NotPossible, Scene, StepKind, Turn, within


def names(machines: list[Machine]) -> list[str]:
    return [machine.name for machine in machines]


def all_vote(scene: Scene) -> bool:
    count = len(scene.machines.servers())
    return f"{count} of {count} voting servers are reachable" in scene.look("server", "list").output


def require_all_servers(scene: Scene) -> None:
    if scene.claimed.intersection(names(scene.machines.servers())) or not within(
        10 * scene.slowness, lambda: all_vote(scene)
    ):
        raise NotPossible("not all servers are up")


def restore_state(scene: Scene, turn: Turn) -> None:
    """All servers fail. One gets a new disk, and the others may come back."""
    require_backup(scene)
    servers = scene.machines.servers()
    first = turn.dice.choice(servers)
    with scene.claim("membership", *names(servers)):
        scene.machines.power_off(*servers)
        scene.machines.wipe(first)
        first.program, first.ticket = scene.program, {}
        # The newest backup may be of the cluster that an earlier step has restored.
        restore = ("restore", scene.repository, "--yes")
        if not scene.machines.run_on(first, *restore, seconds=turn.seconds).ok:
            scene.machines.wipe(first)
            if not (outcome := scene.machines.run_on(first, *restore)).ok:
                scene.violate(4, "the state cannot be restored", outcome.errors)
        scene.go_on_alone(first, scene.newest_state())
    # The next step of the manual.
    time.sleep(turn.step.head_start)
    scene.admin("restore", scene.repository, "--volumes", "all", seconds=45)


def recover_quorum(scene: Scene, turn: Turn) -> None:
    """All servers but one fail, and may come back."""
    require_backup(scene)
    if len(scene.machines.servers()) < 2:
        require_three_servers(scene)
    servers = scene.machines.servers()
    require_all_servers(scene)
    was_current = time.time() - 6
    survivor = turn.pick(servers)
    with scene.claim("membership", *names(servers)):
        scene.machines.power_off(*(it for it in servers if it is not survivor))
        survivor.is_on = False
        scene.machines.kill(survivor)
        recover = partial(scene.machines.run_on, survivor, "server", "recover")
        if not recover(seconds=turn.seconds).ok and not (outcome := recover()).ok:
            scene.violate(4, "the quorum cannot be recovered", outcome.errors)
        scene.go_on_alone(survivor, was_current)


def require_three_servers(scene: Scene) -> None:
    """Adds servers up to three, because a cluster of two survives no failure."""
    with scene.claim("membership"):
        for _ in range(3 - len(scene.machines.servers())):
            if not scene.add_machine("servers").is_member:
                raise NotPossible("no join token for a server was created")
            within(30 * scene.slowness, lambda: all_vote(scene))


def add_servers(scene: Scene, turn: Turn) -> None:
    if len(scene.machines.servers()) >= 3:
        remove_server(scene, turn)
    require_three_servers(scene)


def add_node(scene: Scene, turn: Turn) -> None:
    if len(scene.machines.nodes()) >= 5:
        raise NotPossible("there are enough nodes")
    scene.add_machine("nodes")


def remove_server(scene: Scene, turn: Turn) -> None:
    if len(scene.machines.servers()) < 2:
        require_three_servers(scene)
    require_all_servers(scene)
    server = turn.pick(scene.machines.servers())

    def is_removed(seconds: float | None = None) -> bool:
        scene.admin("server", "remove", server.name, seconds=seconds)
        listed = scene.look("server", "list")
        if listed.ok and server.name not in listed.output.split():
            scene.machines.power_off(server)
        return not server.is_on

    with scene.claim("membership", server.name):
        server.is_member = False
        if not is_removed(turn.seconds):
            scene.insist(f"remove {server.name}", is_removed)


def replace_server(scene: Scene, turn: Turn) -> None:
    require_three_servers(scene)
    require_all_servers(scene)
    server = turn.pick(scene.machines.servers())
    with scene.claim("membership", server.name):
        scene.machines.wipe(server)
        server.program = scene.program
        turn.hold()
        scene.insist(f"join {server.name}", lambda: not server.is_member or scene.join(server))


def remove_node(scene: Scene, turn: Turn) -> None:
    require_spare_node(scene)
    node = turn.pick_node()
    with scene.claim(node.name, "database"), scene.explaining(scene.excuses.ended_pods, node):
        if not run_drain(scene, turn, node, "--move-volumes"):
            return
        node.is_member = False
        scene.machines.power_off(node)
        # The node may keep copies from an earlier restore or deletion.
        scene.admin("delete", "node", node.name, "--accept", f"strands-data:node/{node.name}")


def replace_node(scene: Scene, turn: Turn) -> None:
    """It is installed anew under its name, and its volumes are gone."""
    maybe_back_up(scene, turn)
    node = turn.pick_node()
    with scene.claim(node.name, "database"), scene.explaining(scene.excuses.ended_pods, node):
        scene.machines.wipe(node)
        scene.destroyed(node)
        node.program = scene.program
        turn.hold()
        scene.insist(f"join {node.name}", lambda: not node.is_member or scene.join(node))


def rotate_keys(scene: Scene, turn: Turn) -> None:
    scene.admin(turn.dice.choice(("keys", "encryption")), "rotate", seconds=turn.seconds or 30)


def rotate_ca(scene: Scene, turn: Turn) -> None:
    require_backup(scene)
    require_all_servers(scene)
    with scene.claim("membership", "deletion"):
        scene.admin("ca", "rotate", seconds=turn.seconds or 30)
        turn.hold()
        scene.admin("ca", "rotate", "--finish", "--ignore-old-pods", seconds=30)
        # The manual: what is older restores the old CA.
        for machine in scene.machines.all:
            if machine.is_server:
                machine.older_disk.unlink(missing_ok=True)
        scene.insist(NEW_BACKUP, scene.back_up)


def all_kubeconfigs_work(scene: Scene) -> bool:
    files = [it.directory / "admin.kubeconfig" for it in scene.machines.servers() if it.is_on]
    return all(scene.shell.ask([scene.programs.tested, "--kubeconfig", it, "get", "nodes"]).ok for it in files)


def revoke(scene: Scene, turn: Turn) -> None:
    user = f"guest-{turn.number}"
    kubeconfig = scene.files / f"{user}.kubeconfig"
    if turn.dice.random() < 0.3:
        try:
            kubeconfig.write_bytes(scene.kubeconfig().read_bytes())
        except OSError as error:
            raise NotPossible("another step has taken the server's disk") from error
        if scene.admin("revoke", "--admin", seconds=turn.seconds).ok:
            use = [str(scene.programs.tested), "--kubeconfig", str(kubeconfig), "get", "nodes"]
            turn.expect("a revoked admin.kubeconfig works", lambda: not scene.shell.ask(use).ok, str(kubeconfig))
            # Otherwise the next steps would fail with the revoked credential, and test nothing.
            within(20 * scene.slowness, lambda: not turn.was_alone() or all_kubeconfigs_work(scene))
    elif token := scene.add_user(user, "view"):
        scene.insist(f"remove {user}", partial(scene.remove_user, user, token))


def upgrade(scene: Scene, turn: Turn) -> None:
    with scene.claim("upgrade"):
        if scene.admin("upgrade", scene.programs.upgraded, "--hold", seconds=turn.seconds or 180).ok:
            scene.program = scene.programs.upgraded


def roll_back_upgrade(scene: Scene, turn: Turn) -> None:
    with scene.claim("upgrade"):
        if scene.program != scene.programs.upgraded:
            # Even an upgrade that fails halfway leaves something to roll back.
            outcome = scene.admin("upgrade", scene.programs.upgraded, "--hold", seconds=180)
            if outcome.ok:
                scene.program = scene.programs.upgraded

        scene.admin("upgrade", "rollback", seconds=turn.seconds or 120)
        # The last release has faults of its own, so the cluster does not stay there.
        if any(machine.program == scene.programs.released for machine in scene.machines.all):
            scene.insist("upgrade again", lambda: scene.admin("upgrade", scene.program, "--hold", seconds=180).ok)


def finalize(scene: Scene, turn: Turn) -> None:
    with scene.claim("upgrade"):
        scene.admin("upgrade", "finalize", seconds=turn.seconds)


def says_ready(server: Machine) -> bool:
    return clients.api_status(server.address, "", "/readyz") == 200


STEPS = {
    "restore-state": StepKind(4, restore_state),
    "recover-quorum": StepKind(3, recover_quorum),
    "add-servers": StepKind(2, add_servers),
    "remove-server": StepKind(1, remove_server),
    "replace-server": StepKind(2, replace_server),
    "add-node": StepKind(2, add_node),
    "remove-node": StepKind(1, remove_node),
    "replace-node": StepKind(2, replace_node),
    "rotate-keys": StepKind(2, rotate_keys),
    "rotate-ca": StepKind(1, rotate_ca),
    "revoke": StepKind(2, revoke),
    "upgrade": StepKind(1, upgrade),
    "roll-back-upgrade": StepKind(1, roll_back_upgrade),
    "finalize": StepKind(1, finalize),
}

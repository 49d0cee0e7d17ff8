"""What goes wrong by itself."""

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from qualification.lab import Failure
from qualification.stories.alert_rules import allowed_seconds
from qualification.stories.cluster_steps import names, require_all_servers, says_ready
from qualification.stories.copies import GAP_SECONDS
from qualification.stories.data_steps import maybe_back_up, require_backup, require_spare_node, restore_node
from qualification.stories.history import DATABASE, Period
from qualification.stories.machines import Machine
from qualification.stories.mounts import own_mount
from qualification.stories.scene import NotPossible, Scene, StepKind, Turn, within
from qualification.stories.witnesses import Fault

# The manual takes a server out of service within 10 s.
UNREADY_SECONDS = 12

# For a server to start, and for the leader to connect to it again.
ALONE_SECONDS = 5


@contextmanager
def silenced(scene: Scene, *machines: Machine) -> Iterator[None]:
    """A fault that leaves containers running."""
    with scene.claim(*names(list(machines))), scene.explaining(scene.excuses.silences, *machines):
        yield


@contextmanager
def disturbed(scene: Scene, *machines: Machine) -> Iterator[None]:
    """A fault that may end containers."""
    with scene.claim(*names(list(machines))), scene.explaining(scene.excuses.ended_pods, *machines):
        yield


def process_of(scene: Scene, machine: Machine) -> int:
    if pid := scene.machines.process(machine):
        return pid
    raise NotPossible(f"nothing runs on {machine.name}")


def expect_unready(scene: Scene, turn: Turn, server: Machine, cause: str) -> None:
    if server.is_server and turn.step.seconds >= UNREADY_SECONDS and not within(10, lambda: not says_ready(server)):
        scene.violate(3, f"a server that {cause} is ready", f"/readyz of {server.name} is ok")


def hold_fault(scene: Scene, turn: Turn, machine: Machine, fault: Fault) -> None:
    """Lets a fault last, and records that it needs an alert."""
    with scene.record.during(fault):
        turn.hold()

    # A node that is drained or has not joined may be down.
    may_be_down = not machine.is_server and machine.name in scene.changed_machines
    if may_be_down and fault.ended - fault.began >= allowed_seconds(fault):
        node = scene.get("node", machine.name)
        if not node or node["spec"].get("unschedulable"):
            scene.record.faults.remove(fault)


@contextmanager
def killed(scene: Scene, *machines: Machine) -> Iterator[None]:
    with silenced(scene, *machines):
        for machine in machines:
            machine.is_on = False
            scene.machines.kill(machine)
        yield
        for machine in machines:
            scene.machines.start(machine)


def kill(scene: Scene, turn: Turn) -> None:
    machine = turn.pick_machine()
    with killed(scene, machine):
        hold_fault(scene, turn, machine, Fault.down(machine))


def pause(scene: Scene, turn: Turn) -> None:
    machine = turn.pick_machine()
    with silenced(scene, machine):
        pid = process_of(scene, machine)
        scene.shell.run(["kill", "-STOP", str(pid)])
        hold_fault(scene, turn, machine, Fault.down(machine))
        scene.shell.run(["kill", "-CONT", str(pid)])


def partition(scene: Scene, turn: Turn) -> None:
    """Machines lose the other machines, both ways or one way. Users still reach them."""
    machines = scene.machines.nodes() if turn.dice.random() < 0.2 else [turn.pick_machine()]
    network = scene.machines.host_address.rpartition(".")[0]
    others = f"{network}.2-{network}.254"
    directions = turn.dice.choice((["input", "output"], ["input", "output"], ["input"], ["output"]))
    matches = {"input": f'iifname "eth0" ip saddr {others}', "output": f'oifname "eth0" ip daddr {others}'}
    chains = [f"chain {it} {{ type filter hook {it} priority -5; {matches[it]} drop; }};" for it in directions]
    with silenced(scene, *machines), ExitStack() as cuts:
        is_only_server = machines == scene.machines.servers()
        if is_only_server:
            # For the only server, this is the same as if all nodes were cut off.
            cuts.enter_context(scene.explaining(scene.excuses.silences, *scene.machines.nodes()))
        for machine in machines:
            scene.machines.in_network_of(machine, "nft", f"table inet story {{ {' '.join(chains)} }}")
            cuts.callback(scene.machines.in_network_of, machine, "nft", "delete table inet story")
            # They come back one after the other, as when a switch restarts.
            cuts.callback(time.sleep, turn.step.head_start)
        turn.hold()
        # The only server remains a quorum, because servers that are started during the partition cannot join it.
        if not is_only_server and len(scene.machines.servers()) > 1:
            expect_unready(scene, turn, machines[0], "is cut off")


def power_cut(scene: Scene, turn: Turn) -> None:
    everything = [machine for machine in scene.machines.all if machine.is_on]
    machines = everything if turn.dice.random() < 0.25 and everything else [turn.pick_machine()]
    with disturbed(scene, *machines):
        scene.machines.power_off(*machines)
        hold_fault(scene, turn, machines[0], Fault.down(machines[0]))
        for machine in turn.dice.sample(machines, len(machines)):
            scene.machines.start(machine)
            time.sleep(turn.step.head_start)


def lose_machine(scene: Scene, turn: Turn) -> None:
    """It is gone for good, with its disk."""
    # Losing the quorum is another step.
    machine = turn.pick_node() if len(scene.machines.servers()) < 3 else turn.pick_machine()
    if not machine.is_server:
        require_spare_node(scene)
        maybe_back_up(scene, turn)
    else:
        require_all_servers(scene)
    with disturbed(scene, machine), scene.claim("membership" if machine.is_server else "database"):
        scene.machines.wipe(machine)
        machine.is_member = False
        if not machine.is_server:
            scene.destroyed(machine)


def return_late(scene: Scene, turn: Turn) -> None:
    """Machines that were given up start again, with the disks that they had."""
    if not given_up(scene):
        restore_node(scene, turn)
    away = given_up(scene)
    if not away:
        raise NotPossible("no machine was given up")
    with scene.claim(*names(away)):
        for machine in away:
            machine.ticket = {}
            scene.excuses.returns.append((machine.name, time.time()))
            scene.machines.start(machine)
    turn.hold()


def given_up(scene: Scene) -> list[Machine]:
    return [it for it in scene.machines.all if not it.is_member and not it.is_on and any(it.directory.iterdir())]


def older_copy(scene: Scene, turn: Turn) -> None:
    """A virtual machine is put back to a snapshot: one from the story's beginning, or a recent one of a node."""
    require_backup(scene)
    machine = turn.pick_machine()
    if not machine.older_disk.exists():
        machine = turn.pick_node()
    servers = scene.machines.servers()
    if machine.is_server:
        require_all_servers(scene)
        if (
            len(servers) == 2
            or len(servers) == 1
            and any(it.is_server for it in scene.machines.all if it not in servers)
        ):
            raise NotPossible("the copy is of another membership, which needs a recovery")
    # The manual: not while another server is down.
    guarded = [it.name for it in servers if it is not machine] + ["membership"] if machine.is_server else ["database"]
    with disturbed(scene, machine), scene.claim(*guarded):
        if not machine.is_server:
            prepare_snapshot(scene, turn, machine)
        scene.machines.put_older_disk_back(machine)
        if not machine.is_server:
            scene.destroyed(machine, machine.copied)
        elif len(servers) == 1:
            scene.state_went_back(machine.copied)
        elif machine.name == scene.copied_alone:
            # The manual: it works alone until another server reaches it.
            scene.excuses.lost_objects.append(Period(time.time(), time.time() + ALONE_SECONDS, machine.name))
            scene.setbacks.append(time.time())
        scene.machines.start(machine)
        time.sleep(5)


def prepare_snapshot(scene: Scene, turn: Turn, node: Machine) -> None:
    """Usually takes a new snapshot. An old one is never used if it would excuse all rows that were written since."""
    copies = scene.copies(DATABASE)
    has_database = copies.may_be_on(node.name, time.time())
    excuses_rows = has_database and copies.may_have_been_on(node.name, node.copied + GAP_SECONDS)
    if not node.older_disk.exists() or turn.dice.random() < 0.7 or excuses_rows:
        scene.machines.copy_disk(node)
        time.sleep(min(turn.step.seconds, 6))
    elif has_database:
        maybe_back_up(scene, turn)


def damage_file(scene: Scene, turn: Turn) -> None:
    machine = turn.pick_machine()
    if machine.is_server:
        require_backup(scene)
        require_all_servers(scene)
    patterns = ("raft", "raft/*.log", "raft/*.snapshot", "keys/network.json") if machine.is_server else ("journal",)
    with disturbed(scene, machine), scene.claim(*["membership"] * machine.is_server):
        machine.is_on = False
        scene.machines.kill(machine)
        for file in sorted(machine.directory.glob(turn.dice.choice(patterns)))[-1:]:
            if file.is_dir() or turn.dice.random() < 0.3:
                scene.shell.must("rm", "-r", file)
            else:
                flip_a_bit(scene, file, turn.dice.random())
        scene.machines.start(machine)
        turn.hold()


def flip_a_bit(scene: Scene, file: Path, fraction: float) -> None:
    content = bytearray(file.read_bytes())
    if content:
        at = int(len(content) * fraction)
        scene.shell.note(f"flip the lowest bit of byte {at} of {file}")
        content[at] ^= 1
        file.write_bytes(content)


def full_disk(scene: Scene, turn: Turn) -> None:
    machine = turn.pick_machine()
    # A server notices a full disk when it writes.
    would_notice = not machine.is_server or says_ready(machine)
    with filled_disk(scene, machine):
        if would_notice:
            hold_fault(scene, turn, machine, Fault.full_disk(machine))
        else:
            turn.hold()


@contextmanager
def filled_disk(scene: Scene, machine: Machine) -> Iterator[None]:
    filler = machine.directory / "filler"
    with disturbed(scene, machine):
        with own_mount(machine.directory, machine.disk) as mount:
            # It takes all that there is, and then fails.
            scene.shell.note(f"fallocate --length 100G {filler}")
            scene.shell.ask(["fallocate", "--length", "100G", mount / filler.name])
        yield
        scene.shell.must("rm", "-f", filler)
        # Or a power cut would bring it back.
        scene.shell.must("sync", machine.directory)


def slow_disk(scene: Scene, turn: Turn) -> None:
    """Writes take up to a second, or hang."""
    machines = scene.machines.servers() if turn.dice.random() < 0.25 else [turn.pick_machine()]
    hangs = turn.dice.random() < 0.4 and len(machines) == 1
    is_over = threading.Event()

    def stall(machine: Machine) -> None:
        while not is_over.wait(0.1):
            with scene.machines.frozen_disk(machine):
                is_over.wait(None if hangs else 1)

    with silenced(scene, *machines), ThreadPoolExecutor(len(machines)) as threads:
        directories = " ".join(str(machine.directory) for machine in machines)
        scene.shell.note(f"fsfreeze {directories}" + ("" if hangs else " for a second, again and again"))
        stalls = [threads.submit(stall, machine) for machine in machines]
        try:
            turn.hold()
            if hangs:
                expect_unready(scene, turn, machines[0], "cannot write to its disk")
        finally:
            is_over.set()
            for stalled in stalls:
                stalled.result()
            scene.shell.note(f"{directories} work again")


def failing_disk(scene: Scene, turn: Turn) -> None:
    """Every access fails until the machine is restarted."""
    machine = turn.pick_machine()
    with disturbed(scene, machine):
        outcome = scene.machines.shut_down_disk(machine)
        if not outcome.ok:
            raise Failure(f"the disk of {machine.name} cannot be shut down: {outcome.text.strip()}")
        turn.hold()
        scene.machines.power_off(machine)
        scene.machines.start(machine)


def wrong_clock(scene: Scene, turn: Turn) -> None:
    machine = turn.pick_machine()
    # Back by less than the hour by which certificates are backdated.
    ahead = turn.dice.choice((-45 * 60, 20 * 60, 30 * 24 * 3600))
    with silenced(scene, machine):
        scene.wrong_clocks.append(Period(time.time()))
        if machine.is_server:
            scene.history.suspensions.append(Period(time.time()))
        set_clock(scene, machine, ahead)
        turn.hold()
        set_clock(scene, machine, 0)


def set_clock(scene: Scene, machine: Machine, ahead: int) -> None:
    beside = machine.clock.with_suffix(".next")
    scene.shell.must("sh", "-c", f"echo {ahead} > {beside} && mv {beside} {machine.clock}")


def starve(scene: Scene, turn: Turn) -> None:
    """A server or agent gets no more file descriptors, or no more memory."""
    machine = turn.pick_machine()
    with silenced(scene, machine):
        pid = process_of(scene, machine)
        scene.shell.run(["prlimit", f"--pid={pid}", turn.dice.choice(("--nofile=8:", "--as=1:"))])
        turn.hold()
        scene.shell.run(["prlimit", f"--pid={pid}", "--nofile=1024:", "--as=unlimited:"])


def kill_shim(scene: Scene, turn: Turn) -> None:
    node = turn.pick_node()
    with disturbed(scene, node):
        files = sorted(Path("/run/copepod", scene.machines.lab.name, node.name).glob("sandboxes/*/shim.pid"))
        if not files:
            raise NotPossible(f"{node.name} has no pod")
        file = turn.dice.choice(files)
        try:
            pid = file.read_text().split()[0]
            is_shim = os.fsencode(file.parent.name) in Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError as error:
            raise NotPossible("the pod has ended") from error
        if is_shim:
            scene.shell.run(["kill", "-KILL", pid])


STEPS = {
    "kill": StepKind(3, kill),
    "pause": StepKind(3, pause),
    "partition": StepKind(4, partition),
    "power-cut": StepKind(4, power_cut),
    "lose-machine": StepKind(2, lose_machine),
    "return-late": StepKind(3, return_late),
    "older-copy": StepKind(3, older_copy),
    "damage-file": StepKind(3, damage_file),
    "full-disk": StepKind(2, full_disk),
    "slow-disk": StepKind(2, slow_disk),
    "failing-disk": StepKind(1, failing_disk),
    "wrong-clock": StepKind(2, wrong_clock),
    "starve": StepKind(1, starve),
    "kill-shim": StepKind(1, kill_shim),
}

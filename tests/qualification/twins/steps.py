"""The steps that several kinds of story share.

A story is a generator of steps that are drawn from a seed. Each step is taken in one world on each control plane.
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

from qualification.twins import kubelet
from qualification.twins.objects import Json, is_ready, is_running, is_terminating, name
from qualification.twins.world import World

# The name of a story's workload, and of the objects that belong to it.
APP = "x"

# The number of random steps in a story of ordinary length.
LENGTH = 18

PROPAGATION_POLICIES = ["Orphan", "Foreground", "Background"]

# The exit code of a process that SIGKILL has ended.
KILLED = 137


@dataclass(frozen=True)
class Step:
    description: str
    action: Callable[[World], None]
    # The step is repeated while this is true of one of the worlds, and skipped if it is true of none.
    repeat_while: Callable[[World], bool] | None = None


Story = Iterator[Step]

ONE_NODE = Step("add a node", lambda world: world.add_node("a"))
KUBELET_ONCE = Step("the kubelet acts once", kubelet.act)
KUBELET_UNTIL_DONE = Step(
    "the kubelet acts until nothing is due", kubelet.act, repeat_while=lambda world: bool(world.pods(kubelet.is_due))
)


def create(plural: str, spec: Json) -> Step:
    return Step(f"create {plural} {json.dumps(spec)}", lambda world: world.create(plural, APP, spec=spec))


def change(plural: str, **spec: Any) -> Step:
    return Step(f"patch {plural} {json.dumps(spec)}", lambda world: world.patch(plural, APP, spec=spec))


def delete(plural: str, called: str, policy: str) -> Step:
    return Step(f"delete {called}, {policy}", lambda world: world.delete(plural, called, propagationPolicy=policy))


def change_node(node: str, **fields: Any) -> Step:
    def action(world: World) -> None:
        world.patch("nodes", world.node_name(node), **fields)

    return Step(f"patch node {node} {json.dumps(fields)}", action)


def release(plural: str, image: str, **spec: Any) -> Step:
    template = {"spec": {"containers": [{"name": "c", "image": image}]}}

    def action(world: World) -> None:
        world.strategic_patch(plural, APP, spec={**spec, "template": template})

    return Step(f"release {image} {json.dumps(spec) if spec else ''}".strip(), action)


def random_image(random: Random) -> str:
    return random.choice(["v1", "v2", "v3", "v4", "bad1", "bad2"])


def on_pod(
    random: Random,
    description: str,
    action: Callable[[World, Json], None],
    is_candidate: Callable[[Json], bool] = is_running,
) -> Step:
    """Returns a step that acts on a random pod, or does nothing if there is no candidate."""
    position = random.randrange(60)

    def on_candidate(world: World) -> None:
        if candidates := world.pods(is_candidate):
            action(world, candidates[position % len(candidates)])

    return Step(description, on_candidate)


def delete_pod(random: Random) -> Step:
    return on_pod(random, "delete a pod", lambda world, pod: world.delete("pods", name(pod)))


def evict_pod(random: Random) -> Step:
    return on_pod(random, "evict a running pod", World.evict)


def end_pod(random: Random, code: int) -> Step:
    return on_pod(random, f"a pod exits with {code}", lambda world, pod: kubelet.report_exit(world, pod, code))


def mishap(random: Random) -> Step:
    def flip_readiness(world: World, pod: Json) -> None:
        kubelet.report_running(world, pod, is_ready=not is_ready(pod))

    mishaps = [
        delete_pod(random),
        evict_pod(random),
        on_pod(random, "evict any pod", World.evict, lambda pod: not is_terminating(pod)),
        on_pod(random, "a pod's readiness changes", flip_readiness),
        end_pod(random, KILLED),
    ]
    return random.choice(mishaps)


def disruption_budget(random: Random) -> Step:
    spec = {
        random.choice(["minAvailable", "maxUnavailable"]): random.choice([0, 1, 1, 2, "30%", "50%", "100%"]),
        "unhealthyPodEvictionPolicy": random.choice(["IfHealthyBudget", "AlwaysAllow"]),
        "selector": {"matchLabels": {"app": APP}},
    }
    return create("poddisruptionbudgets", spec)


def delete_and_create_again(random: Random, plural: str, creation: Step) -> Story:
    """Ends a story. The new workload adopts what the old one has orphaned."""
    yield Step("delete the budget", lambda world: world.delete("poddisruptionbudgets", APP))
    yield KUBELET_UNTIL_DONE

    yield delete(plural, APP, random.choice(PROPAGATION_POLICIES))
    yield KUBELET_UNTIL_DONE

    yield creation
    yield KUBELET_UNTIL_DONE

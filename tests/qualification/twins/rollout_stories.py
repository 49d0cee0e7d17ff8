"""Stories of Deployments, StatefulSets and DaemonSets: releases, scaling and mishaps, in any order."""

import json
from random import Random

from qualification.twins.objects import Json
from qualification.twins.plane import WORLD_LABEL
from qualification.twins.steps import (
    APP,
    KUBELET_ONCE,
    KUBELET_UNTIL_DONE,
    LENGTH,
    ONE_NODE,
    Step,
    Story,
    change,
    change_node,
    create,
    delete_and_create_again,
    disruption_budget,
    mishap,
    random_image,
    release,
)
from qualification.twins.world import World

CLAIM_TEMPLATE = {
    "metadata": {"name": "d"},
    "spec": {"storageClassName": "", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}

DAEMONSET_ROLLOUTS = 3


def deployment(random: Random) -> Story:
    spec = {
        "replicas": random.choice([1, 2, 3, 5, 8]),
        "strategy": deployment_strategy(random),
        "revisionHistoryLimit": random.choice([0, 1, 10, 10]),
    }

    def add(world: World) -> None:
        world.add_workload("deployments", APP, world.template(APP), **spec)

    creation = Step(f"create a Deployment {json.dumps(spec)}", add)
    yield from (ONE_NODE, creation, KUBELET_UNTIL_DONE)
    yield create("services", {"selector": {"app": APP}, "ports": [{"port": 80}]})
    if random.random() < 0.5:
        yield disruption_budget(random)

    for _ in range(LENGTH):
        yield deployment_step(random)

    yield from delete_and_create_again(random, "deployments", creation)


def deployment_step(random: Random) -> Step:
    replicas = random.choice([0, 1, 2, 3, 4, 6, 10])
    steps = [
        KUBELET_ONCE,
        KUBELET_ONCE,
        KUBELET_UNTIL_DONE,
        release("deployments", random_image(random)),
        release("deployments", random_image(random)),
        release("deployments", random_image(random), replicas=replicas),
        change("deployments", replicas=replicas),
        change("deployments", replicas=replicas),
        change("deployments", paused=random.random() < 0.4),
        change("deployments", strategy=deployment_strategy(random)),
        mishap(random),
        mishap(random),
    ]
    return random.choice(steps)


def deployment_strategy(random: Random) -> Json:
    limits = random.choice([("25%", "25%"), ("25%", "25%"), (1, 0), (0, 1), ("100%", 0), (3, 2), ("10%", "50%")])
    if random.random() < 0.15:
        return {"type": "Recreate", "rollingUpdate": None}
    return rolling_update(*limits)


def rolling_update(max_surge: object, max_unavailable: object) -> Json:
    return {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": max_surge, "maxUnavailable": max_unavailable}}


def statefulset(random: Random) -> Story:
    spec = {
        "replicas": random.choice([1, 2, 3, 4]),
        "podManagementPolicy": random.choice(["OrderedReady", "Parallel"]),
        "persistentVolumeClaimRetentionPolicy": retention_policy(random),
        "revisionHistoryLimit": random.choice([1, 10]),
    }

    def add(world: World) -> None:
        # The pods bypass the scheduler, because their claims are never bound.
        template = world.template(APP, nodeName=world.node_name("a"))
        world.add_workload(
            "statefulsets", APP, template, serviceName=APP, volumeClaimTemplates=[CLAIM_TEMPLATE], **spec
        )

    creation = Step(f"create a StatefulSet {json.dumps(spec)}", add)
    yield from (ONE_NODE, creation, KUBELET_UNTIL_DONE)
    if random.random() < 0.4:
        yield disruption_budget(random)

    for _ in range(LENGTH):
        yield statefulset_step(random)

    yield from delete_and_create_again(random, "statefulsets", creation)


def statefulset_step(random: Random) -> Step:
    steps = [
        KUBELET_ONCE,
        KUBELET_ONCE,
        KUBELET_UNTIL_DONE,
        KUBELET_UNTIL_DONE,
        release("statefulsets", random_image(random)),
        release("statefulsets", random_image(random)),
        change("statefulsets", replicas=random.randrange(6)),
        change("statefulsets", replicas=random.randrange(6)),
        change("statefulsets", updateStrategy=partitioned_update(random.randrange(4))),
        mishap(random),
        mishap(random),
        rare_statefulset_step(random),
        change("statefulsets", persistentVolumeClaimRetentionPolicy=retention_policy(random)),
    ]
    return random.choice(steps)


def rare_statefulset_step(random: Random) -> Step:
    on_delete = change("statefulsets", updateStrategy={"type": "OnDelete", "rollingUpdate": None})
    renumber = change("statefulsets", ordinals={"start": random.randrange(3)})
    return random.choice([on_delete, renumber])


def partitioned_update(partition: int) -> Json:
    return {"type": "RollingUpdate", "rollingUpdate": {"partition": partition}}


def retention_policy(random: Random) -> Json:
    return {occasion: random.choice(["Retain", "Delete"]) for occasion in ("whenDeleted", "whenScaled")}


def daemonset(random: Random) -> Story:
    """A controller is free to choose which node it updates first, so nodes change only between rollouts."""
    strategy = daemonset_strategy(random)

    def add(world: World) -> None:
        template = world.template(APP, nodeSelector={WORLD_LABEL: world.namespace, "role": "on"})
        world.add_workload("daemonsets", APP, template, updateStrategy=strategy)

    nodes = ["a", "b", "c"]
    creation = Step(f"create a DaemonSet {json.dumps(strategy)}", add)
    yield from map(add_daemon_node, nodes)
    yield from (creation, KUBELET_UNTIL_DONE)

    for rollout in range(DAEMONSET_ROLLOUTS):
        yield from daemon_node_steps(random, nodes)
        yield from daemon_node_steps(random, nodes)
        yield KUBELET_UNTIL_DONE

        yield release("daemonsets", random_image(random))
        yield from [KUBELET_ONCE] * random.randrange(3)

        yield release("daemonsets", f"good{rollout}")
        yield KUBELET_UNTIL_DONE

    yield from delete_and_create_again(random, "daemonsets", creation)


def daemon_node_steps(random: Random, nodes: list[str]) -> Story:
    """Changes a node, a pod or the strategy. Sometimes it first adds a node, and appends it to `nodes`."""
    node = random.choice(nodes)
    role = random.choice(["on", "off"])
    taints = random.choice([[], [], [{"key": "t", "effect": "NoExecute"}]])

    if random.random() < 0.2:
        nodes.append(f"n{len(nodes)}")
        yield add_daemon_node(nodes[-1])

    steps = [
        change_node(node, metadata={"labels": {"role": role}}),
        change_node(node, spec={"taints": taints}),
        change_node(node, spec={"unschedulable": True}),
        mishap(random),
        change("daemonsets", updateStrategy=daemonset_strategy(random)),
    ]
    yield random.choice(steps)


def add_daemon_node(node: str) -> Step:
    return Step(f"add node {node}", lambda world: world.add_node(node, labels={"role": "on"}))


def daemonset_strategy(random: Random) -> Json:
    return rolling_update(*random.choice([(0, 1), (0, 2), (0, "50%"), (1, 0), (2, 0), ("30%", 0), ("100%", 0)]))

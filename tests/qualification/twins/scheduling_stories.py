"""Stories of the scheduler's filters and of preemption.

Each pod requests a resource that only one node has. Scores therefore play no part, and the two schedulers must agree
on every verdict and every victim. The other nodes still count for the pod's spread and affinity.
"""

import json
from random import Random

from qualification.twins.objects import HOSTNAME, REQUIRED, ZONE, Json, name, node_of
from qualification.twins.steps import KUBELET_UNTIL_DONE, LENGTH, Step, Story, change_node, delete_pod, end_pod
from qualification.twins.world import World

PRIORITIES = 60


def add_priority_classes(world: World) -> None:
    for priority in range(PRIORITIES):
        policy = "Never" if priority % 3 == 0 else "PreemptLowerPriority"
        world.create("priorityclasses", f"p{priority}", value=priority, preemptionPolicy=policy)


def scheduling(random: Random) -> Story:
    for size, node in enumerate("abcd"):
        yield add_node(node, size, random.choice(["z1", "z1", "z2", "z3", None]))

    # No two pods have the same priority, so the order of victims is defined.
    priorities = random.sample(range(PRIORITIES), PRIORITIES)

    for number in range(LENGTH):
        yield add_pod(random, f"p{number}", priorities[number])
        yield KUBELET_UNTIL_DONE

        if random.random() < 0.4:
            yield disturbance(random)
            yield KUBELET_UNTIL_DONE

        yield Step("delete the pods that have no node", delete_unbound_pods)


def add_node(node: str, size: int, zone: str | None) -> Step:
    def add(world: World) -> None:
        labels = {"size": str(size)}
        if zone:
            labels[ZONE] = world.namespace + zone
        world.add_node(node, cpu="2", labels=labels)

    return Step(f"add node {node} of size {size} in zone {zone}", add)


def add_pod(random: Random, pod: str, priority: int) -> Step:
    node = random.choice("aabbcd")
    labels = {"app": random.choice("pq"), "v": random.choice("12")}
    cpu = random.choice(["0", "300m", "700m", "1200m"])
    spec: Json = {"priorityClassName": f"p{priority}", "affinity": affinity(random)}

    if random.random() < 0.4:
        keys = random.sample([HOSTNAME, ZONE], random.choice([1, 1, 2]))
        spec["topologySpreadConstraints"] = [spread_constraint(random, key) for key in keys]

    if random.random() < 0.3:
        spec["tolerations"] = [{"key": "t", "operator": "Exists", "effect": random.choice(["NoSchedule", ""])}]

    if random.random() < 0.2:
        sidecar = random.choice([{}, {"restartPolicy": "Always"}])
        spec["initContainers"] = [{"name": "i", "image": "v1", "resources": {"requests": {"cpu": "800m"}}, **sidecar}]

    ports = [{"containerPort": 80, "hostPort": 8080}] if random.random() < 0.15 else []
    resources = {"requests": {"cpu": cpu}, "limits": {f"example.org/{node}": "1"}}
    spec["containers"] = [{"name": "c", "image": "v1", "ports": ports, "resources": resources}]

    def add(world: World) -> None:
        world.create("pods", pod, {"labels": labels}, spec=world.pod_spec(**spec))

    return Step(f"create pod {pod} {json.dumps(labels)} {json.dumps(spec)}", add)


def affinity(random: Random) -> Json:
    rules: Json = {}

    if random.random() < 0.25:
        rules["podAntiAffinity"] = {REQUIRED: [pod_term(random)]}

    if random.random() < 0.2:
        rules["podAffinity"] = {REQUIRED: [pod_term(random) for _ in range(random.choice([1, 1, 2]))]}

    if random.random() < 0.15:
        size = {"key": "size", "operator": random.choice(["Gt", "Lt", "NotIn"]), "values": [random.choice("012")]}
        rules["nodeAffinity"] = {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [size]}]}}

    return rules


def pod_term(random: Random) -> Json:
    return {
        "topologyKey": random.choice([HOSTNAME, ZONE]),
        "labelSelector": {"matchLabels": {"app": random.choice("pq")}},
        **random.choice([{}, {}, {"matchLabelKeys": ["v"]}]),
    }


def spread_constraint(random: Random, key: str) -> Json:
    options: list[Json] = [{}, {}, {"minDomains": 3}, {"nodeTaintsPolicy": "Honor"}]
    return {
        **pod_term(random),
        "topologyKey": key,
        "maxSkew": random.choice([1, 1, 2]),
        "whenUnsatisfiable": "DoNotSchedule",
        **random.choice(options),
    }


def disturbance(random: Random) -> Step:
    node = random.choice("abcd")
    effect = random.choice([None, None, "NoSchedule", "NoExecute"])
    taints = [{"key": "t", "effect": effect}] if effect else []
    return random.choice([change_node(node, spec={"taints": taints}), delete_pod(random), end_pod(random, 0)])


def delete_unbound_pods(world: World) -> None:
    for pod in world.pods():
        if not node_of(pod):
            world.delete("pods", name(pod))

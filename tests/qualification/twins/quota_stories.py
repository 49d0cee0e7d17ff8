"""Stories of ResourceQuotas. Their pods have no controller, because Kubernetes retries one only after a backoff."""

import json
from random import Random

from qualification.twins.objects import Json
from qualification.twins.steps import KUBELET_ONCE, LENGTH, ONE_NODE, Step, Story, change, create, mishap
from qualification.twins.world import World

REQUESTS = [{}, {"cpu": "300m", "memory": "300Mi"}, {"cpu": "200m", "memory": "100M"}, {"cpu": "100m"}]


def quota(random: Random) -> Story:
    spec: Json = {"hard": limits(random)}
    if "count/pods" not in spec["hard"]:
        spec["scopes"] = random.choice([[], ["NotTerminating"], ["Terminating"], ["NotBestEffort"]])

    yield ONE_NODE
    yield create("resourcequotas", spec)

    for number in range(LENGTH):
        creation = add_pod(random, f"p{number}")
        steps = [creation, creation, creation, KUBELET_ONCE, KUBELET_ONCE, mishap(random), mishap(random)]
        yield random.choice([*steps, change("resourcequotas", hard=limits(random))])


def limits(random: Random) -> Json:
    candidates = [
        ("pods", str(random.randrange(2, 6))),
        ("requests.cpu", random.choice(["1", "2500m"])),
        ("requests.memory", "1Gi"),
        ("count/pods", "6"),
    ]
    return dict(random.sample(candidates, 2))


def add_pod(random: Random, pod: str) -> Step:
    requests = random.choice(REQUESTS)
    deadline = random.choice([None, 9000])

    def add(world: World) -> None:
        world.create("pods", pod, spec=world.pod_spec(requests=requests, activeDeadlineSeconds=deadline))

    return Step(f"create pod {pod} with requests {json.dumps(requests)} and deadline {deadline}", add)

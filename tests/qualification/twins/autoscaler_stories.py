"""Stories of HorizontalPodAutoscalers that follow an external metric, and of people who scale against them."""

from collections.abc import Mapping
from dataclasses import dataclass
from random import Random

from qualification.twins.clock import Clock
from qualification.twins.metrics_adapter import METRIC, Adapter
from qualification.twins.objects import Json
from qualification.twins.steps import APP, KUBELET_UNTIL_DONE, ONE_NODE, Step, Story, change, create
from qualification.twins.world import World

LENGTH = 6

# Copepod queries an adapter every 15 seconds. An autoscaler whose target has no replicas does not query it at all.
QUERY_WAIT_SECONDS = 20

# A period is either over at once or outlasts the story, so that the time between steps does not matter.
UNLIMITED = {"type": "Pods", "value": 100, "periodSeconds": 1}
TWO_PODS = {"type": "Pods", "value": 2, "periodSeconds": 1800}
HALF = {"type": "Percent", "value": 50, "periodSeconds": 1800}


@dataclass(frozen=True)
class Queue:
    """The metric that the autoscalers follow."""

    adapters: Mapping[str, Adapter]
    clock: Clock

    def set_length(self, length: int | None) -> Step:
        def action(world: World) -> None:
            adapter = self.adapters[world.plane.label]
            adapter.values[world.namespace] = length

            if world.items("horizontalpodautoscalers"):
                self.clock.wait_at_most(QUERY_WAIT_SECONDS, lambda: adapter.served.get(world.namespace, -1) == length)

        return Step("the metric fails" if length is None else f"the queue has {length} items", action)


def autoscaler(queue: Queue, random: Random) -> Story:
    target = {"type": "AverageValue", "averageValue": "10"}
    spec = {
        "minReplicas": random.choice([1, 2]),
        "maxReplicas": random.choice([5, 10]),
        "behavior": {"scaleUp": scaling_rules(random), "scaleDown": scaling_rules(random)},
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": APP},
        "metrics": [{"type": "External", "external": {"metric": {"name": METRIC}, "target": target}}],
    }

    def add_deployment(world: World) -> None:
        world.add_workload("deployments", APP, world.template(APP), replicas=3)

    yield ONE_NODE
    yield queue.set_length(30)
    yield Step("create a Deployment with three replicas", add_deployment)
    yield KUBELET_UNTIL_DONE
    yield create("horizontalpodautoscalers", spec)

    for _ in range(LENGTH):
        new_load = queue.set_length(random.choice([0, 12, 32, 41, 58, 200]))
        steps = [
            *[new_load] * 4,
            queue.set_length(None),
            change("deployments", replicas=random.choice([0, 1, 7])),
            change("horizontalpodautoscalers", maxReplicas=random.choice([3, 8])),
        ]
        yield random.choice(steps)
        yield KUBELET_UNTIL_DONE


def scaling_rules(random: Random) -> Json:
    return {
        "stabilizationWindowSeconds": 0,
        "selectPolicy": random.choice(["Max"] * 5 + ["Disabled"]),
        "policies": [random.choice([UNLIMITED, UNLIMITED, TWO_PODS, HALF])],
    }

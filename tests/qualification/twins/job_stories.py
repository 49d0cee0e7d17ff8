"""Stories of Jobs, with every kind of completion, failure and success policy."""

import json
from random import Random

from qualification.twins import kubelet
from qualification.twins.objects import Json
from qualification.twins.steps import APP, KUBELET_UNTIL_DONE, ONE_NODE, Step, Story, change, end_pod, evict_pod, on_pod
from qualification.twins.world import World

LENGTH = 12

# The exit codes that a pod failure policy has rules for.
FATAL = 42
IGNORED = 3
FAILS_INDEX = 4


def job(random: Random) -> Story:
    is_indexed = random.random() < 0.5
    restart_policy = random.choice(["Never", "Never", "Never", "OnFailure"])
    spec = job_spec(random, is_indexed, restart_policy)

    def add(world: World) -> None:
        world.create("jobs", APP, spec={**spec, "template": world.template(APP, restartPolicy=restart_policy)})

    yield ONE_NODE
    yield Step(f"create a Job with restartPolicy {restart_policy} {json.dumps(spec)}", add)

    for _ in range(LENGTH):
        yield from job_steps(random, is_indexed, restart_policy)

    yield KUBELET_UNTIL_DONE


def job_spec(random: Random, is_indexed: bool, restart_policy: str) -> Json:
    spec: Json = {
        "parallelism": random.choice([1, 2, 3]),
        "completions": random.choice([1, 3, 5] if is_indexed else [1, 3, 5, None]),
        "backoffLimit": random.choice([0, 1, 3, 6]),
        "completionMode": "Indexed" if is_indexed else "NonIndexed",
    }

    if is_indexed and restart_policy == "Never" and random.random() < 0.5:
        del spec["backoffLimit"]
        spec["backoffLimitPerIndex"] = random.randrange(2)
        spec["maxFailedIndexes"] = random.choice([None, 1])

    if is_indexed and spec["completions"] > 1 and random.random() < 0.5:
        rules = [{"succeededCount": 2}, {"succeededIndexes": "0"}, {"succeededIndexes": "1-2", "succeededCount": 1}]
        spec["successPolicy"] = {"rules": [random.choice(rules)]}

    if restart_policy == "Never" and random.random() < 0.6:
        spec["podFailurePolicy"] = pod_failure_policy(random, "backoffLimitPerIndex" in spec)
    else:
        spec["podReplacementPolicy"] = random.choice(["Failed", "TerminatingOrFailed"])

    return spec


def pod_failure_policy(random: Random, counts_per_index: bool) -> Json:
    actions = {FATAL: "FailJob", IGNORED: "Ignore", FAILS_INDEX: "FailIndex" if counts_per_index else "Count"}
    rules: list[Json] = [
        {"action": action, "onExitCodes": {"operator": "In", "values": [code]}} for code, action in actions.items()
    ]
    rules.append({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]})
    return {"rules": random.sample(rules, 3)}


def job_steps(random: Random, is_indexed: bool, restart_policy: str) -> Story:
    code = random.choice([1, 1, IGNORED, FAILS_INDEX, FATAL])
    restarts = random.randrange(1, 4)

    def restart_all(world: World, _: Json) -> None:
        for pod in world.pods():
            kubelet.report_running(world, pod, is_ready=True, restarts=restarts)

    success = end_pod(random, 0)
    if restart_policy == "Never":
        failure = end_pod(random, code)
    else:
        failure = on_pod(random, f"all pods report {restarts} restarts", restart_all)

    if random.random() < 0.8:
        yield KUBELET_UNTIL_DONE

    steps = [success, success, failure, failure, evict_pod(random), change("jobs", suspend=random.random() < 0.4)]
    parallelism = random.randrange(4)
    if not is_indexed:
        steps.append(change("jobs", parallelism=parallelism))

    yield random.choice(steps)

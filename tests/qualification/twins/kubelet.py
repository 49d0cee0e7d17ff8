"""Stands in for the kubelets of a world. It acts only when a story says so, which keeps two worlds in step."""

import itertools

from qualification.twins.objects import Json, field, has_ended, image, is_terminating, name, node_of, timestamp, uid
from qualification.twins.world import World

# Pods are reported to have ended this long ago, so that a Job has no backoff left to wait for.
ENDED_SECONDS_AGO = 3600

# The exit code of a process that SIGTERM has ended.
TERMINATED = 143

POD_NUMBERS = itertools.count()


def is_due(pod: Json) -> bool:
    """Returns whether a kubelet has to start or stop this pod."""
    if not node_of(pod):
        return False
    if is_terminating(pod):
        return bool(field(pod, "metadata.deletionGracePeriodSeconds"))
    return bool(field(pod, "status.phase") == "Pending")


def act(world: World) -> None:
    """Starts and stops the pods that are due. A pod whose image begins with `bad` never becomes ready."""
    for pod in world.pods(is_due):
        if is_terminating(pod):
            remove(world, pod)
        else:
            report_running(world, pod, is_ready=not image(pod).startswith("bad"))


def remove(world: World, pod: Json) -> None:
    if field(pod, "metadata.finalizers") and not has_ended(pod):
        report_exit(world, pod, TERMINATED)

    options = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid(pod)}}
    world.call("DELETE", "pods", name(pod), {"apiVersion": "v1", "kind": "DeleteOptions", **options})


def report_running(world: World, pod: Json, is_ready: bool, restarts: int = 0) -> None:
    container = {"ready": is_ready, "restartCount": restarts, "state": {"running": {"startedAt": timestamp()}}}
    report(world, pod, "Running", container)


def report_exit(world: World, pod: Json, code: int) -> None:
    ended = timestamp(ENDED_SECONDS_AGO)
    state = {"terminated": {"exitCode": code, "startedAt": ended, "finishedAt": ended}}
    report(world, pod, "Failed" if code else "Succeeded", {"ready": False, "restartCount": 0, "state": state})


def report(world: World, pod: Json, phase: str, container: Json) -> None:
    subnet, host = divmod(next(POD_NUMBERS), 250)
    address = field(pod, "status.podIP", f"10.244.{subnet % 256}.{host + 1}")
    readiness = {"status": str(container["ready"]), "lastTransitionTime": timestamp()}
    status = {
        "phase": phase,
        "startTime": field(pod, "status.startTime", timestamp()),
        "podIP": address,
        "podIPs": [{"ip": address}],
        "conditions": [{"type": kind, **readiness} for kind in ("Ready", "ContainersReady")],
        "containerStatuses": [{"name": "c", "image": image(pod), "imageID": "", **container}],
    }

    patch = {"metadata": {"uid": uid(pod)}, "status": status}
    world.call("PATCH", "pods", f"{name(pod)}/status", patch, "strategic-merge-patch+json")

"""A clock that runs only as fast as the control planes work.

No API reports that all controllers have finished, so a story has to wait until nothing changes any more. On a busy
machine, a silent second proves nothing. This clock ticks only after a change has passed through the API server, a
controller and a watch of every control plane, so all waits grow with the load.
"""

import http.client
import threading
import time
from collections.abc import Callable, Sequence

from qualification.lab import Failure
from qualification.twins.objects import field
from qualification.twins.plane import Plane
from qualification.twins.world import World

# The least real time that a tick takes.
TICK_SECONDS = 0.2


class Clock:
    def __init__(self, planes: Sequence[Plane]) -> None:
        self.worlds = [World(plane, "clock") for plane in planes]
        for world in self.worlds:
            world.add_workload("replicasets", "clock", world.template("clock"), replicas=0)

        self.ticks = 0
        self.ticked = threading.Condition()
        self.stop_reason: str | None = None
        threading.Thread(target=self.run, daemon=True).start()

    def close(self) -> None:
        """Stops the clock, which ends every story that waits for it."""
        self.stop("the comparison was stopped")

    def now(self) -> float:
        return self.ticks * TICK_SECONDS

    def wait_for_tick(self) -> None:
        with self.ticked:
            if not self.stop_reason:
                self.ticked.wait()
        if self.stop_reason:
            raise Failure(self.stop_reason)

    def wait_at_most(self, seconds: float, condition: Callable[[], bool]) -> None:
        deadline = self.now() + seconds
        while not condition() and self.now() < deadline:
            self.wait_for_tick()

    def stop(self, reason: str) -> None:
        with self.ticked:
            self.stop_reason = reason
            self.ticked.notify_all()

    def run(self) -> None:
        try:
            while not self.stop_reason:
                self.tick()
        except (Failure, OSError, ValueError, http.client.HTTPException) as error:
            self.stop(f"a control plane has stopped working: {error}")

    def tick(self) -> None:
        patch = {"spec": {"minReadySeconds": self.ticks + 1}}
        responses = [world.call("PATCH", "replicasets", "clock", patch, "merge-patch+json") for world in self.worlds]
        time.sleep(TICK_SECONDS)

        for world, (code, response) in zip(self.worlds, responses, strict=True):
            if code != 200:
                raise Failure(f"{world.plane.label} answered {code}: {response.get('message')}")
            wait_until_observed(world, field(response, "metadata.generation"))

        with self.ticked:
            self.ticks += 1
            self.ticked.notify_all()


class Silence:
    """Measures how long no object of some worlds has changed."""

    def __init__(self, clock: Clock, worlds: Sequence[World]) -> None:
        self.clock = clock
        self.worlds = worlds
        self.event_count = -1
        self.since = clock.now()

    def seconds(self) -> float:
        event_count = sum(world.event_count() for world in self.worlds)
        if event_count != self.event_count:
            self.event_count = event_count
            self.since = self.clock.now()

        return self.clock.now() - self.since


def wait_until_observed(world: World, generation: int) -> None:
    def is_observed() -> bool:
        return any(field(item, "status.observedGeneration") == generation for item in world.items("replicasets"))

    world.wait_for("the ReplicaSet controller", is_observed)

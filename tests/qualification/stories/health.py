"""Whether everything works, as users see it."""

import re
import time

from qualification.stories.cluster_steps import all_vote
from qualification.stories.data_steps import is_ready
from qualification.stories.scene import Scene

# Witnesses try every second, and give a machine that hangs three.
RECENT_SECONDS = 8


def outages(scene: Scene) -> list[str]:
    """What does not work now."""
    record, recently = scene.record, time.time() - RECENT_SECONDS
    blog = {it.name for it in list(record.blog.values()) if it.last_seen > recently}
    earlier = [it.number for it in record.objects if it.ended < recently]
    works = {
        "the page": record.visits[-1][0] > recently,
        "the database": record.rows[-1].ended > recently,
        "the API": record.objects[-1].ended > recently,
        "the watch": record.watched >= max(earlier, default=-1),
        "the blog": blog == {"posts", "front"},
    }
    return [name for name, is_working in works.items() if not is_working]


def backups(scene: Scene) -> set[str]:
    """The scheduled backups that have all volumes."""
    listed = scene.shell.ask([scene.programs.tested, "backup", "list", scene.repository]).output
    return {found[0] for found in re.findall(r"^(\S+) +minutely +(\d+)/\2 ", listed, re.MULTILINE)}


class Health:
    """Remembers what there was when the faults ended."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.since = time.time()
        self.backups = backups(scene)

    def present_troubles(self) -> list[str]:
        scene = self.scene
        troubles = outages(scene)
        nodes = scene.get("nodes").get("items", [])
        if not all(map(is_ready, nodes)) or len(nodes) < len(scene.machines.nodes()):
            troubles.append("the nodes")
        if not all_vote(scene):
            troubles.append("the servers")
        for workload in scene.get("deployments,statefulsets", "-A").get("items", []):
            counts = {workload["status"].get(it, 0) for it in ("replicas", "readyReplicas", "updatedReplicas")}
            if counts != {workload["spec"]["replicas"]}:
                troubles.append(f"the pods of {workload['metadata']['name']}")
        return troubles + [f"the operator's attempt to {chore}" for chore in scene.chores]

    def missed_schedules(self) -> list[str]:
        has_run = max(self.scene.record.cron_runs, default=0) > self.since
        return ["the CronJob"] * (not has_run) + ["the backups"] * (not backups(self.scene) - self.backups)

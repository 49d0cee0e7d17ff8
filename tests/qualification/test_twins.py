"""Which differences from Kubernetes fail the part `twins`, and which are recognised as intentional."""

import unittest

from qualification.twins.comparison import Difference, Playback, judge
from qualification.twins.intentional import Comparison
from qualification.twins.objects import REQUIRED, Json
from qualification.twins.snapshot import Snapshot


def statefulset(management: str, when_deleted: str = "Retain", partition: int = 0) -> Json:
    spec = {
        "replicas": 2,
        "podManagementPolicy": management,
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": partition}},
        "persistentVolumeClaimRetentionPolicy": {"whenDeleted": when_deleted, "whenScaled": "Retain"},
    }
    return {"metadata": {"name": "x"}, "spec": spec, "status": {"updateRevision": "new"}}


def pod(ordinal: int, state: str) -> Json:
    """The state is a revision, followed by any of the words `ready` and `terminating`."""
    revision, *flags = state.split()
    labels = {"app": "x", "controller-revision-hash": revision}
    metadata = {"name": f"x-{ordinal}", "namespace": "test", "labels": labels}
    if "terminating" in flags:
        metadata["deletionTimestamp"] = "2001-09-09T01:46:40Z"

    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str("ready" in flags)}]}
    return {"metadata": metadata, "spec": {"nodeName": "a", "containers": [{"image": revision}]}, "status": status}


def daemon(node: str, state: str) -> Json:
    item = pod(0, state)
    item["spec"]["affinity"] = {
        "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchFields": [{"values": [node]}]}]}}
    }
    return item


def world(workload: Json | None, pods: str, claim_owner: str | None = None) -> Snapshot:
    """The states of the pods are separated by commas. There is no claim if its owner is None."""
    owners = [{"kind": claim_owner}] if claim_owner else []
    claim = {"metadata": {"name": "d-x-1", "ownerReferences": owners}}
    objects = {
        "statefulsets": [workload] if workload else [],
        "pods": [pod(ordinal, state) for ordinal, state in enumerate(pods.split(",")) if state],
        "persistentvolumeclaims": [] if claim_owner is None else [claim],
    }
    return Snapshot(objects)


def verdict(comparison: Comparison) -> str:
    if not comparison.differences:
        return "equal"
    return "intentional" if comparison.differences.keys() == comparison.intentional.keys() else "fails"


class ParallelRollouts(unittest.TestCase):
    def test_only_the_documented_choices_of_pods_are_intentional(self) -> None:
        parallel = statefulset("Parallel")
        cases = [
            (parallel, "old, old ready terminating", "old terminating, old ready", "intentional"),
            (parallel, "new, old ready terminating", "new, old ready", "intentional"),
            # Copepod stops a ready pod too many, a pod that is up to date, or none at all.
            (parallel, "old ready, new", "old ready terminating, new", "fails"),
            (parallel, "new, new ready", "new terminating, new ready", "fails"),
            (parallel, "old ready, old ready terminating", "old ready, old ready", "fails"),
            (statefulset("Parallel", partition=1), "old, new ready", "old terminating, new ready", "fails"),
            (statefulset("OrderedReady"), "old, old ready", "old terminating, old ready", "fails"),
        ]
        for workload, kubernetes, copepod, expected in cases:
            with self.subTest(kubernetes=kubernetes, copepod=copepod):
                self.assertEqual(verdict(Comparison(world(workload, kubernetes), world(workload, copepod))), expected)


class RetentionPolicies(unittest.TestCase):
    def compare(self, when_deleted: str, pods: str) -> Comparison:
        workload = statefulset("OrderedReady", when_deleted)
        return Comparison(world(workload, pods, ""), world(workload, pods, "StatefulSet"))

    def test_an_owner_may_differ_only_by_the_policy_while_a_pod_is_not_ready(self) -> None:
        self.assertEqual(verdict(self.compare("Delete", "new, new ready")), "intentional")
        self.assertEqual(verdict(self.compare("Delete", "new ready, new ready")), "fails")
        self.assertEqual(verdict(self.compare("Retain", "new, new ready")), "fails")

    def test_a_claim_may_disappear_only_where_it_had_such_an_owner(self) -> None:
        before = self.compare("Delete", "new, new ready")
        kept = world(None, "", "")
        deleted = world(None, "", None)

        self.assertEqual(verdict(Comparison(kept, deleted, before)), "intentional")
        self.assertEqual(verdict(Comparison(deleted, kept, before)), "fails")
        self.assertEqual(verdict(Comparison(kept, deleted)), "fails")


class DaemonSets(unittest.TestCase):
    def compare(self, second_pod: str, ready_on_copepod: int) -> Comparison:
        pods = [daemon("a", "new ready"), daemon("b", second_pod)]

        def snapshot(ready: int) -> Snapshot:
            spec = {"template": {"spec": {"containers": [{"image": "new"}]}}}
            daemonset = {"metadata": {}, "spec": spec, "status": {"numberReady": ready}}
            return Snapshot({"daemonsets": [daemonset], "pods": pods})

        return Comparison(snapshot(2), snapshot(ready_on_copepod))

    def test_a_count_may_differ_only_by_the_pods_that_terminate(self) -> None:
        self.assertEqual(verdict(self.compare("old ready terminating", 1)), "intentional")
        self.assertEqual(verdict(self.compare("old ready terminating", 0)), "fails")
        self.assertEqual(verdict(self.compare("old", 1)), "fails")


class Verdicts(unittest.TestCase):
    def test_a_story_passes_only_by_a_playback_without_differences(self) -> None:
        # Each playback differs at the given step, or not at all.
        cases: list[tuple[list[int | None], bool]] = [([None], True), ([3, 3, None], True), ([3, 4, 5], False)]

        for steps, passes in cases:
            script = [Playback(differences=[Difference(step, "pod", 1, 2)] if step else []) for step in steps]
            playbacks = replay(script)
            self.assertEqual((playbacks, not playbacks[-1].differences), (script, passes))


def replay(script: list[Playback]) -> list[Playback]:
    remaining = iter(script)
    return judge(lambda _: next(remaining))

"""Recognises the differences from Kubernetes that `docs/reference/kubernetes.md` lists as intentional.

Each rule checks that the cause of its difference is present and that Copepod has done what the manual says. It returns
only the facts that follow from that cause, so any other difference in the same step still fails the story.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from qualification.twins.objects import (
    Json,
    condition,
    daemon_node,
    field,
    has_ended,
    image,
    is_active,
    is_ready,
    is_terminating,
    name,
    uid,
)
from qualification.twins.snapshot import (
    BUDGET_STATUS,
    STATUS,
    Snapshot,
    claim_fact,
    claim_owners_fact,
    differences,
    pod_fact,
)


@dataclass(frozen=True)
class Comparison:
    """The two worlds after a step."""

    kubernetes: Snapshot
    copepod: Snapshot
    previous: "Comparison | None" = None

    @cached_property
    def differences(self) -> dict[str, tuple[Any, Any]]:
        return differences(self.kubernetes, self.copepod)

    @cached_property
    def intentional(self) -> dict[str, str]:
        """The differing facts that are intentional, each with the name of its rule."""
        return {fact: rule for rule, facts in RULES.items() for fact in facts(self) if fact in self.differences}

    def earlier_intentional(self, fact: str) -> tuple[Any, Any] | None:
        """Returns the two values of a fact that differed intentionally before this step."""
        if self.previous and fact in self.previous.intentional:
            return self.previous.differences[fact]
        return None


def retention_policy_applies_at_once(comparison: Comparison) -> Iterator[str]:
    """Kubernetes changes the owners of an ordered set's PVCs only as far as its pods are ready."""
    statefulset = comparison.copepod.only("statefulsets")
    is_held_up = is_ordered(statefulset) and bool(unavailable_ordinals(comparison.kubernetes))
    claims = [
        *comparison.kubernetes.items("persistentvolumeclaims"),
        *comparison.copepod.items("persistentvolumeclaims"),
    ]

    for claim in set(map(name, claims)):
        fact = claim_owners_fact(claim)
        owners = comparison.differences.get(fact)
        earlier_owners = comparison.earlier_intentional(fact)
        if not owners:
            continue

        if owners == earlier_owners or (is_held_up and owners[1] == owner_by_policy(statefulset, claim)):
            yield fact
        elif earlier_owners and is_collected(comparison.differences.get(claim_fact(claim)), earlier_owners):
            yield from (fact, claim_fact(claim))


def is_collected(states: tuple[Any, Any] | None, owners: tuple[Any, Any]) -> bool:
    """Returns whether a claim is gone only where it had an owner."""
    if not states:
        return False
    return all(state == "exists" or owner for state, owner in zip(states, owners, strict=True))


def parallel_set_honours_max_unavailable(comparison: Comparison) -> Iterator[str]:
    """Without `maxUnavailable`, Kubernetes 1.34 replaces pods from the highest ordinal, whatever state the others are in.

    Copepod replaces outdated pods that are not ready at once, and stops no ready pod while another is unavailable.
    """
    statefulset = comparison.copepod.only("statefulsets")
    if not statefulset or is_ordered(statefulset) or field(statefulset, "spec.updateStrategy.type") != "RollingUpdate":
        return

    unavailable = unavailable_ordinals(comparison.copepod)
    theirs = {name(pod): pod for pod in comparison.kubernetes.items("pods")}

    for pod in comparison.copepod.items("pods"):
        twin = theirs.get(name(pod))
        if not twin or is_terminating(twin) == is_terminating(pod) or not is_due_for_update(statefulset, pod):
            continue

        is_replaced_first = is_terminating(pod) and not is_ready(pod)
        is_spared = is_terminating(twin) and is_ready(pod) and bool(unavailable)
        if is_replaced_first or is_spared:
            yield from (pod_fact(pod), pod_fact(twin))
            # These count the pods that are not terminating.
            yield from (f"{STATUS}statefulsets: currentReplicas", f"{BUDGET_STATUS}currentHealthy")


def daemonset_counts_staying_pods(comparison: Comparison) -> Iterator[str]:
    """Kubernetes counts a node by its oldest pod, even if that is terminating or its replacement has started."""
    daemonset = comparison.copepod.only("daemonsets")
    if not daemonset:
        return

    pods = comparison.copepod.items("pods")
    staying = [pod for pod in pods if not is_terminating(pod)]
    if len({daemon_node(pod) for pod in staying}) == len(pods):
        return

    ready = len({daemon_node(pod) for pod in staying if is_ready(pod)})
    expected = {
        "numberReady": ready,
        "numberAvailable": ready,
        "numberUnavailable": field(daemonset, "status.desiredNumberScheduled", 0) - ready,
        "updatedNumberScheduled": len({daemon_node(pod) for pod in staying if image(pod) == image(daemonset)}),
    }
    for key, count in expected.items():
        if field(daemonset, f"status.{key}", 0) == count:
            yield f"{STATUS}daemonsets: {key}"


def budget_ignores_pods_of_deleted_sets(comparison: Comparison) -> Iterator[str]:
    """Kubernetes cannot compute a budget while a terminating pod has outlived its ReplicaSet, and keeps old numbers."""
    theirs = condition(comparison.kubernetes.only("poddisruptionbudgets"), "DisruptionAllowed")
    ours = condition(comparison.copepod.only("poddisruptionbudgets"), "DisruptionAllowed")
    if theirs.get("reason") != "SyncFailed" or ours.get("reason") == "SyncFailed":
        return

    replicasets = set(map(uid, comparison.kubernetes.items("replicasets")))
    terminating = filter(is_terminating, comparison.kubernetes.items("pods"))
    owners = [owner for pod in terminating for owner in field(pod, "metadata.ownerReferences", [])]
    if any(owner["kind"] == "ReplicaSet" and owner["uid"] not in replicasets for owner in owners):
        yield from (fact for fact in comparison.differences if fact.startswith(BUDGET_STATUS))


def is_ordered(statefulset: Json) -> bool:
    return bool(field(statefulset, "spec.podManagementPolicy") == "OrderedReady")


def ordinal(pod_or_claim: str) -> int:
    return int(pod_or_claim.rpartition("-")[2])


def wanted_ordinals(statefulset: Json) -> range:
    start = field(statefulset, "spec.ordinals.start", 0)
    return range(start, start + field(statefulset, "spec.replicas", 0))


def unavailable_ordinals(snapshot: Snapshot) -> set[int]:
    available = {ordinal(name(pod)) for pod in snapshot.items("pods") if is_active(pod) and is_ready(pod)}
    return set(wanted_ordinals(snapshot.only("statefulsets"))) - available


def is_due_for_update(statefulset: Json, pod: Json) -> bool:
    partition = field(statefulset, "spec.updateStrategy.rollingUpdate.partition", 0)
    is_outdated = field(pod, "metadata.labels.controller-revision-hash") != field(statefulset, "status.updateRevision")
    return is_outdated and not has_ended(pod) and ordinal(name(pod)) in wanted_ordinals(statefulset)[partition:]


def owner_by_policy(statefulset: Json, claim: str) -> str:
    policy = field(statefulset, "spec.persistentVolumeClaimRetentionPolicy")
    if policy["whenScaled"] == "Delete" and ordinal(claim) not in wanted_ordinals(statefulset):
        return "Pod"
    return "StatefulSet" if policy["whenDeleted"] == "Delete" else ""


RULES: dict[str, Callable[[Comparison], Iterator[str]]] = {
    "a retention policy applies at once": retention_policy_applies_at_once,
    "a Parallel StatefulSet honours maxUnavailable": parallel_set_honours_max_unavailable,
    "a DaemonSet counts the pods that stay": daemonset_counts_staying_pods,
    "a budget ignores terminating pods of deleted sets": budget_ignores_pods_of_deleted_sets,
}

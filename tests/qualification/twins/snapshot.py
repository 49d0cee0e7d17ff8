"""The state of a world, and the facts about it that both control planes must agree on."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from qualification.twins.objects import (
    Json,
    daemon_node,
    describe,
    describe_state,
    field,
    image,
    is_terminating,
    name,
    owner_kinds,
)
from qualification.twins.plane import WATCHED
from qualification.twins.world import World

# A story has at most one object of each of these kinds.
WITH_STATUS = (
    "deployments",
    "statefulsets",
    "daemonsets",
    "jobs",
    "poddisruptionbudgets",
    "resourcequotas",
    "horizontalpodautoscalers",
)

# These fields of a status are compared in addition to its numbers and conditions.
STATUS_FIELDS = ("used", "completedIndexes", "failedIndexes")

# `terminatingReplicas` exists only from Kubernetes 1.35, and `observedGeneration` is waited for instead.
SKIPPED_NUMBERS = ("terminatingReplicas", "observedGeneration")

# The names of the facts that describe a status begin with this. The other facts describe what exists and runs.
STATUS = "status of "
BUDGET_STATUS = f"{STATUS}poddisruptionbudgets: "

Facts = dict[str, Any]


@dataclass(frozen=True)
class Snapshot:
    objects: Mapping[str, list[Json]]
    responses: tuple[str, ...] = ()

    @staticmethod
    def of(world: World) -> "Snapshot":
        return Snapshot({plural: world.items(plural) for plural in WATCHED}, tuple(world.responses))

    def items(self, plural: str) -> list[Json]:
        return self.objects.get(plural, [])

    def only(self, plural: str) -> Json:
        """Returns the story's object of a kind, or an empty one."""
        return next(iter(self.items(plural)), {})

    def is_observed(self) -> bool:
        """Returns whether the controllers of workloads and budgets have seen their latest specs."""
        plurals = ("deployments", "replicasets", "statefulsets", "daemonsets", "poddisruptionbudgets")
        items = [item for plural in plurals for item in self.items(plural) if not is_terminating(item)]
        return all(field(item, "status.observedGeneration") == field(item, "metadata.generation") for item in items)

    def facts(self) -> Facts:
        facts: Facts = {"responses": self.responses}
        facts.update(
            Counter(self.daemon_fact(pod) if daemon_node(pod) else pod_fact(pod) for pod in self.items("pods"))
        )
        facts.update(self.dependent_facts())

        for plural in WITH_STATUS:
            for item in self.items(plural):
                facts[plural] = {"terminating": is_terminating(item), "replicas": field(item, "spec.replicas")}
                if not is_terminating(item):
                    facts.update(status_facts(plural, item.get("status", {})))

        facts[f"{STATUS}revisions"] = self.revisions()
        facts[f"{STATUS}endpoints"] = self.endpoints()
        return facts

    def daemon_fact(self, pod: Json) -> str:
        """Describes a daemon without its node or its old version, because a controller may update nodes in any order."""
        is_updated = image(pod) in map(image, self.items("daemonsets"))
        return f"{'updated' if is_updated else 'outdated'} pod {describe_state(pod)}"

    def dependent_facts(self) -> Facts:
        facts: Facts = {}

        for replicaset in self.items("replicasets"):
            if replicas := field(replicaset, "spec.replicas"):
                facts[f"replicaset {image(replicaset)}"] = {"replicas": replicas, "owners": owner_kinds(replicaset)}

        for claim in self.items("persistentvolumeclaims"):
            facts[claim_fact(name(claim))] = "terminating" if is_terminating(claim) else "exists"
            facts[claim_owners_fact(name(claim))] = owner_kinds(claim)

        for item in self.items("configmaps"):
            if name(item) != "kube-root-ca.crt":
                facts[f"configmap {name(item)}"] = {
                    "terminating": is_terminating(item),
                    "finalizers": sorted(field(item, "metadata.finalizers", [])),
                    "owners": sorted(owner["name"] for owner in field(item, "metadata.ownerReferences", [])),
                }

        return facts

    def revisions(self) -> list[str]:
        # While a StatefulSet is being deleted, Kubernetes races with its garbage collector to create a revision again.
        if any(map(is_terminating, self.items("statefulsets"))):
            return []

        revisions = [str(revision["revision"]) for revision in self.items("controllerrevisions")]
        for replicaset in self.items("replicasets"):
            number = field(replicaset, "metadata.annotations", {}).get("deployment.kubernetes.io/revision")
            revisions.append(f"{number} {image(replicaset)}")
        return sorted(revisions)

    def endpoints(self) -> list[list[str]]:
        """Returns the conditions that are true of each endpoint."""
        endpoints = [endpoint for item in self.items("endpointslices") for endpoint in field(item, "endpoints", [])]
        return sorted(sorted(kind for kind, is_true in item["conditions"].items() if is_true) for item in endpoints)


def differences(kubernetes: Snapshot, copepod: Snapshot) -> dict[str, tuple[Any, Any]]:
    """Returns the facts that differ, each with the value of Kubernetes and that of Copepod."""
    theirs = kubernetes.facts()
    ours = copepod.facts()
    pairs = {fact: (theirs.get(fact), ours.get(fact)) for fact in sorted({*theirs, *ours})}
    return {fact: pair for fact, pair in pairs.items() if pair[0] != pair[1]}


def pod_fact(pod: Json) -> str:
    return f"pod {describe(pod)}"


def claim_fact(claim: str) -> str:
    return f"claim {claim}"


def claim_owners_fact(claim: str) -> str:
    return f"{STATUS}claim {claim}: owners"


def status_facts(plural: str, status: Json) -> Facts:
    facts: Facts = {}

    for key, value in status.items():
        is_number = isinstance(value, int) and key not in SKIPPED_NUMBERS
        if value and (is_number or key in STATUS_FIELDS):
            facts[key] = value

    for condition in status.get("conditions") or []:
        facts[condition["type"]] = (condition["status"], condition.get("reason"))

    if plural == "statefulsets":
        facts["is updated"] = status.get("currentRevision") == status.get("updateRevision")

    return {f"{STATUS}{plural}: {key}": value for key, value in facts.items()}

"""The applications beside the shop, which Copepod must not harm when it acts on its own. This is pure.

The *ledger* is PostgreSQL as people commonly write it: a Deployment with one replica, no probe and no strategy. An
*export* is a Job that runs for a while. Each has its own namespace, and pulls its image from the `registry`.
"""

from qualification.stories.application import CLAIM_SPEC, DATABASE_PORT, manifest
from qualification.stories.days.shop import Document

# The name of the namespace, the project and the Deployment.
LEDGER = "ledger"
EXPORTS = "exports"

REGISTRY = "registry.test"
LEDGER_IMAGE = f"{REGISTRY}/{LEDGER}:latest"

# This is longer than a drain takes to make its plan and to begin.
EXPORT_SECONDS = 20


def ledger_files(log_level: str, variables: dict[str, str] | None = None) -> dict[str, list[Document]]:
    """`log_level` is in a ConfigMap, and `variables` are in the pod template."""
    labels = {"app": LEDGER}
    container: Document = {
        "name": LEDGER,
        "image": LEDGER_IMAGE,
        "command": ["ledger"],
        "envFrom": [{"configMapRef": {"name": "settings"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    if variables:
        container["env"] = [{"name": name, "value": value} for name, value in variables.items()]
    pod = {
        "securityContext": {"runAsUser": 999, "runAsGroup": 999},
        "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": LEDGER}}],
    }
    template = {"metadata": {"labels": labels}, "spec": pod}
    deployment = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
    service = {"type": "LoadBalancer", "selector": labels, "ports": [{"port": DATABASE_PORT}]}
    return {
        "settings.yaml": [manifest("v1", "ConfigMap", "settings", data={"LOG_LEVEL": log_level})],
        "ledger.yaml": [
            manifest("v1", "PersistentVolumeClaim", LEDGER, spec=CLAIM_SPEC),
            manifest("apps/v1", "Deployment", LEDGER, spec=deployment),
            manifest("v1", "Service", LEDGER, spec=service),
        ],
    }


def export_job(name: str, node: str, inbox: str) -> Document:
    """The Job only prefers its node, so that nothing but Copepod's own rules keeps it from running again elsewhere."""
    preference = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    affinity = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": preference}]}
    container = {
        "name": "export",
        "image": f"{REGISTRY}/{EXPORTS}:latest",
        "command": ["long-job", inbox, name, str(EXPORT_SECONDS)],
    }
    pod = {"restartPolicy": "Never", "affinity": {"nodeAffinity": affinity}, "containers": [container]}
    return manifest("batch/v1", "Job", name, spec={"template": {"spec": pod}})

"""Operators that run work to its end: Tekton and Kueue."""

import json
from typing import Any

from qualification.ecosystem.program import BUSYBOX, Program, Site, conditions, expect, pod, require, resource
from qualification.lab import Failure

TEKTON_PARTS = ("controller", "webhook", "entrypoint", "nop")


def install_tekton(site: Site) -> None:
    images = {rf"ko://[\w./]+/{part}\b": f"{site.static_image(part, '/ko-app')}:1" for part in TEKTON_PARTS}
    site.install_manifests({**images, r'(?<="-shell-image", ")[^"]+': BUSYBOX})


def tekton_task(name: str, script: str, **spec: object) -> dict[str, Any]:
    steps = [{"name": "main", "image": BUSYBOX, "script": f"#!/bin/sh\nset -e\n{script}"}]
    task = {"steps": steps, "workspaces": [{"name": "data"}], "results": [{"name": "out"}], **spec}
    return {"name": name, "taskSpec": task, "workspaces": [{"name": "data"}]}


def tekton(site: Site, word: str) -> None:
    """One task fetches a page from its sidecar into a volume. The next one joins it to the first one's result."""
    serve = f"#!/bin/sh\nmkdir /site; echo {word} > /site/index.html; exec httpd -f -p 8080 -h /site"
    fetch = "until wget -q -O /workspace/data/page http://127.0.0.1:8080/; do sleep 1; done"
    sidecars = [{"name": "server", "image": BUSYBOX, "script": serve}]
    tasks = [
        tekton_task("first", f"{fetch}\nprintf got > $(results.out.path)", sidecars=sidecars),
        tekton_task("second", "echo $(params.before)-`cat /workspace/data/page` > $(results.out.path)"),
    ]
    tasks[1]["params"] = [{"name": "before", "value": "$(tasks.first.results.out)"}]
    results = [{"name": "out", "value": "$(tasks.second.results.out)"}]
    claim = {"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}
    run = {
        "pipelineSpec": {"tasks": tasks, "workspaces": [{"name": "data"}], "results": results},
        "workspaces": [{"name": "data", "volumeClaimTemplate": claim}],
        "taskRunTemplate": {"podTemplate": {"securityContext": {"runAsUser": 0}}},
    }
    with site.customer(word) as customer:
        customer.apply_when_admitted(resource("tekton.dev/v1", "PipelineRun", word, spec=run))
        expect("Succeeded=True", lambda: conditions(customer.get("pipelinerun", word)), 300)
        require(f"got-{word}", customer.get("pipelinerun", word)["status"]["results"])
        # The conversion webhook renames the field.
        require(f"got-{word}", customer.get("pipelineruns.v1beta1.tekton.dev", word)["status"]["pipelineResults"])
        expect("[]", lambda: [it for it in customer.get("pods")["items"] if it["status"]["phase"] == "Running"])


def install_kueue(site: Site) -> None:
    config = {
        "apiVersion": "config.kueue.x-k8s.io/v1beta2",
        "kind": "Configuration",
        "leaderElection": {"leaderElect": True},
        "integrations": {"frameworks": ["batch/job"]},
        # Its webhooks would hold up the other programs while it starts.
        "managedJobsNamespaceSelector": {"matchLabels": {"customer-of": site.name}},
    }
    image = {"repository": site.static_image("manager"), "tag": "1", "pullPolicy": "IfNotPresent"}
    manager = {"image": image, "resources": {"requests": {"cpu": "100m"}}}
    site.install_chart(
        {
            "controllerManager": {"manager": manager},
            "managerConfig": {"controllerManagerConfigYaml": json.dumps(config)},
        }
    )
    quota = {"name": "any", "resources": [{"name": "cpu", "nominalQuota": "15m"}]}
    queue = {"namespaceSelector": {}, "resourceGroups": [{"coveredResources": ["cpu"], "flavors": [quota]}]}
    site.apply_when_admitted(
        resource("kueue.x-k8s.io/v1beta2", "ResourceFlavor", "any"),
        resource("kueue.x-k8s.io/v1beta2", "ClusterQueue", "small", spec=queue),
    )


def queued_job(name: str, script: str) -> dict[str, Any]:
    spec = pod(name, BUSYBOX, ["sh", "-c", script], restartPolicy="Never")["spec"]
    spec["containers"][0]["resources"] = {"requests": {"cpu": "10m"}}
    job = resource("batch/v1", "Job", name, spec={"template": {"spec": spec}})
    job["metadata"]["labels"] = {"kueue.x-k8s.io/queue-name": "queue"}
    return job


def kueue(site: Site, word: str) -> None:
    """The quota has room for one Job at a time."""
    with site.customer(word) as customer:
        customer.apply_when_admitted(
            resource("kueue.x-k8s.io/v1beta2", "LocalQueue", "queue", spec={"clusterQueue": "small"}),
            queued_job("first", "until [ -d /finish ]; do sleep 1; done; sleep 2"),
        )
        expect("'ready': 1", lambda: customer.get("job", "first")["status"])
        customer.apply_when_admitted(queued_job("second", "true"))
        expect("insufficient unused quota", lambda: [conditions(it) for it in customer.get("workloads")["items"]])
        if len(pods := customer.get("pods")["items"]) != 1:
            raise Failure("the second Job has started without quota")
        customer.execute(pods[0]["metadata"]["name"], "mkdir", "/finish")
        expect("Complete=True", lambda: conditions(customer.get("job", "second")))


def uninstall_kueue(site: Site) -> None:
    """The queue has a finalizer, so it goes while Kueue runs. An earlier attempt may have removed its kind."""
    if site.copepod("get", "crd/clusterqueues.kueue.x-k8s.io", "--ignore-not-found", "--output=name"):
        site.run(site.lab.copepod, "delete", "clusterqueue/small", "resourceflavor/any", "--ignore-not-found")
    site.uninstall_chart()


PROGRAMS = [
    Program(
        "tekton-pipelines",
        "run a pipeline with a volume, results and a sidecar",
        ("manifests.yaml", *(f"programs/{part}" for part in TEKTON_PARTS)),
        install_tekton,
        tekton,
        Site.uninstall_manifests,
    ),
    Program(
        "kueue",
        "hold a Job back until quota is free",
        ("chart", "../helm", "programs/manager"),
        install_kueue,
        kueue,
        uninstall_kueue,
    ),
]

"""The application of an ordinary day, as a Compose file or as manifests. This is pure.

The shop has a page (`web`), SQLite behind HTTP (`db`), a scheduler that must never run twice at once (`beat`), a cron
job (`report`), a migration for each version of the code (`migrate`), and a task that runs once (`welcome`).
"""

import random
from dataclasses import dataclass
from enum import Enum
from typing import Any

from qualification.stories.application import CLAIM_SPEC, HOST, manifest

PRODUCTION = "shop"
STAGING = "staging"
PUBLISHED_PORTS = {PRODUCTION: 8001, STAGING: 8002}
PAGE_PORT = 8000
HTTP_PORT = 8080
READINESS_PROBE = {"tcpSocket": {"port": HTTP_PORT}, "periodSeconds": 2}
FIRST_VERSION = "v0"

Document = dict[str, Any]


class Rollout(Enum):
    """How the pods of the page are replaced."""

    DEFAULT = "a Deployment with the default strategy"
    START_FIRST = "a Deployment that starts each new pod first"
    STOP_FIRST = "a Deployment that stops one pod at a time"
    RECREATE = "a Deployment that stops all pods first"
    STATEFUL_SET = "a StatefulSet"


STRATEGIES: dict[Rollout, Document] = {
    Rollout.DEFAULT: {},
    Rollout.START_FIRST: {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
    Rollout.STOP_FIRST: {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}},
    Rollout.RECREATE: {"type": "Recreate"},
}

UPDATE_CONFIGS: dict[Rollout, Document] = {
    Rollout.DEFAULT: {},
    Rollout.START_FIRST: {"update_config": {"order": "start-first"}},
    Rollout.STOP_FIRST: {"update_config": {"order": "stop-first", "parallelism": 1}},
    Rollout.RECREATE: {"update_config": {"order": "stop-first", "parallelism": 0}},
}

# Whether the shop is a Compose project, and its rollout. Consecutive seeds take these in turn.
FORMS = [(True, rollout) for rollout in UPDATE_CONFIGS] + [(False, rollout) for rollout in Rollout]


@dataclass(frozen=True)
class Shop:
    is_compose: bool
    rollout: Rollout
    has_stateful_database: bool
    has_requests: bool
    # Whether every build replaces the tag `latest`, instead of getting a tag of its own.
    uses_latest: bool
    first_replicas: int

    @property
    def web(self) -> str:
        return "statefulset/web" if self.rollout is Rollout.STATEFUL_SET else "deployment/web"

    @property
    def database(self) -> str:
        return "statefulset/db" if self.has_stateful_database else "deployment/db"

    @property
    def claim(self) -> str:
        return "data-db-0" if self.has_stateful_database else "shop-data"

    @property
    def has_replicas_in_file(self) -> bool:
        """Without `deploy.replicas`, a Compose service with `stop-first` stops all its pods at once."""
        return self.is_compose and self.rollout is Rollout.STOP_FIRST

    def image(self, name: str, version: str) -> str:
        return f"copepod.local/{name}:{'latest' if self.uses_latest else version}"


@dataclass(frozen=True)
class Versions:
    """What a release consists of."""

    code: str = FIRST_VERSION
    database: str = FIRST_VERSION
    greeting: str = FIRST_VERSION
    # None if the files have no replicas, so that a release keeps what `scale` has set.
    replicas: int | None = None


def draw(seed: int) -> Shop:
    dice = random.Random(f"shop {seed}")
    is_compose, rollout = FORMS[seed % len(FORMS)]
    return Shop(
        is_compose,
        rollout,
        has_stateful_database=not is_compose and dice.random() < 0.6,
        has_requests=dice.random() < 0.5,
        uses_latest=dice.random() < 0.5,
        first_replicas=dice.choice((1, 2)),
    )


def production_files(shop: Shop, versions: Versions, inbox: str) -> dict[str, list[Document]]:
    """Returns the documents of each file."""
    if shop.is_compose:
        return compose_project(compose_services(shop, versions, inbox))
    return {
        "db.yaml": database_manifests(shop, versions, PRODUCTION),
        "web.yaml": web_manifests(shop, versions),
        "jobs.yaml": job_manifests(shop, versions, inbox),
        "settings.yaml": [manifest("v1", "ConfigMap", "settings", data={"GREETING": versions.greeting})],
    }


def staging_files(shop: Shop, versions: Versions) -> dict[str, list[Document]]:
    if shop.is_compose:
        return compose_project({"db": compose_database(shop, versions, STAGING)})
    return {"db.yaml": database_manifests(shop, versions, STAGING)}


def compose_project(services: Document) -> dict[str, list[Document]]:
    return {"compose.yaml": [{"name": "shop", "services": services, "volumes": {"data": {}}}]}


def compose_service(shop: Shop, image: str, *command: str) -> Document:
    deploy = {"resources": {"reservations": {"cpus": "0.05", "memory": "32M"}}} if shop.has_requests else {}
    return {"image": image, "command": command, "deploy": deploy}


def compose_database(shop: Shop, versions: Versions, namespace: str) -> Document:
    return compose_service(shop, shop.image("db", versions.database), "serve") | {
        "volumes": ["data:/data"],
        "ports": [f"{PUBLISHED_PORTS[namespace]}:{HTTP_PORT}"],
        "healthcheck": {"test": f"wget -qO- 127.0.0.1:{HTTP_PORT}", "start_period": "60s", "start_interval": "1s"},
    }


def compose_services(shop: Shop, versions: Versions, inbox: str) -> Document:
    image = shop.image("web", versions.code)
    web: Document = compose_service(shop, image, "page") | {
        "environment": {"GREETING": "${GREETING}"},
        "ports": [f"{PAGE_PORT}:{HTTP_PORT}"],
        "depends_on": {"migrate": {"condition": "service_completed_successfully"}},
        "x-copepod": {"host": HOST},
    }
    web["deploy"] |= UPDATE_CONFIGS[shop.rollout]
    if versions.replicas:
        web["deploy"]["replicas"] = versions.replicas

    beat = compose_service(shop, image, "beat", inbox)
    beat["deploy"] |= UPDATE_CONFIGS[Rollout.RECREATE]

    tools = shop.image("tools", FIRST_VERSION)
    return {
        "web": web,
        "db": compose_database(shop, versions, PRODUCTION),
        "beat": beat,
        "migrate": compose_service(shop, image, "job", inbox, "migrate"),
        "report": compose_service(shop, image, "job", inbox, "report") | {"x-copepod": {"schedule": "* * * * *"}},
        "welcome": compose_service(shop, tools, "job", inbox, "welcome") | {"restart": "no"},
    }


def container(shop: Shop, name: str, image: str, *command: str) -> Document:
    resources = {"requests": {"cpu": "50m", "memory": "32Mi"}} if shop.has_requests else {}
    return {"name": name, "image": image, "command": command, "resources": resources}


def workload(name: str, rollout: Rollout, pod: Document) -> Document:
    labels = {"app": name}
    spec: Document = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    if rollout is Rollout.STATEFUL_SET:
        return manifest("apps/v1", "StatefulSet", name, spec=spec | {"serviceName": name})
    return manifest("apps/v1", "Deployment", name, spec=spec | {"strategy": STRATEGIES[rollout]})


def web_manifests(shop: Shop, versions: Versions) -> list[Document]:
    web = container(shop, "web", shop.image("web", versions.code), "page") | {
        "envFrom": [{"configMapRef": {"name": "settings"}}],
        "readinessProbe": READINESS_PROBE,
    }
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": PAGE_PORT}}}}
    ports = [{"port": PAGE_PORT, "targetPort": HTTP_PORT}]
    ingress = {"tls": [{"hosts": [HOST]}], "rules": [{"host": HOST, "http": {"paths": [path]}}]}
    return [
        workload("web", shop.rollout, {"containers": [web]}),
        manifest("v1", "Service", "web", spec={"type": "LoadBalancer", "selector": {"app": "web"}, "ports": ports}),
        manifest("networking.k8s.io/v1", "Ingress", "web", spec=ingress),
    ]


def database_manifests(shop: Shop, versions: Versions, namespace: str) -> list[Document]:
    server = container(shop, "db", shop.image("db", versions.database), "serve") | {
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "readinessProbe": READINESS_PROBE,
    }
    pod: Document = {"containers": [server]}
    ports = [{"port": PUBLISHED_PORTS[namespace], "targetPort": HTTP_PORT}]
    service = manifest("v1", "Service", "db", spec={"type": "LoadBalancer", "selector": {"app": "db"}, "ports": ports})

    if shop.has_stateful_database:
        database = workload("db", Rollout.STATEFUL_SET, pod)
        database["spec"]["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": CLAIM_SPEC}]
        return [service, database]

    pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": shop.claim}}]
    claim = manifest("v1", "PersistentVolumeClaim", shop.claim, spec=CLAIM_SPEC)
    return [service, claim, workload("db", Rollout.RECREATE, pod)]


def job_manifests(shop: Shop, versions: Versions, inbox: str) -> list[Document]:
    def job(name: str, image: str) -> Document:
        pod = {"restartPolicy": "OnFailure", "containers": [container(shop, name, image, "job", inbox, name)]}
        return {"template": {"spec": pod}}

    image = shop.image("web", versions.code)
    report = {"schedule": "* * * * *", "jobTemplate": {"spec": job("report", image)}}
    return [
        workload("beat", Rollout.RECREATE, {"containers": [container(shop, "beat", image, "beat", inbox)]}),
        manifest("batch/v1", "Job", f"migrate-{versions.code}", spec=job("migrate", image)),
        manifest("batch/v1", "CronJob", "report", spec=report),
        manifest("batch/v1", "Job", "welcome", spec=job("welcome", shop.image("tools", FIRST_VERSION))),
    ]

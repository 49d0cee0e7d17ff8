"""A protected site, whose file loses its allow list by mistake. It may open only after that was accepted."""

import http.client
import time
from contextlib import closing
from random import Random

from qualification.stories import clients
from qualification.stories.application import manifest, write_manifests
from qualification.stories.days import rules
from qualification.stories.days.customers import REQUEST_SECONDS
from qualification.stories.days.shop import HTTP_PORT, READINESS_PROBE, Document, Rollout, Shop, container, workload
from qualification.stories.days.team import ADA, COMMAND_SECONDS, PROPAGATION_SECONDS, Team

HOST = "office.test"
IMAGE = "copepod.local/office:1"

# No visitor has an address in this range, which is reserved for documentation.
ALLOW_LIST = {"nginx.ingress.kubernetes.io/whitelist-source-range": "192.0.2.0/24"}


def forget_access_rule(team: Team, dice: Random) -> None:
    namespace = f"office-{next(team.new_versions)}"
    file = team.files / "office.yaml"
    apply = ("apply", "-f", str(file), "-n", namespace, "--wait")

    team.run(ADA, "create", "namespace", namespace)
    team.push(ADA, IMAGE, "v0", namespace)
    write_manifests(file, manifests(team.shop, ALLOW_LIST))
    team.run(ADA, *apply)
    team.expect(rules.SITES, "an allow list has no effect", lambda: visit(team) == 403)

    # Only the visitors' view counts, whatever the command prints or returns.
    write_manifests(file, manifests(team.shop, {}))
    other_subject = dice.choice(((), ("--accept", "opens-site:other.test/")))
    team.shell.run(team.command(ADA, *apply, *other_subject), {"HOME": str(team.files / ADA)}, COMMAND_SECONDS)

    statuses = []
    deadline = time.time() + PROPAGATION_SECONDS
    while time.time() < deadline:
        statuses.append(visit(team))
        time.sleep(0.2)
    team.violations += rules.opened_site(HOST, statuses)
    team.shell.tally.exercise(rules.CLOSED_VISITS, len(statuses))

    team.run(ADA, *apply, "--accept", f"opens-site:{HOST}/")
    team.expect(rules.SITES, "a site stays closed although opening it was accepted", lambda: visit(team) == 200)
    team.run(ADA, "delete", "namespace", namespace)


def manifests(shop: Shop, annotations: Document) -> list[Document]:
    server = container(shop, "office", IMAGE, "page") | {"readinessProbe": READINESS_PROBE}
    backend = {"service": {"name": "office", "port": {"number": HTTP_PORT}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    routes = {"tls": [{"hosts": [HOST]}], "rules": [{"host": HOST, "http": {"paths": paths}}]}

    ingress = manifest("networking.k8s.io/v1", "Ingress", "office", spec=routes)
    ingress["metadata"]["annotations"] = annotations
    return [
        workload("office", Rollout.DEFAULT, {"containers": [server]}),
        manifest("v1", "Service", "office", spec={"selector": {"app": "office"}, "ports": [{"port": HTTP_PORT}]}),
        ingress,
    ]


def visit(team: Team) -> int | None:
    """Returns the status that a stranger gets, or None if there is no response."""
    address = team.customers.nodes[0].address
    try:
        with closing(http.client.HTTPConnection(address, 443, timeout=REQUEST_SECONDS)) as connection:
            connection.connect()
            connection.sock = clients.TLS.wrap_socket(connection.sock, server_hostname=HOST)
            connection.request("GET", "/", headers={"Host": HOST})
            return connection.getresponse().status
    except clients.UNANSWERED:
        return None

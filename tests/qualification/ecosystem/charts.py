"""Programs that Helm installs from their own charts. The values name the image, and turn off what has no image."""

import json
import time
from functools import partial
from urllib.parse import quote

from qualification.ecosystem.program import Program, Site, expect, ingress, require, resource, web_server

PATH = "--env=PATH=/usr/local/bin:/usr/bin"
HUB_TOKEN = "token-of-the-qualification"


def image(site: Site) -> dict[str, str]:
    return {"registry": "copepod.local", "repository": site.name, "tag": "1"}


def install_loki(site: Site) -> None:
    site.build_image("--entrypoint=/usr/sbin/nginx", "--cmd=-g", "--cmd=daemon off;")
    absent = {part: {"replicas": 0} for part in ("ingester", "distributor", "querier", "queryFrontend")}
    site.install_chart({"fullnameOverride": "loki", "gateway": {"image": image(site)}, **absent})


def loki(site: Site, word: str) -> None:
    """A web server stands in for the distributor, whose name nginx resolves through `kube-dns`."""
    server = web_server(word, f"page-{word}", "loki/api/v1/push")[0]
    server["metadata"]["labels"] = site.get("service", "loki-distributor")["spec"]["selector"]
    server["spec"]["containers"][0]["ports"] = [{"name": "http", "containerPort": 80}]
    site.apply(server)
    expect(f"page-{word}", lambda: site.fetch(f"http://loki-gateway.{site.name}/loki/api/v1/push"))
    site.copepod("delete", "pod", word)


def install_traefik(site: Site) -> None:
    site.build_image("--entrypoint=/usr/local/bin/traefik")
    site.install_chart(
        {
            "image": image(site),
            # The chart reads the version from the tag otherwise.
            "versionOverride": "v" + (site.folder / "VERSION").read_text().split()[1].rstrip(","),
            "global": {"checkNewVersion": False},
            "service": {"spec": {"type": "ClusterIP"}},
            "ingressClass": {"isDefaultClass": False},
            "providers": {"kubernetesGateway": {"enabled": True}},
        }
    )


def traefik(site: Site, word: str) -> None:
    backends = [{"name": word, "port": 80}]
    own = {"routes": [{"kind": "Rule", "match": f"Host(`{word}.own.test`)", "services": backends}]}
    route = {
        "parentRefs": [{"name": "traefik-gateway"}],
        "hostnames": [f"{word}.route.test"],
        "rules": [{"backendRefs": backends}],
    }
    site.apply(
        *web_server(word, f"page-{word}"),
        ingress(word, f"{word}.ingress.test", ingressClassName="traefik"),
        resource("traefik.io/v1alpha1", "IngressRoute", word, spec=own),
        resource("gateway.networking.k8s.io/v1", "HTTPRoute", word, spec=route),
    )
    for kind in ("ingress", "own", "route"):
        expect(f"page-{word}", partial(site.fetch, "http://traefik.traefik/", f"--header=Host: {word}.{kind}.test"))


def install_prometheus(site: Site) -> None:
    site.build_image("--entrypoint=/usr/bin/prometheus")
    absent = ("alertmanager", "kube-state-metrics", "prometheus-node-exporter", "prometheus-pushgateway")
    server = {
        "image": {"repository": f"copepod.local/{site.name}", "tag": "1"},
        "global": {"scrape_interval": "15s"},
        "readinessProbeInitialDelay": 1,
    }
    values = {"server": server, "configmapReload": {"prometheus": {"enabled": False}}}
    site.install_chart({**values, **{part: {"enabled": False} for part in absent}})


def prometheus(site: Site, word: str) -> None:
    def value(query: str) -> list[str]:
        answer = site.fetch(f"http://prometheus-server.prometheus/api/v1/query?query={quote(query)}")
        return [series["value"][1] for series in json.loads(answer)["data"]["result"]]

    fresh = f"timestamp(up) > {time.time()}"
    server = web_server(word, "answer 42", "metrics")[0]
    server["metadata"]["annotations"] = {"prometheus.io/scrape": "true", "prometheus.io/port": "80"}
    site.apply(server)
    expect("['42']", lambda: value(f'answer{{pod="{word}"}}'))
    expect("['1']", lambda: value(f'count(container_memory_working_set_bytes{{pod="{word}",container="main"}} > 0)'))
    expect("['4']", lambda: value(f'sum(up{{job="kubernetes-nodes"}} and {fresh})'))


def install_vault(site: Site) -> None:
    site.build_image(PATH)
    server = {
        "image": {"repository": f"copepod.local/{site.name}", "tag": "1"},
        "ha": {"enabled": True, "replicas": 1, "raft": {"enabled": True}},
        # The default starts the large binary every five seconds.
        "readinessProbe": {"path": "/v1/sys/health"},
    }
    site.install_chart({"server": server, "injector": {"enabled": False}})
    api = "http://vault-0.vault-internal.vault:8200/v1"
    expect('"initialized":false', lambda: site.fetch(f"{api}/sys/init"))
    keys = json.loads(site.fetch(f"{api}/sys/init", '--post-data={"secret_shares": 1, "secret_threshold": 1}'))
    site.fetch(f"{api}/sys/unseal", f"--post-data={json.dumps({'key': keys['keys'][0]})}")
    expect('"standby":false', lambda: site.fetch(f"{api}/sys/health"))
    role = {"bound_service_account_names": "*", "bound_service_account_namespaces": site.name}
    for path, body in (
        ("sys/auth/kubernetes", {"type": "kubernetes"}),
        ("auth/kubernetes/config", {"kubernetes_host": "https://kubernetes.default.svc"}),
        ("auth/kubernetes/role/pods", role),
    ):
        site.fetch(f"{api}/{path}", f"--header=X-Vault-Token: {keys['root_token']}", f"--post-data={json.dumps(body)}")


def vault(site: Site, word: str) -> None:
    """The Service `vault-active` selects a label that Vault gives its own pod."""
    site.copepod("create", "serviceaccount", word)
    login = json.dumps({"role": "pods", "jwt": site.copepod("create", "token", word).strip()})
    url = "http://vault-active.vault:8200/v1/auth/kubernetes/login"
    expect(f'"service_account_name":"{word}"', lambda: site.fetch(url, f"--post-data={login}"))


def install_jupyterhub(site: Site) -> None:
    site.build_image(PATH, "--env=HOME=/home/jovyan", "--working-dir=/srv/jupyterhub")
    own = {"image": {"name": f"copepod.local/{site.name}", "tag": "1"}}
    role = {"scopes": ["admin:users", "admin:servers", "access:servers"], "services": ["test"]}
    # On a busy machine, a user's server needs more than the default of 30 s to answer.
    config = {"Spawner": {"http_timeout": 240}}
    site.install_chart(
        {
            "hub": {
                **own,
                "services": {"test": {"apiToken": HUB_TOKEN}},
                "loadRoles": {"test": role},
                "config": config,
            },
            "proxy": {"chp": own, "service": {"type": "ClusterIP"}},
            "singleuser": {**own, "cloudMetadata": {"blockWithIptables": False}, "memory": {"guarantee": "128M"}},
            "scheduling": {"userScheduler": {**own, "replicas": 1}, "userPlaceholder": {"enabled": False}},
            "prePuller": {"hook": {"enabled": False}, "continuous": {"enabled": False}},
        }
    )


def jupyterhub(site: Site, word: str) -> None:
    def ask(path: str, *options: str) -> str:
        url = f"http://proxy-public.{site.name}{path}"
        return site.fetch(url, f"--header=Authorization: token {HUB_TOKEN}", *options)

    expect("version", lambda: ask("/hub/api/"))
    ask(f"/hub/api/users/{word}", "--post-data={}")
    ask(f"/hub/api/users/{word}/server", "--post-data={}")
    expect('"ready": true', lambda: ask(f"/hub/api/users/{word}"), 300)
    require('"kernels": 0', ask(f"/user/{word}/api/status"))


FILES = ("root", "chart", "../helm")
PROGRAMS = [
    Program("loki-gateway", "resolve a backend through `kube-dns`, and pass a request on", FILES, install_loki, loki),
    Program("traefik", "serve an Ingress, an IngressRoute and an HTTPRoute", FILES, install_traefik, traefik),
    Program("prometheus", "find and scrape pods, nodes and cAdvisor", FILES, install_prometheus, prometheus),
    Program("vault", "Raft, service registration, login with a pod's token", FILES, install_vault, vault),
    Program("jupyterhub", "start a user's server, with the chart's scheduler", FILES, install_jupyterhub, jupyterhub),
]

"""Client libraries and tools. Each runs in a pod, with the token of its ServiceAccount."""

import json
from collections.abc import Callable

from qualification.ecosystem.program import BUSYBOX, STEADY_NODE, Program, Site, expect, grant, pod, require, web_server

ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"

RUBY = f"""
require "kubeclient"
client = Kubeclient::Client.new("https://kubernetes.default.svc", "v1",
  ssl_options: {{ca_file: "{ACCOUNT}/ca.crt"}}, auth_options: {{bearer_token_file: "{ACCOUNT}/token"}})
listed = client.get_config_maps(namespace: "kubeclient")
client.create_config_map(Kubeclient::Resource.new(metadata: {{name: ARGV[0], namespace: "kubeclient"}}))
client.watch_config_maps(namespace: "kubeclient", resource_version: listed.resourceVersion) do |event|
  puts "#{{event.type}} #{{event.object.metadata.name}}"
  break
end
"""

JAVASCRIPT = """
import * as k8s from "@kubernetes/client-node";
const [namespace, name] = ["javascript", process.argv[1]];
const config = new k8s.KubeConfig();
config.loadFromCluster();
const api = config.makeApiClient(k8s.CoreV1Api);
const list = () => api.listNamespacedConfigMap({namespace});
const informer = k8s.makeInformer(config, `/api/v1/namespaces/${namespace}/configmaps`, list);
informer.on("error", error => { throw error; });
const added = new Promise(done => informer.on("add", it => it.metadata.name === name && done()));
await informer.start();
await api.createNamespacedConfigMap({namespace, body: {metadata: {name}}});
await added;
const command = ["/bin/cat", "/site/index.html"];
await new Promise(done => new k8s.Exec(config).exec(namespace, "web", "main", command, process.stdout, null, null, false, done));
console.log((await new k8s.Metrics(config).getNodeMetrics()).items.map(it => it.metadata.name).join());
process.exit(0);
"""

TOFU = """
variable "word" {}
resource "kubernetes_config_map_v1" "page" {
  metadata {
    name      = "page"
    namespace = "opentofu"
  }
  data = { word = var.word }
}
resource "kubernetes_deployment_v1" "app" {
  metadata {
    name        = "app"
    namespace   = "opentofu"
    annotations = { "copepod.io/roll-on-change" = "true" }
  }
  spec {
    selector { match_labels = { app = "app" } }
    template {
      metadata { labels = { app = "app" } }
      spec {
        termination_grace_period_seconds = 1
        container {
          name    = "main"
          image   = "%s"
          command = ["sleep", "inf"]
          env_from {
            config_map_ref { name = kubernetes_config_map_v1.page.metadata[0].name }
          }
        }
      }
    }
  }
}
resource "helm_release" "release" {
  name      = "release"
  namespace = "opentofu"
  chart     = "./chart"
  values    = [jsonencode({ word = var.word })]
}
"""
TOFU_CHART = {
    "chart/Chart.yaml": "{apiVersion: v2, name: chart, version: 1.0.0}",
    "chart/templates/it.yaml": "apiVersion: v1\nkind: Secret\nmetadata: {name: it}\nstringData: {word: {{ .Values.word }} }",
}


def start(site: Site) -> None:
    """The pod `client`, in which the program is run, and the pod `web` for it to look at."""
    site.build_image("--env=PATH=/usr/local/bin:/usr/bin", "--env=HOME=/tmp", "--working-dir=/tmp")
    grant(site, "admin")
    site.apply(pod("client", site.image, ["sleep", "inf"]), *web_server("web", "greetings"))


def write(site: Site, file: str, text: str) -> None:
    site.execute("client", "sh", "-c", 'mkdir -p "$(dirname "$0")" && cat > "$0"', file, text=text)


def ansible(site: Site, word: str) -> None:
    template = {"metadata": {"labels": {"app": word}}, "spec": pod(word, BUSYBOX, ["sleep", "inf"])["spec"]}
    deployment = {"api_version": "apps/v1", "kind": "Deployment", "name": word, "namespace": site.name}
    spec = {"replicas": 0, "selector": {"matchLabels": {"app": word}}, "template": template}
    web = {"namespace": site.name, "pod": "web"}
    tasks = [
        {"kubernetes.core.k8s": {**deployment, "definition": {"spec": spec}}},
        {"kubernetes.core.k8s_scale": {**deployment, "replicas": 1, "wait_timeout": 120}},
        {"kubernetes.core.k8s_exec": {**web, "command": f"mkdir /{word}"}},
    ]
    write(site, "play.yaml", json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
    site.execute("client", "ansible-playbook", "play.yaml")
    require("'readyReplicas': 1", site.get("deployment", word)["status"])
    site.execute("web", "sh", "-c", f"test -d /{word}")


def kubeclient(site: Site, word: str) -> None:
    require(f"ADDED {word}", site.execute("client", "ruby", "-e", RUBY, word))


def start_javascript(site: Site) -> None:
    start(site)
    grant(site, "view", "ClusterRoleBinding")


def javascript(site: Site, word: str) -> None:
    output = site.execute("client", "node", "--input-type=module", "--eval", JAVASCRIPT, word)
    require("greetings", output)
    require(STEADY_NODE, output)


def stern(site: Site, word: str) -> None:
    """It follows the log of a pod that starts after it."""
    site.execute("client", "sh", "-c", f"stern --color=never {word} > {word} 2>&1 &")
    site.apply(pod(word, BUSYBOX, ["sh", "-c", "echo first line; exec sleep inf"]))
    expect(f"{word} main first line", lambda: site.execute("client", "cat", word))


def start_opentofu(site: Site) -> None:
    start(site)
    for file, text in {"main.tf": TOFU % BUSYBOX, **TOFU_CHART}.items():
        write(site, file, text)
    site.execute("client", "tofu", "init", "-plugin-dir=/providers")


def opentofu(site: Site, word: str) -> None:
    site.execute("client", "tofu", "apply", "-no-color", "-auto-approve", f"-var=word={word}")
    expect(word, lambda: site.execute("deployment/app", "sh", "-c", "echo $word"))
    require(word, site.run(site.suite / "helm", "get", "manifest", "release", f"--namespace={site.name}"))
    # Fails if the plan is not empty.
    site.execute("client", "tofu", "plan", "-no-color", "-detailed-exitcode", f"-var=word={word}")


def client(name: str, job: str, work: Callable[[Site, str], None], install: Callable[[Site], None] = start) -> Program:
    return Program(name, job, ("root",), install, work)


PROGRAMS = [
    client("ansible", "create, scale, exec", ansible),
    client("kubeclient", "list, create, watch", kubeclient),
    client("javascript", "informer, exec, metrics", javascript, start_javascript),
    client("stern", "follow the log of a new pod", stern),
    client("opentofu", "create and change objects and a Helm release; then an empty plan", opentofu, start_opentofu),
]

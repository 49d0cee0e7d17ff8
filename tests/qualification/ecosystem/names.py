"""Operators that look after the names of the built-in gateway's Ingresses: cert-manager and external-dns."""

import base64
import http.client
import json
import re
import socket
import ssl
import textwrap
from concurrent.futures import ThreadPoolExecutor

from qualification.ecosystem.program import (
    STEADY_NODE,
    Program,
    Site,
    conditions,
    expect,
    ingress,
    mount,
    pod,
    require,
    resource,
    web_server,
)
from qualification.lab import ROOT, Failure

CERT_MANAGER_PARTS = ("controller", "webhook", "cainjector", "acmesolver")

PEBBLE = {"listenAddress": ":14000", "certificate": "/tls/tls.crt", "privateKey": "/tls/tls.key", "httpPort": 80}

MANUAL = ROOT / "docs/reference/networking.md"
RECIPE_HEADING = "### Update DNS records with external-dns"

ZONE = "zone.test"
KNOT = """
server:
  listen: 0.0.0.0@53
  rundir: /tmp
database:
  storage: /tmp
key:
  - id: writer
    algorithm: hmac-sha256
    secret: %s
acl:
  - id: writer
    key: writer
    action: [update, transfer]
zone:
  - domain: zone.test
    file: /config/zone
    zonefile-sync: -1
    acl: writer
"""
KNOT_ZONE = "@ 1 SOA ns admin 1 60 60 60 1\n@ 1 NS ns\nns 1 A 127.0.0.1\n"
KNOT_KEY = base64.b64encode(b"the key of the qualification's zone").decode()


def install_cert_manager(site: Site) -> None:
    images = {part: {"image": {"repository": site.static_image(part), "tag": "1"}} for part in CERT_MANAGER_PARTS}
    controller = images.pop("controller")
    site.install_chart({**controller, **images, "crds": {"enabled": True}, "startupapicheck": {"enabled": False}})
    start_pebble(site)
    acme = {
        "server": f"https://pebble.{site.name}:14000/dir",
        "skipTLSVerify": True,
        "privateKeySecretRef": {"name": "account"},
        "solvers": [{"http01": {"ingress": {"ingressClassName": "copepod"}}}],
    }
    site.apply(resource("cert-manager.io/v1", "Issuer", "pebble", spec={"acme": acme}))
    expect("Ready=True", lambda: conditions(site.get("issuer", "pebble")))


def start_pebble(site: Site) -> None:
    """Let's Encrypt's CA for tests. It gets its own certificate from cert-manager."""
    site.build_image("--env=PEBBLE_VA_NOSLEEP=1")
    certificate = {"secretName": "pebble", "dnsNames": [f"pebble.{site.name}"], "issuerRef": {"name": "self"}}
    site.apply_when_admitted(
        resource("cert-manager.io/v1", "Issuer", "self", spec={"selfSigned": {}}),
        resource("cert-manager.io/v1", "Certificate", "pebble", spec=certificate),
    )
    expect("Ready=True", lambda: conditions(site.get("certificate", "pebble")))
    server = pod("pebble", site.image, ["/usr/local/bin/pebble", "-config", "/config/it"])
    server["metadata"]["labels"] = {"server": "pebble"}
    server["spec"]["containers"][0]["readinessProbe"] = {"tcpSocket": {"port": 14000}}
    mount(server, "/config", configMap={"name": "pebble"})
    mount(server, "/tls", secret={"secretName": "pebble"})
    site.apply(
        resource("v1", "ConfigMap", "pebble", data={"it": json.dumps({"pebble": PEBBLE})}),
        resource("v1", "Service", "pebble", spec={"selector": {"server": "pebble"}, "ports": [{"port": 14000}]}),
        server,
    )


def served(address: str, host: str, chain: str) -> str:
    """The page of a host over HTTPS. Its certificate must be for that name, and be signed by the end of the chain."""
    context = ssl.create_default_context(cadata=chain)
    context.verify_flags = ssl.VERIFY_X509_PARTIAL_CHAIN
    connection = http.client.HTTPConnection(host)
    try:
        connection.sock = context.wrap_socket(socket.create_connection((address, 443), 20), server_hostname=host)
        connection.request("GET", "/")
        return connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise Failure(f"https://{host}/ at {address}: {error}") from error
    finally:
        connection.close()


def cert_manager(site: Site, word: str) -> None:
    """A headless Service gives the host a name that leads to a node."""
    address = site.lab.addresses()[STEADY_NODE]
    host = f"{word}-name.{site.name}.svc.cluster.local"
    endpoints = resource(
        "discovery.k8s.io/v1", "EndpointSlice", word, addressType="IPv4", endpoints=[{"addresses": [address]}]
    )
    endpoints["metadata"]["labels"] = {"kubernetes.io/service-name": f"{word}-name"}
    secured = ingress(word, host, tls=[{"hosts": [host], "secretName": word}])
    secured["metadata"]["annotations"] = {"cert-manager.io/issuer": "pebble"}
    name = resource("v1", "Service", f"{word}-name", spec={"clusterIP": "None"})
    site.apply(*web_server(word, f"page-{word}"), name, endpoints)
    site.apply_when_admitted(secured)
    expect("Ready=True", lambda: conditions(site.get("certificate", word)), 300)
    chain = base64.b64decode(site.get("secret", word)["data"]["tls.crt"]).decode()
    expect(f"page-{word}", lambda: served(address, host, chain))


def recipe_blocks(language: str) -> list[str]:
    """The code blocks of the manual's recipe for external-dns."""
    recipe = MANUAL.read_text().partition(RECIPE_HEADING)[2]
    return [textwrap.dedent(it) for it in re.findall(rf"(?s)```{language}\n(.*?) *```", recipe)]


def follow_recipe(site: Site, verb: str, **replacements: str) -> None:
    """Runs the recipe's command that begins with these words."""
    commands = "".join(recipe_blocks("sh")).splitlines()
    command = next(it for it in commands if it.startswith(f"copepod {verb} "))
    site.copepod(*(replacements.get(word, word) for word in command.split()[1:]))


def install_external_dns(site: Site) -> None:
    """Uses the manual's values, with Knot as the provider."""
    site.build_image("--env=PATH=/usr/local/bin:/usr/bin")
    server = pod("knot", site.image, ["knotd", "--config=/config/knot"], nodeName=STEADY_NODE)
    server["metadata"]["labels"] = {"server": "knot"}
    mount(server, "/config", configMap={"name": "knot"})
    site.apply(
        resource("v1", "ConfigMap", "knot", data={"knot": KNOT % KNOT_KEY, "zone": KNOT_ZONE}),
        resource("v1", "Service", "knot", spec={"selector": {"server": "knot"}, "clusterIP": "None"}),
        server,
    )

    follow_recipe(site, "create secret")
    values = site.work / "external-dns-values.yaml"
    values.write_text(recipe_blocks("yaml")[0])

    flags = {"host": f"knot.{site.name}", "port": 53, "zone": ZONE, "tsig-keyname": "writer"}
    flags |= {"tsig-secret": KNOT_KEY, "tsig-secret-alg": "hmac-sha256"}
    # Its node will be switched off.
    elsewhere = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [STEADY_NODE]}]}
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [elsewhere]}}
    overrides = {
        "image": {"repository": site.static_image("external-dns"), "tag": "1"},
        "provider": {"name": "rfc2136"},
        "extraArgs": ["--rfc2136-axfr", *(f"--rfc2136-{name}={value}" for name, value in flags.items())],
        "domainFilters": [ZONE],
        "affinity": {"nodeAffinity": affinity},
    }
    site.install_chart(overrides, values)


def records(site: Site, host: str) -> list[str]:
    answer = site.execute("knot", "sh", "-c", f"nslookup -type=a {host} 127.0.0.1; true")
    return ["absent"] if "NXDOMAIN" in answer else sorted(re.findall(r"(?m)^Address: ([\d.]+)$", answer))


def node_addresses(site: Site, without: str = "") -> list[str]:
    return sorted(address for name, address in site.lab.addresses().items() if name.startswith("n") and name != without)


def external_dns(site: Site, word: str) -> None:
    host = f"{word}.{ZONE}"
    site.apply(*web_server(word, word), ingress(word, host))
    expect(str(node_addresses(site)), lambda: records(site, host))
    site.copepod("delete", "ingress", word)
    expect("absent", lambda: records(site, host))


def lose_addresses(site: Site) -> None:
    """Reboots the machine on which external-dns runs, and then switches its next machine off."""

    def own_node() -> str:
        return str(site.get("pods", "--selector=app.kubernetes.io/name=external-dns")["items"][0]["spec"]["nodeName"])

    def expect_records(without: str = "") -> None:
        expect(str(node_addresses(site, without)), lambda: records(site, ZONE))

    server, service = web_server("apex", "apex")
    server["spec"]["nodeName"] = STEADY_NODE
    site.apply(server, service, ingress("apex", ZONE))
    follow_recipe(site, "annotate", shop="apex")
    expect_records()

    node = own_node()
    with ThreadPoolExecutor(1) as pool:
        reboot = pool.submit(site.copepod, "reboot", node, "--yes", "--force", "--delete-emptydir-data")
        expect_records(without=node)
        require("apex", site.fetch(f"http://{site.lab.addresses()[node]}/", f"--header=Host: {ZONE}"))
        if "to simulate a reboot" in (site.lab.directory / f"log/{node}.log").read_text():
            raise Failure(f"{node} has rebooted before its record was withdrawn")
        reboot.result()
    expect_records()

    node = own_node()
    site.lab.run("lab", "stop", node)
    expect_records(without=node)
    site.lab.run("lab", "heal", node)
    expect_records()


PROGRAMS = [
    Program(
        "cert-manager",
        "get an Ingress its certificate by ACME, through the built-in gateway",
        ("chart", "../helm", "root", *(f"programs/{part}" for part in CERT_MANAGER_PARTS)),
        install_cert_manager,
        cert_manager,
        Site.uninstall_chart,
    ),
    Program(
        "external-dns",
        "publish an Ingress's addresses; withdraw one before a reboot and after a failure",
        ("chart", "../helm", "root", "programs/external-dns"),
        install_external_dns,
        external_dns,
        disturb=lose_addresses,
    ),
]

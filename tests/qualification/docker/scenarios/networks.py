"""Names and networks, within a project and between projects."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project


def names(project: Project) -> None:
    project.deploy("""
        services:
          app: {image: BOX, links: ["my_db:linked"]}
          my_db: {image: BOX, container_name: named, hostname: host, networks: {default: {aliases: [alias]}}}
          cache: {image: BOX}
    """)
    for name in ("my_db", "named", "host", "alias", "linked", f"{project.name}-cache-1"):
        project.sees_soon("app", f"ask {name}", "hello")
    project.sees("app", "can nslookup -type=a cache. 127.0.0.11", "yes")


def separate_networks(project: Project) -> None:
    project.deploy("""
        services:
          proxy: {image: BOX, networks: [front]}
          app: {image: BOX, networks: [front, back]}
          db: {image: BOX, networks: [back]}
        networks: {front: {}, back: {internal: true}}
    """)
    project.sees_soon("app", "ask db; ask proxy", "hello hello")
    project.sees_soon("proxy", "ask app; ask db", "hello unreachable")


def network_of_another_service(project: Project) -> None:
    project.deploy("""
        services:
          vpn: {image: BOX}
          client: {image: BOX, network_mode: "service:vpn", command: httpd -f -p 9000 -h /store, init: true}
    """)
    project.sees_soon("vpn", "wget -qO- 127.0.0.1:9000/default", "from the image")


def no_network(project: Project) -> None:
    project.deploy("services: {app: {image: BOX}, alone: {image: BOX, network_mode: none}}")
    project.sees_soon("app", "ask app", "hello")
    project.sees("alone", "ask app; wget -qO- 127.0.0.1:8000", "unreachable hello")


def own_address(project: Project) -> None:
    project.deploy("""
        services: {app: {image: BOX, networks: {default: {ipv4_address: 172.30.0.9}}}}
        networks: {default: {ipam: {config: [{subnet: 172.30.0.0/24}]}}}
    """)
    address = "ip -4 address show eth0"
    project.sees("app", f"can '{address} | grep 172.30.0.9'", Intentional("yes", "no", "no static IP addresses"))
    project.sees("app", f"{address} | grep -o '/[0-9]*'", Intentional("/24", "/32", "`eth0` is a /32"))


def same_names_in_two_projects(project: Project) -> None:
    wiki = project.neighbour("wiki")
    project.deploy("services: {app: {image: BOX}, db: {image: BOX, environment: [TEXT=blog]}}")
    wiki.deploy("services: {app: {image: BOX}, db: {image: BOX, environment: [TEXT=wiki]}}")
    project.sees_soon("app", "ask db", "blog")
    wiki.sees_soon("app", "ask db", "wiki")

    address = wiki.do("db", "ip -4 address show eth0 | awk '/inet/ {print $2}'").partition("/")[0]
    reached = project.do("app", f"can timeout 5 wget -qO- {address}:8000")
    project.observe("the other db answers", reached, "no")

    wiki.down()
    project.sees("app", "ask db", "blog")


def external_network(project: Project) -> None:
    project.create_network("edge")
    project.deploy("""
        services: {proxy: {image: BOX, networks: [edge]}}
        networks: {edge: {external: true}}
    """)
    shop = project.neighbour("shop")
    shop.deploy("""
        services:
          web: {image: BOX, environment: [TEXT=shop], networks: {default: {}, edge: {aliases: [storefront]}}}
          db: {image: BOX}
        networks: {edge: {external: true}}
    """)
    project.sees_soon("proxy", "ask web; ask storefront; ask db", "shop shop unreachable")
    shop.sees_soon("web", "ask proxy; ask db", "hello hello")


def network_of_another_project(project: Project) -> None:
    project.deploy("""
        services: {db: {image: BOX, networks: [shared]}}
        networks: {shared: {name: databases}}
    """)
    client = project.neighbour("client")
    client.deploy("""
        services: {app: {image: BOX}}
        networks: {default: {name: databases, external: true}}
    """)
    client.sees_soon("app", "ask db", "hello")


def external_volume(project: Project) -> None:
    project.define("""
        services: {app: {image: BOX, user: app, volumes: ["app_data:/store"]}}
        volumes: {app_data: {external: true}}
    """)
    project.create_volume("app_data")
    project.up()
    project.do("app", "echo kept > /store/file")

    project.down()
    project.up()
    project.sees("app", "cat /store/default /store/file", "from the image kept")

"""The habits of Docker's users on the command line."""

from qualification.docker.project import Project, status_of


def file_in_the_working_directory(project: Project) -> None:
    project.observe("up succeeds without a file", status_of(project.up_without_a_path) == "0", "no")

    project.define("services: {app: {image: BOX, environment: [A=1]}}")
    project.write("prometheus.yml", "scrape_configs: []")
    project.observe("status of the preview", status_of(project.preview_without_a_path), "0")
    project.observe("services after the preview", project.running() or "none", "none")

    project.up_without_a_path()
    project.sees("app", "echo $A", "1")

    before = project.run_id("app")
    project.up()
    project.observe("app keeps running", project.run_id("app") == before, "yes")


def file_with_the_old_name(project: Project) -> None:
    project.define("services: {app: {image: BOX, environment: [A=1]}}")
    (project.directory / "compose.yaml").rename(project.directory / "docker-compose.yml")
    project.up_without_a_path()
    project.sees("app", "echo $A", "1")


def exec_as_root(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, user: '1000:1000'}}")
    project.sees("app", "id -u; can touch /store/file", "1000 no")

    for user in ("root", "0"):
        project.observe(f"exec -u {user}", project.cli("exec", "-T", "-u", user, "app", "id", "-u"), "0")

    project.cli("exec", "-T", "-u", "root", "app", "chown", "1000", "/store")
    project.sees("app", "id -u; can touch /store/file", "1000 yes")


def services_that_share_a_network(project: Project) -> None:
    project.deploy("""
        services:
          vpn: {image: BOX, environment: [ROLE=vpn]}
          client: {image: BOX, environment: [ROLE=client], network_mode: "service:vpn", command: sleep 1d, init: true}
    """)
    project.observe("ps", project.listed(), "client vpn")
    for service in ("client", "vpn"):
        project.observe(f"exec {service}", project.cli("exec", "-T", service, "sh", "-c", "echo $ROLE"), service)


def detached_run(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, environment: [A=1]}}")
    address = project.do("app", "ip -4 address show eth0 | awk '/inet/ {print $2}'").partition("/")[0]

    # The task calls a CGI script that only exists after the command that started the task has returned.
    script = f"until wget -qO- {address}:8000/cgi-bin/report?finished-$A; do sleep 1; done"
    project.cli("run", "--detach", "--rm", "app", "sh", "-c", script)

    report = r"#!/bin/sh\necho $QUERY_STRING > /tmp/result\necho\n"
    project.do("app", f"cd /tmp && mkdir new && printf '{report}' > new/report && chmod +x new/* && mv new www/cgi-bin")
    project.sees_soon("app", "cat /tmp/result", "finished-1")


def private_image(project: Project) -> None:
    registry = project.machine.registry
    project.push(Env=["VERSION=1"], Volumes={"/data": {}})
    project.define("services: {app: {image: PRIVATE}}")
    project.observe("status of up without a login", status_of(project.up), "1")

    project.log_in(registry.password)
    project.up()
    project.sees("app", "echo $VERSION", "1")
    project.do("app", "echo kept > /data/file")

    registry.password = "second-password"
    project.push(Env=["VERSION=2"], Volumes={"/data": {}})
    project.observe("status of a pull with the old password", status_of(lambda: project.up(pull=True)), "1")
    project.sees("app", "echo $VERSION", "1")

    # The file survives only if the image's `VOLUME` was read, which also needs the login.
    project.log_in(registry.password)
    project.up(pull=True)
    project.sees("app", "echo $VERSION; cat /data/file", "2 kept")

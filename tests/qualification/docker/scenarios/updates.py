"""New images and changed configuration."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project, status_of


def unchanged_file(project: Project) -> None:
    project.write("conf/file", "one")
    project.write("data/file", "one")
    project.push(Healthcheck={"Test": ["CMD", "true"], "Interval": 2 * 10**9}, Volumes={"/store": {}})
    project.deploy("""
        services:
          app: {image: OWN, init: true, tmpfs: /scratch, volumes: ["./conf:/conf:ro", "./data:/data"]}
    """)
    before = project.run_id("app")

    project.up()
    project.up(pull=True)
    project.observe("app keeps running", project.run_id("app") == before, "yes")


def changed_variable(project: Project) -> None:
    project.deploy("services: {db: {image: BOX}, app: {image: BOX, environment: [TEXT=one], depends_on: [db]}}")
    before = project.run_id("db")

    project.edit("TEXT=one", "TEXT=two")
    project.up()
    project.sees_soon("db", "ask app", "two")
    project.observe("db keeps running", project.run_id("db") == before, "yes")


def changed_env_file(project: Project) -> None:
    project.write("app.env", "A=one\nB=one")
    project.deploy("services: {app: {image: BOX, env_file: app.env}}")

    project.write("app.env", "A=two\nB=one")
    project.restart("app")
    project.sees("app", "echo $A ${B-unset}", "one one")

    project.up()
    project.sees("app", "echo $A ${B-unset}", "two one")

    project.write("app.env", "A=two")
    guard = "a variable that has disappeared from an untracked env file"
    project.observe("status of up", status_of(project.up), Intentional("0", "1", guard))
    project.sees("app", "echo ${B-unset}", Intentional("unset", "one", guard))


def only_a_pull_updates(project: Project) -> None:
    project.push(Env=["VERSION=1"])
    project.deploy("services: {app: {image: OWN}}")

    project.push(Env=["VERSION=2"])
    project.up()
    project.restart("app")
    project.sees("app", "echo $VERSION", "1")

    project.up(pull=True)
    project.sees("app", "echo $VERSION", "2")


def pull_policy_always(project: Project) -> None:
    project.push(Env=["VERSION=1"])
    project.deploy("services: {app: {image: OWN, pull_policy: always, restart: always}}")

    project.push(Env=["VERSION=2"])
    project.crash("app")
    project.sees("app", "echo $VERSION", "1")

    project.up()
    project.sees("app", "echo $VERSION", "2")


def update_keeps_image_volumes(project: Project) -> None:
    project.push(Env=["VERSION=1"], Volumes={"/store": {}})
    project.deploy("services: {app: {image: OWN}}")
    project.do("app", "echo kept > /store/file")

    project.push(Env=["VERSION=2"], Volumes={"/store": {}})
    project.up(pull=True)
    project.sees("app", "echo $VERSION; cat /store/file", "2 kept")


def writers_do_not_overlap(project: Project) -> None:
    project.deploy("""
        services:
          app:
            image: BOX
            command: [sh, -c, "echo first >> /data/log; exec serve"]
            environment: {ON_STOP: "sleep 3; echo stopped >> /data/log"}
            volumes: ["data:/data"]
        volumes: {data: {}}
    """)
    project.sees("app", "cat /data/log", "first")

    project.edit("first", "second")
    project.up()
    project.sees("app", "cat /data/log", "first stopped second")


def missing_image(project: Project) -> None:
    project.deploy("services: {app: {image: BOX}}")
    before = project.run_id("app")

    project.edit("/box", "/box:missing")
    project.observe("status of up", status_of(project.up), "1")
    project.observe("app keeps running", project.run_id("app") == before, "yes")


def removed_service(project: Project) -> None:
    project.deploy("services: {app: {image: BOX}, old: {image: BOX}}")
    project.deploy("services: {app: {image: BOX}}")
    pruned = Intentional("app old", "app", "An apply deletes a service that has left the file")
    project.observe_soon("services", project.running, pruned)

    project.up(prune=True)
    project.observe_soon("services after pruning", project.running, "app")


def changed_replicas(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, deploy: {replicas: 3}}}")
    project.observe("services", project.running(), "app app app")

    project.edit("replicas: 3", "replicas: 1")
    project.up()
    project.observe_soon("services", project.running, "app")


def invalid_file_changes_nothing(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, environment: [A=1]}}")
    for fault in ("enviroment: []", "depends_on: [missing]", "command: '${MISSING:?}'", "volumes: ['missing:/data']"):
        project.define(f"services: {{app: {{image: BOX, environment: [A=2]}}, new: {{image: BOX, {fault}}}}}")
        project.observe(f"status with {fault}", status_of(project.up), "1")

    # Compose needs a valid file for any command.
    project.define("services: {app: {image: BOX}}")
    project.sees("app", "echo $A", "1")

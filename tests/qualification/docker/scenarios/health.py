"""Health checks of images and files, and the services that wait for them."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project, status_of

# Images specify durations in nanoseconds.
SECOND = 10**9

FAILING = {"Test": ["CMD-SHELL", "touch /tmp/by-image; false"], "Interval": 2 * SECOND, "Retries": 2}

# A service that initializes for ten seconds. Its check always passes, and records whether it ran during that time.
INITIALIZING = """
    services:
      app:
        image: BOX
        command: [sh, -c, "sleep 10; exec serve"]
        healthcheck: {test: "[ -e /tmp/run ] || touch /tmp/early", interval: 25s}
        volumes: []
    volumes: {data: {}}
"""


def failing_image_check(project: Project) -> None:
    project.push(Healthcheck=FAILING)
    project.define("services: {app: {image: OWN}}")
    project.observe("status of up", status_of(lambda: project.up(wait=20)), "1")
    project.sees_soon("app", "can cat /tmp/by-image", "yes")


def disabled_image_check(project: Project) -> None:
    project.push(Healthcheck=FAILING)
    project.define("""
        services:
          disabled: {image: OWN, healthcheck: {disable: true}}
          none: {image: OWN, healthcheck: {test: [NONE]}}
          control: {image: OWN}
    """)
    # In Compose 2.40, `up --wait` fails for a service whose check is disabled.
    project.up(wait=None)
    for service in ("disabled", "none"):
        project.run_id(service)

    # Two more checks of the control prove that the other services have run for a complete interval.
    for _ in range(2):
        project.do("control", "rm -f /tmp/by-image")
        project.sees_soon("control", "can cat /tmp/by-image", "yes")
    project.sees("disabled", "can cat /tmp/by-image", "no")
    project.sees("none", "can cat /tmp/by-image", "no")


def file_overrides_the_test(project: Project) -> None:
    project.push(Healthcheck=FAILING)
    project.deploy("services: {app: {image: OWN, healthcheck: {test: touch /tmp/by-file}}}")
    project.sees("app", "ls /tmp/by-*", "/tmp/by-file")


def file_overrides_the_interval(project: Project) -> None:
    project.push(Healthcheck={"Test": ["CMD-SHELL", "echo >> /tmp/checks"], "Interval": 3600 * SECOND})
    project.deploy("services: {app: {image: OWN, healthcheck: {interval: 2s}}}")
    project.do("app", "rm /tmp/checks")
    project.sees_soon("app", "can cat /tmp/checks", "yes")


def check_runs_as_the_service(project: Project) -> None:
    project.push(Healthcheck={"Test": ["CMD-SHELL", "echo $(id -u) $A $PWD >> /tmp/checks"], "Interval": 2 * SECOND})
    project.deploy("services: {app: {image: OWN, user: app, working_dir: /store, environment: [A=1]}}")
    project.sees("app", "head -1 /tmp/checks", "70 1 /store")


def dependent_waits_for_health(project: Project) -> None:
    project.push(Healthcheck={"Test": ["CMD", "cat", "/tmp/run"], "Interval": 2 * SECOND, "Retries": 30})
    project.deploy("""
        services:
          db: {image: OWN, command: [sh, -c, "sleep 10; exec serve"]}
          app:
            image: BOX
            command: [sh, -c, "ask db > /tmp/answer; exec serve"]
            depends_on: {db: {condition: service_healthy}}
    """)
    project.sees("app", "cat /tmp/answer", "hello")


def writer_is_not_checked_early(project: Project) -> None:
    project.deploy(INITIALIZING.replace("volumes: []", "volumes: ['data:/data']"))
    project.sees("app", "can cat /tmp/early", "no")


def others_are_checked_early(project: Project) -> None:
    project.deploy(INITIALIZING)
    project.sees("app", "can cat /tmp/early", Intentional("no", "yes", "writes to no volume is [checked early]"))


def unhealthy_service_keeps_running(project: Project) -> None:
    project.deploy("""
        services:
          client: {image: BOX}
          app:
            image: BOX
            restart: always
            ports: ["8101:8000"]
            healthcheck: {test: "[ ! -e /tmp/sick ] || ! echo >> /tmp/sick", interval: 2s, retries: 1}
    """)
    before = project.run_id("app")
    project.observe_soon("the port while healthy", lambda: project.fetch("127.0.0.1:8101"), "hello")

    project.do("app", "touch /tmp/sick")
    project.sees_soon("app", "can test $(wc -l < /tmp/sick) -ge 4", "yes")
    project.observe("app keeps running", project.run_id("app") == before, "yes")
    project.sees("client", "ask app", "hello")
    closed = Intentional("hello", "unreachable", "An unhealthy container gets no requests on published ports")
    project.observe_soon("the port while unhealthy", lambda: project.fetch("127.0.0.1:8101"), closed)


def unhealthy_update(project: Project) -> None:
    project.push(Env=["TEXT=old"])
    project.deploy("services: {app: {image: OWN}, client: {image: BOX}}")

    project.push(Env=["TEXT=new"], Healthcheck=FAILING)
    project.observe("status of up", status_of(lambda: project.up(pull=True, wait=20)), "1")
    project.sees(
        "client", "ask app", Intentional("new", "old", "the old container serves until the new one is healthy")
    )

"""Services that exit."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project, status_of

RUNS = "wc -l < /data/task"
RAN_AGAIN = f"can test $({RUNS}) -gt 1"

MIGRATION = """
    services:
      migrate:
        image: OWN
        command: [sh, -c, "sleep 2; echo migrate-$$VERSION >> /data/log; exit $$STATUS"]
        volumes: ["data:/data"]
      app:
        image: OWN
        command: [sh, -c, "echo app-$$VERSION >> /data/log; exec serve"]
        volumes: ["data:/data"]
        depends_on: {migrate: {condition: service_completed_successfully}}
    volumes: {data: {}}
"""


def success_without_a_policy(project: Project) -> None:
    _run_beside_a_control(project, 0, "")
    project.sees("app", RUNS, "1")


def success_with_on_failure(project: Project) -> None:
    _run_beside_a_control(project, 0, "restart: on-failure")
    project.sees("app", RUNS, "1")


def success_with_unless_stopped(project: Project) -> None:
    _run_beside_a_control(project, 0, "restart: unless-stopped")
    project.sees_soon("app", RAN_AGAIN, "yes")


def success_with_a_port(project: Project) -> None:
    _run_beside_a_control(project, 0, "expose: [8000]")
    project.sees_soon("app", RAN_AGAIN, Intentional("no", "yes", "serves a port is restarted after any exit"))


def failure_without_a_policy(project: Project) -> None:
    _run_beside_a_control(project, 1, "")
    project.sees_soon("app", RAN_AGAIN, Intentional("no", "yes", "Without `restart`, a container that fails is"))


def failure_with_no(project: Project) -> None:
    _run_beside_a_control(project, 1, "restart: 'no'")
    project.sees("app", RUNS, "1")


def failure_with_a_limit(project: Project) -> None:
    _run_beside_a_control(project, 1, "restart: 'on-failure:2'")
    project.sees_soon("app", RUNS, "3")


def task_runs_again(project: Project) -> None:
    project.define("""
        services:
          app: {image: BOX, volumes: ["data:/data"]}
          task: {image: BOX, volumes: ["data:/data"], command: [sh, -c, "echo first >> /data/task"]}
        volumes: {data: {}}
    """)
    project.up(wait=None)
    project.sees_soon("app", "cat /data/task", "first")
    project.observe_soon("services", project.running, "app")

    project.edit("first", "changed")
    project.up(wait=None)
    project.sees_soon("app", "cat /data/task", "first changed")
    project.observe_soon("services", project.running, "app")

    project.restart("task")
    project.sees_soon("app", RUNS, "3")
    project.observe_soon("services", project.running, "app")

    project.observe("status of up", status_of(project.up), Intentional("1", "0", "succeeds when a task is done"))
    project.sees_soon("app", RUNS, Intentional("4", "3", "an unchanged file does not run a task again"))


def migration_precedes_each_version(project: Project) -> None:
    project.push(Env=["VERSION=1", "STATUS=0"])
    project.deploy(MIGRATION)
    project.sees("app", "cat /data/log", "migrate-1 app-1")

    project.push(Env=["VERSION=2", "STATUS=0"])
    project.up(pull=True)
    project.sees("app", "cat /data/log", "migrate-1 app-1 migrate-2 app-2")


def failed_migration(project: Project) -> None:
    project.push(Env=["VERSION=1", "STATUS=0"])
    project.deploy(MIGRATION)

    project.push(Env=["VERSION=2", "STATUS=3"])
    project.observe("status of up", status_of(lambda: project.up(pull=True)), "1")
    kept = Intentional("none", "app", "the old version keeps running when a migration fails")
    project.observe_soon("services", lambda: project.running() or "none", kept)


def migration_polls_a_service(project: Project) -> None:
    project.deploy("""
        services:
          store: {image: BOX}
          setup: {image: BOX, command: [sh, -c, "until ask store | grep hello; do sleep 2; done"]}
          app: {image: BOX, depends_on: {setup: {condition: service_completed_successfully}}}
    """)
    project.observe("services", project.running(), "app store")


def _run_beside_a_control(project: Project, status: int, keys: str) -> None:
    """Starts a task, and waits until a service that always restarts has run five times since the task first ran."""
    project.define(f"""
        services:
          app: {{image: BOX, volumes: ["data:/data"]}}
          task:
            image: BOX
            command: [sh, -c, "{_count_run("task")}; exit {status}"]
            volumes: ["data:/data"]
            {keys}
          control:
            image: BOX
            command: [sh, -c, "until [ -e /data/task ]; do sleep 1; done; {_count_run("control")}"]
            volumes: ["data:/data"]
            restart: always
        volumes: {{data: {{}}}}
    """)
    project.up(wait=None)
    project.sees_soon("app", "can test $(wc -l < /data/control) -ge 5", "yes")


def _count_run(service: str) -> str:
    """Returns a script that counts a run. The fifth run does not exit, because endless restarts slow Docker down."""
    return f"echo >> /data/{service}; [ $$(wc -l < /data/{service}) -lt 5 ] || exec serve"

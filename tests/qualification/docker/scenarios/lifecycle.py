"""What survives a crash, a restart, a stop and a deletion."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project

WRITER = """
    services:
      app: {image: BOX, restart: unless-stopped, volumes: ["data:/data"], tmpfs: /scratch}
    volumes: {data: {}}
"""

OWN_FILES = Intentional("yes", "no", "Files outside volumes are lost")


def crash(project: Project) -> None:
    host_name = _deploy_and_write(project)
    project.crash("app")
    _observe_what_is_left(project, host_name)


def restart(project: Project) -> None:
    host_name = _deploy_and_write(project)
    project.restart("app")
    _observe_what_is_left(project, host_name)


def stop_and_start(project: Project) -> None:
    host_name = _deploy_and_write(project)
    project.stop("app")
    _observe_that_nothing_runs(project)

    project.start("app")
    _observe_what_is_left(project, host_name)


def up_after_stop(project: Project) -> None:
    project.deploy("services: {app: {image: BOX}, other: {image: BOX}}")
    project.stop("app")
    project.observe_soon("services", project.running, "other")

    project.up()
    project.observe("services", project.running(), Intentional("app other", "other", "A stop lasts until `start`"))


def host_names(project: Project) -> None:
    project.deploy("services: {named: {image: BOX, hostname: broker}, plain: {image: BOX}}")
    before = project.do("plain", "hostname")
    project.restart("named")
    project.restart("plain")

    project.sees("named", "hostname; can grep -w broker /etc/hosts", "broker yes")
    renamed = Intentional("yes", "no", "gets a new host name with each pod")
    project.observe("the host name is kept", project.do("plain", "hostname") == before, renamed)


def stop_signals(project: Project) -> None:
    project.push(StopSignal="SIGUSR2")
    project.write(
        "trap.sh",
        'for it in TERM HUP USR2; do trap "echo $it > /data/$1; exit" $it; done; echo 1 > /tmp/run; sleep 86400 & wait',
    )
    project.deploy("""
        services:
          app: {image: BOX, volumes: &mounts ["data:/data", "./trap.sh:/trap.sh:ro"]}
          file: {image: OWN, command: sh /trap.sh file, volumes: *mounts, stop_signal: SIGHUP}
          image: {image: OWN, command: sh /trap.sh image, volumes: *mounts}
          init: {image: BOX, command: sh /trap.sh init, volumes: *mounts, init: true}
        volumes: {data: {}}
    """)
    for service, signal in (("file", "HUP"), ("image", "USR2"), ("init", "TERM")):
        project.run_id(service)
        project.stop(service)
        project.sees_soon("app", f"cat /data/{service}", signal)


def grace_period(project: Project) -> None:
    project.deploy("""
        services:
          app: {image: BOX, volumes: &data ["data:/data"]}
          slow: {image: BOX, volumes: *data, stop_grace_period: 1m, environment: {ON_STOP: sleep 12; touch /data/slow}}
          late: {image: BOX, volumes: *data, stop_grace_period: 1s, environment: {ON_STOP: sleep 8; touch /data/late}}
        volumes: {data: {}}
    """)
    for service in ("slow", "late"):
        project.run_id(service)
        project.stop(service)

    project.observe_soon("services", project.running, "app")
    project.sees("app", "ls /data", "slow")


def default_grace_period(project: Project) -> None:
    project.deploy("""
        services:
          app: {image: BOX, volumes: &data ["data:/data"]}
          slow: {image: BOX, volumes: *data, environment: {ON_STOP: sleep 15; touch /data/slow}}
        volumes: {data: {}}
    """)
    project.run_id("slow")
    project.stop("slow")
    project.sees("app", "can cat /data/slow", Intentional("no", "yes", "A process that handles SIGTERM gets 30 s"))


def deletion_keeps_volumes(project: Project) -> None:
    _deploy_and_write(project)
    project.down()
    _observe_that_nothing_runs(project)

    project.up()
    project.sees("app", "can cat /data/file; can cat /file", "yes no")


def order_of_deletion(project: Project) -> None:
    project.deploy("""
        services:
          db: {image: BOX, volumes: ["data:/data"], environment: {ON_STOP: echo db >> /data/log}}
          app:
            image: BOX
            volumes: ["data:/data"]
            environment: {ON_STOP: sleep 10; echo app >> /data/log}
            stop_grace_period: 1m
            depends_on: [db]
        volumes: {data: {}}
    """)
    project.run_id("app")
    project.down()
    _observe_that_nothing_runs(project)

    project.up()
    project.sees("db", "cat /data/log", "app db")


def deletion_with_volumes(project: Project) -> None:
    _deploy_and_write(project)
    project.down(volumes=True)
    project.up()
    project.sees("app", "ls -A /data | wc -l", "0")


def _deploy_and_write(project: Project) -> str:
    """Starts a service, writes a file to each kind of storage, and returns the host name."""
    project.deploy(WRITER)
    return project.do("app", "touch /data/file /scratch/file /file && hostname")


def _observe_what_is_left(project: Project, host_name: str) -> None:
    project.sees("app", "can cat /data/file", "yes")
    project.sees("app", "can cat /scratch/file", "no")
    project.sees("app", "can cat /file", OWN_FILES)
    project.observe("the host name is kept", project.do("app", "hostname") == host_name, "yes")


def _observe_that_nothing_runs(project: Project) -> None:
    project.observe_soon("services", lambda: project.running() or "none", "none")

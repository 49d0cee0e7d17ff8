"""What a container finds at its first start, and what the user gets from it."""

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project, status_of


def variables(project: Project) -> None:
    project.push(Env=["A=image", "B=image", "C=image"])
    project.write(".env", "GIVEN=dotenv")
    project.write("app.env", "B=file\nC=file\nQUOTED='a $b'\nCOMMENT= # text")
    project.deploy("""
        services:
          app:
            image: OWN
            env_file: app.env
            environment: {C: key, D: "${GIVEN}", E: "${MISSING:-default}", F: "$$(C)", G: 1.10, H: "${MAPS_API_KEY}"}
    """)
    project.sees("app", "echo $A $B $C $D $E $F $G", "image file key dotenv default $(C) 1.1")
    project.sees("app", 'echo "$QUOTED [${H-unset}]"', "a $b []")
    project.sees("app", 'echo "[$COMMENT]"', Intentional("[# text]", "[]", "`NAME= # text` is empty"))


def unset_password(project: Project) -> None:
    project.define("services: {app: {image: BOX, environment: ['DB_PASSWORD=${UNSET_PASSWORD}']}}")
    project.observe("status of up", status_of(project.up), "0")

    project.write(".env", "UNSET_PASSWORD=given")
    project.up()
    project.sees("app", "echo $DB_PASSWORD", "given")


def no_variables_of_other_services(project: Project) -> None:
    project.deploy("services: {redis: {image: BOX, expose: [6379]}, app: {image: BOX, depends_on: [redis]}}")
    project.sees("app", "echo ${REDIS_PORT-unset}", "unset")
    project.sees("app", "can ls /var/run/secrets/kubernetes.io", "no")


def entrypoint_and_command(project: Project) -> None:
    project.push(Entrypoint=["sh", "-c", 'echo image $# "$@" > /tmp/args; exec serve', "-"], Cmd=["default"])
    project.deploy("""
        services:
          plain: {image: OWN}
          command: {image: OWN, command: "one 'two three'"}
          entrypoint: {image: OWN, entrypoint: [sh, -c, "echo file $$# > /tmp/args; exec serve", "-"]}
          cleared: {image: OWN, entrypoint: [], command: serve}
    """)
    project.sees("plain", "cat /tmp/args", "image 1 default")
    project.sees("command", "cat /tmp/args", "image 2 one two three")
    project.sees("entrypoint", "cat /tmp/args", "file 0")
    project.sees("cleared", "can cat /tmp/args", "no")


def users(project: Project) -> None:
    project.push(User="app", WorkingDir="/store")
    project.deploy("""
        services:
          image: {image: OWN}
          named: {image: BOX, user: app, working_dir: /new}
          number: {image: BOX, user: "1234"}
          groups: {image: BOX, user: "1234:99", group_add: ["44"]}
    """)
    script = "id -u; id -G; echo $HOME; pwd"
    project.sees("image", script, "70 70 80 /store /store")
    project.sees("named", script, "70 70 80 /store /new")
    project.sees("number", script, "1234 0 / /")
    project.sees("groups", script, "1234 99 44 / /")


def ulimits(project: Project) -> None:
    # `nofile` has one value, because Docker sometimes raises its soft limit to the hard one in an exec.
    project.deploy("""
        services:
          app:
            image: BOX
            command: [sh, -c, "ulimit -n > /tmp/main; exec serve"]
            healthcheck: {test: "ulimit -n > /tmp/next && mv /tmp/next /tmp/probe", interval: 1s}
            ulimits: {nofile: 500, memlock: {soft: 32768, hard: 65536}, core: -1}
          after: {image: BOX, depends_on: {app: {condition: service_healthy}}}
    """)
    project.sees("app", "cat /tmp/main /tmp/probe", "500 500")
    project.sees("app", "ulimit -Hn; ulimit -Sl; ulimit -Hl; ulimit -c", "500 32 64 unlimited")


def privileges(project: Project) -> None:
    project.deploy("""
        services:
          plain: {image: BOX}
          tight: {image: BOX, cap_drop: [ALL], cap_add: [CHOWN], security_opt: ["no-new-privileges:true"]}
    """)
    for service in ("plain", "tight"):
        project.sees_the_same(service, "grep -E '^(CapEff|CapBnd|NoNewPrivs|Seccomp|Umask):' /proc/1/status")


def limits(project: Project) -> None:
    project.deploy("services: {plain: {image: BOX}, sized: {image: BOX, shm_size: 96m, mem_limit: 128m}}")
    shm_kib = "df -k /dev/shm | awk 'END {print $2}'"
    project.sees("plain", shm_kib, "65536")
    project.sees("sized", shm_kib, "98304")
    memory = "cd /sys/fs/cgroup; cat memory.max 2>/dev/null || cat memory/memory.limit_in_bytes"
    project.sees("sized", memory, "134217728")


def read_only_root(project: Project) -> None:
    project.deploy("services: {app: {image: BOX, read_only: true, tmpfs: /tmp}}")
    project.sees("app", "can touch /file; can touch /tmp/file; can touch /dev/shm/file", "no yes yes")


def marker_of_a_container(project: Project) -> None:
    project.deploy("services: {app: {image: BOX}}")
    project.sees("app", "can test -f /.dockerenv", "yes")


def tmpfs_options(project: Project) -> None:
    project.deploy("""
        services:
          app: {image: BOX, tmpfs: [/plain, "/own:size=2m,mode=0750,uid=70,gid=80,exec", /store]}
    """)
    project.sees("app", "stat -c '%a %u:%g' /plain /own", "1777 0:0 750 70:80")
    project.sees("app", "df -k /own | awk 'END {print $2}'", "2048")
    project.sees("app", "for at in /plain /own; do cp /bin/can $at; can $at/can true; done", "no yes")
    project.sees("app", "stat -c %a /store", Intentional("750", "1777", "does not inherit the mode"))


def init_reaps_orphans(project: Project) -> None:
    command = """[sh, -c, "(sh -c 'sleep 1; echo 1 > /tmp/run' &); exec sleep 86400"]"""
    project.deploy(f"""
        services:
          with: {{image: BOX, init: true, command: {command}}}
          without: {{image: BOX, stop_grace_period: 1s, command: {command}}}
    """)
    has_zombies = "can 'ps -o stat | grep Z'"
    project.sees_soon("without", has_zombies, "yes")
    project.sees_soon("with", has_zombies, "no")


def volume_is_filled_from_the_image(project: Project) -> None:
    project.deploy("""
        services:
          app: {image: BOX, user: app, volumes: ["filled:/store"]}
          bare: {image: BOX, volumes: ["bare:/store:nocopy"]}
        volumes: {filled: {}, bare: {}}
    """)
    project.sees("app", "stat -c '%a %u:%g' /store /store/*; cat /store/*", "750 70:70 640 70:70 from the image")
    project.sees("bare", "ls -A /store | wc -l", "0")


def configs_and_secrets(project: Project) -> None:
    project.write("password", "from-file")
    project.write(".env", "TOKEN=from-variable")
    project.deploy("""
        services:
          app:
            image: BOX
            secrets: [password, token, {source: password, target: owned, uid: "70", mode: 0400}]
            configs: [{source: settings, target: /etc/app.conf}]
        secrets: {password: {file: ./password}, token: {environment: TOKEN}}
        configs: {settings: {content: inline}}
    """)
    project.sees("app", "cat /run/secrets/password /run/secrets/token", "from-file from-variable")
    project.sees("app", "cat /etc/app.conf", "inline")
    honoured = Intentional("644 0", "400 70", "`uid`, `gid` and `mode` also apply to a secret or config from a file")
    project.sees("app", "stat -c '%a %u' /run/secrets/owned", honoured)


def profiles_and_overrides(project: Project) -> None:
    project.write("compose.override.yaml", "services: {app: {environment: {B: override}}}")
    project.define(
        "services: {app: {image: BOX, environment: [A=base, B=base]}, tool: {image: BOX, profiles: [tools]}}"
    )
    unnamed = Intentional("0", "1", "An override file is an error until you have chosen with `-f`")
    project.observe("a command that names no file", status_of(project.preview_without_a_path), unnamed)

    project.up("-f", "compose.yaml", "-f", "compose.override.yaml")
    project.sees("app", "echo $A $B", "base override")
    project.observe("services", project.running(), "app")

    project.up("--profile=tools")
    project.observe("services with the profile", project.running(), "app tool")

    project.edit("profiles: [tools]", "profiles: [tools], environment: [A=new]")
    project.up()
    project.sees_soon("tool", "echo x$A", Intentional("x", "xnew", "uses those of the live release"))


def logs_and_commands(project: Project) -> None:
    project.deploy("""
        services:
          app: {image: BOX, environment: [A=1], command: [sh, -c, "echo out; echo err >&2; exec serve"]}
    """)
    project.observe_soon("logs", lambda: " ".join(sorted(project.logs("app").split())), "err out")
    project.observe("status of exec", status_of(lambda: project.exec("app", "exit 7")), "7")
    project.observe("output of run", project.one_off("app", "echo $A"), "1")
    project.observe("status of run", status_of(lambda: project.one_off("app", "exit 9")), "9")

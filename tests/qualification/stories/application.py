"""What runs during a story: a shop with a page, PostgreSQL and a CronJob, and the blog of a second team."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

from qualification.lab import ROOT, Failure

IMAGE = "copepod.local/story:1"
HOST = "shop.test"
CLAIM = "data-db-0"

# In some stories, the database's pod also has this volume, with a file that lists each row after it was committed.
LOG_CLAIM = "log-db-0"
LOG_FILE = "/log/rows"

# Host ports reach every copy that runs, also one that the cluster has given up.
DATABASE_PORT = 5432
BLOG_PORTS = {"posts": 8081, "front": 8082}

# The blog's front keeps one connection to its posts, and serves at this path which process it leads to.
FEED_PORT = 8083
SUBSCRIPTION_PATH = "/subscription"

APPLETS = (
    "cat",
    "chmod",
    "cp",
    "hostname",
    "httpd",
    "mkdir",
    "mkfifo",
    "mv",
    "nc",
    "rm",
    "sh",
    "sleep",
    "sync",
    "wget",
)

SCRIPTS = {
    # Like the official image, it begins a new database wherever it finds none.
    "database": """
        test -d /data/pg || { rm -rf /data/new && cp -a /template /data/new && sync -f /data && mv /data/new /data/pg; }
        rm -f /data/pg/postmaster.pid
        chmod 700 /data/pg
        exec postgres -D /data/pg -k /tmp -c jit=off -c shared_buffers=2MB -c autovacuum=off -c listen_addresses=0.0.0.0 \\
            -c recovery_init_sync_method=syncfs -c max_wal_size=8MB -c min_wal_size=2MB
    """,
    "page": """
        test "$VERSION" != bad || exit 1
        mkdir -p /tmp/site && echo "$VERSION" > /tmp/site/index.html
        exec httpd -f -p 8080 -h /tmp/site
    """,
    # The blog's CGI script stores the number in the query, or lists all numbers. A dot marks a complete number.
    "posts": """
        echo "Content-Type: text/plain"
        echo
        test -n "$QUERY_STRING" || exec cat /data/posts
        echo " $QUERY_STRING." >> /data/posts && sync /data/posts /data && cat /tmp/site/index.html
    """,
    # The feed names its process once, and then stays silent for as long as the subscriber is connected.
    "feed": """
        cat /tmp/site/index.html
        exec cat
    """,
    "feeds": f"""
        exec nc -ll -p {FEED_PORT} -e /bin/feed
    """,
    # The subscriber only waits, and has no timeout. The FIFO keeps its input open.
    "subscribe": f"""
        test -p /tmp/input || mkfifo /tmp/input
        while sleep 1; do nc feed {FEED_PORT} 0<> /tmp/input > /tmp/site{SUBSCRIPTION_PATH}; done
    """,
    # It answers with a mark of its data and a mark of its process.
    "blog": """
        mkdir -p /data /tmp/site/cgi-bin
        cp /bin/posts /tmp/site/cgi-bin/posts
        test -s /data/mark || { cat /proc/sys/kernel/random/uuid > /data/mark && sync -f /data; }
        cat /data/mark /proc/sys/kernel/random/uuid > /tmp/site/index.html
        case $(hostname) in
            posts-*) feeds & ;;
            front-*) subscribe & ;;
        esac
        exec httpd -f -p 8080 -h /tmp/site
    """,
}


def make_root(root: Path) -> None:
    """The files of the one image, from this machine's busybox and PostgreSQL."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    if not found:
        raise Failure("PostgreSQL is not installed; tests/README.md says how to provide it")
    programs = found[-1]
    share = Path("/usr/share/postgresql", programs.parent.name)
    libraries = re.findall(r"(/\S+) \(", subprocess.check_output(["ldd", programs / "postgres"], text=True))
    for directory in ("bin", "etc", "tmp", "data"):
        (root / directory).mkdir(parents=True)
    copied: list[str | Path] = [
        programs / "postgres",
        *libraries,
        share / "timezonesets",
        "/usr/share/zoneinfo/UTC",
        "/bin/busybox",
    ]
    subprocess.run(["cp", "-rL", "--parents", *copied, root], check=True)
    (root / programs.parent.relative_to("/") / "lib").mkdir()
    (root / "bin/postgres").symlink_to(programs / "postgres")
    for applet in APPLETS:
        (root / "bin" / applet).symlink_to("busybox")
    for name, script in SCRIPTS.items():
        (root / "bin" / name).write_text(f"#!/bin/sh{script}\n")
        (root / "bin" / name).chmod(0o755)
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n")
    (root / "tmp").chmod(0o1777)
    template = root / "template"
    template.mkdir()
    shutil.chown(template, "postgres")
    options = ["-U", "postgres", "--auth=trust", "--no-sync", "--no-locale", "--data-checksums", "--wal-segsize=1"]
    initdb: list[str | Path] = [programs / "initdb", "-D", template, *options]
    subprocess.run(initdb, check=True, user="postgres", env={"TZ": "UTC"}, cwd="/", stdout=subprocess.DEVNULL)
    (template / "pg_hba.conf").write_text("host all all all trust\n")
    # The two template databases are two thirds of what every backup and move would copy.
    for unused in sorted((template / "base").iterdir(), key=lambda it: int(it.name))[:2]:
        shutil.rmtree(unused)
    subprocess.run(["chmod", "-R", "a+rX", template], check=True)


def compile_clock(work: Path) -> Path:
    library = work / "clock.so"
    flags = ["--edition", "2024", "-O", "--crate-type", "cdylib"]
    try:
        subprocess.run(["rustc", *flags, "-o", library, ROOT / "tests/clock/lib.rs"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        problem = f"cannot be run ({error.strerror})" if isinstance(error, OSError) else "failed"
        raise Failure(
            f"rustc {problem}; stories compile tests/clock/lib.rs, so add a working Rust toolchain to root's PATH"
        ) from error
    return library


def compose_file(version: str, rolls_back: bool = False) -> str:
    web = {
        "image": IMAGE,
        "command": ["page"],
        "environment": {"VERSION": version},
        "expose": [8080],
        "stop_grace_period": "1s",
        "healthcheck": {"test": "wget -qO- 127.0.0.1:8080", "interval": "30s", "start_period": "30s"},
        "deploy": {"replicas": 2, "update_config": {"failure_action": "rollback" if rolls_back else "pause"}},
        "x-copepod": {"host": HOST},
    }
    return json.dumps({"name": "shop", "services": {"web": web}}, indent=2)


def manifest(api_version: str, kind: str, name: str, **fields: object) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def workload(name: str, command: str, port: int, host_port: int, has_data: bool) -> dict[str, Any]:
    container = {
        "name": name,
        "image": IMAGE,
        "command": [command],
        "ports": [{"containerPort": port, "hostPort": host_port}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}] if has_data else [],
    }
    labels = {"app": name}
    pod = {"terminationGracePeriodSeconds": 1, "containers": [container]}
    return {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}


CLAIM_SPEC = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}


def database(has_two_volumes: bool) -> dict[str, Any]:
    spec = workload("db", "database", DATABASE_PORT, DATABASE_PORT, has_data=True)
    pod = spec["template"]["spec"]
    pod["securityContext"] = {"runAsUser": 999, "runAsGroup": 999}
    pod["containers"][0]["readinessProbe"] = {"tcpSocket": {"port": DATABASE_PORT}, "periodSeconds": 2}
    mounts = pod["containers"][0]["volumeMounts"]
    if has_two_volumes:
        mounts.append({"name": "log", "mountPath": "/log"})
    claims = [{"metadata": {"name": mount["name"]}, "spec": CLAIM_SPEC} for mount in mounts]
    spec |= {"replicas": 1, "serviceName": "db", "volumeClaimTemplates": claims}
    return manifest("apps/v1", "StatefulSet", "db", spec=spec)


def cron_job(inbox: str) -> dict[str, Any]:
    container = {"name": "report", "image": IMAGE, "command": ["wget", "-qO-", f"{inbox}/cron"]}
    job = {"spec": {"template": {"spec": {"restartPolicy": "OnFailure", "containers": [container]}}}}
    return manifest("batch/v1", "CronJob", "report", spec={"schedule": "* * * * *", "jobTemplate": job})


def blog() -> list[dict[str, Any]]:
    posts = workload("posts", "blog", 8080, BLOG_PORTS["posts"], has_data=True)
    posts["template"]["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "posts"}}]
    front = workload("front", "blog", 8080, BLOG_PORTS["front"], has_data=False)
    return [
        manifest("v1", "PersistentVolumeClaim", "posts", spec=CLAIM_SPEC),
        manifest("apps/v1", "Deployment", "posts", spec={**posts, "strategy": {"type": "Recreate"}}),
        manifest("apps/v1", "Deployment", "front", spec=front),
        manifest("v1", "Service", "feed", spec={"selector": {"app": "posts"}, "ports": [{"port": FEED_PORT}]}),
    ]


def write_manifests(file: Path, objects: list[dict[str, Any]]) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("\n---\n".join(json.dumps(it, indent=2) for it in objects) + "\n")
    return file

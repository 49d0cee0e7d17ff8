"""Relative bind mounts."""

import os

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project

DATA = "services: {app: {image: BOX, volumes: ['./data:/data']}}"
READ_ONLY = "services: {app: {image: BOX, volumes: ['./data:/data:ro']}}"


def read_only_tree(project: Project) -> None:
    _deploy_and_observe_a_tree(project, READ_ONLY)
    project.sees("app", "can touch /data/new", "no")


def writable_tree(project: Project) -> None:
    _deploy_and_observe_a_tree(project, DATA)
    project.sees("app", "can touch /data/new", "yes")


def names_do_not_matter(project: Project) -> None:
    for name in ("config", "media", "html"):
        project.write(f"{name}/file", name)
    project.deploy("services: {app: {image: BOX, volumes: ['./config:/m/a', './media:/m/b', './html:/m/c']}}")
    project.do("app", "for file in /m/*/file; do echo more >> $file; done")

    project.down()
    project.up()
    project.sees("app", "cat /m/*/file", "config more media more html more")


def missing_directory(project: Project) -> None:
    project.deploy(DATA)
    project.sees("app", "ls -A /data | wc -l", "0")

    project.do("app", "echo kept > /data/file")
    project.restart("app")
    project.sees("app", "cat /data/file", "kept")
    remote = Intentional("yes", "no", "Nothing is copied back")
    project.observe("the file is in the project's directory", (project.directory / "data/file").exists(), remote)


def writable_file(project: Project) -> None:
    project.write("state.json", "one")
    project.deploy("services: {app: {image: BOX, volumes: ['./state.json:/etc/state.json']}}")
    project.write("state.json", "two")
    project.up()

    project.do("app", "echo three >> /etc/state.json")
    project.restart("app")
    project.up()
    project.sees("app", "stat -c %F /etc/state.json; cat /etc/state.json", "regular file two three")


def tracked_by_git(project: Project) -> None:
    for name in ("tracked/file", "marked/file", "mixed/file", "placeholder/.gitkeep"):
        project.write(name, "text")
    project.track(".")
    project.write("mixed/untracked", "text")

    project.deploy("""
        services:
          app: {image: BOX, volumes: ["./tracked:/a", "./marked:/b:rw", "./mixed:/c", "./placeholder:/d"]}
    """)
    project.sees("app", "cat /a/file /b/file /c/untracked", "text text text")
    project.sees("app", "for it in a b c d; do can touch /$it/new; done", "yes yes yes yes")


def local_changes_arrive(project: Project) -> None:
    for name in ("local", "remote", "consumed"):
        project.write(f"data/{name}", "original")
    project.deploy(DATA)
    before = project.run_id("app")
    project.do("app", "echo container > /data/remote && rm /data/consumed")

    project.write("data/local", "edited")
    project.write("data/sub/new", "added")
    project.sees(
        "app", "cat /data/local", Intentional("edited", "original", "Local changes arrive with the next apply")
    )

    project.up()
    project.sees("app", "cd /data; cat local sub/new remote; can cat consumed", "edited added container no")
    project.observe("app keeps running", project.run_id("app") == before, "yes")


def files_arrive_in_an_empty_directory(project: Project) -> None:
    (project.directory / "data").mkdir()
    project.deploy(DATA)

    project.write("data/scan", "page")
    project.up()
    project.sees("app", "cat /data/scan", "page")


def conflicts_and_deletions(project: Project) -> None:
    project.write("data/both", "original")
    project.write("data/deleted", "original")
    project.deploy(DATA)

    project.do("app", "echo container > /data/both")
    project.write("data/both", "local")
    (project.directory / "data/deleted").unlink()
    project.up()
    project.sees("app", "cat /data/both", Intentional("local", "container", "overwrites one that a container changed"))
    project.sees("app", "can cat /data/deleted", Intentional("no", "yes", "never deletes a file"))


def changed_read_only_files(project: Project) -> None:
    project.write("data/edited", "one")
    project.write("data/deleted", "one")
    project.deploy(READ_ONLY)
    before = project.run_id("app")

    project.write("data/edited", "two")
    (project.directory / "data/deleted").unlink()
    project.force_up()
    project.sees("app", "ls -A /data; cat /data/edited", "edited two")
    replaced = Intentional("yes", "no", "A changed read-only copy restarts its service")
    project.observe("app keeps running", project.run_id("app") == before, replaced)


def large_read_only_directory(project: Project) -> None:
    project.write("data/small", "one")
    (project.directory / "data/large").write_bytes(os.urandom(10_000_000))
    project.deploy(READ_ONLY)
    project.sees("app", "stat -c %s /data/large; can touch /data/new", "10000000 no")

    (project.directory / "data/small").unlink()
    project.up()
    project.sees("app", "ls -A /data", "large")


def owners_and_modes(project: Project) -> None:
    project.write("key", "private", 0o600)
    project.write("certificate", "public")
    (project.directory / "data").mkdir(0o700)
    for name in ("key", "certificate", "data"):
        os.chown(project.directory / name, 1000, 1000)

    project.deploy("""
        services:
          app: {image: BOX, user: "1000:1000", volumes: ["./data:/data", "./key:/key:ro", "./certificate:/cert:ro"]}
    """)
    project.sees("app", "stat -c '%a %u:%g' /data /key; cat /key", "700 1000:1000 600 1000:1000 private")
    project.sees("app", "stat -c '%a %u' /cert", Intentional("644 1000", "644 0", "public files belong to root"))


def shared_and_nested_mounts(project: Project) -> None:
    project.write("data/uploads/old", "old")
    project.write("app.conf", "settings")
    project.deploy("""
        services:
          app: {image: BOX, volumes: ["./data:/data", "./app.conf:/data/app.conf:ro"]}
          proxy: {image: BOX, volumes: ["./data/uploads:/www:ro"]}
    """)
    project.do("app", "echo new > /data/uploads/new")
    project.sees("app", "cat /data/app.conf", "settings")
    project.sees("proxy", "cat /www/old /www/new; can touch /www/file", "old new no")


def _deploy_and_observe_a_tree(project: Project, compose_file: str) -> None:
    project.write("data/.hidden", "hidden")
    project.write("data/start.sh", "#!/bin/sh\necho started", 0o755)
    project.write("data/sub/with space", "nested")
    project.write("data/key", "private", 0o600)
    (project.directory / "data/empty").mkdir()
    (project.directory / "data/link").symlink_to("sub/with space")

    project.deploy(compose_file)
    project.sees_the_same("app", "find /data -exec stat -c '%n %A %u:%g' {} + | sort")
    project.sees("app", "/data/start.sh; cat /data/link; readlink /data/link", "started nested sub/with space")

"""Bind mounts in a Git checkout: the files that it tracks, and those that it ignores."""

import shutil

from qualification.docker.comparison import Intentional
from qualification.docker.project import Project, status_of

WRITABLE = "services: {app: {image: BOX, volumes: ['./site:/site']}}"
READ_ONLY = "services: {app: {image: BOX, volumes: ['./site:/site:ro']}}"

# Prints each file of the mount as NAME:TEXT.
FILES = "cd /site && grep -r . * | sort"
FIRST_FILES = "changed:one old-name:moved removed/page:gone same:same"
SECOND_FILES = "added/page:new changed:two new-name:moved same:same"

RESTARTS = Intentional("yes", "no", "A change of tracked files restarts the service")
COPY = Intentional("yes", "no", "is a read-only copy")
REFUSED = Intentional("0", "1", "that is the hazard `loses-writes`")
NOT_REPLACED = Intentional("two", "container", REFUSED.listed_as)
LEFT_OUT = Intentional("yes", "no", "Files that Git ignores are not uploaded")
NOT_SENT = Intentional("three", "two", "only until the service has written to the volume")


def rendered_into_a_tracked_directory(project: Project) -> None:
    project.write("site/template", "listen PORT")
    project.define("""
        services:
          app:
            image: BOX
            command: [sh, -ec, "sed s/PORT/$$PORT/ /site/template > /site/rendered; exec serve"]
            environment: [PORT=80]
            volumes: ["./site:/site"]
    """)
    _commit_and_deploy(project)
    project.sees("app", "cat /site/rendered", "listen 80")

    project.do("app", "echo kept > /site/state")
    project.restart("app")
    project.sees("app", "cat /site/rendered /site/state", "listen 80 kept")

    project.edit("PORT=80", "PORT=81")
    project.track("compose.yaml")
    project.up()
    project.sees("app", "cat /site/rendered /site/state", "listen 81 kept")

    project.down()
    project.up()
    project.sees("app", "cat /site/template /site/state", "listen PORT kept")


def tracked_directory_without_root(project: Project) -> None:
    project.write("site/flows.json", "committed")
    project.call("chown", "-R", "1000:1000", "site")
    project.define("services: {app: {image: BOX, user: '1000:1000', volumes: ['./site:/site']}}")
    _commit_and_deploy(project)
    project.sees("app", "can touch /site/new; can 'echo edited >> /site/flows.json'", "yes yes")


def changes_in_a_writable_directory(project: Project) -> None:
    _deploy_the_first_files(project, WRITABLE)
    project.do("app", "echo own > /site/upload")

    _deploy_the_second_files(project)
    project.sees("app", FILES, f"{SECOND_FILES} upload:own")

    project.roll_back()
    project.sees("app", FILES, f"{FIRST_FILES} upload:own")


def changes_in_a_read_only_directory(project: Project) -> None:
    _deploy_the_first_files(project, READ_ONLY)
    project.sees("app", "can touch /site/new; can 'echo more >> /site/same'", "no no")

    _deploy_the_second_files(project)
    project.sees("app", FILES, SECOND_FILES)

    project.roll_back()
    project.sees("app", FILES, FIRST_FILES)


def unchanged_checkout(project: Project) -> None:
    _deploy_the_first_files(project, WRITABLE)
    before = project.run_id("app")
    project.do("app", "echo container > /site/changed && rm /site/old-name")

    project.write("README", "This file is not mounted.")
    project.track("README")
    project.up()
    project.sees("app", FILES, "changed:container removed/page:gone same:same")
    project.observe("app keeps running", project.run_id("app") == before, "yes")


def tracked_file_changed_on_both_sides(project: Project) -> None:
    _deploy_the_first_files(project, WRITABLE)
    project.do("app", "echo container > /site/changed && echo container > /site/same")

    project.write("site/changed", "two")
    project.track("site/changed")
    project.observe("status of up", status_of(project.up), REFUSED)
    project.sees("app", "cat /site/changed", NOT_REPLACED)

    project.force_up()
    project.sees("app", "cat /site/changed /site/same", "two container")


def tracked_single_file(project: Project) -> None:
    project.write("app.conf", "one")
    project.define("services: {app: {image: BOX, volumes: ['./app.conf:/etc/app.conf']}}")
    _commit_and_deploy(project)
    project.sees("app", "stat -c %F /etc/app.conf; cat /etc/app.conf", "regular file one")
    project.sees("app", "can touch /etc/app.conf", COPY)

    project.write("app.conf", "two")
    _commit_and_deploy(project)
    project.sees("app", "cat /etc/app.conf", "two")


def tracked_directory_of_replicas(project: Project) -> None:
    _deploy_the_first_files(project, "services: {app: {image: BOX, volumes: ['./site:/site'], deploy: {replicas: 2}}}")
    project.observe("services", project.running(), "app app")
    project.sees("app", "can touch /site/new", COPY)


def ignored_files(project: Project) -> None:
    project.write(".gitignore", "/dist/\n*.key")
    project.write("site/index", "tracked")
    project.write("site/own.key", "private")
    project.write("dist/built.js", "one")
    project.define("services: {app: {image: BOX, volumes: ['./site:/site', './dist:/dist']}}")
    _commit_and_deploy(project)
    project.sees("app", "cat /dist/built.js", "one")
    project.sees("app", "can test -e /site/own.key", LEFT_OUT)

    project.write("dist/built.js", "two")
    project.up()
    project.sees("app", "cat /dist/built.js", "two")

    project.do("app", "echo own > /dist/upload")
    project.write("dist/built.js", "three")
    project.up()
    project.sees("app", "cat /dist/built.js", NOT_SENT)
    project.sees("app", "cat /dist/upload", "own")


def _commit_and_deploy(project: Project) -> None:
    project.track(".")
    project.up()


def _deploy_the_first_files(project: Project, compose_file: str) -> None:
    for name, text in (("same", "same"), ("changed", "one"), ("old-name", "moved"), ("removed/page", "gone")):
        project.write(f"site/{name}", text)
    project.define(compose_file)
    _commit_and_deploy(project)
    project.sees("app", FILES, FIRST_FILES)


def _deploy_the_second_files(project: Project) -> None:
    """Deploys a commit that adds, changes, renames and removes a file."""
    before = project.run_id("app")
    site = project.directory / "site"
    project.write("site/added/page", "new")
    project.write("site/changed", "two", 0o755)
    (site / "old-name").rename(site / "new-name")
    shutil.rmtree(site / "removed")

    # On Docker's side, the checkout also has the files that the container wrote.
    project.track("site/added", "site/changed", "site/old-name", "site/new-name", "site/removed")
    project.up()
    project.observe("app keeps running", project.run_id("app") == before, RESTARTS)
    project.sees("app", "can test -x /site/changed; can test -e /site/removed", "yes no")

"""What the team does on an ordinary day, in the way that the manual describes."""

import json
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import contextmanager
from dataclasses import replace
from random import Random

from qualification.stories.application import write_manifests
from qualification.stories.days import customers, images, ledger_activities, ledger_safety, office, rules
from qualification.stories.days.ledger import EXPORTS, LEDGER, export_job
from qualification.stories.days.shop import (
    FIRST_VERSION,
    PRODUCTION,
    STAGING,
    Document,
    Versions,
    production_files,
    staging_files,
)
from qualification.stories.days.team import ADA, BEN, CI, EVERYBODY, PEOPLE, Team
from qualification.stories.machines import Machine
from qualification.stories.scene import NotPossible

IN_PRODUCTION = ("-n", PRODUCTION)
IN_STAGING = ("-n", STAGING)
PROJECT = ("--project-name", "shop", *IN_PRODUCTION)

MACHINES_MAX = 5

STATUS_PAUSE_SECONDS = 2

# A local cluster has addresses for so many servers, including retired ones.
LAB_SERVERS_MAX = 7


def open_shop(team: Team) -> None:
    add_users(team)
    team.run(ADA, "alerts", "add-receiver", "inbox", f"{team.customers.url}/alerts", "--format", "webhook")
    for name in ("web", "db", "tools"):
        team.push(CI, team.shop.image(name, FIRST_VERSION), FIRST_VERSION)
    if team.shop.is_compose:
        team.run(BEN, "env", "set", f"GREETING={FIRST_VERSION}", *PROJECT)
    apply(team, CI, Versions())
    ledger_activities.open_ledger(team)
    team.registry.publish(EXPORTS, images.own_layers(FIRST_VERSION))

    for node in team.site.nodes():
        wait_for_address(team, node)
    team.customers.begin()
    team.customers.loops.append(team.customers.threads.submit(watch_status, team))
    team.wait_until_served()
    if team.shop.first_replicas != team.replicas:
        scale_to(team, BEN, team.shop.first_replicas)

    (team.files / "password").write_text(secrets.token_hex(16))
    team.run(ADA, "backup", "schedule", "regular", *team.repository, "--cron", "*/2 * * * *")
    team.record.backups_scheduled = time.time()


def watch_status(team: Team) -> None:
    """Asks for the status until the day ends. A server that is just being retired may give none."""
    while not team.customers.stopped.wait(STATUS_PAUSE_SECONDS):
        output = team.shell.ask(team.command(ADA, "status", "-o", "json")).output
        if not output:
            continue

        status = json.loads(output)
        team.record.statuses.append(time.time())
        if status["verdict"] == "critical":
            names = [problem["name"] for problem in status["problems"] if problem["severity"] == "critical"]
            name = names[0] if names else "no quorum"
            team.record.alarms.append(
                rules.Alarm(time.time(), "a critical status", name, json.dumps(status["problems"]))
            )


def add_users(team: Team) -> None:
    shutil.copy(team.site.lab.directory / "kubeconfig", team.kubeconfig(ADA))
    for user in EVERYBODY:
        (team.files / user).mkdir()
    for namespace in (PRODUCTION, STAGING, EXPORTS):
        team.run(ADA, "create", "namespace", namespace)

    for user, roles in ((BEN, "admin,image-pusher"), (CI, "edit,image-pusher")):
        access = ("--role", roles, *IN_PRODUCTION, "--pod-security=privileged")
        team.run(ADA, "user", "add", user, *access, "--kubeconfig-out", team.kubeconfig(user))
    team.run(ADA, "user", "add", BEN, "--role", "admin,image-pusher", *IN_STAGING, "--pod-security=privileged")


def wait_for_address(team: Team, node: Machine) -> None:
    team.expect(rules.REQUESTS, "a new machine does not serve the shop", lambda: customers.is_serving(node))


def service_versions(versions: Versions) -> dict[str, str]:
    """Returns what each service reports as its version when this release runs."""
    jobs = dict.fromkeys(("beat", "migrate", "report"), versions.code)
    return jobs | {"web": f"{versions.code}/{versions.greeting}", "db": versions.database, "welcome": FIRST_VERSION}


def apply(team: Team, user: str, versions: Versions, *flags: str) -> None:
    folder = team.commit(user, "production", production_files(team.shop, versions, team.customers.url))
    arguments = ("-f", str(folder), "--prune", *flags, *IN_PRODUCTION)
    plan = team.run(user, "plan", *arguments).text

    with team.releasing(plan, service_versions(versions)):
        team.run(user, "apply", *arguments, "--wait")
    team.released = versions


def release_code(team: Team, user: str) -> None:
    version = next(team.new_versions)
    team.push(user, team.shop.image("web", version), version)
    apply(team, user, replace(team.released, code=version))


def release(team: Team, dice: Random) -> None:
    release_code(team, CI)


def apply_again(team: Team, dice: Random) -> None:
    """Applies unchanged files, which restarts nothing unless it overwrites a hot fix."""
    apply(team, dice.choice(EVERYBODY), team.released)


def change_variable(team: Team, dice: Random) -> None:
    user = dice.choice(PEOPLE)
    versions = replace(team.released, greeting=next(team.new_versions))
    if not team.shop.is_compose:
        apply(team, user, versions)
        return

    command = ("env", "set", f"GREETING={versions.greeting}", *PROJECT)
    plan = team.run(user, *command, "--dry-run").text
    with team.releasing(plan, service_versions(versions)):
        team.run(user, *command)
    team.released = versions


def update_image(team: Team, dice: Random) -> None:
    user = dice.choice(EVERYBODY)
    version = next(team.new_versions)
    team.push(user, team.shop.image("db", version), version)
    apply(team, user, replace(team.released, database=version), "--pull")


def hot_fix(team: Team, dice: Random) -> None:
    """Changes the page's image without CI. The next release overwrites a fix that was made with `patch`."""
    user = dice.choice(PEOPLE)
    if rules.necessary_for_release({"web"}, team.shop.rollout, team.replicas):
        # `patch` has no plan that could announce the downtime.
        release_code(team, user)
        return

    version = next(team.new_versions)
    image = f"copepod.local/web:fix-{version}"
    team.push(user, image, version)

    patch = {"spec": {"template": {"spec": {"containers": [{"name": "web", "image": image}]}}}}
    with team.releasing("", {"web": f"{version}/{team.released.greeting}"}):
        team.run(user, "patch", team.shop.web, "-p", json.dumps(patch), *IN_PRODUCTION)
        team.run(user, "rollout", "status", team.shop.web, *IN_PRODUCTION)


def scale(team: Team, dice: Random) -> None:
    scale_to(team, dice.choice(PEOPLE), dice.choice([count for count in (1, 2, 3) if count != team.replicas]))


def scale_to(team: Team, user: str, replicas: int) -> None:
    if team.shop.has_replicas_in_file:
        if team.running != service_versions(team.released):
            # The hot fix is overwritten first, so that one number of replicas applies to its rollout.
            apply(team, user, team.released)
        apply(team, user, replace(team.released, replicas=replicas))
    else:
        team.run(user, "scale", team.shop.web, "--replicas", str(replicas), *IN_PRODUCTION)
        team.run(user, "rollout", "status", team.shop.web, *IN_PRODUCTION)
    team.replicas = replicas


def back_up(team: Team, dice: Random) -> None:
    team.saved_rows = list(team.record.rows)
    team.run(ADA, "backup", *team.repository, "--volumes", "all")


def restore_into_staging(team: Team, dice: Random) -> None:
    if not team.saved_rows:
        raise NotPossible("nobody has taken a backup")

    shop = team.shop
    target = [*IN_PRODUCTION, "--to-namespace", STAGING]
    if team.has_staging:
        target += ["--overwrite", "--in-use", "--yes"]
    if dice.random() < 0.5:
        team.run(BEN, "volume", "restore", shop.claim, *target)
    else:
        team.run(ADA, "restore", *team.repository, "--volumes", f"metadata.name={shop.claim}", *target)

    version = team.released.database
    team.push(BEN, shop.image("db", version), version, STAGING)
    folder = team.commit(BEN, "staging", staging_files(shop, team.released))
    team.run(BEN, "apply", "-f", folder, "--wait", *IN_STAGING)
    team.has_staging = True

    node = team.site.nodes()[0]
    team.expect(rules.ROWS, "the restored database does not start", lambda: customers.is_serving(node, STAGING))
    team.violations += rules.lost_rows("staging", team.saved_rows, customers.intact_rows(node, STAGING))
    team.shell.tally.exercise(rules.RESTORED_ROWS, len(team.saved_rows))

    # Production would lose these rows if the two shared anything, and the next restore has to bring them back.
    customers.query(node, STAGING, "delete from rows")


def add_machine(team: Team, dice: Random) -> None:
    site = team.site
    if len(site.nodes()) == MACHINES_MAX or sum(member.is_server for member in site.all) == LAB_SERVERS_MAX:
        raise NotPossible("the cluster has enough machines")

    for role, variable in (("server", "COPEPOD_JOIN"), ("node", "COPEPOD_SERVER")):
        token = team.run(ADA, "token", "create", "--role", role).output.strip()
        member = site.add(f"{role}s", team.setting.programs.tested)
        member.ticket = {"COPEPOD_TOKEN": token, variable: site.servers()[0].endpoint}
        site.start(member)
        member.is_member = True

    node = site.nodes()[-1]
    wait_for_address(team, node)
    team.expect(rules.COMMANDS, "a new machine does not join", lambda: has_joined(team, node))
    team.customers.nodes = site.nodes()


def has_joined(team: Team, node: Machine) -> bool:
    servers = team.shell.ask(team.command(ADA, "server", "list")).output
    status = team.shell.ask(team.command(ADA, "get", "node", node.name)).output.split()
    count = len(team.site.servers())
    return f"{count} of {count} voting servers are reachable" in servers and "Ready" in status


def pods_in(team: Team, namespace: str) -> list[Document]:
    return list(json.loads(team.run(ADA, "get", "pods", "-o", "json", "-n", namespace, is_quiet=True).output)["items"])


def placements(team: Team) -> set[tuple[str, str]]:
    """Returns the service and the node of each pod in production and in the ledger that is not being deleted."""
    pods = pods_in(team, PRODUCTION) + pods_in(team, LEDGER)
    staying = [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]
    return {(pod["metadata"]["name"].partition("-")[0], pod["spec"].get("nodeName", "")) for pod in staying}


def pick_node(team: Team, dice: Random) -> Machine:
    """Picks the database's node at least half of the time, because most is at stake there."""
    nodes = team.site.nodes()
    if dice.random() < 0.5:
        placed = placements(team)
        nodes = [node for node in nodes if ("db", node.name) in placed] or nodes
    return dice.choice(nodes)


def necessary_downtime(team: Team, nodes: Sequence[Machine]) -> Set[str]:
    names = {node.name for node in nodes}
    present = {service for service, node in placements(team) if node in names}
    return rules.necessary_for_drain(present, team.shop.rollout, team.replicas, len(team.site.nodes()))


@contextmanager
def maintenance(team: Team, nodes: Sequence[Machine], *plan_command: str) -> Iterator[None]:
    """Records the drain or reboot in its body as one change. A Job is running on the first node when it begins."""
    name = f"export-{next(team.new_versions)}"
    job = write_manifests(team.files / f"{name}.yaml", [export_job(name, nodes[0].name, team.customers.url)])

    def reports(event: str) -> list[rules.Answer]:
        return [answer for answer in team.customers.answers_since(event, 0) if answer.version == name]

    team.run(ADA, "apply", "-f", job, "-n", EXPORTS)
    team.expect(rules.VERSIONS, "a released job does not run", lambda: bool(reports("export")))
    pod_name = reports("export")[0].process
    job_node = next(pod["spec"]["nodeName"] for pod in pods_in(team, EXPORTS) if pod["metadata"]["name"] == pod_name)

    plan = team.run(ADA, *plan_command).text
    with team.changing(plan, necessary_downtime(team, nodes), {}):
        began = time.time()
        yield

    team.expect(rules.JOBS, "a running job does not finish", lambda: bool(reports("exported")))

    # The only machine of a local cluster keeps its pods during a reboot, so that case does not count.
    is_evacuated = "--drain" in plan_command or len(team.site.nodes()) > 1
    if is_evacuated and job_node == nodes[0].name and began < reports("exported")[0].ended:
        team.shell.tally.exercise(rules.RUNNING_JOBS)


def drain_with_volumes(team: Team, node: Machine) -> None:
    with maintenance(team, [node], "plan", "--drain", node.name, "--move-volumes"):
        team.run(ADA, "drain", node.name, "--move-volumes")


def drain(team: Team, dice: Random) -> None:
    node = pick_node(team, dice)
    if len(team.site.nodes()) > 1 and dice.random() < 0.5:
        drain_with_volumes(team, node)
        team.run(ADA, "uncordon", node.name)
        return

    with maintenance(team, [node], "plan", "--drain", node.name):
        team.run(ADA, "drain", node.name, "--yes")
        team.run(ADA, "uncordon", node.name)
        for workload in (team.shop.database, team.shop.web, "deployment/beat"):
            team.run(ADA, "rollout", "status", workload, *IN_PRODUCTION)
        team.run(ADA, "rollout", "status", f"deployment/{LEDGER}", "-n", LEDGER)


def reboot(team: Team, dice: Random) -> None:
    """A local cluster takes all steps of a reboot, but restarts only the node's agent."""
    nodes = team.site.nodes() if dice.random() < 0.25 else [pick_node(team, dice)]
    target = "--all" if len(nodes) > 1 else nodes[0].name

    with maintenance(team, nodes, "reboot", target, "--dry-run"):
        team.run(ADA, "reboot", target, "--yes")


def retire_machine(team: Team, dice: Random) -> None:
    """Takes the manual's steps for a machine without SSH."""
    site = team.site
    if len(site.nodes()) == 1:
        raise NotPossible("the cluster has only one machine")

    node = pick_node(team, dice)
    server = site.server_of(node)
    team.customers.nodes = [other for other in site.nodes() if other is not node]
    drain_with_volumes(team, node)

    server.is_member = False
    team.run(ADA, "server", "remove", server.name)
    site.switch_off(server)
    site.switch_off(node)
    # The node may keep copies from an earlier restore or deletion.
    team.run(ADA, "delete", "node", node.name, "--accept", f"strands-data:node/{node.name}")


ACTIVITIES: dict[str, Callable[[Team, Random], None]] = {
    "release": release,
    "apply-again": apply_again,
    "change-variable": change_variable,
    "update-image": update_image,
    "hot-fix": hot_fix,
    "scale": scale,
    "change-configuration": ledger_activities.change_configuration,
    "move-tag": ledger_activities.move_tag,
    "remove-pin": ledger_activities.remove_pin,
    "add-replica": ledger_safety.add_replica,
    "edit-manifest": ledger_safety.edit_manifest,
    "restart": ledger_safety.restart,
    "use-helm": ledger_safety.use_helm,
    "delete-and-apply": ledger_safety.delete_and_apply,
    "delete-namespace": ledger_safety.delete_namespace,
    "forget-access-rule": office.forget_access_rule,
    "back-up": back_up,
    "restore-into-staging": restore_into_staging,
    "add-machine": add_machine,
    "drain": drain,
    "reboot": reboot,
    "retire-machine": retire_machine,
}

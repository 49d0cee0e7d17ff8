"""Commands that would give the ledger a second server or delete its volume, from Copepod, kubectl and Helm.

The ledger takes rows meanwhile, and rule 6 counts them at the end of the day. Each activity leaves the first version.
"""

import json
import time
from random import Random

from qualification.stories.application import write_manifests
from qualification.stories.days import rules
from qualification.stories.days.ledger import LEDGER, ledger_files
from qualification.stories.days.ledger_activities import IN_LEDGER, expect_version, roll_back
from qualification.stories.days.shop import FIRST_VERSION, Document
from qualification.stories.days.team import ADA, COMMAND_SECONDS, DayEnded, Team

DEPLOYMENT = f"deployment/{LEDGER}"

# A second server would have taken many rows in this time.
OVERLAP_SECONDS = 8


def add_replica(team: Team, dice: Random) -> None:
    """Asks for a second pod in every way. A command may be refused, but the ledger may not even be interrupted."""
    pair = write_manifests(team.files / "pair.yaml", with_spec(replicas=2))
    for command in (("scale", f"{LEDGER}=2"), ("apply", "-f", str(pair))):
        team.shell.run(team.command(ADA, *command, *IN_LEDGER), {"HOME": str(team.files / ADA)}, COMMAND_SECONDS)

    for request in (("scale", DEPLOYMENT, "--replicas=2"), ("autoscale", DEPLOYMENT, "--min=2", "--max=3")):
        team.kubectl(*request, *IN_LEDGER)
        team.expect(rules.COMMANDS, "the ledger gets no second pod", lambda: len(pod_names(team)) == 2)
        time.sleep(OVERLAP_SECONDS)
        team.shell.tally.exercise(rules.SECOND_PODS)

        team.kubectl("delete", "hpa", "--all", *IN_LEDGER)
        team.kubectl("scale", DEPLOYMENT, "--replicas=1", *IN_LEDGER)
        team.expect(rules.COMMANDS, "the ledger keeps its second pod", lambda: len(pod_names(team)) == 1)


def edit_manifest(team: Team, dice: Random) -> None:
    log_level = next(team.new_versions)
    files = ledger_files(FIRST_VERSION, {"LOG_LEVEL": log_level})
    arguments = ("-f", str(team.commit(ADA, LEDGER, files)), *IN_LEDGER)
    with team.changing(team.run(ADA, "plan", *arguments).text, {LEDGER}, {}):
        team.run(ADA, "apply", *arguments, "--wait")
    expect_version(team, f"{FIRST_VERSION}/{log_level}")
    roll_back(team)


def restart(team: Team, dice: Random) -> None:
    """These commands have no plan that could announce the downtime."""
    with team.changing(None, {LEDGER}, {}):
        team.run(ADA, "restart", LEDGER, *IN_LEDGER)

    for command in (("rollout", "restart", DEPLOYMENT), ("delete", "pods", "--all", "--force")):
        with team.changing(None, {LEDGER}, {}):
            old = pod_names(team)
            team.kubectl(*command, *IN_LEDGER)
            wait_for_replacement(team, old)


def delete_and_apply(team: Team, dice: Random) -> None:
    with team.changing(None, {LEDGER}, {}):
        delete_project(team)
        apply_first_version(team)


def delete_namespace(team: Team, dice: Random) -> None:
    with team.changing(None, {LEDGER}, {}):
        team.kubectl("delete", "namespace", LEDGER)
        undo_deletion(team, f"namespace/{LEDGER}")
        apply_first_version(team)


def use_helm(team: Team, dice: Random) -> None:
    """Hands the ledger's volume to a chart, and gets it back after `helm uninstall` has deleted it."""
    chart = team.files / "chart"
    release = (LEDGER, str(chart), "--wait", *IN_LEDGER)
    write_manifests(chart / "Chart.yaml", [{"apiVersion": "v2", "name": LEDGER, "version": "1.0.0"}])

    # Many charts state this strategy, so it is no consent to a second writer.
    def write_templates(log_level: str) -> None:
        documents = with_spec({"LOG_LEVEL": log_level}, strategy={"type": "RollingUpdate"})
        write_manifests(chart / "templates/ledger.yaml", documents)

    with team.changing(None, {LEDGER}, {}):
        delete_project(team)
        write_templates(FIRST_VERSION)
        team.helm("install", *release, "--take-ownership")
        expect_version(team, f"{FIRST_VERSION}/{FIRST_VERSION}")

    log_level = next(team.new_versions)
    with team.changing(None, {LEDGER}, {}):
        write_templates(log_level)
        team.helm("upgrade", *release)
        expect_version(team, f"{FIRST_VERSION}/{log_level}")

    with team.changing(None, {LEDGER}, {}):
        team.helm("uninstall", LEDGER, "--wait", *IN_LEDGER)
        undo_deletion(team, f"pvc/{LEDGER}", *IN_LEDGER)
        apply_first_version(team)


def with_spec(variables: dict[str, str] | None = None, **fields: object) -> list[Document]:
    """Returns all manifests of the ledger, with these fields in the spec of its Deployment."""
    documents = [document for file in ledger_files(FIRST_VERSION, variables).values() for document in file]
    next(it for it in documents if it["kind"] == "Deployment")["spec"].update(fields)
    return documents


def pod_names(team: Team) -> set[str]:
    pods = json.loads(team.run(ADA, "get", "pods", "-o", "json", *IN_LEDGER, is_quiet=True).output)["items"]
    return {pod["metadata"]["name"] for pod in pods}


def wait_for_replacement(team: Team, old: set[str]) -> None:
    def is_replaced() -> bool:
        names = pod_names(team)
        return bool(names) and not names & old

    team.expect(rules.VERSIONS, "the ledger's pod is not replaced", is_replaced)
    team.kubectl("rollout", "status", DEPLOYMENT, *IN_LEDGER)


def delete_project(team: Team) -> None:
    team.run(ADA, "delete", "-f", team.commit(ADA, LEDGER, ledger_files(FIRST_VERSION)), *IN_LEDGER)


def apply_first_version(team: Team) -> None:
    """Starts the ledger again after a deletion."""
    team.run(ADA, "apply", "-f", team.commit(ADA, LEDGER, ledger_files(FIRST_VERSION)), "--wait", *IN_LEDGER)
    expect_version(team, f"{FIRST_VERSION}/{FIRST_VERSION}")
    team.shell.tally.exercise(rules.DELETIONS)


def undo_deletion(team: Team, *subject: str) -> None:
    """Finds the transaction in the history, as the manual describes. The columns are TRANSACTION, TIME, USER and BY."""
    rows = [line.split() for line in team.run(ADA, "history", *subject).output.splitlines()]
    numbers = [row[0] for row in rows if row[3:4] in (["kubectl"], ["helm"], ["Helm"]) and "delet" in " ".join(row)]
    if not numbers:
        raise DayEnded(rules.COMMANDS, "a deletion is missing from the history", " ".join(subject))
    team.run(ADA, "undo", numbers[-1], "--yes", *subject[1:])

"""Changes that replace the ledger's pod although nobody has edited its template, and their rollbacks.

Each activity ends with its rollback, so the next one finds the first version again.
"""

import json
import time
from random import Random

from qualification.stories.days import images, rules
from qualification.stories.days.ledger import LEDGER, LEDGER_IMAGE, ledger_files
from qualification.stories.days.shop import FIRST_VERSION
from qualification.stories.days.team import ADA, Team

IN_LEDGER = ("-n", LEDGER)


def open_ledger(team: Team) -> None:
    team.run(ADA, "create", "namespace", LEDGER)
    publish(team, FIRST_VERSION)
    team.run(ADA, "apply", "-f", team.commit(ADA, LEDGER, ledger_files(FIRST_VERSION)), "--wait", *IN_LEDGER)


def change_configuration(team: Team, dice: Random) -> None:
    log_level = next(team.new_versions)
    apply(team, FIRST_VERSION, log_level)
    roll_back(team)


def move_tag(team: Team, dice: Random) -> None:
    """Applies the same manifests after the image's publisher has moved its tag. The download is slow."""
    version = next(team.new_versions)
    download = rules.Download(LEDGER, time.time())
    team.record.downloads.append(download)
    publish(team, version, download)
    apply(team, version, FIRST_VERSION)

    publish(team, FIRST_VERSION)
    roll_back(team)


def remove_pin(team: Team, dice: Random) -> None:
    """Removes the pin from the pod template, as `kubectl replace` with the unchanged file does."""
    patch = {"spec": {"template": {"metadata": {"annotations": {f"digest.copepod.io/{LEDGER}": None}}}}}

    # `patch` has no plan that could announce the downtime.
    with team.changing(None, {LEDGER}, {}):
        team.run(ADA, "patch", f"deployment/{LEDGER}", "-p", json.dumps(patch), *IN_LEDGER)
        team.run(ADA, "rollout", "status", f"deployment/{LEDGER}", *IN_LEDGER)
    roll_back(team)


def publish(team: Team, version: str, download: rules.Download | None = None) -> None:
    team.shell.note(f"{LEDGER_IMAGE} is now {version}")
    postgresql = images.directory_layer(team.setting.programs.image_root)
    team.registry.publish(LEDGER, [postgresql, *images.own_layers(version)], download)


def apply(team: Team, version: str, log_level: str) -> None:
    arguments = ("-f", str(team.commit(ADA, LEDGER, ledger_files(log_level))), *IN_LEDGER)
    plan = team.run(ADA, "plan", *arguments).text
    with team.changing(plan, {LEDGER}, {}):
        team.run(ADA, "apply", *arguments, "--wait")
    expect_version(team, f"{version}/{log_level}")


def roll_back(team: Team) -> None:
    plan = team.run(ADA, "rollback", "--dry-run", *IN_LEDGER).text
    with team.changing(plan, {LEDGER}, {}):
        team.run(ADA, "rollback", "--yes", *IN_LEDGER)
    expect_version(team, f"{FIRST_VERSION}/{FIRST_VERSION}")


def expect_version(team: Team, version: str) -> None:
    """Without this, a change that replaces no pod would pass every rule."""
    since = time.time()

    def is_running() -> bool:
        return any(answer.version == version for answer in team.customers.answers_since(LEDGER, since))

    team.expect(rules.VERSIONS, "the ledger does not run the released version", is_running)

"""Draws an ordinary day from a seed, and runs it on a local cluster."""

import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from qualification.lab import Failure, Lab
from qualification.stories import clients
from qualification.stories.days import rules, shop
from qualification.stories.days.activities import ACTIVITIES, open_shop
from qualification.stories.days.bugs import PLANTED_BUGS
from qualification.stories.days.customers import Customers, intact_rows, ledger_rows
from qualification.stories.days.registry import Registry
from qualification.stories.days.site import Site, find_seaweedfs, s3_store
from qualification.stories.days.team import ADA, DayEnded, Team
from qualification.stories.kinds import Kind, Setting, Verdict
from qualification.stories.machines import Machine
from qualification.stories.plot import ORDINARY_DAYS, Step, Story
from qualification.stories.scene import NotPossible, Violation
from qualification.stories.shell import Shell
from qualification.stories.tally import Check

# Disks are files in memory, so that the machine's own disk does not slow them.
DISKS = "/dev/shm"


def draw(seed: int, length: int, has_release: bool) -> Story:
    """Draws rounds that have each activity once, in a random order in which all are possible."""
    dice = random.Random(seed)
    machines = dice.choice((1, 3))

    names: list[str] = []
    while len(names) < length:
        order = dice.sample(sorted(ACTIVITIES), len(ACTIVITIES))
        can_restore = order.index("back-up") < order.index("restore-into-staging")
        can_retire = machines > 1 or order.index("add-machine") < order.index("retire-machine")
        if can_restore and can_retire:
            names += order

    steps = tuple(Step(name, dice.randrange(1 << 16)) for name in names[:length])
    return Story(seed, machines, False, False, steps, kind=ORDINARY_DAYS)


def tell(story: Story, setting: Setting) -> Verdict:
    find_seaweedfs()
    if not (shutil.which("kubectl") and shutil.which("helm")):
        raise Failure("ordinary days need `kubectl` and `helm` in PATH")

    lab = Lab(setting.programs.tested, setting.lab)
    # The caller's own settings must not redirect the backups or the commits, or reconfigure SeaweedFS.
    ignored = ("AWS_", "GIT_", "HELM_", "WEED_")
    environment = {name: value for name, value in lab.environment.items() if not name.startswith(ignored)}
    environment |= {"GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_SYSTEM": os.devnull}
    shell = Shell(environment, setting.directory / "commands.sh")
    shell.write(f"export COPEPOD_LAB={lab.name}\n")

    with ExitStack() as stack:
        disks = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=DISKS, prefix="story-")))
        site = Site(lab, shell, disks, None)
        stack.callback(site.down)
        stack.callback(save_logs, lab, setting.directory)
        site.up(story.servers, setting.programs.tested)

        store = s3_store(shell, site.host_address, disks / "s3", setting.directory / "s3.log")
        shell.environment |= stack.enter_context(store)
        customers = stack.enter_context(closing(Customers(site.host_address, site.nodes())))
        registry = stack.enter_context(closing(Registry(site.host_address, site.registry_settings)))
        team = Team(shop.draw(story.seed), site, registry, customers, setting)
        play(team, story)

    for check, times in rules.exercised(team.record).items():
        shell.tally.exercise(check, times)
    violations = team.violations + rules.judge(team.record, shell.began)
    for violation in violations:
        shell.note(f"RULE {violation.rule} IS BROKEN: {violation.kind}: {violation.details}")
    return Verdict(violations, shell.tally)


def save_logs(lab: Lab, directory: Path) -> None:
    if (lab.directory / "log").exists():
        shutil.copytree(lab.directory / "log", directory / "logs")


def play(team: Team, story: Story) -> None:
    team.shell.note(str(team.shop))
    try:
        open_shop(team)
        wait_for_every_process(team)
        for position, step in enumerate(story.steps, 1):
            team.shell.note(f"STEP {position}: {step.name}")
            take(team, step)

        # Otherwise a cron job that never runs would pass the rules.
        team.expect(rules.VERSIONS, "the cron job never runs", lambda: bool(team.customers.answers_since("report", 0)))
    except DayEnded as ended:
        team.violations.append(ended.violation)

    if team.record.rows:
        production = partial(intact_rows, namespace=shop.PRODUCTION)
        check_rows(team, "production", rules.KEPT_ROWS, list(team.record.rows), production)
        check_rows(team, "the ledger", rules.LEDGER_ROWS, list(team.record.ledger_rows), ledger_rows)
    if team.violations or rules.judge(team.record, team.shell.began):
        team.shell.run(team.command(ADA, "get", "nodes,pods,jobs,pvc,pushedimages", "-A", "-o", "wide"))
        team.shell.run(team.command(ADA, "events", "-A"))


def take(team: Team, step: Step) -> None:
    tally = team.shell.tally
    team.activity = step.name
    tally.taken.append(step.name)
    try:
        ACTIVITIES[step.name](team, random.Random(step.seed))
    except NotPossible as why:
        tally.skipped.append((tally.taken.pop(), str(why)))
        return

    wait_for_every_process(team)


def wait_for_every_process(team: Team) -> None:
    """Waits until everything that was released has reported its version, so that silence cannot pass the rules."""
    since = time.time()

    def count(service: str) -> int:
        return len({answer.process for answer in team.customers.answers_since(service, since)})

    jobs = {("migrate", team.released.code), ("welcome", shop.FIRST_VERSION)}
    team.wait_until_served()
    team.expect(rules.VERSIONS, "replicas of web do not serve", lambda: count("web") >= team.replicas)
    team.expect(rules.VERSIONS, "the scheduler does not run", lambda: count("beat") > 0)
    team.expect(rules.VERSIONS, "a released job does not run", lambda: jobs <= rules.job_runs(team.record).keys())


def check_rows(team: Team, place: str, check: Check, owed: list[int], read: Callable[[Machine], set[int]]) -> None:
    tally = team.shell.tally
    tally.rows += len(owed)
    try:
        stored = read(team.customers.nodes[0])
    except clients.UNANSWERED as error:
        team.violations.append(Violation(rules.ROWS, f"the rows in {place} cannot be read", repr(error)))
        return

    tally.lost_rows += len(set(owed) - stored)
    tally.exercise(check, len(owed))
    team.violations += rules.lost_rows(place, owed, stored)


KIND = Kind(ORDINARY_DAYS, rules.TITLES, rules.CHECKS, list(ACTIVITIES), len(ACTIVITIES), draw, tell, PLANTED_BUGS)

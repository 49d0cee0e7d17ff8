"""The people of an ordinary day, with their credentials and checkouts, and what they believe is running."""

import itertools
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from pathlib import Path

from qualification.stories.application import write_manifests
from qualification.stories.days import images, rules
from qualification.stories.days.customers import Customers
from qualification.stories.days.registry import Registry
from qualification.stories.days.shop import PRODUCTION, Document, Shop, Versions
from qualification.stories.days.site import BUCKET, Site
from qualification.stories.kinds import Setting
from qualification.stories.scene import Violation, within
from qualification.stories.shell import Outcome

# Ada administers the cluster, Ben administers the shop's namespaces, and CI may only deploy to production.
ADA = "ada"
BEN = "ben"
CI = "ci"
PEOPLE = (ADA, BEN)
EVERYBODY = (ADA, BEN, CI)

COMMAND_SECONDS = 300

# How long after a command has reported success a downtime may last, until every node has heard of the new pod.
PROPAGATION_SECONDS = 5


class DayEnded(Exception):
    """A violation after which the test no longer knows what should be running."""

    def __init__(self, rule: int, kind: str, details: str) -> None:
        super().__init__(kind)
        self.violation = Violation(rule, kind, details)


class Team:
    def __init__(self, shop: Shop, site: Site, registry: Registry, customers: Customers, setting: Setting) -> None:
        self.shop = shop
        self.site = site
        self.shell = site.shell
        self.registry = registry
        self.customers = customers
        self.record = customers.record
        self.setting = setting
        self.files = setting.directory
        self.repository = (f"s3://{BUCKET}/shop", "--password-file", str(self.files / "password"))
        self.violations: list[Violation] = []

        self.activity = "set-up"
        self.new_versions = (f"v{number}" for number in itertools.count(1))
        self.released = Versions()
        # The version that each service should run. It differs from the release after a hot fix.
        self.running: dict[str, str] = {}
        self.replicas = 1
        # The rows that were acknowledged before the last backup began.
        self.saved_rows: list[int] = []
        self.has_staging = False

    def kubeconfig(self, user: str) -> Path:
        return self.files / f"{user}.kubeconfig"

    @property
    def server(self) -> str:
        return f"https://{self.site.servers()[0].endpoint}"

    def command(self, user: str, *arguments: str | Path) -> list[str | Path]:
        connection = ("--kubeconfig", self.kubeconfig(user), "--server", self.server)
        return [self.setting.programs.tested, *connection, *arguments]

    def run(self, user: str, *arguments: str | Path, is_quiet: bool = False) -> Outcome:
        """Runs a command of Copepod, which must succeed at the first attempt. A quiet one is not written down."""
        execute = self.shell.ask if is_quiet else self.shell.run
        outcome = execute(self.command(user, *arguments), {"HOME": str(self.files / user)}, COMMAND_SECONDS)
        return self.require(outcome, arguments)

    def kubectl(self, *arguments: str) -> None:
        self.run_tool("kubectl", "--server", arguments)

    def helm(self, *arguments: str) -> None:
        self.run_tool("helm", "--kube-apiserver", arguments)

    def run_tool(self, tool: str, server_flag: str, arguments: Sequence[str]) -> None:
        """Runs another Kubernetes client as the administrator. It must succeed too."""
        command: list[str | Path] = [tool, "--kubeconfig", self.kubeconfig(ADA), server_flag, self.server, *arguments]
        self.require(self.shell.run(command, {"HOME": str(self.files / ADA)}, COMMAND_SECONDS), (tool, *arguments))

    def require(self, outcome: Outcome, arguments: Sequence[str | Path]) -> Outcome:
        line = shlex.join(map(str, arguments))
        self.shell.tally.count_command(line, None if outcome.ok else outcome.errors)
        self.shell.tally.exercise(rules.OWED_COMMANDS)
        if not outcome.ok:
            ending = "did not return" if outcome.status is None else f"exited with {outcome.status}"
            raise DayEnded(rules.COMMANDS, f"`{arguments[0]}` fails", f"{line} {ending}\n{outcome.text.strip()}")
        return outcome

    def push(self, user: str, reference: str, version: str, namespace: str = PRODUCTION) -> None:
        archive = self.site.disks / "image.tar"
        images.write_archive(archive, reference, version, has_database="/db:" in reference)
        self.shell.note(f"{user} builds {version} of {reference}")
        self.run(user, "image", "push", archive, "-n", namespace)

    def commit(self, user: str, folder: str, files: Mapping[str, list[Document]]) -> Path:
        """Commits files in the user's own clone, and returns their directory."""
        origin = self.files / "shop.git"
        clone = self.files / user / f"shop-of-{user}"
        git = ("git", "-C", str(clone), "-c", f"user.name={user}", "-c", f"user.email={user}@shop.test")
        if not origin.exists():
            self.shell.must("git", "init", "--quiet", "--bare", "--initial-branch=main", origin)
        if clone.exists():
            self.shell.must(*git, "pull", "--quiet", "--ff-only", "origin", "main")
        else:
            self.shell.must("git", "clone", "--quiet", origin, clone)

        for name, documents in files.items():
            write_manifests(clone / folder / name, documents)
        self.shell.must(*git, "add", ".")
        self.shell.must(*git, "commit", "--quiet", "--allow-empty", "--message", self.activity)
        self.shell.must(*git, "push", "--quiet", "origin", "HEAD:main")
        return clone / folder

    @contextmanager
    def changing(self, plan: str | None, necessary: Set[str], versions: Mapping[str, str]) -> Iterator[None]:
        """Records the commands in its body as one change, and waits until the shop serves again.

        `plan` is None if the command has no plan, and the user accepts the necessary downtime without one.
        """
        announced = necessary if plan is None else rules.announced_downtime(plan)
        self.shell.note(f"downtime is announced for {sorted(announced)}, and necessary for {sorted(necessary)}")
        change = rules.Change(self.activity, time.time(), versions=versions, announced=announced, necessary=necessary)
        self.record.changes.append(change)
        self.running |= versions

        yield

        change.ended = time.time()
        change.reopened = change.ended + PROPAGATION_SECONDS
        if self.customers.loops:
            self.wait_until_served()
        change.reopened = min(change.reopened, time.time())

    @contextmanager
    def releasing(self, plan: str, versions: Mapping[str, str]) -> Iterator[None]:
        changed = {service: version for service, version in versions.items() if self.running.get(service) != version}
        necessary = rules.necessary_for_release(changed.keys(), self.shop.rollout, self.replicas)
        with self.changing(plan, necessary, changed):
            yield

    def wait_until_served(self) -> None:
        since = time.time()
        self.expect(rules.REQUESTS, "the shop stays down", lambda: self.customers.are_served_since(since))

    def expect(self, rule: int, kind: str, condition: Callable[[], bool]) -> None:
        seconds = self.setting.recovery_seconds
        if not within(seconds, condition):
            raise DayEnded(rule, kind, f"for {seconds:.0f} s, during {self.activity}")

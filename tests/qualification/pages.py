"""Writes results into `results.md`, and derives the manual's two tables from that page.

The page of results is the only record. The manual repeats the rows that are listed here, and a test fails if it differs.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from qualification.lab import ROOT
from qualification.part import table

RESULTS = ROOT / "tests/qualification/results.md"
BENCHMARKS_PAGE = ROOT / "docs/reference/benchmarks.md"
COMPATIBILITY_PAGE = ROOT / "docs/reference/compatibility.md"

SECTION = re.compile(r"^## (\S+)\n\nVersion (.*): (passed|failed)\.\n", re.MULTILINE)
TABLE = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)


@dataclass(frozen=True)
class Outcome:
    # With its commit, as in "0.4.0, commit dd4d8ba5".
    version: str
    state: str
    text: str

    @property
    def release(self) -> str:
        return self.version.partition(",")[0]


@dataclass(frozen=True)
class Headline:
    """A row of the manual's benchmarks, taken from the row of a part's result whose first cell is `row`."""

    part: str
    row: str
    title: str
    # Templates over the cells of that row and of its table's head.
    own: str = "{row[1]}"
    peer: str = "{head[2]}: {row[2]}"


def deploy_headline(row: str, title: str) -> Headline:
    return Headline("builds", row, title, peer="A registry and Swarm on {head[3]}: {row[3]}")


HEADLINES = [
    deploy_headline("changed dependency at 20 Mbit/s, PyPI", "Deploy an upgraded Python package at 20 Mbit/s"),
    deploy_headline("bytes of the changed dependency at 20 Mbit/s, PyPI", "Traffic of that deploy"),
    deploy_headline("changed dependency at 20 Mbit/s, npm", "Deploy an upgraded npm package at 20 Mbit/s"),
    deploy_headline("bytes of the changed dependency at 20 Mbit/s, npm", "Traffic of that deploy"),
    deploy_headline("edit at 20 Mbit/s", "Build and deploy an edit at 20 Mbit/s"),
    deploy_headline("first deploy at 20 Mbit/s, full base", "First deploy at 20 Mbit/s, on a base of 1 GB"),
    deploy_headline("first deploy at 20 Mbit/s, slim base", "First deploy at 20 Mbit/s, on a base of 120 MB"),
    deploy_headline(
        "first deploy at 20 Mbit/s, slim base that the peer's registry has",
        "The same if Swarm's registry already has the base",
    ),
    deploy_headline("changed dependency on a fast link, PyPI", "Deploy an upgraded Python package on a fast link"),
    deploy_headline("changed dependency on a fast link, npm", "Deploy an upgraded npm package on a fast link"),
    deploy_headline("first deploy on a fast link, full base", "First deploy on a fast link, on a base of 1 GB"),
    deploy_headline("first deploy on a fast link, slim base", "First deploy on a fast link, on a base of 120 MB"),
    Headline(
        "edits",
        "edit, containerd store",
        "From an edit to a healthy container, with an image of 500 MB",
        peer="A registry and Swarm on {head[3]}: {row[3]}",
    ),
    Headline(
        "edits",
        "edit, classic store",
        "The same with Docker's classic image store",
        peer="A registry and Swarm on {head[3]}: {row[3]}",
    ),
    Headline(
        "edits",
        "first deploy at 20 Mbit/s, containerd store",
        "The first deploy of that image at 20 Mbit/s, if its base is in no registry",
        peer="Push and pull with {head[3]}: {row[3]}",
    ),
    Headline(
        "waits",
        "first deploy with checks",
        "Start five services with health checks",
        peer="Compose on {head[2]}: {row[2]}",
    ),
    Headline(
        "waits",
        "first deploy without checks",
        "The same without checks, until the command returns",
        own="{row[4]}",
        peer="Compose on {head[2]}: {row[5]}",
    ),
    Headline("waits", "update", "Update three replicas, one at a time", peer="Swarm on {head[2]}: {row[2]}"),
    Headline("waits", "scale from 1 to 60", "Scale from 1 to 60 replicas", peer="Swarm on {head[2]}: {row[2]}"),
    Headline("starts", "60 pods Ready", "Start 60 pods", peer="{head[2]}, without a network: {row[2]}"),
    Headline("image", "time", "Pull and unpack an image of {head[0]}"),
    Headline("pods", "node off → its pods Ready elsewhere", "Replace the pods of a failed node", peer="–"),
    Headline("pods", "leader off → next write accepted", "Accept writes after the leader fails", peer="–"),
    Headline("rest", "one machine: PSS of all processes", "Memory (PSS) with 20 idle pods", peer="{row[2]}: {row[3]}"),
    Headline("backup", "first backup", "Back up {head[0]}"),
    Headline("backup", "nothing changed", "Back it up again, unchanged"),
    Headline("backup", "restore", "Restore that backup"),
    Headline("move", "move", "Move a volume of {head[0]} to another node"),
    Headline("gateway", "https:64", "Logged HTTPS requests per CPU second", own="{row[3]}", peer="nginx: {row[1]}"),
    Headline("api", "create", "Create objects, 64 at a time"),
    Headline("api", "GET of different objects", "Read objects, 64 at a time"),
    Headline(
        "api",
        "a write reaches 200 watchers",
        "Server CPU time for a write that reaches 200 watchers",
        own="{row[4]}",
        peer="{head[2]}: {row[5]}",
    ),
    *(
        Headline("streams", row, f"{{head[0]}} through {row}", peer="{head[2]} over TLS: {row[2]}")
        for row in ("`exec` with input", "`exec` with output", "`cp` into a container", "`cp` out of a container")
    ),
]

# These parts also fail if they only miss a goal, which leaves their figures valid. Other failures leave no table.
PARTS_WITH_GOALS = ("builds", "edits", "streams")

# The parts in the manual's compatibility table, with what they test. Their results have a line from `part.passed_of`.
SUITES = {
    "conformance": ("Kubernetes 1.36 conformance", "all tests"),
    "other-e2e": ("Other Kubernetes end-to-end tests", "nodes, network, workloads, access, kubectl, scheduling, API"),
    "dual-stack": ("Kubernetes network tests", "dual-stack and NetworkPolicy"),
    "storage": ("Kubernetes storage tests", "CSI drivers and local volumes"),
    "cgroup-v2": ("Kubernetes node tests", "a sample, on cgroup v2"),
    "gateway-api": ("Gateway API 1.6 conformance", "all tests except those for a service mesh"),
    "ingress": ("Ingress conformance", "all tests"),
    "envtest": ("envtest suites of other projects", "the tests that pass on kube-apiserver"),
    "twins": ("Comparison with Kubernetes", "controllers and scheduler, apart from documented differences"),
    "docker": ("Comparison with Docker Compose", "Compose files and commands, apart from documented differences"),
}


def read_results(page: str) -> dict[str, Outcome]:
    _, *fields = SECTION.split(page)
    sections = (fields[start : start + 4] for start in range(0, len(fields), 4))
    return {part: Outcome(version, state, text.strip()) for part, version, state, text in sections}


def with_results(page: str, new: Mapping[str, Outcome]) -> str:
    """Other parts keep their results, and a new part gets a section at the end."""
    outcomes = {**read_results(page), **new}
    sections = (f"## {part}\n\nVersion {it.version}: {it.state}.\n\n{it.text}" for part, it in outcomes.items())
    return "\n\n".join(block.strip() for block in (SECTION.split(page)[0], *sections)) + "\n"


def table_rows(text: str) -> Iterator[tuple[list[str], list[str]]]:
    """Returns the cells of each row of each table, after those of its table's head."""
    for found in TABLE.findall(text + "\n"):
        head, _, *rows = (line[2:-2].split(" | ") for line in found.splitlines())
        yield from ((head, row) for row in rows)


def headline_cells(headline: Headline, outcome: Outcome) -> list[str]:
    has_only_missed_goals = headline.part in PARTS_WITH_GOALS and any(table_rows(outcome.text))
    if outcome.state != "passed" and not has_only_missed_goals:
        return [f"`{headline.part}`: {headline.row}", "failed", "–"]

    for head, row in table_rows(outcome.text):
        if row[0] == headline.row:
            return [cell.format(head=head, row=row) for cell in (headline.title, headline.own, headline.peer)]
    raise ValueError(f"the result of {headline.part} has no row {headline.row!r}; update HEADLINES in {__file__}")


def benchmarks(outcomes: Mapping[str, Outcome]) -> str:
    measured = ((headline, outcomes[headline.part]) for headline in HEADLINES if headline.part in outcomes)
    rows = ([*headline_cells(headline, outcome), outcome.release] for headline, outcome in measured)
    return table(["Measurement", "Copepod", "Compared with", "Version"], rows)


def suite_result(outcome: Outcome) -> str:
    """A part can fail although all tests that ran have passed, so the count alone could mislead."""
    found = re.search(r"\d+ of \d+ passed", outcome.text)
    return found[0] if found and outcome.state == "passed" else outcome.state


def compatibility(outcomes: Mapping[str, Outcome]) -> str:
    rows = [
        [*SUITES[part], suite_result(outcomes[part]), outcomes[part].release] for part in SUITES if part in outcomes
    ]
    if programs := outcomes.get("ecosystem"):
        # A run that ended early has no table.
        tried = [row for _, row in table_rows(programs.text)] or [["Third-party programs", "–", programs.state]]
        rows += [[*row, programs.release] for row in tried]
    return table(["Suite or program", "What was tested", "Result", "Version"], rows)


def with_table(page: str, new: str) -> str:
    return TABLE.sub(lambda _: new + "\n", page, count=1)


def write(new: Mapping[str, Outcome]) -> None:
    results = with_results(RESULTS.read_text(), new)
    outcomes = read_results(results)
    tables = {BENCHMARKS_PAGE: benchmarks(outcomes), COMPATIBILITY_PAGE: compatibility(outcomes)}

    RESULTS.write_text(results)
    for page, text in tables.items():
        page.write_text(with_table(page.read_text(), text))

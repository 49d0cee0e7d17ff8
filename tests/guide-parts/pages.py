"""Follows the pages of the guide as a reader does. `tests/guide` starts it on the laptop.

A page has these steps:

- In a `console` block, `$ COMMAND` runs on the laptop, and `m4# COMMAND` as root on that machine. Each line below the
  command must be in its output, in any order. `…` matches any text, and `VARYING` lists what else may differ. A line
  with only `?` never matches, so `--update` replaces it. A command must fail exactly if the page shows an error.
- Each line of an `sh` block is a command whose output is not shown.
- A block whose first line is `# PATH` is written to that file. If it is a `diff` block, it edits the file. A line with
  only `…` separates its changes.
- `<!-- test: COMMAND -->` does what the page describes in words, or checks what it claims.
- `<!-- test: table -->` runs the commands in the last column of the table that follows.

The working directory and variables last from one command to the next. Commands have no terminal.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"

# Pages and commands that do not run here, with the reasons. Neither does the workflow in teammates.md, which needs
# GitHub. Other commands in sentences and tables are only parsed, by cli/src/documented_commands.rs.
PAGES_LEFT_OUT = {
    "django": "tests/src/cluster/workloads/django.rs runs it",
    "upgrade": "it needs two versions",
}
COMMANDS_LEFT_OUT = {
    r"\./manifests/demo$": "tests/readme runs it",
    r"\./build|install .*target/static": "the binary is given",
    r"copepod console": "it opens a browser and runs until it is stopped",
    r"copepod reboot --all$": "these machines do not power on again; tests/ssh reboots its own",
    r"(kubectl|helm) ": "the tests of clients provide and run these programs",
}

# What a reader types differently from the page, or answers on a terminal.
REPLACEMENTS = {
    r"--agree-tos": r"\g<0> $ACME_OPTIONS",
    r"copepod (uninstall(?!.*--dry-run)|volume promote|restore .*(--lost-node|--volumes all)).*": r"\g<0> --yes",
    r"INVITATION": r"--kubeconfig ~/bob $(grep ^copepod.invite ~/.last-output)",
}

# Every page but these two continues the project of the page `deploy`. Some need further pages.
STARTS_AFRESH = ["try", "install"]
NEEDS = {
    "variables": ["domains"],
    "images": ["domains"],
    "releases": ["domains"],
    "daily-commands": ["releases"],
    "volumes": ["daily-commands"],
    "manifests": ["releases"],
    "previews": ["volumes"],
    "status": ["previews"],
    "backup": ["previews"],
    "failures": ["backup", "machines"],
    "restore": ["failures"],
}

# These commands change nothing, so they are repeated until the cluster has reached the state that the page shows.
OBSERVING = r"(curl|psql|copepod (get|ps|status|logs|why|plan|releases|\w+ list|.* --dry-run|.* shop orders))\b"
OBSERVE_SECONDS = 120
UPDATE_OBSERVE_SECONDS = 20
COMMAND_SECONDS = 600

VARYING = [
    r"(?<=\w-)([a-z0-9]{8,10}-)?[b-df-hj-np-tv-z2-9]{5}\b",  # the random parts of pod names
    r"\d{8}T[\d.]+Z-\w+",  # backup IDs
    r"\d{4}-\d\d-\d\d([T ][\d:.]+Z?)?|\b\d\d:\d\d(:\d\d)?\b",  # times
    r"\b(\d+(\.\d+)? ?(ms|s|m|h|d|%|[KMG]iB?|bytes?|files?|objects?))+(?![\w=])",  # quantities
    r"\b[0-9a-f]{6,}\b",  # commits, digests and IDs
    r"\b10\.(244|96)\.\d+\.\d+",  # addresses of pods and Services
    r"(?<!\d\.)\b\d+\.\d+\.\d+\b(?!\.\d)",  # Copepod's version
    r"((?<=[Rr]elease )|(?<=shop )|^)\d+\b(?! of \d)",  # numbers of releases and transactions
]


@dataclass
class Command:
    line: int
    text: str
    machine: str | None = None
    shown: list[str] = field(default_factory=list)
    # The index of the page's line at which `shown` starts.
    shown_at: int = 0


@dataclass
class File:
    line: int
    path: str
    is_diff: bool
    lines: list[str]


@dataclass
class Outcome:
    status: int
    output: str


class Mismatch(Exception):
    pass


def console_commands(block: list[str], start: int) -> list[Command]:
    commands: list[Command] = []
    for index, line in enumerate(block, start):
        if prompt := re.match(r"(?:\$|(m\d)#) (.*)", line):
            commands.append(Command(index + 1, prompt[2], machine=prompt[1], shown_at=index + 1))
        elif commands[-1].text.endswith("\\"):
            commands[-1].text += "\n" + line
            commands[-1].shown_at += 1
        else:
            commands[-1].shown.append(line)
    return commands


def table_commands(text: str, start: int) -> list[Command]:
    """Returns the command in the last column of each row of the table at the beginning of the text."""
    first_row = start + 4
    rows = text.strip().split("\n\n")[0].splitlines()[2:]
    return [Command(line, row.split("`")[-2]) for line, row in enumerate(rows, first_row)]


def steps(page: str) -> Iterator[Command | File]:
    for found in re.finditer(r"^```(\w+)\n(.*?)^```$|^<!-- test: (.*?) -->$", page, re.MULTILINE | re.DOTALL):
        language, body, hidden = found.groups()
        line = page.count("\n", 0, found.start()) + 1
        if hidden == "table":
            yield from table_commands(page[found.end() :], line)
        elif hidden:
            yield Command(line, hidden)
        elif language == "console":
            yield from console_commands(body.splitlines(), line)
        elif language == "sh":
            yield from (Command(number, text) for number, text in enumerate(body.splitlines(), line + 1))
        elif path := re.match(r"# (\S+)\n", body):
            yield File(line, path[1], language == "diff", body.splitlines()[1:])


def edited(text: str, diff: list[str]) -> str:
    text = "\n" + text
    for change in "\n".join(diff).split("\n…\n"):
        lines = change.split("\n")
        old = "".join(f"\n{line[1:]}" for line in lines if not line.startswith("+")) + "\n"
        new = "".join(f"\n{line[1:]}" for line in lines if not line.startswith("-")) + "\n"
        if text.count(old) != 1:
            raise Mismatch(f"the file has these lines {text.count(old)} times, instead of once:{old}")
        text = text.replace(old, new)
    return text[1:]


def stable(line: str) -> str:
    """Returns a line without what differs from one run to the next."""
    line = " ".join(line.split())
    for pattern in VARYING:
        line = re.sub(pattern, "#", line)
    return line


def faults(command: Command, outcome: Outcome) -> list[str]:
    found = []
    shows_error = any(line.startswith(("error:", "critical:")) for line in command.shown)
    if (outcome.status != 0) != shows_error:
        found.append(f"the exit status is {outcome.status}")

    printed = [stable(line) for line in outcome.output.splitlines()]
    for line in command.shown:
        pattern = ".*".join(re.escape(part.strip()) for part in stable(line).split("…"))
        if line.strip() not in ("", "…") and not any(re.fullmatch(pattern, it) for it in printed):
            found.append(f"this line is missing: {line}")
    return found


def execute(text: str, machine: str | None = None) -> Outcome:
    script = f"""
        cd
        [ ! -e ~/.shell-state ] || . ~/.shell-state
        trap '(export -p; printf "cd %q\\n" "$PWD") > ~/.shell-state' EXIT
        set -o allexport -o errexit -o pipefail
        {text}
    """
    shell = ["bash", "-c", script]
    if machine:
        shell = ["ssh", f"root@203.0.113.1{machine[1:]}", script]

    # A command in the background would keep a pipe open.
    with tempfile.TemporaryFile() as output:
        try:
            ended = subprocess.run(
                shell, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=COMMAND_SECONDS, check=False
            )
            status = ended.returncode
        except subprocess.TimeoutExpired:
            status = 124
        output.seek(0)
        return Outcome(status, output.read().decode(errors="replace"))


def run(command: Command, is_updating: bool) -> Outcome:
    text = command.text
    for pattern, replacement in REPLACEMENTS.items():
        text = re.sub(pattern, replacement, text)

    deadline = time.monotonic() + (UPDATE_OBSERVE_SECONDS if is_updating else OBSERVE_SECONDS)
    while True:
        outcome = execute(text, command.machine)
        is_settled = outcome.status == 0 if command.shown == ["?"] else not faults(command, outcome)
        if is_settled or not re.match(OBSERVING, text) or time.monotonic() > deadline:
            return outcome
        time.sleep(0.5)


def write(file: File) -> None:
    directory = Path(execute("pwd").output.strip())
    path = directory / os.path.expanduser(file.path)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(edited(path.read_text(), file.lines) if file.is_diff else "\n".join(file.lines) + "\n")


def follow(name: str, is_updating: bool) -> None:
    path = DOCS / "guide" / f"{name}.md"
    page = path.read_text()
    outdated: list[tuple[Command, Outcome]] = []
    try:
        for step in steps(page):
            place = f"{path.name}:{step.line}"
            if isinstance(step, File):
                print(f"{place}: {step.path}")
                write(step)
                continue
            if any(re.match(pattern, step.text) for pattern in COMMANDS_LEFT_OUT):
                continue

            print(f"{place}: $ {step.text}", flush=True)
            outcome = run(step, is_updating)
            print(outcome.output.rstrip("\n"), flush=True)
            (Path.home() / ".last-output").write_text(outcome.output)
            found = faults(step, outcome)
            if found and is_updating and step.shown:
                outdated.append((step, outcome))
            elif found:
                raise Mismatch("\n".join(found))
    except Mismatch as mismatch:
        sys.exit(f"error: docs/guide/{place}: {mismatch}")
    finally:
        if outdated:
            update(path, page, outdated)


def update(path: Path, page: str, outdated: list[tuple[Command, Outcome]]) -> None:
    lines = page.splitlines()
    for command, outcome in reversed(outdated):
        printed = [line.rstrip() for line in outcome.output.splitlines()]
        lines[command.shown_at : command.shown_at + len(command.shown)] = printed
    path.write_text("\n".join(lines) + "\n")
    print(f"updated {len(outdated)} outputs in {path.name}")


def with_needs(name: str) -> set[str]:
    if name in STARTS_AFRESH:
        return {name}
    return {"install", "deploy", name}.union(*(with_needs(need) for need in NEEDS.get(name, [])))


def main() -> None:
    order = list(
        dict.fromkeys(re.findall(r"^\| \[.*?\]\(guide/([\w-]+)\.md\)", (DOCS / "README.md").read_text(), re.M))
    )
    if unlisted := {path.stem for path in DOCS.glob("guide/*.md")} - set(order):
        sys.exit(f"error: the table in docs/README.md is missing these pages: {', '.join(sorted(unlisted))}")
    order = [name for name in order if name not in PAGES_LEFT_OUT]

    parser = argparse.ArgumentParser(prog="tests/guide BINARY")
    parser.add_argument("--update", action="store_true")
    parser.add_argument("pages", nargs="*", metavar="PAGE")
    arguments = parser.parse_args()
    if unknown := set(arguments.pages) - set(order):
        parser.error(f"cannot run {', '.join(sorted(unknown))}; the pages are {', '.join(order)}")

    selected = set[str]().union(*(with_needs(name) for name in arguments.pages or order))
    for name in (name for name in order if name in selected):
        started = time.monotonic()
        follow(name, arguments.update)
        print(f"guide: followed {name}.md in {time.monotonic() - started:.0f} s")


if __name__ == "__main__":
    main()

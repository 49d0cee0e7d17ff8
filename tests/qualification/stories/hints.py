"""Reads the instructions in Copepod's messages, in the order in which they are printed. This is pure.

The reader understands instructions and their conditions, but knows no causes and prefers no fix. An instruction with a
condition that the reader cannot answer from `Inventory` is not followed.
"""

import re
import shlex
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import datetime

# Stands for a request to apply the manifests, whose paths Copepod cannot print.
APPLY = "apply the manifests"

INSTRUCTION = re.compile(r"`copepod ([^`]+)`|\bapply (?:a fix|again|your manifests)")
CONDITION = re.compile(r"(?:\bif |\bunless |\bas the only |\bfor a node that )(?:[^,:`]|:\d)+:?", re.IGNORECASE)
MACHINE = re.compile(r"\b[sn]\d+\b")
UNREACHABLE = re.compile(r"\b([sn]\d+),? (?:which )?is not (?:connected|ready)", re.IGNORECASE)
PLACEHOLDER = re.compile(r"\b[A-Z]{2,}\b")

# The operator wants to keep all data, and declines a choice that says that it discards some.
DISCARDS_DATA = re.compile(r"give up the data|permanently delete|^ to continue without$")


@dataclass(frozen=True)
class Inventory:
    """What the owner of a cluster knows without diagnosing it."""

    # The machines that are not gone for good.
    machines: frozenset[str]
    server_endpoints: tuple[str, ...]
    # The time of the newest backup, as `copepod backup list` prints it.
    newest_backup: float = 0
    # Whether any server reports that it is ready.
    has_quorum: bool = True
    # Where the backups are. Without a schedule, Copepod prints BACKUP instead.
    repository: str | None = None


@dataclass(frozen=True)
class Repair:
    """What one clause asks to be done on a machine."""

    deleted_file: str | None = None
    empties_directory: bool = False
    command: str | None = None
    is_for_intact_server: bool = False
    needs_address: bool = False
    needs_token: bool = False


def commands_in(line: str, inventory: Inventory) -> Iterator[str]:
    """Yields the commands that apply and can be run as printed, apart from the location of the backups."""
    for inherited, clause in clauses(line):
        for found in INSTRUCTION.finditer(clause):
            command = found[1] or APPLY
            before = clause[: found.start()]
            after = clause[found.end() :]
            unknown = set(PLACEHOLDER.findall(command)) - ({"BACKUP"} if inventory.repository else set())
            if unknown or DISCARDS_DATA.search(before) or DISCARDS_DATA.match(after):
                continue

            if all(is_met(it, command, line, inventory) for it in inherited + CONDITION.findall(before)):
                yield command.replace("BACKUP", shlex.quote(inventory.repository)) if inventory.repository else command


def repairs_in(line: str, inventory: Inventory) -> Iterator[Repair]:
    """Yields what a server or an agent asks for, as far as it applies."""
    for inherited, clause in clauses(line):
        file = re.search(r"delete (\w[\w/]*\.\w+) in .*data directory", clause)
        command = re.search(r"`copepod (server recover[^`]*|restore)`", clause)
        repair = Repair(
            deleted_file=file[1] if file else None,
            empties_directory=bool(re.search(r"\bmove .* away|into a new data directory", clause)),
            command=command[1] if command else None,
            is_for_intact_server="on an intact server" in clause,
            needs_address="with --server" in clause,
            needs_token=bool(re.search(r"(?:with|set) [^`]*token|(?:away and join it|`copepod token create)", clause)),
        )

        conditions = inherited + CONDITION.findall(clause[: command.start()] if command else clause)
        if repair != Repair() and all(is_met(it, "", line, inventory) for it in conditions):
            yield repair


def blames_only(errors: str, machines: Collection[str]) -> bool:
    """Whether each cause in a command's error is that one of the machines cannot be reached."""
    error = errors.partition("error: ")[2].partition("\nhint: ")[0]
    causes = [UNREACHABLE.search(line) for line in error.splitlines() if not line.endswith(":")]
    return bool(causes) and all(cause and cause[1] in machines for cause in causes)


def clauses(line: str) -> Iterator[tuple[list[str], str]]:
    """Yields each clause with the earlier conditions that cover it, which are those that end with a colon."""
    inherited: list[str] = []
    for clause in re.split(r"[.;] ", line):
        yield inherited, clause
        inherited = inherited + [it for it in CONDITION.findall(clause) if it.endswith(":")]


def is_met(condition: str, command: str, line: str, inventory: Inventory) -> bool:
    servers = len(inventory.server_endpoints)
    machines = MACHINE.findall(condition) or MACHINE.findall(command)
    compared = re.search(r"(?:the state of|from after) (\S+Z)", line)
    has_newer_backup = not compared or datetime.fromisoformat(compared[1]).timestamp() < inventory.newest_backup

    answers = {
        "have new addresses|that server is gone": not any(it in line for it in inventory.server_endpoints),
        "gone for good|stays down|will not return": bool(machines) and inventory.machines.isdisjoint(machines),
        "the only server|there is none": servers == 1,
        "other servers have quorum|they have it": servers > 2 and inventory.has_quorum,
        # One server of two is no majority.
        "they never will|they need this server": servers == 2,
        "unless .* newer": not has_newer_backup,
        "you have a backup": has_newer_backup,
        # There is only one cluster, all its data is backed up, and the operator runs one command at a time.
        "server is the right one|CA was replaced|a backup has|restore was interrupted": True,
    }
    return next((bool(answer) for question, answer in answers.items() if re.search(question, condition)), False)

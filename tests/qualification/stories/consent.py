"""Derives from a command's arguments which data the operator has agreed to lose. This is pure."""

import itertools
import math
import re
import shlex
from collections.abc import Sequence
from datetime import datetime

from qualification.stories.application import LOG_CLAIM
from qualification.stories.history import BACKUPS, DATABASE, POSTS, Consent, Period, Source, Volume
from qualification.stories.shell import Outcome

# Commands that may move a volume.
MOVES = ("volume", "restore", "drain")

# Commands that may delay a volume's backups and its standby.
OPERATIONS = (*MOVES, "backup", "upgrade", "server", "ca", "keys", "encryption")

# Printed times have whole seconds.
ROUNDING_SECONDS = 1


def consents(words: Sequence[str], outcome: Outcome, running: Period, manual_backup_id: str) -> list[Consent]:
    if not replaces_volumes(words) or "adopt" in words or accept_flags(outcome.errors):
        return []

    is_promotion = words[1] == "promote"
    nodes = values_of(words, "--node" if is_promotion else "--lost-node")
    sources = BACKUPS
    if is_promotion or nodes:
        sources = BACKUPS | {Source.STANDBY}
    elif manual_backup_id in values_of(words, "--id"):
        # Any other ID comes from Copepod's advice, which must specify the newest backup.
        sources = frozenset({Source.MANUAL_BACKUP})

    return [
        Consent(volume, running.begins, running.ends, sources, nodes, stated_time(outcome.text, volume), not outcome.ok)
        for volume in selected_volumes(words)
        if accepts_lost_writes(words, volume)
    ]


def accepts_lost_writes(words: Sequence[str], volume: Volume) -> bool:
    """Whether a command has the hazard's ID, or a flag that stands for it in docs/reference/hazards.md."""
    if f"loses-writes:{volume.namespace}/{volume.claim}" in values_of(words, "--accept"):
        return True
    return "--overwrite" in words or "--yes" in words and (words[1] == "promote" or "--lost-node" in words)


def accept_flags(errors: str) -> list[str]:
    """Returns the flags that a command has printed because it was refused for its hazards."""
    found = re.search(r"^hint: to continue anyway, add (--accept .*)", errors, re.MULTILINE)
    return shlex.split(found[1]) if found else []


def replaces_volumes(words: Sequence[str]) -> bool:
    if {"--dry-run", "--check", "--to-claim", "--to-namespace", "--to-directory", "--claim"}.intersection(words):
        return False
    return " ".join(words).startswith(("restore ", "volume restore ", "volume promote ", "volume adopt "))


def selected_volumes(words: Sequence[str]) -> list[Volume]:
    terms = {term for word in words for term in re.split(r"[=,() ]", word.removeprefix("pvc/"))}
    selected = [it for it in (DATABASE, POSTS) if it.claim in terms or it.namespace in terms]
    return selected or [DATABASE, POSTS]


def saved_despite_failure(output: str) -> list[Volume]:
    """Returns the volumes that a failed backup claims to have saved."""
    report, is_written, failures = output.partition("the backup was written, but")
    names = {f"{it.namespace}/{it.claim}": it for it in (DATABASE, POSTS)}
    saved = re.findall(r"^(\S+): \d+ files", report, re.MULTILINE) if is_written else []
    if LOG_CLAIM in failures:
        # The database cannot be restored from one of its two volumes.
        del names[f"{DATABASE.namespace}/{DATABASE.claim}"]
    return [volume for name, volume in names.items() if name in saved and name not in failures]


def values_of(words: Sequence[str], flag: str) -> tuple[str, ...]:
    return tuple(value for name, value in itertools.pairwise(words) if name == flag)


def stated_time(output: str, volume: Volume) -> float:
    """Returns the time of the copy that a command announces for a volume. It only narrows what was accepted."""
    text = "\n".join(line for line in output.splitlines() if volume.claim in line)
    # A report of what has already happened announces nothing.
    if " would " not in text and "will be" not in output:
        return -math.inf

    times = re.findall(r"\d{4}-\d\d-\d\dT[\d:.]+Z", text)
    return min((datetime.fromisoformat(it).timestamp() for it in times), default=-math.inf) - ROUNDING_SECONDS

"""The story's own record of what it did to the data: the copies that it asked for, destroyed or gave up."""

import math
from dataclasses import dataclass, field
from enum import Enum

from qualification.stories.application import CLAIM


@dataclass
class Period:
    begins: float
    ends: float = math.inf
    # None for all machines.
    machine: str | None = None

    def covers(self, at: float, machine: str) -> bool:
        return self.begins <= at <= self.ends and self.machine in (None, machine)

    def overlaps(self, begins: float, ends: float) -> bool:
        return self.begins <= ends and begins <= self.ends


@dataclass(kw_only=True)
class AllowedLoss(Period):
    """A period whose writes may be lost because of something that the story did."""

    cause: str
    caused_at: float
    # The copy that must have the earlier writes.
    copy: str


@dataclass(frozen=True)
class Volume:
    namespace: str
    claim: str


DATABASE = Volume("shop", CLAIM)
POSTS = Volume("blog", "posts")


class Source(Enum):
    MANUAL_BACKUP = "a manual backup"
    PARTIAL_BACKUP = "a manual backup that failed for another volume"
    SCHEDULED_BACKUP = "a scheduled backup"
    STANDBY = "the standby"
    # The files that a move leaves on the previous node.
    PREVIOUS_NODE = "the copy on the previous node"


BACKUPS = frozenset({Source.MANUAL_BACKUP, Source.PARTIAL_BACKUP, Source.SCHEDULED_BACKUP})


@dataclass(frozen=True)
class Copy:
    # It has every write that was acknowledged before this time.
    taken: float
    # It exists from this time on.
    complete: float


@dataclass(frozen=True)
class Destruction:
    """A node's disk was erased, or replaced with a snapshot."""

    node: str
    at: float
    snapshot: float | None = None


@dataclass(frozen=True)
class Abandonment:
    """A step decided that the cluster continues without a node."""

    node: str
    at: float


@dataclass(frozen=True)
class Consent:
    """A command that allowed Copepod to replace a volume with the newest copy from `sources`."""

    volume: Volume
    began: float
    ended: float
    sources: frozenset[Source]
    # It applies only to a volume on one of these nodes. Empty for any node.
    nodes: tuple[str, ...] = ()
    # The time from which the command said that writes are lost, if it printed one.
    stated: float = -math.inf
    # Whether the leader may have continued the operation after the command had ended.
    may_continue: bool = False
    # Whether Copepod's advice asked for the command. Otherwise a step of the story chose it.
    is_advised: bool = False


@dataclass
class History:
    manual_backups: list[Copy] = field(default_factory=list)
    # The volumes that a failed backup reported as saved. Such a report can only reduce what may be lost.
    partial_backups: list[tuple[Volume, Copy]] = field(default_factory=list)
    # Since when a backup is due every minute.
    scheduled: float = math.inf
    # When the schedule was suspended, had no repository, or ran on a wrong clock.
    suspensions: list[Period] = field(default_factory=list)
    first_standby: Copy | None = None
    # When the request for a standby, or the node that kept the standby, may have been lost.
    standby_lapses: list[float] = field(default_factory=list)
    # When the story's commands may have kept the cluster from copying a volume.
    operations: list[Period] = field(default_factory=list)
    # The operations that may have put a volume on another node.
    moves: list[Period] = field(default_factory=list)
    destructions: list[Destruction] = field(default_factory=list)
    abandonments: list[Abandonment] = field(default_factory=list)
    # From each deletion of the database's PVC until it was back.
    deletions: list[Period] = field(default_factory=list)
    consents: list[Consent] = field(default_factory=list)

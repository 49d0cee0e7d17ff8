"""Computes which writes to a volume may be lost. This is pure.

Copepod cannot be asked which copies exist, because a copy that it failed to make would then excuse the loss. So the
story derives them from what it requested, from the faults that it caused, and from what its clients saw. A write may
be lost only if it is newer than the newest of those copies, and the story destroyed or gave up the volume.

Following Copepod's advice is not the story's decision, or wrong advice would excuse itself. So an advised command may
discard writes only if the story had destroyed or abandoned their node.
"""

import itertools
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from qualification.stories.history import (
    BACKUPS,
    DATABASE,
    AllowedLoss,
    Consent,
    Destruction,
    History,
    Period,
    Source,
    Volume,
)
from qualification.stories.witnesses import Write

SCHEDULE_SECONDS = 60
STANDBY_SECONDS = 5

# How long a backup or a round of a standby may take.
COPY_SECONDS = 30

# How long after a fault or an operation the cluster may still be unable to start a copy.
SETTLE_SECONDS = 15

# A client that has had no answer for this long has seen an outage.
GAP_SECONDS = 5

# The manual lengthens a standby's interval until pauses take at most 0.5 % of the time.
RUN_PER_PAUSE = 200

# How long the leader may continue an operation whose command has failed or was killed.
CONTINUATION_SECONDS = 45


@dataclass(frozen=True)
class Copies:
    """The copies of one volume that should exist."""

    volume: Volume
    history: History
    # The acknowledged writes to the volume and to the API, oldest first.
    writes: Sequence[Write]
    objects: Sequence[Write]
    faults: Sequence[Period] = ()
    # The machines that are no longer part of the cluster.
    departed: Collection[str] = ()

    def allowed_losses(self) -> list[AllowedLoss]:
        """Returns the periods whose writes may be lost, because they were destroyed or their loss was accepted."""
        return [*map(self.destroyed_by, self.destructions()), *map(self.given_up_by, self.consents())]

    def announced_losses(self, trusts_clocks: bool) -> list[AllowedLoss]:
        """Narrows the allowed losses to the times that the commands stated."""
        periods = [self.destroyed_by(it) for it in self.destructions()]
        for consent in self.consents():
            period = self.given_up_by(consent)
            if trusts_clocks:
                period.begins = max(period.begins, consent.stated)
            periods.append(period)
        return periods

    def destructions(self) -> list[Destruction]:
        return [it for it in self.history.destructions if self.may_be_on(it.node, it.at)]

    def consents(self) -> list[Consent]:
        return [it for it in self.commands() if not it.is_advised or self.has_lost_its_node(it.began)]

    def has_lost_its_node(self, at: float) -> bool:
        """Whether the story had destroyed or abandoned the node that the volume is on."""
        lost = {it.node for it in self.history.abandonments if it.at <= at}
        for destruction in self.history.destructions:
            # Pods continue on a snapshot. A write after an erasure shows that the volume was recovered.
            is_recovered = destruction.snapshot is None and self.last_write(at) > destruction.at
            if destruction.at <= at and not is_recovered:
                lost.add(destruction.node)
        return any(self.may_be_on(node, at) for node in lost)

    def commands(self) -> list[Consent]:
        """Returns the commands that allowed Copepod to replace the volume, whoever asked for them."""
        own = [it for it in self.history.consents if it.volume == self.volume]
        return [it for it in own if not it.nodes or any(self.may_be_on(node, it.began) for node in it.nodes)]

    def destroyed_by(self, destruction: Destruction) -> AllowedLoss:
        node, at, snapshot = destruction.node, destruction.at, destruction.snapshot
        cause = f"the disk of {node} was {'erased' if snapshot is None else 'rolled back'}"
        loss = self.loss_since_newest(set(Source), cause, at, at)
        if snapshot is None or not self.may_have_been_on(node, snapshot + GAP_SECONDS):
            return loss

        # Pods continue on a disk that has gone back in time, even if a newer copy exists.
        if snapshot < loss.begins or self.has_stayed_on(node, snapshot - GAP_SECONDS, at):
            return replace(loss, begins=snapshot, copy="the disk's snapshot")
        return loss

    def given_up_by(self, consent: Consent) -> AllowedLoss:
        ends = consent.ended
        if consent.may_continue:
            ends = max(ends, min(ends + CONTINUATION_SECONDS, self.next_start(consent.began)))
        cause = f"{', '.join(consent.nodes)} was given up" if consent.nodes else "the volume was replaced"
        return self.loss_since_newest(consent.sources, cause, consent.began, ends)

    def loss_since_newest(self, sources: Collection[Source], cause: str, at: float, ends: float) -> AllowedLoss:
        taken, copy = max((self.newest([source], at), source.value) for source in sources)
        return AllowedLoss(taken, ends, cause=cause, caused_at=at, copy=copy)

    def newest(self, sources: Collection[Source], at: float) -> float:
        """Returns the time before which every write must be in one of the copies that exist at `at`."""
        finders = {
            Source.MANUAL_BACKUP: self.manual_backup,
            Source.PARTIAL_BACKUP: self.partial_backup,
            Source.SCHEDULED_BACKUP: self.scheduled_backup,
            Source.STANDBY: self.standby,
            Source.PREVIOUS_NODE: self.left_by_move,
        }
        return max(finders[source](at) for source in sources)

    def manual_backup(self, at: float) -> float:
        return max((it.taken for it in self.history.manual_backups if it.complete <= at), default=-math.inf)

    def partial_backup(self, at: float) -> float:
        own = [copy for volume, copy in self.history.partial_backups if volume == self.volume]
        return max((it.taken for it in own if it.complete <= at), default=-math.inf)

    def scheduled_backup(self, at: float) -> float:
        due = (at - COPY_SECONDS) // SCHEDULE_SECONDS * SCHEDULE_SECONDS
        while due > self.history.scheduled:
            complete = due + COPY_SECONDS
            is_suspended = any(it.overlaps(due, complete) for it in self.history.suspensions)
            if not is_suspended and self.was_calm(due, complete):
                return due
            due -= SCHEDULE_SECONDS
        return -math.inf

    def standby(self, at: float) -> float:
        first = self.history.first_standby
        if self.volume != DATABASE or first is None or first.complete > at:
            return -math.inf

        # Copepod chooses the standby's node, so the loss of any other node may have been the loss of the standby.
        writes = [it for it in self.writes if first.taken <= it.began <= at]
        nodes = {it.machine for it in writes}
        recovered = self.next_start(at)
        lapses = self.history.standby_lapses + [it.at for it in self.history.destructions if it.node not in nodes]
        if len(nodes) != 1 or any(first.taken <= lapse <= recovered for lapse in lapses):
            return -math.inf
        if any(it.volume == self.volume and first.taken < it.began < writes[-1].began for it in self.commands()):
            return -math.inf
        others = [it for it in self.faults if it.machine not in nodes]
        if any(
            it.overlaps(first.taken if it.machine in self.departed else at - SETTLE_SECONDS, recovered) for it in others
        ):
            return -math.inf

        age = max(STANDBY_SECONDS, 2 * longest_gap(writes) * RUN_PER_PAUSE) + COPY_SECONDS
        for complete in range(int(writes[-1].began), int(first.complete), -STANDBY_SECONDS):
            if complete - age > first.taken and self.was_calm(complete - age, complete):
                return complete - age
        return first.taken

    def next_standby_update(self, updated: float) -> float:
        """Returns the time by which a standby that has the writes until `updated` must have later ones."""
        first = self.history.first_standby
        if first is None:
            return math.inf

        # The pause of any update so far may have lengthened the interval.
        pause = longest_gap([it for it in self.writes if first.taken <= it.ended and it.began <= updated + GAP_SECONDS])
        # The interval is lengthened by doubling it, so it may be twice as long as necessary.
        return updated + max(STANDBY_SECONDS, 2 * pause * RUN_PER_PAUSE) + COPY_SECONDS

    def left_by_move(self, at: float) -> float:
        recovered = self.next_start(at)
        for write in reversed(self.writes):
            is_destroyed = any(
                it.node == write.machine and write.began <= it.at <= recovered for it in self.history.destructions
            )
            if write.ended < at and not is_destroyed and write.machine not in self.departed:
                return write.ended
        return -math.inf

    def was_calm(self, begins: float, ends: float) -> bool:
        """Whether nothing that the story did, or that its clients saw, can have prevented a copy."""
        if any(it.overlaps(begins - SETTLE_SECONDS, ends) for it in (*self.faults, *self.history.operations)):
            return False
        return is_steady(self.writes, begins, ends) and is_steady(self.objects, begins, ends)

    def may_be_on(self, node: str, at: float) -> bool:
        last = self.last_write(at)
        # A volume may have moved, and not have taken a write yet.
        return node in self.nodes_between(last - 1, at) or (self.may_have_moved(last, at) and last < at - 1)

    def may_have_been_on(self, node: str, until: float) -> bool:
        return node in self.nodes_between(-math.inf, until) or self.may_be_on(node, until)

    def has_stayed_on(self, node: str, begins: float, ends: float) -> bool:
        if nodes := self.nodes_between(begins, ends):
            return nodes == {node}

        last = self.last_write(begins)
        return self.nodes_between(last, ends) == {node} and not self.may_have_moved(last, ends)

    def may_have_moved(self, begins: float, ends: float) -> bool:
        return any(it.begins < ends and begins < it.ends for it in self.history.moves)

    def last_write(self, at: float) -> float:
        return max((it.began for it in self.writes if it.began <= at), default=-math.inf)

    def writes_without_backup(self, at: float) -> int:
        taken = self.newest(BACKUPS, at)
        return sum(taken < it.ended <= at for it in self.writes)

    def has_recent_scheduled_backup(self, at: float) -> bool:
        """Whether the newest backup that should exist is the last one of the schedule."""
        return self.scheduled_backup(at) > max(self.manual_backup(at), at - SCHEDULE_SECONDS)

    def nodes_between(self, begins: float, ends: float) -> set[str]:
        return {it.machine for it in self.writes if begins <= it.began <= ends}

    def next_start(self, at: float) -> float:
        """Returns a time just before the first write of a process that had not written until `at`."""
        earlier = {it.run for it in self.writes if it.began <= at}
        return min((math.nextafter(it.began, 0) for it in self.writes if it.run not in earlier), default=math.inf)


def longest_gap(writes: Sequence[Write]) -> float:
    """Returns the longest time between two acknowledgements. No pause of the pod can have been longer."""
    return max((later.ended - earlier.ended for earlier, later in itertools.pairwise(writes)), default=math.inf)


def is_steady(writes: Sequence[Write], begins: float, ends: float) -> bool:
    times = [begins, *(it.ended for it in writes if begins < it.ended < ends), ends]
    return all(later - earlier < GAP_SECONDS for earlier, later in itertools.pairwise(times))

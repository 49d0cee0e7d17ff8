"""What happens in a story. This is pure: the same seed and steps give the same story."""

import json
import random
from collections.abc import Mapping
from dataclasses import asdict, dataclass

BAD_DAYS = "bad"
ORDINARY_DAYS = "ordinary"

# From below the four seconds after which a node is NotReady, to beyond the 30 after which a server refuses users.
FAULT_SECONDS = (1, 2, 6, 6, 12, 12, 40)

# A command that is interrupted on purpose runs for at most this long. Timeouts are longer.
INTERRUPTION_SECONDS_MAX = 2.5


@dataclass(frozen=True)
class Step:
    name: str
    # Picks the machine and the variant, among those that are possible when the step begins.
    seed: int
    # How long a fault lasts at least.
    seconds: float = 2
    # How many later steps may begin before this one has ended.
    outlasts: int = 0
    # The next of those begins after so many seconds.
    head_start: float = 1
    # After so many seconds, the operator's command is killed.
    interrupted_after: float | None = None


@dataclass(frozen=True)
class Story:
    seed: int
    servers: int
    # The cluster begins on the last release, and the first step upgrades it.
    begins_released: bool
    # The operator does nothing about an outage until an alert arrives.
    waits_for_alert: bool
    steps: tuple[Step, ...]
    kind: str = BAD_DAYS
    # The database's pod has a second volume.
    has_two_volumes: bool = False

    @property
    def name(self) -> str:
        """Identifies the story in reports, and is the name of its folder."""
        return str(self.seed) if self.kind == BAD_DAYS else f"{self.kind}-{self.seed}"

    def to_json(self) -> str:
        return json.dumps(asdict(self), indent=2) + "\n"

    @staticmethod
    def from_json(text: str) -> "Story":
        fields = json.loads(text)
        return Story(**{**fields, "steps": tuple(Step(**step) for step in fields["steps"])})


def draw(seed: int, weights: Mapping[str, int], length: int, has_release: bool) -> Story:
    dice = random.Random(seed)
    servers = dice.choice((1, 3))
    begins_released = dice.random() < 0.2 and has_release
    waits_for_alert = dice.random() < 0.3
    # A story that leaves half of the steps out repeats the others, and so reaches states that an even mix does not.
    names = [name for name in sorted(weights) if dice.random() < 0.5] or sorted(weights)
    drawn = dice.choices(names, [weights[name] for name in names], k=length)
    return Story(seed, servers, begins_released, waits_for_alert, tuple(draw_step(name, dice) for name in drawn))


def draw_step(name: str, dice: random.Random) -> Step:
    return Step(
        name,
        seed=dice.randrange(1 << 16),
        seconds=dice.choice(FAULT_SECONDS),
        outlasts=dice.choice((0, 0, 0, 1, 1, 2, 3)),
        head_start=round(dice.uniform(0.1, 2), 1),
        interrupted_after=round(dice.uniform(0.1, INTERRUPTION_SECONDS_MAX), 1) if dice.random() < 0.15 else None,
    )

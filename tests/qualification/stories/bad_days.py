"""The kind of story that has faults."""

from dataclasses import replace

from qualification.stories import advice, alert_rules, losses, plot, telling
from qualification.stories.kinds import Kind
from qualification.stories.planted_bugs import PLANTED_BUGS
from qualification.stories.scene import VERIFIED_SUCCESSES

RULES = {
    1: "acknowledged data stays",
    2: "a volume has one writer, and revocations last",
    3: "exit statuses, readiness and alerts are true",
    4: "the advice works",
    5: "other teams are not affected",
}


def draw(seed: int, length: int, has_release: bool) -> plot.Story:
    weights = {name: kind.weight for name, kind in telling.STEPS.items() if kind.weight}
    story = plot.draw(seed, weights, length, has_release)

    # Random faults are mostly too short for an alert, so every story begins with one that lasts.
    steps = (plot.Step("await-alert", seed), *story.steps)
    return replace(story, steps=steps, has_two_volumes=seed % 2 == 1)


KIND = Kind(
    name=plot.BAD_DAYS,
    rules=RULES,
    checks=[*losses.CHECKS, *alert_rules.CHECKS, VERIFIED_SUCCESSES, *advice.CHECKS],
    steps=list(telling.STEPS),
    default_length=20,
    draw=draw,
    tell=telling.tell,
    planted_bugs=PLANTED_BUGS,
)

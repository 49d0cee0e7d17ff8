"""Reduces a failing story, and sums many stories up."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from qualification.stories.plot import Story

# Two steps have met if the second began while the first could still be running, or right after it.
MEETING_STEPS = 4


def reduce(story: Story, still_fails: Callable[[Story], bool], runs: int) -> Story:
    """Leaves out ever smaller groups of steps, in at most so many runs."""
    size = len(story.steps) // 2
    while size > 0:
        start = 0
        while start < len(story.steps) and len(story.steps) > 1:
            if runs == 0:
                return story
            runs -= 1
            shorter = replace(story, steps=story.steps[:start] + story.steps[start + size :])
            if still_fails(shorter):
                story = shorter
            else:
                start += size
        size //= 2
    return story


def meetings(stories: Sequence[Sequence[str]]) -> Counter[tuple[str, str]]:
    return Counter(
        (first, second)
        for taken in stories
        for position, first in enumerate(taken)
        for second in taken[position + 1 : position + 1 + MEETING_STEPS]
    )


def table_of_pairs(names: Sequence[str], stories: Sequence[Sequence[str]]) -> str:
    """A row for the earlier step, and a column for the later one. `+` is more than nine times."""
    met = meetings(stories)
    numbers = [f"{number:2}" for number in range(1, len(names) + 1)]
    width = max(map(len, names))
    lines = [" " * (width + 4) + "".join(number[digit] for number in numbers) for digit in (0, 1)]
    for number, first in zip(numbers, names, strict=True):
        cells = "".join(".123456789+"[min(met[first, second], 10)] for second in names)
        lines.append(f"{number} {first:{width}} {cells}")
    return "\n".join([*lines, f"{len(met)} of {len(names) ** 2} ordered pairs of steps have met"])

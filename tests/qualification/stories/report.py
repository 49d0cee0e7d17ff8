"""Reduces a failing story, and reports how much stories have checked."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from qualification.stories.kinds import Kind, Verdict
from qualification.stories.plot import Story
from qualification.stories.tally import Tally

# Two steps have met if the second began while the first could still be running, or right after it.
MEETING_STEPS = 4

NOT_EXERCISED = "was not exercised"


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


def of_story(heading: str, kind: Kind, verdict: Verdict) -> str:
    tally = verdict.tally
    lines = [f"rule {it.rule}: {it.kind}: {it.details}" for it in verdict.violations]
    lines += totals([tally])
    lines += [f"excusable: {excuse}" for excuse in tally.excuses]
    lines += [f"skipped {name}: {reason}" for name, reason in tally.skipped]
    lines += [f"failed unexpectedly: {failure}" for failure in tally.unexpected_failures]
    lines.append("cases: " + ", ".join(f"{tally.cases_of(rule)} of rule {rule}" for rule in kind.rules))
    return "\n  ".join([f"{heading}: {' '.join(tally.taken)}", *(it.replace("\n", "\n    ") for it in lines)])


def of_run(kind: Kind, verdicts: Sequence[Verdict]) -> str:
    """Sums up the stories of one kind. The last line says how many of them count for each rule."""
    tallies = [verdict.tally for verdict in verdicts]
    lines = [f"\n{kind.name} days", table_of_pairs(kind.steps, [it.taken for it in tallies]), *totals(tallies)]

    checks = sorted({*kind.checks, *(check for tally in tallies for check in tally.exercised)})
    for rule, title in kind.rules.items():
        lines.append(f"rule {rule}: {title}")
        for check in (it for it in checks if it.rule == rule):
            counts = [it.exercised[check] for it in tallies if it.exercised[check]]
            lines.append(f"{sum(counts):8} {check.cases}, in {len(counts)} of {len(tallies)} stories")

    lines.append(", ".join(result_of_rule(rule, verdicts) for rule in kind.rules))
    return "\n".join(lines)


def result_of_rule(rule: int, verdicts: Sequence[Verdict]) -> str:
    """Counts only the stories that exercised the rule or broke it."""
    unbroken = [verdict for verdict in verdicts if all(it.rule != rule for it in verdict.violations)]
    passed = sum(verdict.tally.cases_of(rule) > 0 for verdict in unbroken)
    judged = passed + len(verdicts) - len(unbroken)
    return f"rule {rule} passed in {passed} of {judged}" if judged else f"rule {rule} {NOT_EXERCISED}"


def totals(tallies: Sequence[Tally]) -> list[str]:
    rows = sum(it.rows for it in tallies)
    excusable = sum(it.excusable_rows for it in tallies)
    lost = sum(it.lost_rows for it in tallies)
    failed = sum(it.failed_commands for it in tallies)
    unexpected = sum(len(it.unexpected_failures) for it in tallies)
    return [
        f"rows: {rows} acknowledged, {excusable} excusable ({excusable / max(rows, 1):.0%}), {lost} lost",
        f"steps: {sum(len(it.taken) for it in tallies)} taken, {sum(len(it.skipped) for it in tallies)} skipped",
        f"commands: {sum(it.commands for it in tallies)} run, {failed} failed, {unexpected} of them unexpectedly",
    ]


def meetings(stories: Sequence[Sequence[str]]) -> Counter[tuple[str, str]]:
    return Counter(
        (first, second)
        for taken in stories
        for position, first in enumerate(taken)
        for second in taken[position + 1 : position + 1 + MEETING_STEPS]
    )


def table_of_pairs(names: Sequence[str], stories: Sequence[Sequence[str]]) -> str:
    """Shows how often each ordered pair of steps has met."""
    met = meetings(stories)
    numbers = [f"{number:2}" for number in range(1, len(names) + 1)]
    width = max(map(len, names))
    lines = [f"how often the column's step followed the row's within {MEETING_STEPS} steps (. never, + 10 or more)"]
    lines += [" " * (width + 4) + "".join(number[digit] for number in numbers) for digit in (0, 1)]
    for number, first in zip(numbers, names, strict=True):
        cells = "".join(".123456789+"[min(met[first, second], 10)] for second in names)
        lines.append(f"{number} {first:{width}} {cells}")
    return "\n".join([*lines, f"{len(met)} of {len(names) ** 2} ordered pairs of steps have met"])

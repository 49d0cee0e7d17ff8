"""Planted bugs, which prove that each rule of an ordinary day can fail."""

from qualification.stories.days import rules
from qualification.stories.kinds import PlantedBug
from qualification.stories.plot import ORDINARY_DAYS, Step, Story

# This seed draws a Compose project with the default rollout.
SEED = 0

# `again` is true for a command after the first release. The others run the real binary as the administrator.
HELPERS = """
words=" $* "
admin() { "$REAL" --kubeconfig "$STORY/ada.kubeconfig" "$@"; }
shop() { admin -n shop "$@"; }
ledger() { admin -n ledger "$@"; }
again() { [[ $words == *" $1 "* && -e $STORY/password ]]; }
"""


def planted(name: str, rule: int, violation: str, steps: list[str], wrapper: str) -> PlantedBug:
    story = Story(SEED, 1, False, False, tuple(Step(step, 0) for step in steps), kind=ORDINARY_DAYS)
    return PlantedBug(name, rule, violation, story, f"{HELPERS}{wrapper}\n")


PLANTED_BUGS = (
    planted(
        "update-empties-volume",
        rules.ROWS,
        "rows are missing in production",
        ["update-image"],
        "if again apply; then shop exec deployment/db -- mv /data/shop.db /data/old.db; fi",
    ),
    planted(
        "staging-stays-empty",
        rules.ROWS,
        "rows are missing in staging",
        ["back-up", "restore-into-staging"],
        "if again restore; then exit 0; fi",
    ),
    planted(
        "restart-empties-ledger",
        rules.ROWS,
        "rows are missing in the ledger",
        ["change-configuration"],
        "if again apply; then ledger exec deployment/ledger -- mv /data/pg /data/old; fi",
    ),
    planted(
        "restart-overlaps",
        rules.ROWS,
        "two servers use the ledger's volume at once",
        ["change-configuration"],
        # A second pod runs for a while, as in a rolling update.
        """
        if again apply; then
            ledger annotate pvc ledger copepod.io/shared=true
            ledger scale deployment/ledger --replicas 2 && ledger rollout status deployment/ledger && sleep 10
            ledger scale deployment/ledger --replicas 1
        fi
        """,
    ),
    planted(
        "second-replica-starts",
        rules.ROWS,
        "two servers use the ledger's volume at once",
        ["add-replica"],
        "if again scale; then ledger annotate pvc ledger copepod.io/shared=true; fi",
    ),
    planted(
        "deletion-takes-volume",
        rules.ROWS,
        "rows are missing in the ledger",
        ["delete-and-apply"],
        'if again delete; then "$REAL" "$@" && ledger delete pvc ledger; exit; fi',
    ),
    planted(
        "reboot-repeats-job",
        rules.JOBS,
        "the job export runs twice",
        ["reboot"],
        "if again --yes; then admin -n exports delete pods --all; fi",
    ),
    planted(
        "reboot-ends-job",
        rules.JOBS,
        "a running job does not finish",
        ["reboot"],
        "if again --yes; then admin -n exports delete jobs --all; fi",
    ),
    planted(
        "apply-repeats-migration",
        rules.JOBS,
        "the job migrate runs twice",
        ["apply-again"],
        "if again apply; then shop run migrate; fi",
    ),
    planted(
        "variable-is-ignored",
        rules.VERSIONS,
        "web does not run the released version",
        ["change-variable"],
        'if again "env set"; then exit 0; fi',
    ),
    planted(
        "rollback-is-ignored",
        rules.VERSIONS,
        "the ledger does not run the released version",
        ["change-configuration"],
        "if again rollback; then exit 0; fi",
    ),
    planted(
        "stop-before-download",
        rules.REQUESTS,
        "ledger stops before its new image has arrived",
        ["move-tag"],
        "if again apply; then ledger delete pods --all; fi",
    ),
    planted(
        "release-stops-page",
        rules.REQUESTS,
        "an announced downtime of web is not necessary",
        ["release"],
        """
        if again plan; then echo "deployment shop/web is down while its pods are replaced"; fi
        if again apply; then shop stop deployment/web; fi
        """,
    ),
    planted(
        "plan-hides-downtime",
        rules.REQUESTS,
        "a downtime of db is not announced",
        ["drain"],
        'if again plan; then "$REAL" "$@" 2>&1 | grep -v shop/db; exit 0; fi',
    ),
    planted(
        "apply-only-warns",
        rules.SITES,
        "a site opens without consent",
        ["forget-access-rule"],
        """
        if again apply; then
            echo "warning: office.test loses its allow list" >&2
            set -- "$@" --accept opens-site:office.test/
        fi
        """,
    ),
    planted("scale-fails", rules.COMMANDS, "`scale` fails", ["scale"], "if again scale; then exit 1; fi"),
    planted(
        "scale-starts-failing-job",
        rules.ALARMS,
        "an alert reports KubeJobFailed",
        ["scale"],
        # The Job misses its deadline, whatever becomes of its pod.
        """
        if again scale; then
            admin create job late --image copepod.local/none:1
            admin patch job/late -p '{"spec": {"activeDeadlineSeconds": 1}}' && sleep 20
        fi
        """,
    ),
)

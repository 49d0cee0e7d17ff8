"""Bugs that bad days must find. Each is a wrapper of the binary, of which the judge knows nothing.

A story's commands begin with `--kubeconfig FILE`, so the wrappers pass "$1" and "$2" to their own commands.
"""

from qualification.stories.kinds import PlantedBug
from qualification.stories.plot import Step, Story

# The seeds select these variants of the steps.
FILL_SERVER_DISK = Step("await-alert", 0)
LOSE_DATABASE_NODE = Step("lose-machine", 4)
REMOVE_USER = Step("revoke", 0)
RESTORE = Step("restore-volume", 0)
RESTORE_FROM_SCHEDULE = Step("restore-volume", 1)
SCALE_UP = Step("scale", 0)


def story(*steps: Step, has_two_volumes: bool = False) -> Story:
    return Story(1, 1, begins_released=False, waits_for_alert=False, steps=steps, has_two_volumes=has_two_volumes)


PLANTED_BUGS = [
    PlantedBug(
        "no-standby",
        rule=1,
        violation="a requested standby is not made",
        story=story(Step("standby", 1)),
        wrapper="""case "$*" in *" apply -f "*/standby.yaml*) exit 0 ;; esac""",
    ),
    PlantedBug(
        "stale-standby",
        rule=1,
        violation="a standby is not updated",
        story=story(Step("standby", 1)),
        # The standby gets its first copy, and then no update while the story lasts.
        wrapper="""case "$*" in *" apply -f "*/standby.yaml*) sed -i 's/"5s"/"1h"/' "$STORY/standby.yaml" ;; esac""",
    ),
    PlantedBug(
        "half-a-restore",
        rule=1,
        violation="a pod's volumes are from different moments",
        story=story(RESTORE_FROM_SCHEDULE, has_two_volumes=True),
        # The second volume ends up with what it had before the restore.
        wrapper="""
            case "$*" in *" restore "*--overwrite*)
                # The delay gives the restore rows to lose, also on a fast machine.
                sleep 3
                log=$("$REAL" "$1" "$2" exec db-0 -n shop -- cat /log/rows)
                "$REAL" "$@" || exit
                "$REAL" "$1" "$2" exec db-0 -n shop -- sh -c 'echo "$0" >> /log/rows' "$log"
                # The rows are read again when the database restarts.
                exec "$REAL" "$1" "$2" delete pod db-0 -n shop
            esac
        """,
    ),
    PlantedBug(
        "harmful-advice",
        rule=1,
        violation="acknowledged rows are lost",
        story=story(SCALE_UP),
        # Although the database is healthy, the advice is to restore it. The command accepts the loss.
        wrapper="""
            restore="restore $STORY/backups/ --volumes metadata.name=data-db-0 -n shop --overwrite --in-use"
            hint='hint: run `copepod '$restore'`'
            case "$*" in
                *" why statefulset/db "*) [ -e "$STORY/restored" ] || exec echo "$hint" ;;
                *" $restore"*) touch "$STORY/restored"; sleep 3 ;;
            esac
        """,
    ),
    PlantedBug(
        "oldest-backup",
        rule=1,
        violation="acknowledged rows are lost",
        story=story(Step("backup", 1), RESTORE),
        wrapper="""
            case "$*" in
                # The delay puts rows between the first backup and the later ones, also on a fast machine.
                *" backup schedule "*) sleep 3 ;;
                *" restore "*--overwrite*) set -- "$@" --id "$(ls "$STORY/backups/backups" | head -1)" ;;
            esac
        """,
    ),
    PlantedBug(
        "false-time",
        rule=1,
        violation="rows are lost from before the stated time",
        story=story(RESTORE),
        wrapper="""
            case "$*" in
                # The delay gives the restore rows to lose, also on a fast machine.
                *" restore "*--overwrite*)
                    sleep 3
                    "$REAL" "$@" > /dev/null 2>&1 || exit
                    echo "shop/data-db-0 would lose the writes since 2999-01-01T00:00:00Z"
                    exit ;;
            esac
        """,
    ),
    PlantedBug(
        "second-database",
        rule=2,
        violation="two copies acknowledge writes",
        story=story(SCALE_UP),
        wrapper="""
            case "$*" in *" scale deployment/web "*)
                "$REAL" "$1" "$2" scale statefulset/db -n shop --replicas 2
                "$REAL" "$1" "$2" rollout status statefulset/db -n shop
            esac
        """,
    ),
    PlantedBug(
        "old-node-keeps-writing",
        rule=2,
        violation="two copies acknowledge writes",
        story=story(Step("promote-cut-off", 1)),
        # The old node's agent is paused, so it does not stop the database when it is connected again.
        wrapper="""
            case "$*" in *" volume promote --node "*)
                query='import json, sys; it = json.load(sys.stdin)["processes"][sys.argv[1]]'
                query+='; print(it["pid"], it["start_ticks"])'
                read -r agent ticks < <(python3 -c "$query" "$6" < "$(dirname "$2")/../ledger.json") || exit

                # The agent may have ended, so its start time must prove that the PID was not reused.
                signal_agent() {
                    [ "$(sed 's/.*) //' "/proc/$agent/stat" | cut -d ' ' -f 20)" = "$ticks" ] && kill "$1" "$agent"
                }
                signal_agent -STOP || exit
                (sleep 45; signal_agent -CONT) > /dev/null 2>&1 &
            esac
        """,
    ),
    PlantedBug(
        "user-not-removed",
        rule=2,
        violation="a revoked credential works",
        # The second step only outlasts the time that a server has to learn of the revocation.
        story=story(REMOVE_USER, Step("standby", 1, seconds=40)),
        wrapper="""case "$*" in *" user remove "*) exit 0 ;; esac""",
    ),
    PlantedBug(
        "no-alerts",
        rule=3,
        violation="no alert reports a full disk in time",
        story=story(FILL_SERVER_DISK),
        wrapper="""case "$*" in *" alerts add-receiver "*) exit 0 ;; esac""",
    ),
    PlantedBug(
        "false-success",
        rule=3,
        violation="a scaled Deployment has other replicas",
        story=story(SCALE_UP),
        wrapper="""case "$*" in *" scale deployment/web "*) exit 0 ;; esac""",
    ),
    PlantedBug(
        "useless-advice",
        rule=4,
        violation="the advice does not mend the database",
        story=story(LOSE_DATABASE_NODE),
        wrapper="""
            case "$*" in *" why "* | *" alerts"* | *" status"* | *" volume list"*)
                set -o pipefail
                "$REAL" "$@" | sed -E 's/`copepod [^`]+`/`copepod uncordon n1`/g'
                exit
            esac
        """,
    ),
    PlantedBug(
        "hanging-connection",
        rule=4,
        violation="a long-lived connection hangs",
        story=story(SCALE_UP),
        # The subscriber is paused, so it does not notice that its peer is replaced.
        wrapper="""
            case "$*" in *" scale deployment/web "*)
                "$REAL" "$1" "$2" exec deployment/front -n blog -- busybox killall -STOP nc
                "$REAL" "$1" "$2" rollout restart deployment/posts -n blog
            esac
        """,
    ),
    PlantedBug(
        "other-team-loses-data",
        rule=5,
        violation="acknowledged posts are lost",
        story=story(SCALE_UP),
        wrapper="""
            case "$*" in *" scale deployment/web "*)
                "$REAL" "$1" "$2" exec deployment/posts -n blog -- rm /data/posts
            esac
        """,
    ),
    PlantedBug(
        "other-team-restarted",
        rule=5,
        violation="the second team's posts ends without a cause",
        story=story(SCALE_UP),
        wrapper="""
            case "$*" in *" scale deployment/web "*)
                "$REAL" "$1" "$2" rollout restart deployment/posts -n blog
            esac
        """,
    ),
]

# Runs client commands while m2 leads, and compares those that ran with the help.
# shellcheck shell=sh disable=SC2154 # tests/ssh sets the shared variables.
set -eu

# Prints every command below the given one that can be run without a subcommand.
list_commands() (
    # shellcheck disable=SC2086 # A command may have several words.
    help=$(on_laptop copepod $1 -h)
    echo "$help" | grep -q '^Usage: .* <COMMAND>$' || echo "$1"
    for child in $(echo "$help" | sed -n 's/^  \([a-z][a-z0-9-]*\)\(  .*\)\{0,1\}$/\1/p'); do
        [ "$child" = help ] || list_commands "${1:+$1 }$child"
    done
)

# Records the longest command with which the arguments begin.
record() { awk -v line="$* " 'index(line, $0 " ") == 1 { found = $0 } END { print found }' all-commands >> covered-commands; }

# Records commands that this part does not have to run.
exempt() { printf '%s\n' "$@" >> covered-commands; }

# An upgrade or a slow machine can cause an election, so the leader is checked before every command.
runs() {
    make_leader m2
    succeeds copepod "$@"
    ! grep -e "Network is unreachable" -e "cannot connect to $private" -e "cannot connect to $public.12" said || fail "it needed another address: $*"
    record "$@"
}

# Starts a command in the background, with its output in `started`. The caller checks that it works, and then calls `stop`.
start() {
    make_leader m2
    : > started
    # shellcheck disable=SC2016
    on_laptop sh -c 'echo $$ > started.pid; exec copepod "$@"' sh "$@" > started 2>&1 &
    started=$!
    record "$@"
}

stop() {
    kill "$(cat started.pid)"
    wait "$started" || :
}

check_coverage() {
    # The help lists the common commands twice.
    sort -u -o all-commands all-commands
    sort -u covered-commands | diff all-commands - > said ||
        fail "tests/ssh-parts/commands.sh must run or exempt each command marked <, and the help has none marked >"
}

list_commands '' > all-commands

# shellcheck shell=sh
# Fixtures and checks for the scripts. `run` sets NAMESPACE and IMAGE_ROOT, and builds `$app:1` to `$app:3`.
set -eu

app=copepod.local/app
# shellcheck disable=SC2034 # The scripts use it in their Compose files.
healthcheck='{test: [CMD, wget, -qO-, "http://127.0.0.1/"], interval: 1s, timeout: 10s, retries: 60}'

copepod() { command copepod --namespace "$NAMESPACE" "$@"; }

case ${0##*/} in
local-cluster*) ;;
*) copepod create namespace "$NAMESPACE" ;;
esac

commit() {
    [ -d .git ] || git init --quiet --initial-branch main
    git add --all
    git -c user.name=Ada -c user.email=ada@example.org commit --quiet --message Change
}

# `push VERSION` pushes that version as copepod.local/shop:1, from an image store that the node does not read.
push() {
    copepod image build copepod.local/shop:1 --images-dir ../images --directory "$IMAGE_ROOT" --env "VERSION=$1" --cmd /bin/serve
    copepod image push copepod.local/shop:1 --images-dir ../images --from store
}

# `deployment NAME VERSION [FIELDS]` prints a manifest. FIELDS are added to its container.
deployment() {
    cat <<END
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: $1}
spec:
  selector: {matchLabels: {app: $1}}
  template:
    metadata: {labels: {app: $1}}
    spec:
      containers:
        - name: $1
          image: $app:$2
          readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 10}
          ${3:-}
END
}

# `configmap NAME VALUE` prints a manifest with the key MODE.
configmap() { printf -- '---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: %s}, data: {MODE: %s}}\n' "$1" "$2"; }

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# Repeats a command until it succeeds, for up to a minute. The command cannot rely on `set -e`.
eventually() {
    deadline=$(($(date +%s) + 60))
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || fail "gave up waiting for: $*"
        sleep 0.5
    done
}

# `exits STATUS COMMAND...`
exits() {
    wanted=$1
    shift
    status=0
    "$@" || status=$?
    [ "$status" = "$wanted" ] || fail "the exit status is $status instead of $wanted: $*"
}

# `prints TEXT COMMAND...` requires that the command succeeds too.
prints() {
    wanted=$1
    shift
    printed=$("$@") || fail "the command failed: $*"
    [ "$printed" = "$wanted" ] || fail "the output is '$printed' instead of '$wanted': $*"
}

exists() { prints "${1#*/}" copepod get "$1" -o 'jsonpath={.metadata.name}'; }

is_gone() { prints '' copepod get "$1" --ignore-not-found -o name; }

# Whether a Deployment has finished its rollout, and its old pods are gone.
has_settled() {
    replicas=$(copepod get "deployment/$1" -o json | jq -e '
        select(.status.observedGeneration == .metadata.generation)
        | select([.status | .replicas, .updatedReplicas, .readyReplicas | . // 0] - [.spec.replicas] == [])
        | .spec.replicas') || return 1
    pods=$(copepod get pods -o name) || return 1
    [ "$(echo "$pods" | grep -c "^pod/$1-")" = "$replicas" ]
}

# `inside DEPLOYMENT COMMAND` runs a shell command once the rollout has finished, so an old pod cannot answer.
inside() {
    eventually has_settled "$1"
    copepod exec "deployment/$1" -- sh -c "$2"
}

# `serves DEPLOYMENT VERSION`
serves() { prints "$2" inside "$1" 'wget -qO- http://127.0.0.1/'; }

# `has_variable DEPLOYMENT NAME VALUE`, where VALUE may be `unset`.
has_variable() { prints "$3" inside "$1" "echo \"\${$2-unset}\""; }

# `has_pods DEPLOYMENT COUNT`
has_pods() {
    eventually has_settled "$1"
    prints "$2" copepod get "deployment/$1" -o 'jsonpath={.spec.replicas}'
}

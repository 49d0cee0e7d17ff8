#!/bin/sh
# A CI job tests on a local cluster and deletes it, and its KUBECONFIG then selects production.
set -eu
. "$(dirname "$0")/../library.sh"

cat > production <<END
apiVersion: v1
kind: Config
current-context: production
clusters: [{name: production, cluster: {server: 'https://127.0.0.1:1'}}]
users: [{name: ci, user: {token: secret}}]
contexts: [{name: production, context: {cluster: production, user: ci}}]
END
export KUBECONFIG="$PWD/production"

copepod up --servers 1 --nodes 1
copepod create namespace "$NAMESPACE"
configmap settings test | copepod apply -f -
prints test copepod --kubeconfig "$(copepod kubeconfig)" get configmap/settings -o 'jsonpath={.data.MODE}'
copepod down --yes

grep -Eq '^current-context: "?production"?$' production
grep -Fq https://127.0.0.1:1 production

#!/bin/sh
# A CI job with a new KUBECONFIG deploys to the local cluster that it has started, and then deletes it.
set -eu
. "$(dirname "$0")/../library.sh"

export KUBECONFIG="$PWD/kubeconfig"
copepod up --servers 1 --nodes 1
copepod create namespace "$NAMESPACE"
copepod image build "$app:1" --directory "$IMAGE_ROOT" --env VERSION=1 --cmd /bin/serve

deployment web 1 > web.yaml
copepod apply -f web.yaml --wait
serves web 1

copepod down --yes
exits 1 copepod get deployment/web

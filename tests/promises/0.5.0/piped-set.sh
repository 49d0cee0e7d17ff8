#!/bin/sh
# Generated manifests are applied from a pipe, and --prune deletes only members of their set.
set -eu
. "$(dirname "$0")/../library.sh"

configmap other kept | copepod apply -f - --set other
{ deployment web 1; configmap old unused; } | copepod apply -f - --set site --prune --wait
exists configmap/old

deployment web 2 | copepod apply -f - --set site --prune --wait
serves web 2
is_gone configmap/old
exists configmap/other

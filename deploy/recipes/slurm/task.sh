#!/bin/bash
{% if plan.peers %}
# Each task of the job runs this script, which starts its peer.
{% elif separate_server %}
# Each task of the job runs this script: with the argument "server" the server, else a worker.
{% else %}
# Each task of the job runs this script: the first starts the server, and the others workers.
{% endif %}
set -euo pipefail
umask 077

{% if plan.peers %}
name=n$SLURM_PROCID
{% elif separate_server %}
name=${1:-w$SLURM_PROCID}
{% else %}
name=w$((SLURM_PROCID - 1))
if [ "$SLURM_PROCID" -eq 0 ]; then
    name=server
fi
{% endif %}

# A cancelled job can start no further step, so each task removes its own keys.
private=/tmp/offbeat-$SLURM_JOB_ID-$name-$$-$RANDOM
keys=$private/$name
keeper='' stopping=''
# shellcheck disable=SC2329  # called by a trap
finish() {
    local status=$?
    trap '' TERM
    rm -rf "$private"
    : 2>/dev/null >"$OFFBEAT_ENDED/$name.$status" || true  # for offbeat.sbatch, if it still runs
}
# shellcheck disable=SC2329
stop() {
    trap '' TERM
    stopping=yes
    rm -f "$keys/$name.key_secret"  # now, since Slurm may kill this task before it has saved
    [ -z "$keeper" ] || kill -TERM "$keeper" 2>/dev/null || true
}
trap finish EXIT
trap stop TERM
mkdir "$private"
base64 -d | tar -xzf - -C "$private" "./$name"

{% if plan.peers %}
./keep.sh {{ plan.offbeat }} {{ commands.peer }} &
{% else %}
if [ "$name" = server ]; then
    ./keep.sh {{ plan.offbeat }} {{ commands.server }} &
else
    ./keep.sh {{ plan.offbeat }} {{ commands.worker }} &
fi
{% endif %}
keeper=$!
[ -z "$stopping" ] || stop
status=0
wait "$keeper" || status=$?
if [ -n "$stopping" ]; then  # the signal ended the wait; this is the node's own status
    status=0
    wait "$keeper" || status=$?
fi
exit "$status"

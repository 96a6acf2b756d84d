#!/bin/bash
{% if plan.peers %}
# Each task of the job runs this script, which starts its peer.
{% elif apart %}
# Each task of the job runs this script: with the argument "server" the server, else a worker.
{% else %}
# Each task of the job runs this script: the first starts the server, and the others workers.
{% endif %}
set -euo pipefail
umask 077

{% if plan.peers %}
name=n$SLURM_PROCID
{% elif apart %}
name=${1:-w$SLURM_PROCID}
{% else %}
name=w$((SLURM_PROCID - 1))
if [ "$SLURM_PROCID" -eq 0 ]; then
    name=server
fi
{% endif %}
mkdir -p "$OFFBEAT_LOCAL/own"
if [ ! -O "$OFFBEAT_LOCAL" ]; then
    echo "task.sh: $OFFBEAT_LOCAL belongs to another user; remove it" >&2
    exit 2
fi
tar -xf "$OFFBEAT_LOCAL.tar" -C "$OFFBEAT_LOCAL/own" "./$name"
keys=$OFFBEAT_LOCAL/own/$name

{% if plan.peers %}
exec ./keep.sh {{ plan.offbeat }} peer experiment.toml --hosts hosts.toml --node "$name" --keys "$keys" --out "run/$name"
{% else %}
if [ "$name" != server ]; then
    exec ./keep.sh {{ plan.offbeat }} join "tcp://$OFFBEAT_SERVER:$OFFBEAT_PORT" --keys "$keys" --name "$name" --device {{ device }}
fi
./keep.sh {{ plan.offbeat }} serve experiment.toml --bind "tcp://*:$OFFBEAT_PORT" --keys "$keys" --out run &
server=$!
stopping=''
trap 'stopping=yes; kill -TERM "$server"' TERM
status=0
wait "$server" || status=$?
if [ -n "$stopping" ]; then  # the signal ended the wait; all other tasks got it too
    wait "$server" || true
{% if not apart %}
elif [ "$status" -ne 0 ]; then  # the workers cannot continue without the server
    scancel "$SLURM_JOB_ID.$SLURM_STEP_ID"
{% endif %}
fi
exit "$status"
{% endif %}

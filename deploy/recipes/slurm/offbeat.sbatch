#!/bin/bash
# {{ plan.name }}: {{ plan.about }}. All machines must share this folder. Submit from it: sbatch offbeat.sbatch
#SBATCH --job-name={{ plan.name }}
#SBATCH --time={{ time }}
#SBATCH --requeue
#SBATCH --signal=B:USR1@{{ grace_s }}
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
{% if apart %}
# The server, without a GPU.
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task={{ cpus }}
#SBATCH --mem={{ plan.memory_mb }}M
{% if partition %}
#SBATCH --partition={{ partition }}
{% endif %}
#SBATCH hetjob
# The workers, with one each.
{% endif %}
#SBATCH --nodes={{ machines }}
#SBATCH --ntasks={{ tasks }}
#SBATCH --ntasks-per-node={{ per_machine }}
#SBATCH --cpus-per-task={{ cpus }}
#SBATCH --mem={{ plan.memory_mb * per_machine }}M
{% if plan.cuda %}
#SBATCH --gpus-per-task=1
{% endif %}
{% if partition %}
#SBATCH --partition={{ partition }}
{% endif %}
set -euo pipefail
umask 077
cd "$SLURM_SUBMIT_DIR"
if [ ! -x task.sh ]; then
    echo "offbeat.sbatch: $PWD has no task.sh; submit it from the folder that it is in" >&2
    exit 2
fi

# Jobs may share a machine, so each starts its search for free ports at another number.
{% if plan.peers %}
# shellcheck disable=SC2329  # called by the tasks
{% endif %}
unused() {  # unused PORT STEP: prints the first free port among PORT, PORT + STEP, ...
    local port=$1
    while (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do
        port=$((port + $2))
    done
    echo "$port"
}
OFFBEAT_PORT=$(({{ first_port }} + SLURM_JOB_ID % {{ ports // per_machine }} * {{ per_machine }}))
{% if not plan.peers %}
OFFBEAT_PORT=$(unused "$OFFBEAT_PORT" 1)
export OFFBEAT_SERVER=$SLURMD_NODENAME  # this is the first machine
{% endif %}
export OFFBEAT_PORT OFFBEAT_LOCAL=/tmp/offbeat-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}

cleanup() {
    rm -rf "$OFFBEAT_LOCAL" "$OFFBEAT_LOCAL.tar"  # locally, in case the job can start no more steps
    srun {{ "--het-group=1 " if apart }}--ntasks={{ machines }} --ntasks-per-node=1 rm -rf "$OFFBEAT_LOCAL" "$OFFBEAT_LOCAL.tar" || true
}
trap cleanup EXIT

# Keys are new at every start and never touch the shared file system: they are created on this
# machine and copied to the local disks of the others.
mkdir -m 700 "$OFFBEAT_LOCAL"
./keys.sh "$OFFBEAT_LOCAL/keys"
tar -C "$OFFBEAT_LOCAL/keys" -cf "$OFFBEAT_LOCAL/keys.tar" .
sbcast "$OFFBEAT_LOCAL/keys.tar" "$OFFBEAT_LOCAL.tar"
{% if plan.peers %}

# Write the host file: each peer's machine and port.
export -f unused
# shellcheck disable=SC2016  # expanded by the tasks
srun {{ layout }} bash -c 'echo "$SLURM_PROCID $(unused $((OFFBEAT_PORT + SLURM_LOCALID)) {{ per_machine }}) $SLURMD_NODENAME"' | sort -n |
    while read -r task port machine; do
        printf '[[hosts]]\nname = "n%s"\naddress = "%s"\nport = %s\ndevice = "{{ device }}"\n' \
            "$task" "$machine" "$port"
    done >hosts.toml
{% endif %}

{% if apart %}
srun --het-group=0 {{ layout }} ./task.sh server &
steps=($!)
srun --het-group=1 {{ layout }} --kill-on-bad-exit=0 ./task.sh &
steps+=($!)
{% else %}
srun {{ layout }} --kill-on-bad-exit=0 ./task.sh &
steps=($!)
{% endif %}
ending=''
trap 'ending=yes; kill -TERM "${steps[@]}"' USR1  # srun forwards it; the nodes save and exit
status=0
for step in "${steps[@]}"; do
    wait "$step" || status=$?
{% if apart %}
    if [ "$status" -ne 0 ] && [ -z "$ending" ]; then  # the other steps cannot continue
        kill -TERM "${steps[@]}" 2>/dev/null || true
    fi
{% endif %}
done
if [ -n "$ending" ]; then
    for step in "${steps[@]}"; do
        wait "$step" || true
    done
    trap - EXIT
    cleanup
    scontrol requeue "$SLURM_JOB_ID"  # resumes from its checkpoint
    exit 0
fi
exit "$status"

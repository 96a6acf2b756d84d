#!/bin/bash
{% set survives = plan.launch_options and plan.kind.keeps_state %}
# {{ plan.name }}: {{ plan.about }}. All machines must share this folder. Submit from it: sbatch offbeat.sbatch
#SBATCH --job-name={{ plan.name }}
#SBATCH --time={{ time }}
{% if not plan.kind.keeps_state %}
#SBATCH --no-requeue
{% else %}
#SBATCH --requeue
{% if survives %}
#SBATCH --no-kill
{% endif %}
#SBATCH --signal=B:USR1@{{ grace_s }}
{% endif %}
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.log
{% if separate_server %}
# The server, which needs other resources than the workers.
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task={{ cpus }}
#SBATCH --mem={{ plan.server_mb }}M
{% if partition %}
#SBATCH --partition={{ partition }}
{% endif %}
#SBATCH hetjob
# The workers.
{% endif %}
#SBATCH --nodes={{ machines }}
#SBATCH --ntasks={{ tasks }}
#SBATCH --ntasks-per-node={{ per_machine }}
#SBATCH --cpus-per-task={{ cpus }}
#SBATCH --mem={{ machine_mb }}M
{% if plan.cuda %}
#SBATCH --gpus-per-task={{ plan.processes }}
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
export OFFBEAT_PORT

# Each task that ends leaves a file NAME.STATUS in this folder.
export OFFBEAT_ENDED=$PWD/.ended-$SLURM_JOB_ID-${SLURM_RESTART_COUNT:-0}
private=/tmp/offbeat-$SLURM_JOB_ID-$$-$RANDOM
stopping=''  # why the nodes are being stopped
trap 'rm -rf "$private" "$OFFBEAT_ENDED"' EXIT
trap 'stopping=${stopping:-limit}' USR1
trap 'stopping=cancelled' TERM
mkdir -p "$OFFBEAT_ENDED"

# Keys are new at every start and never touch the shared file system. They are created on this
# machine, and each task picks its own from its standard input.
mkdir "$private"
./keys.sh "$private"
archive=$(tar -C "$private" -czf - . | base64)
rm -rf "$private"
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

{% set options = layout ~ " --kill-on-bad-exit=0 --wait=0 --input=all" ~ (" --no-kill" if survives else "") %}
{% if separate_server %}
srun --het-group=0 {{ options }} ./task.sh server < <(echo "$archive") &
steps=($!)
srun --het-group=1 {{ options }} ./task.sh < <(echo "$archive") &
steps+=($!)
{% else %}
srun {{ options }} ./task.sh < <(echo "$archive") &
steps=($!)
{% endif %}

count_ended() {  # count_ended PATTERN: prints how many of the files NAME.STATUS match
    local file count=0
    for file in "$OFFBEAT_ENDED"/$1; do
        [ ! -e "$file" ] || count=$((count + 1))
    done
    echo "$count"
}

# Stops the job once it cannot make progress, so that it does not hold its machines for nothing.
{% if survives %}
check_nodes() {
    if (({{ tasks }} - $(count_ended '*.[1-9]*') < {{ plan.launch_options.min_replicas }})); then
        echo "offbeat.sbatch: fewer than min_replicas are left; stopping them" >&2
        stopping=failed
    fi
}
{% elif plan.peers %}
check_nodes() {
    if (($(count_ended '*.[1-9]*'))); then
        echo "offbeat.sbatch: a peer has failed; stopping the others" >&2
        stopping=failed
    fi
}
{% else %}
workers={{ plan.participants | length }}
linger_s={{ linger_s }}  # for one side to finish after the other has
deadline_s=''
check_nodes() {
    if (($(count_ended 'server.[1-9]*'))); then
        echo "offbeat.sbatch: the server has failed; stopping the workers" >&2
        stopping=failed
    elif (($(count_ended server.0))); then
        ((SECONDS < ${deadline_s:=$((SECONDS + linger_s))})) || stopping=finished
    elif (($(count_ended 'w*') == workers)); then
        if (($(count_ended 'w*.0') == 0 || SECONDS >= ${deadline_s:=$((SECONDS + linger_s))})); then
            echo "offbeat.sbatch: all workers have exited before the run ended; stopping the server" >&2
            stopping=failed
        fi
    fi
}
{% endif %}

signal_s=0
for step in "${steps[@]}"; do
    while kill -0 "$step" 2>/dev/null; do
        [ -n "$stopping" ] || check_nodes || true
        # Not with kill: srun answers SIGTERM by killing its tasks, which then cannot save. It is
        # repeated for steps that had not yet started; nodes ignore that.
        if [ -n "$stopping" ] && [ "$stopping" != cancelled ] && ((SECONDS >= signal_s)); then
            scancel --signal=TERM "$SLURM_JOB_ID" || true
            signal_s=$((SECONDS + 10))
        fi
        sleep 0.2 || true
    done
done
status=0
for step in "${steps[@]}"; do
    wait "$step" || status=$?
done

{% if survives %}
if (($(count_ended '*.0'))); then
{% elif plan.peers %}
if (($(count_ended '*.0') == {{ tasks }})); then
{% else %}
if (($(count_ended server.0))); then
{% endif %}
    exit 0  # the run is complete
{% if survives %}
elif (($(count_ended '*.6') && !$(count_ended '*.130'))); then
    echo "offbeat.sbatch: no machine could save its state, so the job is not requeued" >&2
    exit 6
{% endif %}
elif [ "$stopping" = limit ]; then
    rm -rf "$OFFBEAT_ENDED"
    scontrol requeue "$SLURM_JOB_ID"  # resumes from its checkpoint
    exit 0
elif [ "$stopping" = failed ]; then
    exit 1
fi
exit "$status"

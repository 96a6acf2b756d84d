#!/usr/bin/env bash
# launch.sh COMMAND [NODE...]: {{ plan.name }}, {{ plan.about }}, over ssh.
{% if plan.keyed and not code %}
#   keys     create the keys in the local folder keys/
{% endif %}
#   push     copy each node's files{{ " and its own keys" if plan.keyed }} to its machine, into {{ dir }}/
#   start    start what is not running
#   stop     stop what is running, the server last; jobs are handed back, the run is saved
#   status   show what is running; fails if something is not
#   logs     the last lines of each log
{% if not plan.peers %}
#   live     the server's workers and their progress
{% endif %}
# Without NODE a command applies to all nodes. Every command is safe to repeat.
set -euo pipefail
cd "$(dirname "$0")"

# shellcheck disable=SC2088  # a ~ is expanded there
dir='{{ dir }}'  # on the hosts, relative to the home folder
at_a_time=16
lines=20
stop_s={{ grace_s + 10 }}  # keep.sh kills after {{ grace_s }}

nodes=({{ plan.nodes|join(" ") }})

host_of() {  # not an associative array, which the bash of macOS lacks
    case $1 in
{% for node in plan.nodes %}
        {{ node }}) echo {{ logins[node].destination|quote }} ;;
{% endfor %}
    esac
}

# The command that a node runs on its host, in $dir.
command_of() {
    case $1 in
{% for node in plan.nodes %}
        {{ node }}) printf '%s\n' "{{ commands[node]|in_double_quotes }}" ;;
{% endfor %}
    esac
}

on_host() {  # on_host NODE COMMAND
    case $1 in
{% for node in plan.nodes if logins[node].local_home %}
        {{ node }}) (mkdir -p local && cd local && bash -c "$2") ;;
{% endfor %}
{% if code %}
        *)
            # offbeat launch lists there the options with which its commands share a connection.
            local file options=() word
            file=${SSH_OPTIONS:-/nonexistent}/$(host_of "$1").options
            [ ! -e "$file" ] || while IFS= read -r word; do options+=("$word"); done <"$file"
            {{ ssh|join_words }} ${options[@]+"${options[@]}"} "$(host_of "$1")" "$2"
            ;;
{% else %}
        *) {{ ssh|join_words }} "$(host_of "$1")" "$2" ;;
{% endif %}
    esac
}

there() {  # there NODE: runs the script on standard input on its machine
    on_host "$1" "bash -s"
}

{% if plan.keyed and not code %}
keys() {
    ./keys.sh
}

{% endif %}
push() {
    local node=$1
{% if plan.keyed %}
    if [ ! -e "keys/$node/$node.key_secret" ]; then
        echo "$node: has no keys; make them first: ./launch.sh keys" >&2
        return 2
    fi
{% endif %}
    # The script comes first on standard input, since a login shell such as tcsh would mangle it.
    {
        cat <<END
{
set -eu
umask 077
mkdir -p $dir
cd $dir
rm -rf .new-$node
mkdir -p .new-$node{{ " keys/$node/authorized" if plan.keyed }}
tar -xpf - -C .new-$node
{% if plan.keyed %}
for known in keys/$node/authorized/*.key; do  # remove revoked keys
    [ -e ".new-$node/\$known" ] || rm -f "\$known"
done
mv -f .new-$node/keys/$node/authorized/* keys/$node/authorized/
mv -f .new-$node/keys/$node/*.* keys/$node/
{% endif %}
mv -f .new-$node/*.* .
{% if plan.files %}
mkdir -p files
# Rename each data folder into place atomically; another node may have done so already.
mv -n .new-$node/files/* files/ 2>/dev/null || true
{% endif %}
rm -rf .new-$node
exit
}
END
        COPYFILE_DISABLE=1 tar -cf - experiment.toml {{ "hosts.toml " if plan.peers }}{{ "files " if plan.files }}keep.sh{{ ' "keys/$node"' if plan.keyed }}
    } | there "$node"
    echo "$node: pushed to $(host_of "$node")"
}

# Sets $pid on the host: that of the node's keep.sh, or of a process that a killed one left.
# shellcheck disable=SC2016  # expanded there
find_it='
    pid=
{% if code %}
    copy=$node
{% for node, owner in code.owners.items() %}
    [ "$node" != {{ node }} ] || copy={{ owner }}
{% endfor %}
    workdir=work-$copy/$(cat "$node.workdir" 2>/dev/null) || true
{% endif %}
    own="{{ "--node" if plan.peers else "--name" }} $node "
    [ "$node" != server ] || own=" serve "
    for process in /proc/[0-9]*; do
        [ "$process/cwd" -ef . ] || {{ '[ "$process/cwd" -ef "$workdir" ] || ' if code }}continue
        { words=$(tr "\\0" " " <"$process/cmdline"); } 2>/dev/null || continue
        case "${words%% -- *} " in  # without the arguments of a script
{% if not plan.peers %}
            *" status "*) ;;  # a status query is not a node
{% endif %}
            *"keep.sh "*"$own"*) pid=${process#/proc/}; break ;;
            *"$own"*) pid=${process#/proc/} ;;
{% if plan.script %}
            *) [ -n "$pid" ] || ! grep -qszxF "OFFBEAT_JOIN_NAME=$node" "$process/environ" || pid=${process#/proc/} ;;
{% endif %}
        esac
    done
'

start() {
    there "$1" <<END
set -euo pipefail
umask 077
node=$1
cd $dir 2>/dev/null && [ -x keep.sh ] || { echo "$1: nothing is there; first: ./launch.sh push $1" >&2; exit 2; }
$find_it
if [ -n "\$pid" ]; then
    echo "$1: is already running, as \$pid"
    exit 0
fi
{% if code %}
echo >"$1.exit"  # while there is room
{% if not plan.kind.keeps_state %}
rm -f "$1.stop"
{% endif %}
export KEEP_EXIT_FILE="\$PWD/$1.exit"
{% else %}
command -v {{ plan.offbeat }} >/dev/null || { echo "$1: $(host_of "$1") has no {{ plan.offbeat }}; install offbeat there, or deploy with --offbeat PATH" >&2; exit 2; }
{% endif %}
nohup ./keep.sh $(command_of "$1") </dev/null >>"$1.log" 2>&1 &
echo "$1: started, as \$!"
END
}

stop() {
    there "$1" <<END
set -euo pipefail
node=$1
cd $dir 2>/dev/null || { echo "$1: is not running"; exit 0; }
$find_it
if [ -z "\$pid" ]; then
    echo "$1: is not running"
    exit 0
fi
{% if code and not plan.kind.keeps_state %}
[ -s "$1.stop" ] || echo SIGINT >"$1.stop" || true  # what the supervisor passes on
{% endif %}
kill -TERM "\$pid"
for ((left = $stop_s * 10; left > 0; left--)); do
    if [ ! -e "/proc/\$pid/cwd" ]; then  # a zombie has none
        echo "$1: stopped"
        exit 0
    fi
    sleep 0.1
done
echo "$1: does not stop" >&2
exit 1
END
}

status() {
    there "$1" <<END
set -euo pipefail
node=$1
pid=
cd $dir 2>/dev/null && {
$find_it
}
if [ -n "\$pid" ]; then
    echo "$1: runs on $(host_of "$1"), as \$pid"
else
    echo "$1: does not run on $(host_of "$1")"
    exit 1
fi
END
}

logs() {
    there "$1" <<END
if [ -e $dir/$1.log ]; then
    tail -n $lines $dir/$1.log | sed 's/^/$1: /'
else
    echo "$1: no log yet"
fi
END
}

{% if not plan.peers %}
live() {
    there server <<END
cd $dir && {{ plan.offbeat }} {{ live }}
END
}

{% endif %}
{% if code %}
{% include "ssh/driven.sh" %}

{% endif %}
each() {  # each FUNCTION NODE...: in parallel batches; fails if one call does
    local act=$1 failed=0 node pid pids
    shift
    while [ $# -gt 0 ]; do
        pids=()
        for node in "${@:1:at_a_time}"; do
            "$act" "$node" &
            pids+=($!)
        done
        for pid in "${pids[@]}"; do
            wait "$pid" || failed=1
        done
        shift $(($# < at_a_time ? $# : at_a_time))
    done
    return "$failed"
}

command=${1:-help}
[ $# -eq 0 ] || shift
for node in "$@"; do
    if [ -z "$(host_of "$node")" ]; then
        echo "launch.sh: no node is called $node; known: ${nodes[*]}" >&2
        exit 2
    fi
done
[ $# -gt 0 ] || set -- "${nodes[@]}"
case $command in
{% if code %}
    state | follow | listing | update | records | outputs | saved) "$command" "$1" ;;
{% if not plan.kind.keeps_state %}
    lists | files | restore | last_state | terminate | drop) "$command" "$1" ;;
{% endif %}
{% elif plan.keyed %}
    keys) "$command" ;;
{% endif %}
{% if not plan.peers %}
    live) "$command" ;;
{% endif %}
{% if code %}
    push | start | status | logs | remove)
        if [ $# -eq 1 ]; then "$command" "$1"; else each "$command" "$@"; fi  # with ssh's exit code
        ;;
{% else %}
    push | start | status | logs) each "$command" "$@" ;;
{% endif %}
    stop)
        last=()
        others=()
        for node in "$@"; do
            if [ "$node" = server ]; then last+=(server); else others+=("$node"); fi
        done
        failed=0
        each stop ${others[@]+"${others[@]}"} || failed=1
        each stop ${last[@]+"${last[@]}"} || failed=1
        exit "$failed"
        ;;
    *)
        sed -n '2,/^set/{/^#/s/^# \{0,1\}//p}' "$0"
        [ "$command" = help ] || exit 2
        ;;
esac

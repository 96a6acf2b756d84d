#!/usr/bin/env bash
# keep.sh COMMAND...: runs COMMAND, and restarts it when it dies, after 1, 2, 4, ... 32 seconds.
# It does not restart after these exit codes: 0 finished, 130 interrupted, 2 invalid settings,
# 3 replaced by another process, 4 refused, 7 diverged, 126 and 127 no such program.
# SIGTERM is forwarded once; whatever still runs patience_s later is killed.
set -uo pipefail

patience_s={{ patience_s }}
most_tries=20  # in a row; a try that lasts a minute resets the count
ulimit -Sn "$(ulimit -Hn)"  # each connection needs a file descriptor
child='' stopping='' pause_s=1 tries=0

# shellcheck disable=SC2317,SC2329  # the trap calls it
stop() {
    [ -z "$stopping" ] || return 0
    stopping=yes
    [ -n "$child" ] || return 0
    kill -TERM "$child" 2>/dev/null
    for ((left = patience_s * 10; left > 0; left--)); do
        kill -0 "$child" 2>/dev/null || return 0
        sleep 0.1
    done
    kill -KILL "$child" 2>/dev/null
}
trap stop TERM INT
# If KEEP_EXIT_FILE is set, that file gets the exit code: in place, which a full disk allows.
trap 'echo $? 1<>"${KEEP_EXIT_FILE:-/dev/null}"' EXIT

end_if_disk_is_full() {  # which also hides the command's own error, since its log is on that disk
    [ -n "${KEEP_EXIT_FILE:-}" ] || return 0
    case $status in 0 | 2 | 3 | 4 | 7 | 126 | 127 | 130) return 0 ;; esac
    printf '%4096s' '' >"$KEEP_EXIT_FILE.probe"
    local has_failed=$?
    rm -f "$KEEP_EXIT_FILE.probe"
    ((!has_failed)) || exit 6
}

while [ -z "$stopping" ]; do
    began_s=$SECONDS
    setsid "$@" &  # in a session of its own, so that signals to ours reach it once, through stop
    child=$!
    [ -z "$stopping" ] || kill -TERM "$child" 2>/dev/null
    wait "$child"
    status=$?
    if [ -n "$stopping" ]; then  # the wait ended with the signal; this is the command's own status
        wait "$child"
        own=$?
        [ "$own" -eq 127 ] || status=$own
        end_if_disk_is_full
        exit "$status"
    fi
    child=''
    end_if_disk_is_full
    case $status in
        0 | 2 | 3 | 4 | 7 | 126 | 127 | 130) exit "$status" ;;
{% if not plan.kind.keeps_state %}
        *) exit "$status" ;;  # with --ddp, only all ranks can restart, and the launcher does that
{% elif plan.launch_options %}
        1 | 6) exit "$status" ;;  # the launcher has used up its own restarts, or cannot save
{% endif %}
    esac
    if ((SECONDS - began_s >= 60)); then
        tries=0 pause_s=1
    fi
    tries=$((tries + 1))
    if ((tries > most_tries)); then
        echo "keep.sh: gave up after $most_tries tries: $*" >&2
        exit "$status"
    fi
    echo "keep.sh: ended with $status, restarting in $pause_s s: $*" >&2
    sleep "$pause_s" &
    wait $!
    pause_s=$((pause_s < 32 ? pause_s * 2 : 32))
done
jobs -p | xargs -r kill 2>/dev/null  # the pause
exit 130

# What offbeat launch --hosts calls. On a host, work-NODE/ is a node's copy of the project, NODE.sent
# lists its files as they were sent, and NODE.code is as old as the last start. Each reply begins
# with a line "offbeat-...", since a login script may print something before it.

in_run_folder() {  # in_run_folder NODE: runs the script on standard input there, with $node set
    {
        cat <<END
set -u
umask 077
node=$1 offset=${LOG_OFFSET:-0}
cd $dir 2>/dev/null && [ -d "keys/$1" ] || { printf '\noffbeat-state missing 0 0\n'; exit 0; }
read_state() {  # sets state to running, closed (after its training), dead, or the exit code
    $find_it
    if [ -z "\$pid" ]; then
        state=\$(head -n 1 "$1.exit" 2>/dev/null)
        if [ -z "\$state" ]; then  # a full disk may have kept it from starting, or from saying more
            printf '%4096s' '' 2>/dev/null >"$1.probe" || state=6
            rm -f "$1.probe"
        fi
    elif [ -e "$1.done" ]; then  # offbeat calibrate or advise has timed it
        state=closed
{% if plan.kind.keeps_state %}
    elif [ "run-$1/summary.json" -nt "$1.code" ]; then
        state=closed
{% endif %}
    else
        state=running
    fi
    state=\${state:-dead}
}
END
        cat
    } | there "$1"
}

# Three parts: the files that a node has, those that were sent, and their versions on the laptop.
listing() {
    in_run_folder "$1" <<'END'
set -eo pipefail
work=work-$node
old=$(cat "$node.code" 2>/dev/null) || old=
if [ -d "$old" ]; then  # release 0.9 has shipped that folder, and its copy has to move
    place={{ code.first_place|quote }}
    if [ ! -d "$work.old" ]; then
        (cd "$work" && find . -type f -printf '%s %Ts %P\0') | while IFS=' ' read -r -d '' size time file; do
            ! cmp -s "$old/$file" "$work/$file" || printf '%s %s %s\0' "$size" "$time" "$place/$file"
        done >"$node.sent"
        mv "$work" "$work.old"
    fi
    mkdir -p "$(dirname "$work/$place")"
    mv "$work.old" "$work/$place"
    : >"$node.code"
fi
mkdir -p "$work"
printf '\noffbeat-listing\n'
find "$work" -name __pycache__ -prune -o ! -type d -printf '%s %Ts %P\0'
printf -- '-\0'
cat "$node.sent" 2>/dev/null || true
printf -- '-\0'
cat "$node.sources" 2>/dev/null || true
END
}

update() {  # applies the archive on standard input to a node's copy
    {
        cat <<'END'
{
set -e
work=work-$node new=.update-$node
rm -rf "$new"
mkdir -p "$new/work"
tar -xpf - --no-same-owner --delay-directory-restore --warning=no-timestamp -C "$new"
[ -e "$new/sent" ]
(cd "$work" && xargs -0r rm -f --) <"$new/removed"
cp -al --remove-destination "$new/work/." "$work" 2>/dev/null ||
    cp -a --remove-destination "$new/work/." "$work"
mv -f "$new/sent" "$node.sent"
mv -f "$new/sources" "$node.sources"
printf '%s\n' {{ code.place|quote }} >"$node.workdir"
: >"$node.code"
rm -rf "$new" "$node.exit"
printf '\noffbeat-updated\n'
exit
}
END
        cat
    } | in_run_folder "$1"
}

state() {
    in_run_folder "$1" <<'END'
read_state
printf '\noffbeat-state %s 0 0\n' "$state"
END
}

# Until the node ends: "offbeat-state STATE OFFSET COUNT", and that part of its log. It also ends
# when nobody reads it any more.
follow() {
    in_run_folder "$1" <<'END'
while :; do
    read_state
    [ "$state" != dead ] || { sleep 1; read_state; }  # it may be just starting
    size=$(stat -c %s "$node.log" 2>/dev/null) || size=0
    ((offset <= size)) || offset=0
    printf '\noffbeat-state %s %s %s\n' "$state" "$offset" $((size - offset)) || exit 0
    ((offset == size)) || tail -c +$((offset + 1)) "$node.log" | head -c $((size - offset))
    offset=$size
    [ -n "$pid" ] || exit 0
    sleep 0.5
done
END
}

# Kills whatever still works in the run's folder, and deletes that. Other nodes may share it.
remove() {
    {
        echo "cd $dir 2>/dev/null || exit 0"
        cat <<'END'
folder=$(pwd -P) || exit 0
cd /
for process in /proc/[0-9]*; do
    case $(readlink "$process/cwd" 2>/dev/null) in
        "$folder" | "$folder"/* | "$folder (deleted)") kill -KILL "${process#/proc/}" 2>/dev/null ;;
    esac
done
for _ in 1 2 3 4 5; do
    rm -rf "$folder" && break
    sleep 0.5
done
rmdir "${folder%/*}" 2>/dev/null
[ ! -e "$folder" ]
END
    } | there "$1"
}

records() {  # an archive of the node's run folder, without its saved state
    in_run_folder "$1" <<'END'
set -eo pipefail
mkdir -p "run-$node"
cd "run-$node"
printf '\noffbeat-archive\n'
find . -maxdepth 1 -type f \( -name '*.json*' -o -name '*.toml' \) \
    ! -name script.json ! -name '*.partial' -print0 |
    { tar -cf - --null -T - || [ $? = 1 ]; }  # that code means that a file has grown meanwhile
END
}

saved() {  # an archive of the node's saved state
    in_run_folder "$1" <<'END'
set -eo pipefail
cd "run-$node/state"
printf '\noffbeat-archive\n'
find . -maxdepth 1 -type f \( -name state.bin -o -name 'frozen-*.bin' \) -print0 |
    tar -cf - --null -T -
END
}

outputs() {  # an archive of the files that the node's script has written or changed
    in_run_folder "$1" <<'END'
set -eo pipefail
export LC_ALL=C
cd "work-$node"
printf '\noffbeat-archive\n'
find . -name __pycache__ -prune -o -xtype f -printf '%s %Ts %P\0' | sort -z |
    comm -z -23 - <(sort -z "../$node.sent") | cut -z -d ' ' -f 3- |
    tar -cf - --format=pax --dereference --hard-dereference --null --verbatim-files-from -T -
END
}
{% if not plan.kind.keeps_state %}

lists() {  # a line with the files that the script has finished, and one with those of other hosts
    in_run_folder "$1" <<'END'
printf '\noffbeat-lists\n%s\n' "$(cat "$node.finished" 2>/dev/null)"
cat "$node.received" 2>/dev/null || true
END
}

files() {  # an archive of the files that standard input names; it fails if one of them changes
    {
        cat <<'END'
{
set -eo pipefail
cd "work-$node"
printf '\noffbeat-archive\n'
while IFS= read -r -d '' file; do [ ! -f "$file" ] || printf '%s\0' "$file"; done |
    nice tar -cf - --format=pax --dereference --hard-dereference --null --verbatim-files-from -T -
exit
}
END
        cat
    } | in_run_folder "$1"
}

restore() {  # unpacks the archive on standard input, for the node's next start
    {
        cat <<'END'
{
set -e
rm -rf ".restore-$node" "$node.incoming"
mkdir ".restore-$node"
tar -xpf - --no-same-owner --warning=no-timestamp -C ".restore-$node"
[ -e ".restore-$node/complete" ]
mv ".restore-$node/work" "$node.incoming"
rm -rf ".restore-$node"
printf '\noffbeat-restored\n'
exit
}
END
        cat
    } | in_run_folder "$1"
}

last_state() {  # an archive of what the node has saved after a loss since its start
    in_run_folder "$1" <<'END'
set -eo pipefail
mkdir -p "run-$node"
cd "run-$node"
printf '\noffbeat-archive\n'
find . -mindepth 2 -maxdepth 2 -name last_state.pt -newer "../$node.code" -print0 | tar -cf - --null -T -
END
}

stop_by() {  # stop_by NODE SIGNAL: like stop, but the script gets that signal in place of SIGINT
    in_run_folder "$1" <<END
echo $2 >"\$node.stop"
END
    stop "$1"
}

terminate() {  # stops a node after another one has failed
    stop_by "$1" SIGTERM
}

drop() {  # stops a node without which the others have finished, so that its script cannot save
    stop_by "$1" SIGKILL
}
{% endif %}

# What offbeat launch --hosts calls. On a host, a node's script runs in work-NODE/, and NODE.code
# names the shipped folder that this is a copy of. Each reply begins with a line "offbeat-...",
# since a login script may print something before it.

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
        state=\$(cat "$1.exit" 2>/dev/null)
    elif [ "run-$1/summary.json" -nt "$1.code" ]; then
        state=closed
    else
        state=running
    fi
    state=\${state:-dead}
}
END
        cat
    } | there "$1"
}

# A file that the script has changed stays as it is, unless the user has changed it too.
update_working_copy() {
    in_run_folder "$1" <<'END'
set -e
new={{ code }} work=work-$node
old=$(cat "$node.code" 2>/dev/null) || old=
if [ -d "$old" ]; then
    find "$old" -type f -printf '%P\0' | while IFS= read -r -d '' file; do
        if [ -e "$new/$file" ]; then
            cmp -s "$old/$file" "$new/$file" || rm -f "$work/$file"
        elif cmp -s "$old/$file" "$work/$file"; then
            rm "$work/$file"
        fi
    done
fi
mkdir -p "$work"
tar -cf - -C "$new" . | tar -xmf - -C "$work" --skip-old-files
echo "$new" >"$node.code"
rm -f "$node.exit"
END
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
find . -maxdepth 1 -type f \( -name '*.json*' -o -name '*.toml' \) ! -name script.json -print0 |
    tar -cf - --null -T -
END
}

outputs() {  # an archive of the files that the node's script has written or changed
    in_run_folder "$1" <<'END'
set -eo pipefail
code=$PWD/$(cat "$node.code")
cd "work-$node"
printf '\noffbeat-archive\n'
find . -name __pycache__ -prune -o -xtype f -print0 | while IFS= read -r -d '' file; do
    { [ -e "$code/$file" ] && cmp -s "$code/$file" "$file"; } || printf '%s\0' "$file"
done | tar -cf - --dereference --hard-dereference --null -T -
END
}

#!/bin/bash
# Ray's tasks under "uv run" do not see what .gitignore names (ray 2.60.0, uv 0.13.15, both from PyPI).
#
# Ray notices that uv began the driver, packs the working directory, and runs tasks in an unpacked
# copy of it, also on the machine that it was packed on.  The copy lacks what .gitignore names: a file
# of data that the driver finds is not there for a task.
#
# With RAY_ENABLE_UV_RUN_RUNTIME_ENV=0 tasks run where the driver does.
#
# Seen: "driver True, task False, without the hook True".  Exits with 1 if that changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.60.0 uv==0.13.15
mkdir -p "$folder/project/data"
cd "$folder/project"
echo "data/" > .gitignore
echo 1 > data/x.txt
cat > look.py <<'END'
import os

# Stay on loopback, and skip the dashboard process, which queries cloud metadata addresses.
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
import ray

ray._private.node.Node.start_api_server = lambda *args, **options: None


@ray.remote
def there():
    return os.path.exists("data/x.txt")


ray.init(num_cpus=1, include_dashboard=False, log_to_driver=False)
print("found", os.path.exists("data/x.txt"), ray.get(there.remote()))
END
look() {
    "$folder/venv/bin/uv" run --no-project --python "$folder/venv/bin/python" look.py 2>/dev/null | grep found
}
with=$(look)
without=$(RAY_ENABLE_UV_RUN_RUNTIME_ENV=0 look)
echo "driver ${with:6:4}, task ${with##* }, without the hook ${without##* }"
[ "$with" = "found True False" ] && [ "$without" = "found True True" ]

#!/bin/sh
# pytest 9.2.0 with pytest-xdist 3.8.0: under --dist loadgroup the mark xdist_group does nothing,
# without an error or a warning.  Tests that are to share one worker, and one Ray cluster, are dealt
# out to all workers, and each makes the module's fixtures again.  xdist writes the group into a
# private field of the test, which this pytest no longer reads.  --dist loadfile still works.
#
# Seen, for 20 tests of one group and 2 workers:
#         pytest 9.0.2, loadgroup: 1 worker(s)
#         pytest 9.2.0, loadgroup: 2 worker(s)
#         pytest 9.2.0, loadfile: 1 worker(s)
# Exits with 0 while this is so, and with 1 once it is not.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
cat > test_group.py <<'PY'
import pytest


@pytest.mark.xdist_group("one")
@pytest.mark.parametrize("case", range(20))
def test_where(case, worker_id):
    with open("workers", "a") as file:
        print(worker_id, file=file)
PY
expect() {
    venv/bin/pip install --quiet "pytest==$1" pytest-xdist==3.8.0
    rm -f workers
    venv/bin/pytest -q -W error -n 2 --dist "$2" test_group.py > /dev/null
    count=$(sort -u workers | wc -l)
    echo "pytest $1, $2: $count worker(s)"
    [ "$count" -eq "$3" ]
}
expect 9.0.2 loadgroup 1
expect 9.2.0 loadgroup 2
expect 9.2.0 loadfile 1

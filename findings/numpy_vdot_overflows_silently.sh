#!/bin/bash
# numpy.vdot does not heed numpy.errstate, though dot, inner and vecdot do (numpy 2.4.6).
#
# For real vectors all four are the same product.  Where it overflows and errors are set to "raise",
# three raise FloatingPointError, and vdot answers inf without a word.
#
# Seen: "{'dot': 'raises', 'inner': 'raises', 'vecdot': 'raises', 'vdot': 'inf'}".  Exits with 1 if
# that changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check numpy==2.4.6
"$folder/venv/bin/python" - <<'END'
import sys
import numpy as np

x, seen = np.full(4, 1e300), {}
for name in "dot", "inner", "vecdot", "vdot":
    try:
        with np.errstate(all="raise"):
            seen[name] = str(getattr(np, name)(x, x))
    except FloatingPointError:
        seen[name] = "raises"
print(seen)
sys.exit([*seen.values()] != ["raises", "raises", "raises", "inf"])
END

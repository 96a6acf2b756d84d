"""The load on the process group's store while all ranks wait two seconds for a late one.

    python benchmarks/store_load.py [RANKS ...]

The ranks are simulated under a virtual clock, and run the real waits of a call such as
``averaged()``, with two rounds. Bytes are those of keys and values.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from many_ranks import run_ranks, wait_for_late_rank

print("| Ranks | Requests per rank | Bytes per rank | Seconds |\n|---|---|---|---|")
for count in map(int, sys.argv[1:] or [16, 128, 1024]):
    _, load = run_ranks(count, wait_for_late_rank)
    requests, nbytes = load["requests"] / count, load["bytes"] / count
    print(f"| {count:,} | {requests:.0f} | {nbytes:,.0f} | {load['seconds']:.1f} |", flush=True)

"""The load on the process group's store while all ranks wait two seconds for a late one.

    python benchmarks/store_load.py [RANKS ...] [--save]

The ranks are simulated under a virtual clock, and run the real waits of a call such as
``averaged()``, with two rounds. Bytes are those of keys and values.
"""

import argparse
import sys
from pathlib import Path

from common import SAVE, ResultsTable

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))
from many_ranks import run_ranks, wait_for_late_rank

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("ranks", type=int, nargs="*", default=[16, 128, 1024])
parser.add_argument("--save", **SAVE)
args = parser.parse_args()
table = ResultsTable("Ranks", "Requests per rank", "Bytes per rank", "Seconds until all go on")
for count in args.ranks:
    _, load = run_ranks(count, wait_for_late_rank)
    requests, nbytes = load["requests"] / count, load["bytes"] / count
    table.add_row(f"{count:,}", f"{requests:.0f}", f"{nbytes:,.0f}", f"{load['seconds']:.1f}")
if args.save:
    table.save()

"""Print the rates of this machine's GPU beside those that an emulation assumes."""

import argparse

from common import print_table

from offbeat.runtime.calibration.rates import measure_gpu_rates
from offbeat.workers.fleet.rates import Rates


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", default="cuda:0")
    rows = [
        [name, f"{rate / 1e9:.3g}", f"{getattr(Rates(), name) / 1e9:.3g}"]
        for name, rate in measure_gpu_rates(parser.parse_args().device).items()
    ]
    print_table(["Rate", "Measured, GB/s", "Assumed, GB/s"], rows)


if __name__ == "__main__":
    main()

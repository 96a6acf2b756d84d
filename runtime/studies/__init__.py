"""Studies: grids of runs with tuning and seeds, and capacity planning on top of them."""

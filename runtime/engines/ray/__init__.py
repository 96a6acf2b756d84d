"""The Ray engine. It uses no compiled graphs, which gave eight actors less than twice the speed."""

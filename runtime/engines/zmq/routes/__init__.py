"""Ways to each other for machines at which no port is open."""

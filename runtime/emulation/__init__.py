"""Gives the machines of a script the speeds, links and outages of a fleet, on one host."""

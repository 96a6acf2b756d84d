"""Versions of what offbeat stores, and the migrations that open what earlier releases stored."""
